//! The images that the cluster's jobs already have. They spare requests to registries, and needless restarts.

use cairn_drivers::source::registry::{self, Config, Description};
use cairn_jobs::file::image::ImageFile;
use cairn_jobs::status::newest;
use cairn_model::proto::v1::{File, GetJobReply, Image, ImageConfig, JobSpec, JobStep, PulledImage};
use cairn_model::rules::namespace;
use cairn_operate::compose::pulled;
use cairn_sdk::client::Client;

use crate::Failure;

fn images(spec: &JobSpec) -> impl Iterator<Item = &Image> {
    spec.steps.iter().filter_map(|step| step.options.as_ref()?.image())
}

fn config<'a>(spec: &'a JobSpec, digest: &str) -> Option<&'a ImageConfig> {
    spec.images.iter().find(|config| config.digest == digest)
}

/// A digest proves nothing about a specification, so those of other teams are not believed.
fn own_namespace(client: &Client) -> Client {
    client.in_namespace(namespace::of(&client.qualified("")))
}

/// What a registry's tag means in this job, or else in the job of its namespace that was changed last, or else in an
/// earlier version of this job.
pub(crate) async fn by_tag(client: &Client, job: &str, file: &ImageFile) -> Result<Option<PulledImage>, Failure> {
    if registry::is_local(&file.name) {
        return Ok(None);
    }
    let is_meant = |image: &&Image| {
        image.name == file.name && file.platform.as_ref().is_none_or(|it| it.ends_with(&image.architecture))
    };
    let jobs = cairn_operate::job::all(&own_namespace(client)).await?;
    let found = jobs.iter().filter_map(|summary| {
        let (row, spec) = summary.job.as_ref().zip(summary.spec.as_ref())?;
        Some(((row.name == job, row.updated_ms), spec, images(spec).find(is_meant)?))
    });
    if let Some((_, spec, image)) = found.max_by_key(|(rank, ..)| *rank) {
        return Ok(Some(pulled(spec, image)));
    }
    let versions = client.get_job(job).await?.versions;
    let mut earlier = versions.iter().rev().flat_map(|version| &version.spec);
    Ok(earlier.find_map(|spec| Some(pulled(spec, images(spec).find(is_meant)?))))
}

/// The image with a digest, if a job of the namespace has it and the cluster all its layers.
pub(super) async fn by_digest(
    client: &Client,
    name: &str,
    digest: &str,
    architecture: &str,
) -> Result<Option<(Description, Vec<File>)>, Failure> {
    let short = |name: &str| name.rsplit('/').next().and_then(|it| it.split([':', '@']).next()).map(String::from);
    for newest in
        cairn_operate::job::all(&own_namespace(client)).await.unwrap_or_default().into_iter().flat_map(|it| it.spec)
    {
        let is_related = images(&newest).any(|it| it.digest == digest || short(&it.name) == short(name));
        let versions = if is_related { client.get_job(&newest.name).await?.versions } else { Vec::new() };
        for spec in versions.iter().rev().flat_map(|version| &version.spec) {
            let image = images(spec).find(|it| it.digest == digest && it.architecture == architecture);
            let config = config(spec, digest).and_then(|it| serde_json::from_str(&it.json).ok());
            let Some((Image { layers, .. }, config)) = image.zip(config) else { continue };
            for layer in layers {
                if !client.restore_file(layer).await? {
                    return Ok(None);
                }
            }
            let hashes = layers.iter().map(|layer| layer.hash.clone()).collect();
            return Ok(Some((Description { digest: digest.into(), layers: hashes, config }, layers.clone())));
        }
    }
    Ok(None)
}

/// Gives an image the tag and the digest that the stored job has for the same content. Pipelines tag every image with
/// each commit. The digest of an index changes with every attestation; a file may name that, and earlier versions of
/// Cairn recorded it for a tag.
pub(crate) fn keep_digests(spec: &mut JobSpec, stored: &GetJobReply) {
    let stored = newest(stored);
    let parsed = |config: &ImageConfig| serde_json::to_value(serde_json::from_str::<Config>(&config.json).ok()?).ok();
    for at in 0..spec.steps.len() {
        let step = &spec.steps[at];
        let Some(before) = stored.steps.iter().find(|before| before.name == step.name) else { continue };
        let (Some(new), Some(old)) = (image_of(step), image_of(before)) else { continue };
        let Some(new_config) = config(spec, &new.digest).filter(|_| new != old) else { continue };
        let kept = with_identity(step, old);
        let has_same_content = (repository(new), &new.layers, &new.architecture)
            == (repository(old), &old.layers, &old.architecture)
            && config(&stored, &old.digest).map_or(kept == *before, |old| parsed(old) == parsed(new_config));
        if has_same_content {
            if new.name != old.name {
                tell!("{} keeps its image {}, because {} has the same content", spec.name, old.name, new.name);
            }
            let copy = ImageConfig { digest: old.digest.clone(), json: new_config.json.clone() };
            spec.steps[at] = kept;
            if config(spec, &copy.digest).is_none() {
                spec.images.push(copy);
            }
        }
    }
    let used = Vec::from_iter(images(spec).map(|image| image.digest.clone()));
    spec.images.retain(|config| used.contains(&config.digest));
}

fn image_of(step: &JobStep) -> Option<&Image> {
    step.options.as_ref()?.image()
}

/// The name of an image in a registry, without its tag and its digest.
fn repository(image: &Image) -> &str {
    let name = image.name.split('@').next().unwrap_or_default();
    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') && !registry::is_local(name) => repository,
        _ => name,
    }
}

fn with_identity(step: &JobStep, of: &Image) -> JobStep {
    let mut step = step.clone();
    for image in step.options.iter_mut().flat_map(|it| &mut it.package).flat_map(|it| &mut it.image) {
        (image.name, image.digest) = (of.name.clone(), of.digest.clone());
    }
    step
}
