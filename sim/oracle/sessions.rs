//! Oracle 6, checked on the log: a session lives for its TTL after each use, in cluster time (Raft dissertation, §6.3:
//! servers must agree on when to expire a session, and an early expiry may execute a command twice). A retried command
//! gets its first reply, or none.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::entry::Body;
use cairn_model::ids::Index;
use cairn_model::limits::SESSION_TTL;
use cairn_model::proto::v1::{self, command, rejection, reply};
use cairn_model::time::ClusterTime;
use cairn_state::command::{is_put_off, refused};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::{Applied, Disks, Oracle, Violations};

/// Replies of up to this many bytes must be cached.
const SHORT: usize = 1024 * 1024;
/// Replies longer than this are compared by hash.
const SHOWN: usize = 4 * 1024;

/// A command's reply: its length, and its bytes or their hash.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Answer {
    len: usize,
    shown: Result<Bytes, u64>,
}

impl Answer {
    fn of(bytes: &Bytes) -> Self {
        let shown = if bytes.len() <= SHOWN { Ok(bytes.clone()) } else { Err(xxh3_64(bytes)) };
        Self { len: bytes.len(), shown }
    }

    fn text(&self) -> String {
        match &self.shown {
            Ok(bytes) => format!("{:?}", v1::Reply::decode(&**bytes)),
            Err(hash) => format!("{} bytes of hash {hash:016x}", self.len),
        }
    }
}

/// Tracks each session's last use from the committed entries.
#[derive(Default)]
pub struct Sessions {
    /// The plan fills no disk.
    pub(crate) disks_have_room: bool,
    used: BTreeMap<u64, ClusterTime>,
    /// When each last had an invalid command. That is a use if only its execution shows the fault.
    maybe_used: BTreeMap<u64, ClusterTime>,
    /// The user who has opened each.
    owners: BTreeMap<u64, String>,
    /// The most recently opened session.
    newest: Option<u64>,
    /// The first reply to each command, by session and sequence number.
    answers: BTreeMap<(u64, u64), Answer>,
    now: ClusterTime,
    last: Index,
}

impl Oracle for Sessions {
    fn on_applied(&mut self, applied: &Applied<'_>, _: &mut dyn Disks, violations: &Violations) {
        let Applied { entry, outcome, .. } = *applied;
        let Body::Commands { stamp, commands } = &entry.body else { return };
        if entry.index <= self.last {
            return;
        }
        self.last = entry.index;
        self.now = self.now.max(*stamp);
        for (number, (command, answer)) in commands.iter().zip(&outcome.replies).enumerate() {
            if let (Ok(command), Ok(reply)) = (v1::Command::decode(&**command), v1::Reply::decode(&**answer)) {
                // A leader that is short of disk space has such a command deferred in any position, if it would add bytes.
                let is_restricted =
                    matches!(&command.kind, Some(v1::command::Kind::RunExecutor(it)) if it.must_not_grow);
                if is_restricted && self.disks_have_room {
                    violations.add("only a full disk restricts a command", format!("{command:?}"));
                }
                if number == 0 && is_put_off(&reply) && !is_restricted {
                    violations.add("there is room in an entry", format!("{command:?} was put off, and is the first"));
                }
                if let Some(header) = &command.session {
                    self.on_answer((header.session, header.seq), answer, &reply, violations);
                }
                self.on_command(&command, &reply, violations);
            }
        }
    }
}

impl Sessions {
    /// The session that was opened last.
    pub fn newest(&self) -> Option<u64> {
        self.newest.filter(|session| self.used.contains_key(session))
    }

    /// How long a session has been idle at least; `None` if it does not exist.
    pub fn idle(&self, session: u64) -> Option<Duration> {
        let used = self.used.get(&session)?;
        Some(self.now.since(*self.maybe_used.get(&session).map_or(used, |maybe| maybe.max(used))))
    }

    fn on_answer(&mut self, whose: (u64, u64), answer: &Bytes, reply: &v1::Reply, violations: &Violations) {
        use rejection::Kind as Refused;
        match (refused(reply), self.answers.get(&whose)) {
            // The reply cache was not consulted, or the user may not see the cached reply.
            (Some(Refused::SessionExpired(_) | Refused::Stale(_) | Refused::WindowFull(_) | Refused::Auth(_)), _) => {}
            _ if is_put_off(reply) => {}
            (Some(Refused::AnswerNotKept(bytes)), Some(first)) if first.len as u64 == *bytes && first.len > SHORT => {}
            (_, Some(first)) => {
                let now = Answer::of(answer);
                if *first != now {
                    let what = format!("command {whose:?} was answered {}, and then {}", first.text(), now.text());
                    violations.add("a retry gets the first answer", what);
                }
            }
            (_, None) => {
                self.answers.insert(whose, Answer::of(answer));
            }
        }
    }

