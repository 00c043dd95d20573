//! Decides what becomes of each path in the project that a service mounts.
//!
//! | the path | a service writes it | all only read it |
//! |---|---|---|
//! | is a file | shipped, read-only | shipped |
//! | is a filled directory | a volume with Docker's defaults, or if it is one already; otherwise shipped | shipped |
//! | is missing or empty | a volume | the volume that it has been; otherwise empty |

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use cairn_model::rules::route::options_of;

use crate::application::Setting;
use crate::checkout::Entry;
use crate::fields::Fields;
use crate::load::{Project, label, relative, short_hash};
use crate::mounts::{Mounted, Origin};
use crate::service::Service;

/// How the directories of such paths begin. Docker's `down --volumes` never deletes a path's files, so these are kept, too.
pub const BOUND: &str = "dir--";

/// The volume's directory for a path such as `./data`. Data is found by this name, so it is a stored format.
pub(crate) fn directory_name(written: &str) -> String {
    let path = written.strip_prefix("./").unwrap_or(written);
    let is_plain = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || it == '/';
    if (1..=48).contains(&path.len()) && path.chars().all(is_plain) {
        return format!("{BOUND}{}", label(path));
    }
    format!("{BOUND}{:.48}--{}", label(path), short_hash(path))
}

pub(crate) fn resolve(
    services: &mut [Service],
    inactive: &[Service],
    project: &Project,
    setting: &Setting,
    top: &Fields<'_>,
) {
    let checkout = &*project.checkout;
    let shown = |path: &Path| relative(path, &project.dir).display().to_string();
    let is_stored = |path: &Path| setting.stored.holders(&directory_name(&shown(path))).next().is_some();
    let mut written = BTreeSet::<PathBuf>::new();
    // A reader must get the same files whichever profiles are active. Under 0.4's defaults that waits for the writer's
    // first start, so that a project keeps what it has shipped.
    for (at, service) in services.iter().chain(inactive).enumerate() {
        for mounted in service.mounts.values() {
            // The copy would be on one worker only.
            if let Mounted::Local { path, is_read_only: false } = mounted
                && !(service.is_global() && checkout.has_contents(path))
                && (at < services.len() || setting.has_docker_defaults || is_stored(path))
            {
                written.insert(path.clone());
            }
        }
    }
    let is_volume = |path: &Path| {
        if checkout.has_contents(path) {
            !checkout.is_file(path) && written.contains(path) && (is_stored(path) || setting.has_docker_defaults)
        } else {
            is_stored(path) || written.contains(path)
        }
    };
    for service in services {
        let key = format!("services.{}.volumes", service.name);
        for (target, mounted) in &mut service.mounts {
            let Mounted::Local { path, is_read_only } = mounted.clone() else { continue };
            let is_nested = |other: &&PathBuf| **other != path && (path.starts_with(other) || other.starts_with(&path));
            let nested = written.iter().filter(is_nested).find(|other| is_volume(other)).map(|other| shown(other));
            let shown = shown(&path);
            let name = directory_name(&shown);
            let is_stored = is_stored(&path);
            let is_filled = checkout.has_contents(&path);
            let warn = |why: &str| top.warn(&format!("{shown} of {}", service.name), why);

            let can_ship = is_filled || is_read_only && checkout.is_dir(&path);
            if !can_ship && !is_stored {
                if checkout.entry(&path) == Entry::BrokenLink {
                    top.error(&key, format_args!("{shown} is a link to something that is missing"));
                } else if was_shipped(setting, &service.job, target) {
                    top.error(
                        &key,
                        format_args!("{shown} is missing or empty, and the service has had files from there"),
                    );
                } else if !checkout.is_dir(&path) && is_named_like_file(&path) && is_named_like_file(Path::new(target))
                {
                    top.error(&key, format_args!("{shown} is missing; create the file, or a directory of that name"));
                }
            }
            if let Some(other) = nested {
                warn(&format!(
                    "this does not show what is written to {other}, which is a volume of its own; mount that same path"
                ));
            }
            *mounted = if is_volume(&path) {
                if !is_filled && !is_stored {
                    warn("this becomes a volume on a worker, and nothing appears in that directory");
                } else if is_filled && is_stored && !is_read_only {
                    warn(
                        "a volume has replaced these files; move old data away, or add :ro to send configuration at each up",
                    );
                }
                Mounted::Volume { name, is_read_only, origin: Origin::Directory(path) }
            } else if is_filled || checkout.exists(&path) {
                if is_stored {
                    warn("no service writes this, so these files are shipped in place of the volume that it has been");
                } else if !is_read_only && checkout.is_dir(&path) && !setting.has_docker_defaults {
                    warn(
                        "shipped as a read-only copy, so writes fail; add :ro, or make it a volume with --defaults docker",
                    );
                } else if !is_read_only {
                    warn("shipped as a read-only copy; add :ro, or keep it in a volume if it is written");
                }
                Mounted::Shipped { is_file: checkout.is_file(&path), path }
            } else {
                warn("missing, so the container gets an empty directory");
                Mounted::Tmpfs(String::new())
            };
        }
    }
}

fn is_named_like_file(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension != "d")
}

/// Whether a job has an artifact at a path. An incomplete checkout must not replace that by an empty volume.
fn was_shipped(setting: &Setting, job: &str, target: &str) -> bool {
    let package = setting.jobs.get(job).and_then(options_of).and_then(|options| options.package.as_ref());
    package.is_some_and(|package| {
        let mut mounts = package.mounts.iter().filter(|mount| mount.path == target);
        mounts.any(|mount| package.artifacts.iter().any(|artifact| artifact.name == mount.name))
    })
}
