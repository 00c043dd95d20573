//! An attempt's health check in `launch.json`, and its latest result.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use cairn_model::io::LaunchRequest;
use cairn_model::limits::TROUBLE_BYTES_MAX;
use cairn_model::proto::v1::health_check::Way;
use cairn_model::rules::task;
use cairn_worker::supervisor::health::{Status, TIMEOUT, Timing};
use serde::{Deserialize, Serialize};

use super::overwrite;

/// `+` or `-`, then the last probe's error.
const HEALTH: &str = "health";

/// A health check, with its port resolved.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Check {
    pub(crate) host: String,
    pub(crate) port: u16,
    #[serde(rename = "way")]
    pub(crate) kind: Kind,
    /// 0 stands for the default.
    #[serde(default)]
    interval_ms: u64,
    #[serde(default)]
    timeout_ms: u64,
    #[serde(default)]
    retries: u32,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// Always succeeds.
    Runs,
    Http(String),
    Tcp,
    Exec(Vec<String>),
    Banner(String),
}

impl Check {
    /// The check of an attempt whose ports are allocated. A guest in a private network is probed at its own address.
    pub(crate) fn of(LaunchRequest { launch, interface, options, .. }: &LaunchRequest) -> Option<Self> {
        let health = launch.health.clone()?;
        let port = launch.ports.iter().find(|(name, _)| health.port.is_empty() || *name == health.port);
        let kind = match health.way {
            None => Kind::Runs,
            Some(Way::Http(path)) => Kind::Http(path),
            Some(Way::Tcp(_)) => Kind::Tcp,
            Some(Way::Exec(program)) => Kind::Exec(program.command),
            Some(Way::Banner(text)) => Kind::Banner(text),
        };
        let (host, port) = match (interface, &launch.guest) {
            (Some(interface), None) => {
                let inner = port.map(|(name, number)| options.published(name, *number).1);
                (interface.ip().to_string(), inner.or(health.port.parse().ok()))
            }
            (Some(interface), Some(guest)) => (interface.ip().to_string(), port.and_then(|(name, _)| guest.port(name))),
            (None, _) => {
                let only = options.proxy.as_ref().map(|proxy| &proxy.address).filter(|address| !address.is_empty());
                (only.unwrap_or(&launch.host).clone(), port.map(|(_, number)| *number))
            }
        };
        Some(Self {
            host,
            port: port.unwrap_or(0),
            kind,
            interval_ms: health.interval_ms,
            timeout_ms: health.timeout_ms,
            retries: health.retries,
        })
    }

    pub(crate) fn timing(&self) -> Timing {
        Timing::new(self.interval_ms, !matches!(self.kind, Kind::Runs)).with_retries(self.retries)
    }

    /// How long one probe may take.
    pub(crate) fn timeout(&self) -> Duration {
        if self.timeout_ms == 0 { TIMEOUT } else { Duration::from_millis(self.timeout_ms) }
    }
}

pub(crate) fn create(dir: &Path) -> io::Result<()> {
    fs::write(dir.join(HEALTH), encode(&Status::starting()))
}

pub(crate) fn write(dir: &Path, status: &Status) -> io::Result<()> {
    overwrite(&dir.join(HEALTH), &encode(status))
}

/// Whether the attempt is healthy, and the last probe's error.
pub(crate) fn read(dir: &Path) -> Option<(bool, String)> {
    let text = String::from_utf8_lossy(&fs::read(dir.join(HEALTH)).ok()?).into_owned();
    Some((text.starts_with('+'), text.get(1..)?.trim_end().to_owned()))
}

fn encode(status: &Status) -> String {
    let error: String = status.error.chars().filter(|char| !char.is_control()).collect();
    format!("{}{:<TROUBLE_BYTES_MAX$}", if status.is_healthy { '+' } else { '-' }, task::cut(&error, TROUBLE_BYTES_MAX))
}
