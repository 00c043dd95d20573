//! Oracle 22: the state's format is raised only when all servers support it, and is never lowered (etcd's
//! documentation, "Upgrading etcd clusters": the version of a cluster is the lowest of its members').

use std::time::Duration;

use cairn_model::entry::Body;
use cairn_model::ids::Index;
use cairn_model::proto::v1::{self, command, reply};
use cairn_model::time::ClusterTime;
use cairn_state::format;
use prost::Message;

use super::{Applied, Disks, Oracle, Violations};

/// Tracks the cluster's format from the committed entries.
#[derive(Debug)]
pub struct Formats {
    now: u32,
    began: (ClusterTime, Duration),
    last: Index,
    /// Each format that was begun, with the servers at that moment.
    raises: Vec<(u32, Vec<u64>)>,
}

impl Default for Formats {
    fn default() -> Self {
        Self { now: format::FIRST, began: (ClusterTime(0), Duration::ZERO), last: Index(0), raises: Vec::new() }
    }
}

impl Formats {
    /// The current format.
    pub fn now(&self) -> u32 {
        self.now
    }

    /// Whether a member was a server when the cluster left `format` behind.
    pub(crate) fn was_left_with(&self, format: u32, member: u64) -> bool {
        self.raises.iter().find(|(to, _)| *to > format).is_some_and(|(_, servers)| servers.contains(&member))
    }

    /// When the cluster switched to the newest format, in cluster time and in simulation time; `None` if it has not.
    pub fn newest_since(&self) -> Option<(ClusterTime, Duration)> {
        (self.now == format::NEWEST).then_some(self.began)
    }
}

impl Oracle for Formats {
    fn on_applied(&mut self, applied: &Applied<'_>, _: &mut dyn Disks, violations: &Violations) {
        let Applied { entry, outcome, at, servers, .. } = *applied;
        if entry.index <= self.last {
            return;
        }
        self.last = entry.index;
        let Body::Commands { stamp, commands } = &entry.body else { return };
        for (command, answer) in commands.iter().zip(&outcome.replies) {
            let Ok(v1::Command { kind: Some(command::Kind::RaiseFormat(raise)), .. }) = v1::Command::decode(&**command)
            else {
                continue;
            };
            let Ok(v1::Reply { kind: Some(reply::Kind::RaiseFormat(reply)), .. }) = v1::Reply::decode(&**answer) else {
                violations.add("a format is begun by all", format!("{raise:?} was answered with something else"));
                continue;
            };
            // The founder may have lost power after persisting the bootstrap entry, but before the oracles saw it.
            let are_known = !servers.is_empty();
            if reply.format != self.now && (reply.format != raise.to || are_known && raise.members != servers) {
                let what = format!(
                    "at {} {raise:?} began format {}, and {servers:?} keep the state",
                    entry.index, reply.format
                );
                violations.add("a format is begun by all", what);
            }
            if reply.format < self.now {
                violations.add("a format is not left", format!("{} comes after {}", reply.format, self.now));
            }
            if reply.format != self.now {
                (self.now, self.began) = (reply.format, (*stamp, at));
                self.raises.push((reply.format, servers.to_vec()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_model::entry::{Entry, Outcome};
    use cairn_model::ids::{NodeId, Term};
    use cairn_model::rules::auth::ROOT;

    use super::*;
    use crate::oracle::HeldBy;

    /// Whether the oracle accepts these `RaiseFormat` commands: target format, consulted members, and format in the
    /// reply.
    fn holds(raised: &[(u32, &[u64], u32)], servers: &[u64]) -> bool {
        let (mut formats, violations) = (Formats::default(), Violations::default());
        for (number, (to, members, format)) in raised.iter().enumerate() {
            let raise = v1::RaiseFormat { to: *to, members: members.to_vec() };
            let command =
                cairn_model::rules::command::plain(ROOT, command::Kind::RaiseFormat(raise)).encode_to_vec().into();
            let reply = reply::Kind::RaiseFormat(v1::RaiseFormatReply { format: *format });
            let reply = v1::Reply { kind: Some(reply) }.encode_to_vec().into();
            let body = Body::Commands { stamp: ClusterTime(1), commands: vec![command] };
            let entry = Entry { index: Index(number as u64 + 1), term: Term(1), body };
            let outcome = Outcome { replies: vec![reply], digest: 0 };
            let applied = Applied { servers, ..Applied::by(NodeId(1), &entry, &outcome) };
            formats.on_applied(&applied, &mut HeldBy(&[]), &violations);
        }
        violations.all().is_empty()
    }

    #[test]
    fn all_are_asked_and_none_goes_back() {
        assert!(holds(&[(2, &[1, 3], 2)], &[1, 3]));
        assert!(holds(&[(2, &[1, 3], 1)], &[1, 3, 4]), "nothing came of it");
        assert!(!holds(&[(2, &[1, 3], 2)], &[1, 3, 4]), "one was not asked");
        assert!(!holds(&[(2, &[1], 2), (1, &[1], 1)], &[1]), "it went back");
    }
}
