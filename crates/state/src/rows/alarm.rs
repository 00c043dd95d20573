//! Lists the alarms that are raised.

use cairn_model::error::Fault;
use cairn_model::proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
pub use cairn_model::rules::alarm::check;
use cairn_model::table::Read;

use crate::schema::ALARMS;

/// Lists the alarms that match the request's member and type. An unset field matches all.
///
/// # Errors
/// The database failed.
pub fn all(rows: &impl Read, asked: &AlarmRequest) -> Result<Vec<AlarmMember>, Fault> {
    let mut alarms = ALARMS.all().values(rows)?;
    alarms.retain(|alarm| {
        let is_of_member = [0, alarm.member_id].contains(&asked.member_id);
        is_of_member && [AlarmType::None as i32, alarm.alarm].contains(&asked.alarm)
    });
    Ok(alarms)
}
