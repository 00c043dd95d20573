//! Pins an image from a registry or a file.

use std::collections::BTreeMap;
use std::path::Path;

use std::time::Duration;

use cairn_drivers::source::registry::{Description, Process};
use cairn_jobs::file::image::ImageFile;
use cairn_model::error::{Context, Fault};
use cairn_model::limits::{SERVICE_TIME_MAX, TASK_RETRIES_MAX};
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::{HealthCheck, HealthProgram, Image, ImageConfig, Mount, TaskOptions, TaskSpec};
use cairn_model::rules::package::SIGNAL_MAX;
use cairn_sdk::client::Client;

use super::pull::{read, read_kept};
use crate::Failure;
use crate::units::signal;
use crate::upload::Sources;

/// The interval and the timeout of a `HEALTHCHECK` that names none, and the least that a check may have here.
const DOCKER_DEFAULT: Duration = Duration::from_secs(30);
const TIME_MIN: Duration = Duration::from_millis(100);
/// A larger configuration is not kept with its job.
const CONFIG_BYTES_MAX: usize = 16 * 1024;

/// The signals from 1 on, as a worker numbers them (signal(7) of Linux). On macOS, several have other numbers.
const LINUX_SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM",
    "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO",
    "PWR", "SYS",
];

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
        name if let Some(at) = LINUX_SIGNALS.iter().position(|known| *known == name) => at as u32 + 1,
        name => name.parse().ok()?,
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
        match LINUX_SIGNALS.get(number as usize - 1).and_then(|name| signal(name).ok()) {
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
