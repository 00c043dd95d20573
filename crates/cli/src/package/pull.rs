//! Reads an image, and pulls the layers that the cluster lacks. Registries count requests for manifests, so a command
//! looks each tag up once, and goes no further if a job has what it means.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use cairn_drivers::source::Held;
use cairn_drivers::source::registry::{self, Description, Reference};
use cairn_jobs::file::image::ImageFile;
use cairn_model::error::{AuthReject, Context, Fault, Reject};
use cairn_model::limits::ARTIFACT_BYTES_MAX;
use cairn_model::proto::v1::{File, ImageConfig, PulledImage};
use cairn_model::rules::package::platform;
use cairn_sdk::client::{Client, ClientError};

use super::{add, known, stored};
use crate::Failure;
use crate::upload::{Source, Sources};

/// The images that this command has read from registries, by name and architecture.
static READ: Mutex<BTreeMap<(String, String), Arc<Read>>> = Mutex::new(BTreeMap::new());

struct Read {
    description: Description,
    layers: Vec<File>,
    /// The layers that the cluster lacked.
    sources: Sources,
}

/// Deletes the pulled layers. On macOS they have names, and would outlast the process.
pub(crate) fn discard_layers() {
    READ.lock().expect("no code panics while it holds the images").clear();
}

fn layer_name(hash: &str) -> String {
    format!("layer {hash:.12}")
}

/// Describes the image, and adds the layers that the cluster lacks to `sources`.
pub(super) async fn read(
    written: &ImageFile,
    client: &Client,
    sources: &mut Sources,
) -> Result<(Description, Vec<File>), Failure> {
    let architecture = architecture(written, client).await?;
    if registry::is_local(&written.name) {
        let reference = reference(written, &architecture, client).await?;
        let (found, held) = reference.read_local().context(|| format!("read the image {}", written.name))?;
        let pulled = found.layers.iter().cloned().zip(held).collect();
        let layers = add_layers(written, &found, BTreeMap::new(), pulled, sources)?;
        return Ok((found, layers));
    }
    let key = (written.name.clone(), architecture);
    let earlier = READ.lock().expect("no code panics while it holds the images").get(&key).cloned();
    let read = match earlier {
        Some(read) => read,
        None => read_registry(written, &key.1, client).await?,
    };
    READ.lock().expect("no code panics while it holds the images").insert(key, read.clone());
    // `READ` keeps the files open.
    let borrow =
        |it: &Source| Source { file: it.file.clone(), path: it.path.clone(), range: it.range.clone(), _held: None };
    sources.extend(read.sources.iter().map(borrow));
    Ok((read.description.clone(), read.layers.clone()))
}

async fn read_registry(written: &ImageFile, architecture: &str, client: &Client) -> Result<Arc<Read>, Failure> {
    let what = || format!("read the image {}", written.name);
    let in_cluster = async |digest: &str| {
        let found = known::by_digest(client, &written.name, digest, architecture).await?;
        Ok::<_, Failure>(
            found.map(|(description, layers)| Arc::new(Read { description, layers, sources: Sources::new() })),
        )
    };
    let named = written.name.split_once('@').map(|(_, digest)| digest);
    if let Some(digest) = named
        && let Some(read) = in_cluster(digest).await?
    {
        return Ok(read);
    }
    let reference = reference(written, architecture, client).await?;
    let resolved = reference.resolve().context(what)?;
    if named.is_none() {
        if let Some(read) = read_under_another_tag(&resolved.manifest, architecture) {
            return Ok(read);
        }
        for digest in [&resolved.manifest].into_iter().chain(&resolved.index) {
            if let Some(read) = in_cluster(digest).await? {
                return Ok(read);
            }
        }
    }
    let mut description = reference.inspect(&resolved).context(what)?;
    let mut files = BTreeMap::new();
    for hash in &description.layers {
        files.extend(stored(client, hash, layer_name(hash)).await?.map(|file| (hash.clone(), file)));
    }
    let lacking = Vec::from_iter(description.layers.iter().filter(|it| !files.contains_key(*it)));
    let mut held = Vec::new();
    if !lacking.is_empty() {
        tell!("pulling {} ({} of {} layers)", written.name, lacking.len(), description.layers.len());
        held = reference.pull(&description, &lacking).context(what)?;
    }
    let mut sources = Sources::new();
    let layers =
        add_layers(written, &description, files, lacking.into_iter().cloned().zip(held).collect(), &mut sources)?;
    // The next command then finds the image without a registry.
    if let Some(digest) = named {
        description.digest = digest.into();
    }
    Ok(Arc::new(Read { description, layers, sources }))
}

