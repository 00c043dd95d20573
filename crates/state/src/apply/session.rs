//! Client sessions: each request of a session takes effect once, however often it is retried and on whichever member
//! (Raft dissertation, §6.3).
//!
//! ```text
//!   open ──► live ──(idle for the TTL, proposed by the leader, checked again at apply)──► expired: the row is gone
//!              └────(close)───────────────────────────────────────────────────────────► closed:  the row is gone
//! ```
//!
//! A session caches the replies that its client has not acknowledged. An acknowledged request is refused as stale, and
//! a request of an unknown session as expired. A session is never silently reopened, because a retry could then take
//! effect twice. For the same reason session ids are unique, even between a cluster and one restored from its backup.

use bytes::Bytes;
use cairn_model::error::{Fault, KvReject, Reject};
use cairn_model::ids::{Seq, SessionId};
use cairn_model::limits::{
    REFUSAL_BYTES_MIN, REPLIES_BYTES_MAX, SESSION_ANSWER_BYTES_MAX, SESSION_ANSWERS_BYTES_MAX,
    SESSION_ANSWERS_BYTES_MIN, SESSION_TTL, SESSION_WINDOW_MAX, SESSIONS_MAX,
};
use cairn_model::proto::v1::{self, reply};
use cairn_model::rules::format;
use cairn_model::time::ClusterTime;
use cairn_model::wire::Wire as _;

use crate::apply::Apply;
use crate::command;
use crate::error::{ApplyError, conflict, limit_reached};
use crate::rows::session::is_idle;
use crate::schema::{REPLIES, ReplyKey, SESSIONS};
use crate::wording::frozen;

/// How to handle a request of a session.
pub(crate) enum Begin {
    /// The request is new: apply it, then call [`finish`].
    Fresh,
    /// The request is a retry; this is its cached reply.
    Replay(Bytes),
    /// The request is refused.
    Refuse(Reject),
}

/// Looks up a request in the reply cache, and marks the session as active.
pub(crate) fn begin(apply: &mut Apply<'_>, header: &v1::SessionHeader, user: &str) -> Result<Begin, Fault> {
    let session = SessionId(header.session);
    let seq = Seq(header.seq);
    let acknowledged = Seq(header.acknowledged);
    // A user must not see another user's cached replies.
    let Some(mut row) = SESSIONS.get(&apply.rows, session)?.filter(|row| row.user == user) else {
        sometimes!("a request came under a session that is gone");
        return Ok(Begin::Refuse(Reject::SessionExpired(session)));
    };
    let before = Seq(row.acknowledged);
    if seq.0 == 0 || acknowledged >= seq {
        let why = frozen::store::sequence_invalid(seq, acknowledged);
        return Ok(Begin::Refuse(Reject::Invalid { field: "session.seq".into(), why }));
    }
    if seq <= before {
        sometimes!("a request came below what was acknowledged");
        return Ok(Begin::Refuse(Reject::Stale { session, seq, acknowledged: before }));
    }
    let acknowledged = before.max(acknowledged);
    if seq.0 - acknowledged.0 > SESSION_WINDOW_MAX {
        return Ok(Begin::Refuse(Reject::WindowFull { session, seq, acknowledged }));
    }
    let forgotten = forget(apply, session, Seq(before.0 + 1), acknowledged)?;
    // Saturating, because replies cached before format 3 were not counted.
    row.kept_bytes = row.kept_bytes.saturating_sub(forgotten);
    row.acknowledged = acknowledged.0;
    row.active_ms = apply.head.cluster_time_ms;
    SESSIONS.put(&mut apply.rows, session, &row)?;
    if apply.has(format::BOUNDED)
        && let Err(reject) = apply.budget.left()
    {
        return Ok(Begin::Refuse(reject.into()));
    }
    match REPLIES.get(&apply.rows, ReplyKey { session, seq })? {
        Some(reply) => {
            let len = reply.len() as u64;
            if apply.has(format::BOUNDED)
                && let Err(reject) = apply.budget.spend(len)
            {
                // A reply cached before format 3 may exceed an entry's whole read budget.
                let not_kept = matches!(reject, KvReject::ReadsTooMuch(_)).then_some(Reject::AnswerNotKept(len));
                return Ok(Begin::Refuse(not_kept.unwrap_or_else(|| reject.into())));
            }
            sometimes!("a retry got the first answer");
            Ok(Begin::Replay(reply.into()))
        }
        None => Ok(Begin::Fresh),
    }
}

