//! `cairn alarm`.

use cairn_model::proto::etcdserverpb::{AlarmMember, AlarmType};
use clap::Subcommand;
use serde_json::{Value, json};

use crate::{Connection, Failure, Output, output};

/// The commands for alarms.
#[derive(Subcommand)]
pub enum Alarm {
    /// List active alarms and the space that keys take
    List,
    /// Disarm all active alarms; refused operations are accepted again
    Disarm,
}

/// Describes the effect of an alarm.
fn what(alarm: &AlarmMember) -> &'static str {
    match alarm.alarm() {
        AlarmType::Nospace => "no space: what adds to the keys is refused (NOSPACE)",
        AlarmType::Corrupt => "corrupt: keys and leases are not changed (CORRUPT)",
        AlarmType::None => "of a kind that this version does not know",
    }
}

fn as_json(alarm: &AlarmMember) -> Value {
    json!({ "member": alarm.member_id, "alarm": alarm.alarm().as_str_name() })
}

impl Alarm {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let mut alarms = client.alarms().await?;
        let disarms = matches!(self, Self::Disarm);
        if disarms {
            let mut disarmed = Vec::new();
            for alarm in alarms {
                // Another client may have disarmed it since.
                if client.disarm(alarm).await? {
                    disarmed.push(alarm);
                }
            }
            alarms = disarmed;
        }
        let status = client.status().await?;
        if disarms && status.keys_bytes > status.keys_quota {
            tell!("the keys still exceed their quota: the next put will raise the alarm again");
        }
        match connection.output {
            Output::Json => output::json(&json!({
                "keys_bytes": status.keys_bytes,
                "keys_quota": output::quota_json(&status),
                (if disarms { "disarmed" } else { "alarms" }): alarms.iter().map(as_json).collect::<Vec<_>>(),
            })),
            Output::Simple => {
                let row = |alarm: &AlarmMember| [alarm.member_id.to_string(), alarm.alarm().as_str_name().to_owned()];
                alarms.iter().for_each(|alarm| output::simple(&row(alarm)));
            }
            Output::Table => {
                say!("{}", output::keys(&status));
                if alarms.is_empty() {
                    say!("no alarm is raised");
                }
                let before = if disarms { "disarmed what " } else { "" };
                alarms.iter().for_each(|alarm| say!("{before}member {} raised: {}", alarm.member_id, what(alarm)));
            }
        }
        Ok(())
    }
}
