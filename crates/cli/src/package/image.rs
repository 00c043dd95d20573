//! Pins an image from a registry or a file.

use std::collections::BTreeMap;
use std::path::Path;

use std::time::Duration;

use cairn_drivers::driver::container::architecture;
use cairn_drivers::source::Held;
use cairn_drivers::source::registry::{Description, Process, Reference};
use cairn_jobs::file::image::ImageFile;
use cairn_model::error::{AuthReject, Context, Fault, Reject};
use cairn_model::limits::{ARTIFACT_BYTES_MAX, SERVICE_TIME_MAX, TASK_RETRIES_MAX};
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::{
    File, HealthCheck, HealthProgram, Image, ImageConfig, JobSpec, Mount, PulledImage, TaskOptions, TaskSpec,
};
use cairn_model::rules::namespace;
use cairn_model::rules::package::SIGNAL_MAX;
use cairn_sdk::client::{Client, ClientError};
use nix::sys::signal::Signal;

use super::{add, stored};
use crate::units::signal;
use crate::upload::Sources;
use crate::{Failure, job};

/// The interval and the timeout of a `HEALTHCHECK` that names none, and the least that a check may have here.
const DOCKER_DEFAULT: Duration = Duration::from_secs(30);
const TIME_MIN: Duration = Duration::from_millis(100);
/// A larger configuration is not kept with its job.
const CONFIG_BYTES_MAX: usize = 16 * 1024;

fn layer_name(hash: &str) -> String {
    format!("layer {hash:.12}")
}

/// The number of a signal as images write it: `15`, `SIGPWR` or `SIGRTMIN+3`.
fn signal_number(text: &str) -> Option<u32> {
    /// The C library keeps the first two of Linux's real-time signals for itself.
    const RTMIN: u32 = 34;
    let upper = text.to_ascii_uppercase();
    let number = match upper.strip_prefix("SIG").unwrap_or(&upper) {
        "RTMIN" => RTMIN,
        "RTMAX" => SIGNAL_MAX,
        name if let Some(more) = name.strip_prefix("RTMIN+") => RTMIN.checked_add(more.parse().ok()?)?,
        name if let Some(less) = name.strip_prefix("RTMAX-") => SIGNAL_MAX.checked_sub(less.parse().ok()?)?,
        name => name.parse().ok().or(format!("SIG{name}").parse::<Signal>().ok().map(|it| it as u32))?,
    };
    (1..=SIGNAL_MAX).contains(&number).then_some(number)
}

/// Stands for an image that a validation does not pull. The task is assumed to get what it lacks from there.
pub(super) fn unread(file: &ImageFile, task: &mut TaskSpec, options: &mut TaskOptions) -> Image {
    task.command.insert(0, "entrypoint".into());
    for check in options.health.iter_mut().filter(|check| check.way.is_none()) {
        check.way = Some(Way::Exec(HealthProgram { command: task.command.clone() }));
    }
    Image { layers: vec![super::unread_file()], ..file.settings() }
}

