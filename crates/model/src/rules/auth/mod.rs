//! Users, roles, and the permissions that follow from them.

pub mod change;
pub mod principal;
pub mod secret;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

pub(crate) use self::change::check_change;
pub use self::principal::Principal;
pub use self::secret::Password;
use super::kind::{KeyRequest, Sender, traits};
use super::{kv, workflow};
use crate::error::AuthReject;
use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use crate::proto::v1::command::Kind;
use crate::proto::v1::{NamespaceGrant, NamespacePermission, RoleRow, UserRow};

/// The name of the required administrator, and of the role with all permissions.
pub const ROOT: &str = "root";
/// The built-in role that reads `/metrics`.
pub(crate) const METRICS_ROLE: &str = "cairn:metrics";
/// The built-in role that reads all that the dashboard shows, except keys.
pub const DASHBOARD_ROLE: &str = "cairn:dashboard";
/// The built-in roles, which need no row.
pub const BUILT_IN: [&str; 3] = [ROOT, METRICS_ROLE, DASHBOARD_ROLE];

/// A user.
pub struct User {
    /// The stored record, with the names of the user's roles.
    pub row: UserRow,
    /// Whether the user holds the role `root`.
    pub is_root: bool,
    roles: Vec<Arc<Ranges>>,
}

/// A stored role, with its permissions prepared for checks.
pub struct Role {
    /// The stored record, with the permissions as they were granted.
    pub row: RoleRow,
    /// The permissions computed from `row`, shared with the users that hold the role.
    pub ranges: Arc<Ranges>,
}

/// What a role may read and write, and do in namespaces.
#[derive(Default)]
pub struct Ranges {
    read: Spans,
    write: Spans,
    namespaces: Vec<NamespaceGrant>,
}

/// Sorted, disjoint key ranges. Each has a start key and an optional exclusive end.
#[derive(Default)]
struct Spans(Vec<(Vec<u8>, Option<Vec<u8>>)>);

impl Spans {
    fn of<'a>(permissions: impl Iterator<Item = &'a Permission>) -> Self {
        let mut spans: Vec<(Vec<u8>, Option<Vec<u8>>)> = permissions.filter_map(span).collect();
        spans.sort();
        let mut merged: Vec<(Vec<u8>, Option<Vec<u8>>)> = Vec::new();
        for (start, end) in spans {
            match merged.last_mut() {
                Some((_, None)) => break,
                Some((_, Some(last))) if start <= *last => match end {
                    Some(end) if end <= *last => {}
                    Some(end) => *last = end,
                    None => merged.last_mut().expect("it was looked at in the line above").1 = None,
                },
                _ => merged.push((start, end)),
            }
        }
        Self(merged)
    }

    /// Returns the end of the range that contains `key`: `None` if no range does, `Some(None)` if it is unbounded.
    fn reach(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        let after = self.0.partition_point(|(start, _)| start.as_slice() <= key);
        let (_, end) = self.0[..after].last()?;
        end.as_deref().is_none_or(|end| key < end).then_some(end.as_deref())
    }
}

/// A permission's key range; `None` if it is empty.
pub fn span(permission: &Permission) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
    let (start, end) = kv::bounds(&permission.key, &permission.range_end)?;
    let Bound::Included(start) = start else { return None };
    let end = match end {
        // A single key: the range ends at its immediate successor.
        Bound::Included(key) => Some([key, &[0]].concat()),
        Bound::Excluded(end) => Some(end.to_vec()),
        Bound::Unbounded => None,
    };
    Some((start.to_vec(), end))
}

impl Ranges {
    /// Merges a role's key permissions into read and write ranges, and copies its namespace grants.
    pub fn of(role: &RoleRow) -> Self {
        let only = |types: [Type; 2]| role.permissions.iter().filter(move |one| types.contains(&one.perm_type()));
        Self {
            read: Spans::of(only([Type::Read, Type::Readwrite])),
            write: Spans::of(only([Type::Write, Type::Readwrite])),
            namespaces: role.namespaces.clone(),
        }
    }
}

/// A user's permissions.
#[derive(Clone, Copy)]
pub enum Rights<'a> {
    /// Everything.
    All,
    /// The permissions of this user's roles.
    Of(&'a User),
}

impl User {
    /// Resolves the user's role names; a name that is not in `roles` adds no ranges.
    pub fn new(row: UserRow, roles: &BTreeMap<String, Role>) -> Self {
        let has = row.roles.iter().filter_map(|role| roles.get(role)).map(|role| role.ranges.clone()).collect();
        Self { is_root: row.roles.iter().any(|role| role == ROOT), roles: has, row }
    }
}