fn read_under_another_tag(digest: &str, architecture: &str) -> Option<Arc<Read>> {
    let all = READ.lock().expect("no code panics while it holds the images");
    let (_, read) = all.iter().find(|((_, other), read)| other == architecture && read.description.digest == digest)?;
    Some(read.clone())
}

/// Checks the layers that were `pulled`, and returns them in their order with the `files` of the others.
fn add_layers(
    written: &ImageFile,
    image: &Description,
    mut files: BTreeMap<String, File>,
    pulled: Vec<(String, Held)>,
    sources: &mut Sources,
) -> Result<Vec<File>, Fault> {
    let what = || format!("read the image {}", written.name);
    for (hash, held) in pulled {
        let file = add(sources, held, layer_name(&hash), ARTIFACT_BYTES_MAX).context(what)?;
        if file.hash != hash {
            Err(Fault::new(format!("its layer {hash} has the SHA-256 {}", file.hash))).context(what)?;
        }
        files.insert(hash, file);
    }
    Ok(image.layers.iter().map(|hash| files[hash].clone()).collect())
}

/// Like [`read`], for the image that a tag meant earlier.
pub(super) async fn read_kept(
    written: &ImageFile,
    kept: &PulledImage,
    client: &Client,
    sources: &mut Sources,
) -> Result<(Description, Vec<File>), Failure> {
    let ImageConfig { digest, json } = kept.config.clone().unwrap_or_default();
    let mut has_layers = true;
    for layer in &kept.layers {
        has_layers = has_layers && client.restore_file(layer).await?;
    }
    if has_layers && let Ok(config) = serde_json::from_str(&json) {
        let layers = kept.layers.iter().map(|layer| layer.hash.clone()).collect();
        return Ok((Description { digest, layers, config }, kept.layers.clone()));
    }
    let mut exact = written.clone();
    if written.local.is_none() && !written.name.contains('@') {
        let tagged = written.name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
        exact.name = format!("{}@{digest}", tagged.map_or(&*written.name, |(repository, _)| repository));
    }
    let why = match read(&exact, client, sources).await {
        Ok(found) if found.0.digest == digest => return Ok(found),
        Ok(_) => "its tag has moved".into(),
        Err(failure) => failure.to_string(),
    };
    Err(Failure::Refused(format!(
        "cannot read {} again as {digest}: {why}; to take what the tag means today, add --pull always",
        written.name
    )))
}

/// That of the key `platform`; or else this machine's, unless only workers of another one run containers.
async fn architecture(written: &ImageFile, client: &Client) -> Result<String, Failure> {
    if let Some(text) = &written.platform {
        let named = text.strip_prefix("linux/").filter(|rest| !rest.is_empty() && !rest.contains('/'));
        let wrong = || Failure::usage(format!("image.platform = {text:?}: write linux/amd64 or linux/arm64"));
        return named.map(String::from).ok_or_else(wrong);
    }
    let workers = client.list_workers().await.unwrap_or_default();
    let is_offered = |architecture: &&str| {
        workers.iter().flat_map(|worker| &worker.features).any(|feature| Some(&**feature) == platform(architecture))
    };
    let own = cairn_sys::process::architecture();
    Ok([own, "amd64", "arm64"].into_iter().find(is_offered).unwrap_or(own).into())
}

async fn reference(written: &ImageFile, architecture: &str, client: &Client) -> Result<Reference, Failure> {
    let mut login = None;
    if let Some(text) = &written.credentials {
        if text.starts_with("{secret:") {
            return Err(Failure::usage(
                "image.credentials: this command pulls the image, and no user can read a secret. Leave credentials out and \
                 run `docker login` on this machine, or write a key",
            ));
        }
        // What is written here instead of a key may be the password, so no error repeats it.
        let key = text.strip_prefix("{key:").and_then(|rest| rest.strip_suffix('}'));
        let key =
            key.ok_or_else(|| Failure::usage("image.credentials: write a key, as in \"{key:/secrets/registry}\""))?;
        let refused = |why: &str| Failure::Refused(format!("image.credentials: the key {key} {why}"));
        login = Some(match client.get(key.to_owned()).await {
            Err(ClientError::Rejected(Reject::Auth(AuthReject::Denied))) => {
                return Err(refused("is not yours to read"));
            }
            Ok(None) => return Err(refused("does not exist")),
            row => row?.filter(|row| row.value.contains(&b':')).ok_or_else(|| refused("is not USER:PASSWORD"))?.value,
        });
    }
    let name = written.local.as_deref().unwrap_or(written.name.trim_start_matches("docker://"));
    let reference = Reference::new(name, architecture, login.as_deref().map(<[u8]>::trim_ascii_end));
    Ok(reference.context(|| format!("read the image {}", written.name))?)
}