/// The task gets the image's entrypoint, and its command and stop signal by default.
pub(super) async fn pin(
    written: &ImageFile,
    client: &Client,
    (task, options): (&mut TaskSpec, &mut TaskOptions),
    mounts: &[Mount],
    (sources, configs): (&mut Sources, &mut Vec<ImageConfig>),
) -> Result<Image, Failure> {
    let what = || format!("read the image {}", written.name);
    let (Description { digest, config, .. }, layers) = match &written.kept {
        Some(kept) => read_kept(written, kept, client, sources).await?,
        None => read(written, client, sources).await?,
    };
    let json = serde_json::to_string(&config).ok().filter(|json| json.len() <= CONFIG_BYTES_MAX);
    let is_new = (written.local.is_none() || written.is_remembered) && configs.iter().all(|it| it.digest != digest);
    configs.extend(json.filter(|_| is_new).map(|json| ImageConfig { digest: digest.clone(), json }));
    if config.os != "linux" {
        Err(Fault::new(format!("it is for {:?}, not for linux", config.os))).context(what)?;
    }
    // skopeo chooses only among the images of an index.
    let own = format!("linux/{}", config.architecture);
    if let Some(platform) = written.platform.as_ref().filter(|platform| **platform != own) {
        Err(Fault::new(format!("it is for {own}, and platform is {platform}"))).context(what)?;
    }
    let process = config.config.unwrap_or_default();
    adopt_check(written, &process, options).context(what)?;
    warn_of_volumes(written, &process, mounts, options);
    // As with Docker, another entrypoint also drops the image's command.
    let default = process.cmd.filter(|_| written.entrypoint.is_none()).unwrap_or_default();
    let arguments = if task.command.is_empty() { default } else { std::mem::take(&mut task.command) };
    // Builders write an entrypoint that was removed as one empty word.
    let entrypoint = written.entrypoint.clone().or(process.entrypoint).filter(|words| *words != [""]);
    task.command = [entrypoint.unwrap_or_default(), arguments].concat();
    if task.command.is_empty() {
        Err(Fault::new("it has no entrypoint and no command; give the task a command")).context(what)?;
    }
    let mut stop_signal = 0;
    if let Some(text) = process.stop_signal.filter(|text| !text.is_empty() && !written.has_kill_signal) {
        let unknown = || Fault::new(format!("its stop signal {text:?} is unknown; give the task a kill_signal"));
        let number = signal_number(&text).ok_or_else(unknown).context(what)?;
        match Signal::try_from(number.cast_signed()).ok().and_then(|it| signal(it.as_str()).ok()) {
            Some(name) => options.kill_signal = if name == "TERM" { String::new() } else { name },
            None => stop_signal = number,
        }
    }
    Ok(Image {
        digest,
        layers,
        architecture: config.architecture,
        env: process.env.unwrap_or_default(),
        user: written.user.clone().or(process.user).unwrap_or_default(),
        dir: Path::new("/").join(process.working_dir.unwrap_or_default()).display().to_string(),
        stop_signal,
        ..written.settings()
    })
}

/// Completes `health = "image"`, which is a check without a way.
fn adopt_check(written: &ImageFile, process: &Process, options: &mut TaskOptions) -> Result<(), Fault> {
    let own = process.healthcheck.as_ref();
    let shell =
        || process.shell.clone().filter(|it| !it.is_empty()).unwrap_or(["/bin/sh", "-c"].map(String::from).into());
    let command = match own.and_then(|own| own.test.as_ref()?.split_first()) {
        Some((kind, words)) if kind == "CMD" && !words.is_empty() => Some(words.to_vec()),
        Some((kind, words)) if kind == "CMD-SHELL" && !words.is_empty() => Some([&shell(), words].concat()),
        _ => None,
    };
    match (&mut options.health, own.zip(command)) {
        (Some(HealthCheck { way: None, .. }), None) if written.may_lack_check => options.health = None,
        (None, Some(_)) if written.is_service && options.project.is_empty() => {
            tell!("warning: the HEALTHCHECK of {} is not used; to use it, write health = \"image\"", written.name);
        }
        (Some(HealthCheck { way: None, .. }), None) => {
            return Err(Fault::new("it has no HEALTHCHECK for health = \"image\""));
        }
        (Some(check @ HealthCheck { way: None, .. }), Some((own, command))) => {
            let fill = |millis: &mut u64, nanos: u64, default: Duration| {
                let time =
                    if nanos > 0 { Duration::from_nanos(nanos).clamp(TIME_MIN, SERVICE_TIME_MAX) } else { default };
                *millis = Some(*millis).filter(|it| *it > 0).unwrap_or(time.as_millis() as u64);
            };
            fill(&mut check.interval_ms, own.interval, DOCKER_DEFAULT);
            fill(&mut check.timeout_ms, own.timeout, DOCKER_DEFAULT);
            fill(&mut check.start_period_ms, own.start_period, Duration::ZERO);
            check.retries = Some(check.retries).filter(|it| *it > 0).unwrap_or(own.retries.min(TASK_RETRIES_MAX));
            check.way = Some(Way::Exec(HealthProgram { command }));
        }
        _ => {}
    }
    Ok(())
}

fn warn_of_volumes(written: &ImageFile, process: &Process, mounts: &[Mount], options: &TaskOptions) {
    let covers =
        || mounts.iter().map(|mount| &*mount.path).chain(written.tmpfs.iter().flat_map(|it| it.split(':').next()));
    let is_lost = |path: &&String| !covers().any(|cover| Path::new("/").join(path).starts_with(cover));
    for path in process.volumes.iter().filter(|_| written.is_service).flat_map(BTreeMap::keys).filter(is_lost) {
        let remedy = match options.project.is_empty() {
            true => format!("write volumes = [\"data\"] and mounts = {{ data = {path:?} }}"),
            false => "mount a named volume there".into(),
        };
        tell!("warning: {} keeps data in {path:?}, which is lost at every restart; to keep it, {remedy}", written.name);
    }
}