/// Caches the reply to a request that [`begin`] found fresh. If the reply does not fit, only a marker that the request
/// was applied is cached. A reject is always cached: shortened if need be, it says that the request was not applied.
pub(crate) fn finish(apply: &mut Apply<'_>, header: &v1::SessionHeader, reply: &v1::Reply) -> Result<Bytes, Fault> {
    let session = SessionId(header.session);
    let seq = Seq(header.seq);
    let answer = Bytes::from(reply.encode_to_vec());
    // A request may have closed its own session.
    let Some(mut row) = SESSIONS.get(&apply.rows, session)? else { return Ok(answer) };
    let mut kept = answer.clone();
    if apply.has(format::BOUNDED) {
        let is_refused = matches!(reply.kind, Some(reply::Kind::Rejection(_)));
        let is_crowded = apply.head.replies_bytes >= REPLIES_BYTES_MAX;
        let bytes_max = if is_crowded { SESSION_ANSWERS_BYTES_MIN } else { SESSION_ANSWERS_BYTES_MAX };
        let fits = kept.len() <= SESSION_ANSWER_BYTES_MAX && row.kept_bytes + kept.len() as u64 <= bytes_max;
        if !fits && !is_refused {
            sometimes!("an answer was too long to be kept");
            let not_kept = command::refusal(&Reject::AnswerNotKept(answer.len() as u64)).encode_to_vec();
            kept = if not_kept.len() < kept.len() { not_kept.into() } else { kept };
        }
        if !fits && is_refused && apply.has(format::CONTAINMENT) {
            let mut short = reply.clone();
            command::shorten_refusal(&mut short, REFUSAL_BYTES_MIN);
            kept = short.encode_to_vec().into();
        }
        row.kept_bytes += kept.len() as u64;
        SESSIONS.put(&mut apply.rows, session, &row)?;
    }
    if apply.has(format::CONTAINMENT) {
        apply.head.replies_bytes += kept.len() as u64;
    }
    REPLIES.put(&mut apply.rows, ReplyKey { session, seq }, &kept)?;
    Ok(answer)
}

/// Drops a session's cached replies `from..=to`, and returns their total bytes.
fn forget(apply: &mut Apply<'_>, session: SessionId, from: Seq, to: Seq) -> Result<u64, Fault> {
    if from > to {
        return Ok(0);
    }
    let range = REPLIES.between(ReplyKey { session, seq: from }, ReplyKey { session, seq: to });
    let bytes = range.clear(&mut apply.rows)?;
    apply.head.replies_bytes = apply.head.replies_bytes.saturating_sub(bytes);
    Ok(bytes)
}

pub(crate) fn open(
    apply: &mut Apply<'_>,
    open: &v1::OpenSession,
    user: &str,
) -> Result<v1::OpenSessionReply, ApplyError> {
    if apply.head.sessions_live >= SESSIONS_MAX {
        return limit_reached(frozen::limit::SESSIONS, SESSIONS_MAX);
    }
    let is_drawn = open.id != 0;
    let session = SessionId(if is_drawn { open.id } else { apply.head.sessions_opened + 1 });
    if SESSIONS.get(&apply.rows, session)?.is_some() {
        return conflict(frozen::store::session_exists(session));
    }
    apply.head.sessions_opened += 1;
    apply.head.sessions_live += 1;
    let row = v1::SessionRow { active_ms: apply.head.cluster_time_ms, user: user.into(), ..v1::SessionRow::default() };
    SESSIONS.put(&mut apply.rows, session, &row)?;
    Ok(v1::OpenSessionReply { session: session.0, ttl_ms: SESSION_TTL.as_millis() as u64 })
}

pub(crate) fn close(apply: &mut Apply<'_>, session: SessionId, user: &str) -> Result<(), ApplyError> {
    if SESSIONS.get(&apply.rows, session)?.is_none_or(|row| row.user != user) {
        return Err(Reject::SessionExpired(session).into());
    }
    end(apply, session)?;
    Ok(())
}

pub(crate) fn expire(apply: &mut Apply<'_>, sessions: &[u64]) -> Result<u64, Fault> {
    let now = ClusterTime(apply.head.cluster_time_ms);
    let mut expired = 0;
    for session in sessions.iter().copied().map(SessionId) {
        // The leader's view may have been stale: the session may have been used since.
        if SESSIONS.get(&apply.rows, session)?.is_some_and(|row| is_idle(&row, now)) {
            end(apply, session)?;
            expired += 1;
        } else {
            sometimes!("a session was used, or closed, before its expiry was applied");
        }
    }
    Ok(expired)
}

fn end(apply: &mut Apply<'_>, session: SessionId) -> Result<(), Fault> {
    forget(apply, session, Seq(0), Seq(u64::MAX))?;
    let existed = SESSIONS.remove(&mut apply.rows, session)?;
    assert!(existed, "session {session} ended twice");
    apply.head.sessions_live -= 1;
    Ok(())
}