    fn on_command(&mut self, command: &v1::Command, reply: &v1::Reply, violations: &Violations) {
        use rejection::Kind as Refused;
        if let Some(reply::Kind::OpenSession(opened)) = &reply.kind {
            // Members draw the ids at random, but generated commands use the id of an ended session again.
            self.answers.extract_if((opened.session, 0)..=(opened.session, u64::MAX), |_, _| true).for_each(drop);
            self.used.insert(opened.session, self.now);
            self.owners.insert(opened.session, command.user.clone());
            self.newest = Some(opened.session);
        }
        let is_owner = |session: &u64| self.owners.get(session).is_none_or(|owner| *owner == command.user);
        if let Some(command::Kind::CloseSession(close)) = &command.kind
            && is_owner(&close.session)
            && refused(reply).is_none()
        {
            self.used.remove(&close.session);
        }
        let Some(session) = command.session.as_ref().map(|header| header.session) else { return };
        let refusal = refused(reply);
        if !is_owner(&session) {
            if refusal.is_none() {
                violations.add("a session is its user's", format!("{command:?} was not refused"));
            }
            return;
        }
        match refusal {
            Some(Refused::SessionExpired(expired)) if *expired == session => {
                let idle = self.used.remove(&session).map(|used| self.now.since(used));
                if let Some(idle) = idle.filter(|idle| *idle < SESSION_TTL) {
                    let what = format!("session {session} was gone {idle:?} after its last use, not {SESSION_TTL:?}");
                    violations.add("a session lives its time", what);
                }
            }
            // A stale or out-of-window command does not count as a use of the session.
            Some(Refused::Stale(_) | Refused::WindowFull(_)) => {}
            Some(Refused::Invalid(_)) => _ = self.maybe_used.insert(session, self.now),
            Some(Refused::Auth(why)) if *why == i32::from(rejection::Auth::TokenInvalid) => {}
            Some(_) | None => {
                self.used.entry(session).and_modify(|used| *used = self.now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_model::entry::{Entry, Outcome};
    use cairn_model::error::Reject;
    use cairn_model::ids::{NodeId, Term};
    use cairn_model::proto::etcdserverpb::{PutRequest, PutResponse};
    use cairn_model::proto::mvccpb::KeyValue;
    use cairn_state::command::refusal;

    use super::*;
    use crate::oracle::HeldBy;

    /// Whether the oracle accepts the reply `first` to a command, and `again` to its retry.
    fn holds(first: &v1::Reply, again: &v1::Reply) -> bool {
        let (mut sessions, violations) = (Sessions::default(), Violations::default());
        for (index, reply) in [(1, first), (2, again)] {
            let session = Some(v1::SessionHeader { session: 9, seq: 1, acknowledged: 0 });
            let kind = Some(command::Kind::Put(PutRequest::default()));
            let command = v1::Command { session, kind, ..v1::Command::default() }.encode_to_vec().into();
            let body = Body::Commands { stamp: ClusterTime(1), commands: vec![command] };
            let entry = Entry { index: Index(index), term: Term(1), body };
            let outcome = Outcome { replies: vec![reply.encode_to_vec().into()], digest: 0 };
            sessions.on_applied(&Applied::by(NodeId(1), &entry, &outcome), &mut HeldBy(&[]), &violations);
        }
        violations.all().is_empty()
    }

    fn told(bytes: usize, byte: u8) -> v1::Reply {
        let prev_kv = Some(KeyValue { value: vec![byte; bytes].into(), ..KeyValue::default() });
        v1::Reply { kind: Some(reply::Kind::Put(PutResponse { prev_kv, ..PutResponse::default() })) }
    }

    #[test]
    fn only_of_a_long_answer_it_may_be_said_that_it_is_not_kept() {
        let (short, medium, long) = (told(1, 1), told(2 * SHOWN, 1), told(2 * SHORT, 1));
        for (number, reply) in [&short, &medium, &long].into_iter().enumerate() {
            let len = reply.encoded_len() as u64;
            assert!(holds(reply, reply), "{len}");
            assert!(!holds(reply, &told(reply.encoded_len(), 2)), "{len}, and another");
            assert_eq!(holds(reply, &refusal(&Reject::AnswerNotKept(len))), number == 2, "{len}");
            assert!(!holds(reply, &refusal(&Reject::AnswerNotKept(len + 1))), "{len}, and not as long");
            assert!(!holds(&refusal(&Reject::AnswerNotKept(len)), reply), "it was not to be known before");
        }
        let same_len = (told(2 * SHOWN, 1), told(2 * SHOWN, 2));
        assert!(!holds(&same_len.0, &same_len.1));
    }
}
