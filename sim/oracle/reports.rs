//! Oracle, checked on the log: once an attempt's exit is recorded, its token fences every later report, so that none
//! is taken for the task's next attempt (Kleppmann, "How to do distributed locking", 2016).

use std::collections::BTreeSet;

use cairn_model::entry::Body;
use cairn_model::ids::{Index, Token};
use cairn_model::proto::v1::{Command, Reply, command, rejection};
use cairn_state::command::refused;
use prost::Message;

use super::{Applied, Disks, Oracle, Violations};

/// Tracks the attempts whose exits workers have reported.
#[derive(Default)]
pub struct Reports {
    ended: BTreeSet<Token>,
    last: Index,
}

impl Oracle for Reports {
    fn on_applied(&mut self, applied: &Applied<'_>, _: &mut dyn Disks, violations: &Violations) {
        let Applied { entry, outcome, .. } = *applied;
        let Body::Commands { commands, .. } = &entry.body else { return };
        if entry.index <= self.last {
            return;
        }
        self.last = entry.index;
        for (command, reply) in commands.iter().zip(&outcome.replies) {
            let Ok(Command { kind: Some(command::Kind::ReportAttempt(report)), .. }) = Command::decode(&**command)
            else {
                continue;
            };
            let Ok(reply) = Reply::decode(&**reply) else { continue };
            let token = Token(report.token);
            match refused(&reply) {
                // A conflict means that only the worker's epoch stood in the way.
                None | Some(rejection::Kind::Conflict(_)) if self.ended.contains(&token) => {
                    violations.add("a report of an ended attempt is fenced", format!("{report:?} got {reply:?}"));
                }
                None if report.exit.is_some() => _ = self.ended.insert(token),
                _ => {}
            }
        }
    }
}
