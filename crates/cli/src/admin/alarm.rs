//! `cairn alarm`.

use cairn_model::proto::etcdserverpb::{AlarmMember, AlarmType};
use clap::Subcommand;
use serde::Serialize;

use super::status::{keys, keys_quota};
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

#[derive(Serialize)]
struct AlarmsView {
    keys_bytes: u64,
    keys_quota: Option<u64>,
    #[serde(flatten)]
    list: AlarmList,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum AlarmList {
    Alarms(Vec<AlarmView>),
    Disarmed(Vec<AlarmView>),
}

#[derive(Serialize)]
struct AlarmView {
    member: u64,
    alarm: &'static str,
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
            Output::Json => {
                let view = |it: &AlarmMember| AlarmView { member: it.member_id, alarm: it.alarm().as_str_name() };
                let views = alarms.iter().map(view).collect();
                let list = if disarms { AlarmList::Disarmed(views) } else { AlarmList::Alarms(views) };
                output::json(&AlarmsView { keys_bytes: status.keys_bytes, keys_quota: keys_quota(&status), list });
            }
            Output::Simple => {
                let row = |alarm: &AlarmMember| [alarm.member_id.to_string(), alarm.alarm().as_str_name().to_owned()];
                alarms.iter().for_each(|alarm| output::simple(&row(alarm)));
            }
            Output::Table => {
                say!("{}", keys(&status));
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