impl Rights<'_> {
    /// Checks that the caller has root permissions.
    ///
    /// # Errors
    /// Permission is denied.
    pub fn all(self) -> Result<(), AuthReject> {
        match self {
            Self::All => Ok(()),
            Self::Of(_) => Err(AuthReject::Denied),
        }
    }

    /// Whether the caller holds a role. Root holds all.
    pub fn holds(self, role: &str) -> bool {
        match self {
            Self::All => true,
            Self::Of(user) => user.row.roles.iter().any(|own| own == role),
        }
    }

    /// The names of the caller's roles.
    pub fn roles(self) -> Vec<String> {
        match self {
            Self::All => vec![ROOT.into()],
            Self::Of(user) => user.row.roles.clone(),
        }
    }

    /// Whether the caller is root, or holds the metrics role or the dashboard role.
    pub fn reads_metrics(self) -> bool {
        self.holds(METRICS_ROLE) || self.holds(DASHBOARD_ROLE)
    }

    /// Checks a permission in a namespace, or with `None` in at least one.
    pub fn in_namespace(self, namespace: Option<&str>, wanted: NamespacePermission) -> Result<(), AuthReject> {
        let Self::Of(user) = self else { return Ok(()) };
        let is_view = wanted == NamespacePermission::View;
        let allows = |grant: &NamespaceGrant| {
            namespace.is_none_or(|name| grant.namespace == name)
                && grant.permissions().any(|it| it == wanted || is_view && it != NamespacePermission::Assignable)
        };
        match is_view && self.holds(DASHBOARD_ROLE) || user.roles.iter().flat_map(|role| &role.namespaces).any(allows) {
            true => Ok(()),
            false => Err(AuthReject::Denied),
        }
    }

    /// Whether the caller has the read-only roles and no other. It may not even grant a lease.
    fn is_read_only(self) -> bool {
        let Self::Of(User { row, .. }) = self else { return false };
        !row.roles.is_empty() && row.roles.iter().all(|role| BUILT_IN.contains(&&**role))
    }

    /// Checks read permission for a key range.
    ///
    /// # Errors
    /// Permission is denied for some part of the range.
    pub fn read(self, key: &[u8], range_end: &[u8]) -> Result<(), AuthReject> {
        self.cover(key, range_end, |ranges| &ranges.read)
    }

    /// Checks read permission for each key.
    ///
    /// # Errors
    /// Permission is denied for at least one key.
    pub fn read_all(self, keys: &[Bytes]) -> Result<(), AuthReject> {
        keys.iter().try_for_each(|key| self.read(key, b""))
    }

    /// Checks write permission for a key range.
    ///
    /// # Errors
    /// Permission is denied for some part of the range.
    pub fn write(self, key: &[u8], range_end: &[u8]) -> Result<(), AuthReject> {
        self.cover(key, range_end, |ranges| &ranges.write)
    }

    fn cover(self, key: &[u8], range_end: &[u8], of: fn(&Ranges) -> &Spans) -> Result<(), AuthReject> {
        let Self::Of(user) = self else { return Ok(()) };
        let Some((Bound::Included(start), end)) = kv::bounds(key, range_end) else { return Ok(()) };
        let mut at = start;
        loop {
            // The furthest end among the roles' ranges that contain `at`.
            let reaches = user.roles.iter().filter_map(|role| of(role).reach(at));
            let furthest = reaches.max_by(|one, other| match (one, other) {
                (Some(one), Some(other)) => one.cmp(other),
                (one, other) => one.is_none().cmp(&other.is_none()),
            });
            match (furthest, end) {
                (None, _) => return Err(AuthReject::Denied),
                (Some(None), _) | (Some(_), Bound::Included(_)) => return Ok(()),
                (Some(Some(reach)), Bound::Excluded(end)) if reach >= end => return Ok(()),
                (Some(Some(reach)), _) => at = reach,
            }
        }
    }

    /// Checks write permission for each key attached to a lease.
    pub fn write_all<'k>(self, mut keys: impl Iterator<Item = &'k Bytes>) -> Result<(), AuthReject> {
        match self {
            Self::All => Ok(()),
            Self::Of(_) => keys.try_for_each(|key| self.write(key, b"")),
        }
    }

    /// Authorizes a command. `leased` checks write permission for all keys attached to a lease.
    pub fn command(self, kind: &Kind, leased: &dyn Fn(i64) -> Result<(), AuthReject>) -> Result<(), AuthReject> {
        match traits(kind).sender {
            _ if self.is_read_only() => Err(AuthReject::Denied),
            Sender::Leader | Sender::Member | Sender::User => Ok(()),
            Sender::KeyUser(KeyRequest::Put(put)) => self.put(put, leased),
            Sender::KeyUser(KeyRequest::Delete(delete)) => self.delete(delete),
            Sender::KeyUser(KeyRequest::Txn(txn)) => self.txn(txn, leased),
            Sender::KeyUser(KeyRequest::Lease(lease)) => leased(lease),
            Sender::KeyUser(KeyRequest::Run(change)) => self.write(&workflow::path(&change.workflow, &change.id), b""),
            Sender::Root | Sender::Each => self.all(),
        }
    }

    fn put(self, put: &PutRequest, leased: &dyn Fn(i64) -> Result<(), AuthReject>) -> Result<(), AuthReject> {
        self.write(&put.key, b"")?;
        if put.prev_kv {
            self.read(&put.key, b"")?;
        }
        // Revoking a lease deletes all its keys, so attaching a key needs the same permission as revoking.
        if put.lease != 0 { leased(put.lease) } else { Ok(()) }
    }

    fn delete(self, delete: &DeleteRangeRequest) -> Result<(), AuthReject> {
        self.write(&delete.key, &delete.range_end)?;
        if delete.prev_kv { self.read(&delete.key, &delete.range_end) } else { Ok(()) }
    }

    /// Authorizes a read-only transaction: its comparisons and both branches.
    ///
    /// # Errors
    /// Permission is denied.
    pub fn read_txn(self, txn: &TxnRequest) -> Result<(), AuthReject> {
        self.txn(txn, &|_| Ok(()))
    }

    /// Authorizes any transaction. `leased` checks write permission for all keys attached to a lease.
    fn txn(self, txn: &TxnRequest, leased: &dyn Fn(i64) -> Result<(), AuthReject>) -> Result<(), AuthReject> {
        txn.compare.iter().try_for_each(|compare| self.read(&compare.key, &compare.range_end))?;
        txn.success.iter().chain(&txn.failure).try_for_each(|operation| match &operation.request {
            Some(Request::RequestRange(range)) => self.read(&range.key, &range.range_end),
            Some(Request::RequestPut(put)) => self.put(put, leased),
            Some(Request::RequestDeleteRange(delete)) => self.delete(delete),
            Some(Request::RequestTxn(txn)) => self.txn(txn, leased),
            None => Ok(()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(perm_type: Type, key: &'static str, range_end: &'static str) -> Permission {
        Permission { perm_type: perm_type.into(), key: key.into(), range_end: range_end.into() }
    }

    fn user(roles: &[&[Permission]]) -> User {
        let ranges = |permissions: &&[Permission]| {
            Arc::new(Ranges::of(&RoleRow { permissions: permissions.to_vec(), namespaces: Vec::new() }))
        };
        User { row: UserRow::default(), is_root: false, roles: roles.iter().map(ranges).collect() }
    }

    fn reads(user: &User, key: &str, range_end: &str) -> bool {
        Rights::Of(user).read(key.as_bytes(), range_end.as_bytes()).is_ok()
    }

    #[test]
    fn ranges_that_meet_are_one() {
        let read = |key, end| permission(Type::Read, key, end);
        let one = user(&[&[read("b", "d"), read("d", "f"), read("e", "g"), read("x", "")]]);
        let two = user(&[&[read("e", "g"), read("b", "d")], &[read("d", "f"), read("x", "")]]);
        for user in [&one, &two] {
            assert!(reads(user, "b", "g") && reads(user, "c", "") && reads(user, "x", "") && reads(user, "f", "ff"));
            assert!(
                !reads(user, "a", "c") && !reads(user, "b", "h") && !reads(user, "g", "") && !reads(user, "x", "y")
            );
            assert!(!reads(user, "b", "\0"), "up to no end");
            assert!(reads(user, "x", "x\0"), "the key alone");
            assert!(reads(user, "d", "b"), "no key lies between");
        }
    }

    #[test]
    fn ranges_without_end() {
        let all = user(&[&[permission(Type::Readwrite, "\0", "\0")]]);
        let from = user(&[&[permission(Type::Readwrite, "m", "\0")], &[permission(Type::Read, "c", "m")]]);
        assert!(reads(&all, "\0", "\0") && reads(&all, "a", "b") && reads(&from, "m", "\0") && reads(&from, "c", "\0"));
        assert!(!reads(&from, "a", "\0") && reads(&from, "l", "") && !reads(&from, "b", "d"));
        let write = |key: &[u8], end: &[u8]| Rights::Of(&from).write(key, end).is_ok();
        assert!(write(b"m", b"\0") && write(b"z", b"") && !write(b"l", b"") && !write(b"l", b"n"));
    }

    #[test]
    fn a_transaction_may_do_what_its_operations_may() {
        use crate::proto::etcdserverpb::{Compare, RequestOp};
        let user = user(&[&[permission(Type::Read, "a", ""), permission(Type::Write, "b", "")]]);
        let may = |compare: &'static str, put: PutRequest| {
            let compare = vec![Compare { key: compare.into(), ..Compare::default() }];
            let inner = TxnRequest {
                failure: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
                ..TxnRequest::default()
            };
            let success = vec![RequestOp { request: Some(Request::RequestTxn(inner)) }];
            let leased = |lease: i64| if lease == 1 { Ok(()) } else { Err(AuthReject::Denied) };
            Rights::Of(&user).txn(&TxnRequest { compare, success, ..TxnRequest::default() }, &leased).is_ok()
        };
        let put = |key: &'static str| PutRequest { key: key.into(), ..PutRequest::default() };
        assert!(may("a", put("b")) && !may("b", put("b")) && !may("a", put("a")));
        assert!(!may("a", PutRequest { prev_kv: true, ..put("b") }), "what was there is read");
        assert!(may("a", PutRequest { lease: 1, ..put("b") }) && !may("a", PutRequest { lease: 2, ..put("b") }));
    }
}
