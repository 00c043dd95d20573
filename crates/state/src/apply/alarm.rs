//! etcd-compatible alarms. While one is active, all members refuse some requests, until an operator disarms it.
//!
//! ```text
//!   (the leader's keys exceed the quota) ──► NOSPACE: writes that add data are refused ──(disarmed)──► normal
//! ```

use cairn_model::error::KvReject;
use cairn_model::ids::NodeId;
use cairn_model::proto::etcdserverpb::alarm_request::AlarmAction;
use cairn_model::proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use cairn_model::proto::v1;
use cairn_model::proto::v1::command::Kind;
use cairn_model::rules::kind::{Corrupt, Growth, traits};

use crate::apply::Apply;
use crate::error::{ApplyError, not_found};
use crate::rows::alarm::all;
use crate::rows::kv::header;
use crate::rows::member;
use crate::schema::{ALARMS, AlarmKey};
use crate::wording::frozen;

/// Lists, raises or disarms alarms. Returns the alarms that were listed, raised or disarmed.
pub(crate) fn change(apply: &mut Apply<'_>, request: &AlarmRequest) -> Result<AlarmResponse, ApplyError> {
    let alarm = AlarmMember { member_id: request.member_id, alarm: request.alarm };
    let kind = alarm.alarm();
    let member = NodeId(alarm.member_id);
    let key = AlarmKey { member, alarm: alarm.alarm };
    let alarms = match request.action() {
        AlarmAction::Get => all(&apply.rows, request)?,
        AlarmAction::Activate if !member::is_live(&apply.rows, member)? => {
            return not_found(frozen::noun::member(member));
        }
        AlarmAction::Activate => {
            if !ALARMS.contains(&apply.rows, key)? {
                ALARMS.put(&mut apply.rows, key, &alarm)?;
                *count(&mut apply.head, kind) += 1;
            }
            vec![alarm]
        }
        AlarmAction::Deactivate => {
            if ALARMS.remove(&mut apply.rows, key)? {
                *count(&mut apply.head, kind) -= 1;
                vec![alarm]
            } else {
                Vec::new()
            }
        }
    };
    Ok(AlarmResponse { header: header(apply.head.revision), alarms })
}

fn count(head: &mut v1::Head, kind: AlarmType) -> &mut u64 {
    match kind {
        AlarmType::Nospace => &mut head.alarms_no_space,
        AlarmType::Corrupt | AlarmType::None => &mut head.alarms_corrupt,
    }
}

/// Returns the reject for a command that an active alarm blocks.
pub(crate) fn refusal(head: &v1::Head, kind: &Kind) -> Option<KvReject> {
    let traits = traits(kind);
    if head.alarms_corrupt > 0 && traits.corrupt == Corrupt::Refused {
        return Some(KvReject::Corrupt);
    }
    (head.alarms_no_space > 0 && traits.growth == Growth::Keys).then_some(KvReject::NoSpace)
}
