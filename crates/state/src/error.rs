//! The one error type of commands, so that `?` passes on refusals and faults alike.
//!
//! Only the dispatch, and a command that records or ignores another's refusal, tell the two apart.

use cairn_model::error::{AuthReject, Fault, KvReject, Reject};
use cairn_model::proto::v1;
use cairn_model::rules::kv::NoAnswer;

use crate::command::refusal;
use crate::wording::{CodedRefusal, RefusalDetail};

/// Why a command has no reply of its own.
#[derive(Debug)]
pub enum ApplyError {
    /// A refusal without a text, or with a frozen one. All members compute the same.
    Refused(Reject),
    /// A refusal that is stored as a code, and worded when it is shown.
    Coded(Box<CodedRefusal>),
    /// A local failure, which stops this member.
    Fault(Fault),
}

impl ApplyError {
    /// The refusal in words, or else the fault. It is for a query that runs a command's checks, and must not be stored.
    pub fn into_words(self) -> Result<String, Fault> {
        match self {
            Self::Refused(reject) => Ok(reject.to_string()),
            Self::Coded(coded) => Ok(coded.worded().to_string()),
            Self::Fault(fault) => Err(fault),
        }
    }

    /// The refusal as `format` stores it in a reply, or else the fault.
    pub(crate) fn into_reply(self, format: u32) -> Result<v1::Reply, Fault> {
        match self {
            Self::Refused(reject) => Ok(refusal(&reject)),
            Self::Coded(coded) => Ok(coded.stored(format)),
            Self::Fault(fault) => Err(fault),
        }
    }
}

/// Refuses a command for the value of one of its fields.
pub(crate) fn invalid<T>(field: &str, why: String) -> Result<T, ApplyError> {
    Ok(cairn_model::rules::invalid(field, why)?)
}

/// Refuses a command that the current state does not allow. `why` is a frozen sentence.
pub(crate) fn conflict<T>(why: impl Into<String>) -> Result<T, ApplyError> {
    Err(Reject::Conflict(why.into()).into())
}

/// Refuses a command that would exceed a bound. `what` is the limited thing, in the plural.
pub(crate) fn limit_reached<T>(what: impl Into<String>, limit: u64) -> Result<T, ApplyError> {
    Err(Reject::LimitReached { what: what.into(), limit }.into())
}

/// Refuses a command on something that does not exist. Clients append those words to `what`.
pub(crate) fn not_found<T>(what: impl Into<String>) -> Result<T, ApplyError> {
    Err(Reject::NotFound(what.into()).into())
}

/// Separates a refusal from a fault, for a command that goes on after a refusal. No later version changes the refusal's
/// text, so a row may hold it.
pub(crate) fn catch<T>(result: Result<T, ApplyError>) -> Result<Result<T, Reject>, Fault> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(ApplyError::Refused(reject)) => Ok(Err(reject)),
        Err(ApplyError::Coded(coded)) => Ok(Err(coded.unworded())),
        Err(ApplyError::Fault(fault)) => Err(fault),
    }
}

/// For a command that another one runs in passing, and whose refusal means that nothing is left to do.
pub(crate) fn ignore_refusal<T>(result: Result<T, ApplyError>) -> Result<(), Fault> {
    catch(result).map(drop)
}

impl From<Fault> for ApplyError {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<Reject> for ApplyError {
    fn from(reject: Reject) -> Self {
        Self::Refused(reject)
    }
}

impl From<KvReject> for ApplyError {
    fn from(reject: KvReject) -> Self {
        Self::Refused(reject.into())
    }
}

impl From<AuthReject> for ApplyError {
    fn from(reject: AuthReject) -> Self {
        Self::Refused(reject.into())
    }
}

impl From<RefusalDetail<'_>> for ApplyError {
    fn from(detail: RefusalDetail<'_>) -> Self {
        Self::Coded(Box::new(CodedRefusal::new(&detail)))
    }
}

/// For a command that reads keys.
impl From<NoAnswer> for ApplyError {
    fn from(error: NoAnswer) -> Self {
        match error {
            NoAnswer::Rejected(reject) => Self::Refused(reject),
            NoAnswer::Fault(fault) => Self::Fault(fault),
            NoAnswer::Overtaken => unreachable!("the newest revision can be read"),
        }
    }
}