/// Like [`read`], for the image that a tag meant earlier.
async fn read_kept(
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

/// Describes the image, and pulls the layers that the cluster lacks.
async fn read(
    written: &ImageFile,
    client: &Client,
    sources: &mut Sources,
) -> Result<(Description, Vec<File>), Failure> {
    let what = || format!("read the image {}", written.name);
    if let Some(known) = find_in_cluster(written, client).await? {
        return Ok(known);
    }
    let (reference, mut files) = (reference(written, client).await?, BTreeMap::new());
    let (found, pulled): (Description, Vec<(String, Held)>) = match reference.inspect().context(what)? {
        Some(found) => {
            for hash in &found.layers {
                files.extend(stored(client, hash, layer_name(hash)).await?.map(|file| (hash.clone(), file)));
            }
            let (lacking, mut held): (Vec<_>, _) =
                (found.layers.iter().filter(|it| !files.contains_key(*it)).collect(), Vec::new());
            if !lacking.is_empty() {
                tell!("pulling {} ({} of {} layers)", written.name, lacking.len(), found.layers.len());
                held = reference.pull(&found, &lacking).context(what)?;
            }
            let pulled = lacking.into_iter().cloned().zip(held).collect();
            (found, pulled)
        }
        None => {
            let (found, held) = reference.read_local().context(what)?;
            let pulled = found.layers.iter().cloned().zip(held).collect();
            (found, pulled)
        }
    };
    for (hash, held) in pulled {
        let file = add(sources, held, layer_name(&hash), ARTIFACT_BYTES_MAX).context(what)?;
        if file.hash != hash {
            Err(Fault::new(format!("its layer {hash} has the SHA-256 {}", file.hash))).context(what)?;
        }
        files.insert(hash, file);
    }
    let layers = found.layers.iter().map(|hash| files[hash].clone()).collect();
    Ok((found, layers))
}

/// An image that is named by its digest, if a job of the namespace has it and the cluster all its layers.
async fn find_in_cluster(written: &ImageFile, client: &Client) -> Result<Option<(Description, Vec<File>)>, Failure> {
    let Some((_, digest)) = written.name.split_once('@').filter(|_| written.local.is_none()) else { return Ok(None) };
    let architecture = written.platform.as_deref().map_or(architecture(), |it| it.trim_start_matches("linux/"));
    let repository = |name: &str| name.rsplit('/').next().and_then(|it| it.split([':', '@']).next()).map(String::from);
    fn images(spec: &JobSpec) -> impl Iterator<Item = &Image> {
        spec.steps.iter().filter_map(|step| step.options.as_ref()?.image())
    }
    // A digest proves nothing about a specification, so those of other teams are not believed.
    let own = client.in_namespace(namespace::of(&client.qualified("")));
    for newest in job::all(&own).await.unwrap_or_default().into_iter().flat_map(|summary| summary.spec) {
        let is_related =
            images(&newest).any(|it| it.digest == digest || repository(&it.name) == repository(&written.name));
        let versions = if is_related { client.get_job(&newest.name).await?.versions } else { Vec::new() };
        for spec in versions.iter().rev().flat_map(|version| &version.spec) {
            let image = images(spec).find(|it| it.digest == digest && it.architecture == architecture);
            let config =
                spec.images.iter().find(|it| it.digest == digest).and_then(|it| serde_json::from_str(&it.json).ok());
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

async fn reference(written: &ImageFile, client: &Client) -> Result<Reference, Failure> {
    let architecture = match &written.platform {
        Some(platform) => platform.strip_prefix("linux/").filter(|rest| !rest.is_empty() && !rest.contains('/')),
        None => Some(architecture()),
    };
    let wrong = || {
        Failure::usage(format!(
            "image.platform = {:?}: write linux/amd64 or linux/arm64",
            written.platform.clone().unwrap_or_default()
        ))
    };
    let architecture = architecture.ok_or_else(wrong)?;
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
