//! The identity and permissions of a caller.

use std::sync::Arc;

use cairn_model::error::AuthReject;
use cairn_model::proto::v1;
use cairn_model::proto::v1::command::Kind;
use cairn_model::rules::auth::{Principal, ROOT, Rights};
use cairn_model::rules::kv::NoAnswer;
use cairn_state::auth::{Auth, principal};
use cairn_state::table::View;
use cairn_state::{command, credential};
use tonic::Request;

/// A caller's identity, as established by the node's `api::admission`.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The user's name; empty for an anonymous caller.
    pub user: Arc<str>,
    /// `UserRow::since` at the login, if the call came with a token of that user.
    pub since: Option<u64>,
    /// Whether the caller has a member's privileges.
    pub is_member: bool,
    /// Whether the caller presented a client certificate. That grants full access while authentication is disabled, but
    /// not a member's privileges.
    pub has_certificate: bool,
}

impl Default for Caller {
    /// An anonymous caller.
    fn default() -> Self {
        Self { user: Arc::default(), since: None, is_member: false, has_certificate: false }
    }
}

impl Caller {
    /// The caller of a request.
    pub fn of<T>(request: &Request<T>) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// A request of this caller, for another service of this member.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.clone());
        request
    }

    /// The caller's permissions. While authentication is disabled, members and certificate holders have full access; a
    /// user token alone is refused.
    ///
    /// # Errors
    /// See [`Auth::rights`].
    pub fn rights<'a>(&self, auth: &'a Auth) -> Result<Rights<'a>, AuthReject> {
        match auth.is_enabled() {
            _ if self.principal().is_some() => auth.rights(&self.user),
            false if self.is_member || self.has_certificate => Ok(Rights::All),
            false => Err(AuthReject::Denied),
            true => auth.check_token(&self.user, self.since).and_then(|()| auth.rights(&self.user)),
        }
    }

    /// The caller's permissions in a view, after checking that its credential is still valid there.
    pub fn rights_in<'a>(&self, head: &v1::Head, rows: &'a View) -> Result<Rights<'a>, NoAnswer> {
        match credential::is_valid(head, rows, &self.user)? {
            true => Ok(self.rights(rows.auth())?),
            false => Err(AuthReject::TokenInvalid.into()),
        }
    }

    /// The principal, if the caller holds a credential.
    pub fn principal(&self) -> Option<Principal<'_>> {
        Principal::of(&self.user)
    }

    /// The id of the worker whose credential the caller has shown.
    pub fn worker(&self) -> Option<u64> {
        match self.principal()? {
            Principal::Worker { id, .. } => Some(id),
            Principal::Token { .. }
            | Principal::Attempt { .. }
            | Principal::Deployment { .. }
            | Principal::Joining { .. } => None,
        }
    }

    /// The caller's name in the audit log.
    pub fn label(&self) -> String {
        principal::label(&self.user, self.since)
    }

    /// Whether a command of this caller may go into the log, where apply checks the user's rights. Authentication may be
    /// disabled by then, and a command without a user's name counts as a member's.
    ///
    /// # Errors
    /// The caller has no name, no certificate and no member's privileges.
    pub fn may_propose(&self) -> Result<(), AuthReject> {
        if self.user.is_empty() && !self.is_member && !self.has_certificate {
            Err(AuthReject::UserMissing)
        } else {
            Ok(())
        }
    }

    /// A command of this caller.
    pub fn command(&self, kind: Kind) -> v1::Command {
        v1::Command { since: self.since, ..command::plain(&self.user, kind) }
    }

    /// The same caller without the token check, for work such as cleanup that outlives the token.
    pub fn without_token(self) -> Self {
        Self { since: None, ..self }
    }

    /// A caller with an invalid or expired token.
    pub fn outdated() -> Self {
        Self { since: Some(0), ..Self::default() }
    }

    /// The root user, with a member's privileges.
    pub fn root() -> Self {
        Self { user: ROOT.into(), is_member: true, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_anonymous_caller_may_do_nothing_while_authentication_is_disabled() {
        let (nobody, auth) = (Caller::default(), Auth::default());
        let logged_in = Caller { user: ROOT.into(), since: Some(0), ..Caller::default() };
        let member = Caller { is_member: true, ..Caller::default() };
        let certified = Caller { has_certificate: true, ..Caller::default() };
        assert!(certified.rights(&auth).is_ok() && certified.may_propose().is_ok());
        for (caller, may) in [(&nobody, false), (&Caller::outdated(), false), (&logged_in, false), (&member, true)] {
            assert_eq!(caller.rights(&auth).is_ok(), may, "{caller:?}");
        }
        // A command without a name in the log is a member's.
        for (caller, may) in [(&nobody, false), (&Caller::outdated(), false), (&logged_in, true), (&member, true)] {
            assert_eq!(caller.may_propose().is_ok(), may, "{caller:?}");
        }
    }
}
