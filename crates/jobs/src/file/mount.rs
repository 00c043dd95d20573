//! The key `mounts`, and the option `--mount`.

use std::collections::BTreeMap;

use cairn_model::proto::v1::Mount;
use schemars::JsonSchema;
use serde::Deserialize;

use super::schema::Either;

/// Where one volume, artifact or template is mounted.
#[derive(Deserialize, JsonSchema)]
#[serde(untagged)]
#[serde(expecting = "write a path, { path = \"/data\", read_only = true }, or a list of those")]
pub(super) enum Targets {
    Path(String),
    // Generators of clients cannot describe a list that contains itself.
    Several(#[schemars(with = "Vec<Either<String, MountFile>>")] Vec<Targets>),
    Table(MountFile),
}

/// A mount with options.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct MountFile {
    /// Where it appears.
    path: String,
    /// Whether writing is refused.
    read_only: Option<bool>,
}

fn mount(name: &str, path: &str, is_read_only: Option<bool>) -> Mount {
    let path = path.strip_suffix('/').filter(|rest| !rest.is_empty()).unwrap_or(path).to_owned();
    let (name, host_path) = if name.starts_with('/') { ("", name) } else { (name, "") };
    Mount {
        name: name.into(),
        host_path: host_path.into(),
        is_read_only: is_read_only.or((path == "/").then_some(true)),
        path,
    }
}

pub(super) fn mounts(all: impl IntoIterator<Item = (String, Targets)>) -> Vec<Mount> {
    let of = |(name, targets): (String, Targets)| match targets {
        Targets::Path(path) => vec![mount(&name, &path, None)],
        Targets::Table(MountFile { path, read_only }) => vec![mount(&name, &path, read_only)],
        Targets::Several(all) => {
            all.into_iter().flat_map(|one| mounts(BTreeMap::from([(name.clone(), one)]))).collect()
        }
    };
    all.into_iter().flat_map(of).collect()
}

/// Parses the value of `--mount`.
pub fn parse_mount(text: &str) -> Result<Mount, String> {
    match text.split_once('=').map(|(name, rest)| (name, rest.split_once(':').unwrap_or((rest, "rw")))) {
        Some((name, (path, access @ ("ro" | "rw")))) => Ok(mount(name, path, Some(access == "ro"))),
        _ => Err(format!("{text:?}: write NAME=PATH or NAME=PATH:ro, such as data=/data")),
    }
}
