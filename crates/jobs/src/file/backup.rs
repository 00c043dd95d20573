//! The keys `backup` and `capture`.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{BackupPolicy, BackupRetention, Capture, EnvVar};
use cairn_model::rules::backup::PASSWORD_VARIABLES;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::schema::Either;
use super::service::millis;
use super::{Origin, env};
use crate::units::{Amount, span};

const DEFAULT_PASSWORD: &str = "{secret:backup-password}";

/// Backups of the job's volumes.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct BackupFile {
    /// Schedule, such as `0 * * * *`. Default: none.
    run: String,
    /// IANA time zone of the schedule. Default: UTC.
    timezone: String,
    /// Repository of restic, such as `s3:https://s3.example.org/backups`. It may have secrets, and the first backup creates it.
    to: String,
    /// Backups to keep of each volume. Default: all.
    keep: Option<KeepFile>,
    /// Variables of restic, with secrets as in the job's `env`. Default for `RESTIC_PASSWORD`: `{secret:backup-password}`.
    #[schemars(with = "BTreeMap<String, Either<String, Either<f64, bool>>>")]
    env: BTreeMap<String, Value>,
    /// A name. The volumes of the services with the same one are captured at one moment, if they are on one worker.
    group: String,
    /// With "update", each update starts only after a backup.
    before: Option<String>,
    /// How long an instance may be frozen before its backup fails, up to "10m". Default: "30s".
    freeze_limit: Option<Amount>,
    /// Time limit of one backup. Default: "12h".
    timeout: Option<Amount>,
}

/// A scheduled backup stays if any of these keeps it.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct KeepFile {
    /// The newest backups. It also counts the manual ones, and those before updates, of which otherwise 10 each stay.
    last: u32,
    /// Hours whose newest backup stays.
    hourly: u32,
    /// Days whose newest backup stays.
    daily: u32,
    /// Weeks whose newest backup stays.
    weekly: u32,
    /// Months whose newest backup stays.
    monthly: u32,
    /// Years whose newest backup stays.
    yearly: u32,
}

impl BackupFile {
    pub(super) fn read(mut self, origin: &dyn Origin) -> Result<BackupPolicy, Fault> {
        if let Some(other) = self.before.as_ref().filter(|word| *word != "update") {
            return Err(Fault::new(format!("backup.before = {other:?}: write \"update\"")));
        }
        if !PASSWORD_VARIABLES.iter().any(|name| self.env.contains_key(*name)) {
            self.env.insert(PASSWORD_VARIABLES[0].into(), DEFAULT_PASSWORD.into());
        }
        let secrets = env::take_secrets(origin, &mut self.env)?;
        let variable = |(name, value): (String, Value)| Ok(EnvVar { value: env::text(origin, &name, &value)?, name });
        Ok(BackupPolicy {
            schedule: self.run,
            timezone: self.timezone,
            repository: self.to,
            keep: self.keep.map(|KeepFile { last, hourly, daily, weekly, monthly, yearly }| BackupRetention {
                last,
                hourly,
                daily,
                weekly,
                monthly,
                yearly,
            }),
            env: self.env.into_iter().map(variable).collect::<Result<_, Fault>>()?,
            secrets,
            group: self.group,
            precedes_updates: self.before.is_some(),
            freeze_limit_ms: millis("backup.freeze_limit", self.freeze_limit, span)?.unwrap_or(0),
            timeout_ms: millis("backup.timeout", self.timeout, span)?.unwrap_or(0),
        })
    }
}

pub(super) fn read_capture(value: Option<toml::Value>) -> Result<Option<Capture>, Fault> {
    match value {
        None | Some(toml::Value::Boolean(false)) => Ok(None),
        Some(toml::Value::Boolean(true)) => Ok(Some(Capture::default())),
        Some(toml::Value::String(text)) if let Ok(limit) = span(&text) => {
            Ok(Some(Capture { freeze_limit_ms: u64::try_from(limit.as_millis()).unwrap_or(u64::MAX) }))
        }
        Some(other) => Err(Fault::new(format!("capture = {other}: write true, or a freeze limit such as \"2m\""))),
    }
}
