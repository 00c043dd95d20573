//! Load: clients that log in as users, while an administrator changes users, roles and permissions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_model::error::{AuthReject, Reject};
use cairn_model::ids::Revision;
use cairn_model::io::RngStream;
use cairn_model::proto::authpb::Permission;
use cairn_model::proto::authpb::permission::Type;
use cairn_model::proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, WatchCreateRequest,
};
use cairn_model::proto::v1::change_auth::Change;
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::kv::prefix_end;
use cairn_sdk::client::{Client, ClientError};

use super::keys::{KeyLoad, Notes, number};
use super::protocol::Protocol;
use super::{Load, keys};
use crate::cluster::CLIENT_TIMEOUT;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::run::Run;

/// The number of the first user.
pub const FIRST_USER: u64 = 301;
/// How long a user waits after it was refused a watch.
const REFUSED_PAUSE: Duration = Duration::from_millis(700);

/// Access permissions for keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct May {
    /// They may be read.
    pub read: bool,
    /// They may be set and removed.
    pub write: bool,
}

/// The model of one user's permissions, for single keys and for the whole range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    /// The user was deleted, or its password differs from the one that the client knows.
    pub is_locked_out: bool,
    /// The user was deleted.
    pub is_removed: bool,
    /// The user's role was deleted.
    pub is_role_removed: bool,
    /// The user has its role.
    pub has_role: bool,
    /// The role's permissions by key; `None` stands for all keys.
    pub says: BTreeMap<Option<u64>, May>,
}

impl Permissions {
    /// The effective permissions for a key.
    pub fn may(&self, key: u64) -> May {
        let says = |keys| self.says.get(&keys).copied().filter(|_| self.has_role && !self.is_locked_out);
        let any = |what: fn(May) -> bool| says(None).is_some_and(what) || says(Some(key)).is_some_and(what);
        May { read: any(|may| may.read), write: any(|may| may.write) }
    }
}

/// A change of a user's permissions.
#[derive(Clone, Debug)]
pub struct Step {
    /// The user's number.
    pub user: u64,
    /// When the request was sent.
    pub from: Duration,
    /// When the request ended.
    pub to: Duration,
    /// The resulting permissions, and the store's revision at the change. `None` if the outcome is unknown: the
    /// permissions are then unknown for the rest of the run.
    pub then: Option<(Permissions, u64)>,
}

/// A watch event that a user received.
#[derive(Clone, Copy, Debug)]
pub struct Told {
    /// The user's number.
    pub user: u64,
    /// When the event arrived.
    pub at: Duration,
    /// The changed key.
    pub key: u64,
    /// The revision of the change.
    pub revision: u64,
}

/// The users, the administrator's changes, and the users' watch events.
#[derive(Default)]
pub struct Users {
    numbers: Mutex<Vec<u64>>,
    steps: Mutex<Vec<Step>>,
    told: Mutex<Vec<Told>>,
}

/// The name of a user; its role has the same.
fn name(user: u64) -> String {
    format!("guest {user}")
}

/// Key and end of the range of a key, or of the first `keys`.
fn range(key: Option<u64>, keys: u64) -> (Bytes, Bytes) {
    let bytes = |key: u64| Bytes::from(key.to_be_bytes().to_vec());
    match key {
        Some(key) => (bytes(key), Bytes::new()),
        None => (bytes(0), bytes(keys)),
    }
}

fn is_there(error: &ClientError) -> bool {
    use AuthReject::{RoleExists, UserExists};
    matches!(error, ClientError::Rejected(Reject::Auth(UserExists | RoleExists)))
}

pub(super) fn add_user(name: &str) -> Change {
    let (name, password) = (name.to_owned(), name.to_owned());
    Change::AddUser(AuthUserAddRequest { name, password, ..AuthUserAddRequest::default() })
}

/// Adds a user with permissions by prefix, whose password is its name. Its permissions limit it only if
/// [`Users::is_enabled`].
pub(super) async fn add_limited(
    client: &Client,
    name: &str,
    permissions: impl IntoIterator<Item = (String, Type)>,
) -> Result<(), ClientError> {
    let permit = |(prefix, kind): (String, Type)| {
        let range_end = prefix_end(prefix.as_bytes());
        let perm = Some(Permission { perm_type: kind.into(), key: prefix.into(), range_end });
        Change::GrantPermission(AuthRoleGrantPermissionRequest { name: name.into(), perm })
    };
    let mut changes = vec![add_user(name), add_role(name), grant_role(name, name)];
    changes.extend(permissions.into_iter().map(permit));
    for change in changes {
        client.change_auth(change).await?;
    }
    Ok(())
}

pub(super) fn add_role(name: &str) -> Change {
    Change::AddRole(AuthRoleAddRequest { name: name.into() })
}

pub(super) fn grant_role(user: &str, role: &str) -> Change {
    Change::GrantRole(AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

#[async_trait(?Send)]
impl Load for Users {
    /// Adds users without permissions. If that fails, the run has no users.
    async fn prepare(self: Arc<Self>, run: &Run) {
        let users = run.cluster.plan.users as u64;
        if users > 0 {
            let (client, node) = run.client(RECOVERY_MAX);
            if node.spawn(async move { add(&client, users).await }).await.unwrap_or(false) {
                *self.numbers.lock().unwrap() = (0..users).map(|number| FIRST_USER + number).collect();
            }
        }
    }

    fn start(self: Arc<Self>, run: &Run) {
        let numbers = self.numbers();
        numbers.iter().for_each(|user| self.clone().start_user(run, *user));
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (users, keys) = (numbers.len() as u64, run.cluster.plan.keys);
        let (rng, time) = (run.rng("administrator"), run.time.clone());
        if users > 0 {
            run.background.start(&node, move |goes_on| async move {
                self.administer(&client, (users, keys), rng, &|| time.elapsed(), &*goes_on).await;
            });
        }
    }
}

impl Users {
    /// Starts a client without the cluster's token that logs in as a user, does its share of the plan, and watches a key.
    fn start_user(self: Arc<Self>, run: &Run, user: u64) {
        let (io, node) = run.cluster.world.host().boot();
        let client = Client::new(io, &run.endpoints_of(user), CLIENT_TIMEOUT).as_user(&name(user), &name(user));
        let mut rng = run.rng(&format!("guest {user}"));
        // No `Loud` transactions: a user who may write a key may lack permission to read it.
        let load = KeyLoad { loud_permille: 0, ..run.cluster.plan.key_load() };
        let key = rng.range(0, load.keys);
        let notes = Notes { value_bytes: run.cluster.plan.value_bytes, ..run.notes(user) };
        let (watching, time) = (client.clone(), run.time.clone());
        node.spawn(async move { self.watch(&watching, user, key, &|| time.elapsed()).await });
        run.foreground.start(&node, move |goes_on| async move {
            keys::run(&Protocol::Cairn(client), &load, rng, &*goes_on, notes).await;
        });
    }

    /// Whether the run has enabled authentication. That is known once all loads are prepared.
    pub fn is_enabled(run: &Run) -> bool {
        !run.loads.get::<Self>().numbers().is_empty()
    }

    /// The users' numbers in histories.
    pub fn numbers(&self) -> Vec<u64> {
        self.numbers.lock().unwrap().clone()
    }

    /// What the administrator did, in order.
    pub fn steps(&self) -> Vec<Step> {
        self.steps.lock().unwrap().clone()
    }

    /// The watch events that users received.
    pub fn told(&self) -> Vec<Told> {
        self.told.lock().unwrap().clone()
    }

    /// Grants and revokes permissions until `goes_on` returns false.
    async fn administer(
        &self,
        client: &Client,
        (users, keys): (u64, u64),
        mut rng: RngStream,
        elapsed: &(dyn Fn() -> Duration + Sync),
        goes_on: &(dyn Fn() -> bool + Sync),
    ) {
        let mut rights: BTreeMap<u64, Permissions> =
            (0..users).map(|user| (FIRST_USER + user, Permissions::default())).collect();
        while goes_on() && !rights.is_empty() {
            client.pause(Duration::from_millis(rng.range(1, 1_500))).await;
            let all: Vec<u64> = rights.keys().copied().collect();
            let user = *rng.pick(&all);
            let (change, then) = step(&mut rng, user, &rights[&user], keys);
            let from = elapsed();
            let done = client.change_auth(change).await;
            let then = match done {
                Ok(Revision(revision)) => Some((then, revision)),
                // The change was not applied, and never will be.
                Err(ClientError::Unavailable(_)) => continue,
                Err(_) => None,
            };
            match &then {
                Some((then, _)) => rights.insert(user, then.clone()),
                None => rights.remove(&user),
            };
            self.steps.lock().unwrap().push(Step { user, from, to: elapsed(), then });
        }
    }

    /// Watches a key as a user until the future is dropped. When a watch ends, starts a new one at the current
    /// revision.
    async fn watch(&self, client: &Client, user: u64, key: u64, elapsed: &(dyn Fn() -> Duration + Sync)) {
        loop {
            let (range_start, range_end) = range(Some(key), 0);
            let create = WatchCreateRequest { key: range_start, range_end, ..WatchCreateRequest::default() };
            let mut watch = client.watch(create);
            while let Ok(changes) = watch.next().await {
                let rows = changes.events.iter().filter_map(|event| event.kv.as_ref());
                let told = rows.map(|row| Told {
                    user,
                    at: elapsed(),
                    key: number(&row.key),
                    revision: row.mod_revision.cast_unsigned(),
                });
                self.told.lock().unwrap().extend(told);
            }
            client.pause(REFUSED_PAUSE).await;
        }
    }
}

/// Enables authentication and adds all users, without permissions. Returns false on failure.
async fn add(client: &Client, users: u64) -> bool {
    let mut changes = vec![add_user(ROOT), grant_role(ROOT, ROOT), Change::Enable(AuthEnableRequest {})];
    for user in (0..users).map(|user| name(FIRST_USER + user)) {
        changes.extend([add_user(&user), add_role(&user)]);
    }
    for change in changes {
        // An "already exists" error from a repeated change is harmless.
        if client.change_auth(change).await.is_err_and(|error| !is_there(&error)) {
            return false;
        }
    }
    true
}

/// Draws the administrator's next change for a user, with the resulting permissions.
fn step(rng: &mut RngStream, user: u64, now: &Permissions, keys: u64) -> (Change, Permissions) {
    let (user, mut then) = (name(user), now.clone());
    if now.is_removed {
        // The new user has the same name, but none of the old roles.
        (then.is_removed, then.is_locked_out) = (false, false);
        return (add_user(&user), then);
    }
    if now.is_role_removed {
        then.is_role_removed = false;
        return (add_role(&user), then);
    }
    if rng.chance(40) {
        (then.is_removed, then.is_locked_out, then.has_role) = (true, true, false);
        return (Change::DeleteUser(AuthUserDeleteRequest { name: user }), then);
    }
    if rng.chance(60) {
        (then.is_role_removed, then.has_role) = (true, false);
        then.says.clear();
        return (Change::DeleteRole(AuthRoleDeleteRequest { role: user }), then);
    }
    if rng.chance(if now.is_locked_out { 500 } else { 200 }) {
        then.is_locked_out = !now.is_locked_out;
        let password = if then.is_locked_out { "another".into() } else { user.clone() };
        let change = AuthUserChangePasswordRequest { name: user, password, ..AuthUserChangePasswordRequest::default() };
        return (Change::ChangePassword(change), then);
    }
    if rng.chance(if now.has_role { 200 } else { 700 }) {
        then.has_role = !now.has_role;
        let change = match then.has_role {
            true => grant_role(&user, &user),
            false => Change::RevokeRole(AuthUserRevokeRoleRequest { name: user.clone(), role: user }),
        };
        return (change, then);
    }
    let said: Vec<Option<u64>> = now.says.keys().copied().collect();
    if !said.is_empty() && rng.chance(450) {
        let keys_of = *rng.pick(&said);
        then.says.remove(&keys_of);
        let (key, range_end) = range(keys_of, keys);
        return (Change::RevokePermission(AuthRoleRevokePermissionRequest { role: user, key, range_end }), then);
    }
    let keys_of = if rng.chance(250) { None } else { Some(rng.range(0, keys)) };
    let (kind, may) = *rng.pick(&[
        (Type::Read, May { read: true, write: false }),
        (Type::Write, May { read: false, write: true }),
        (Type::Readwrite, May { read: true, write: true }),
        (Type::Readwrite, May { read: true, write: true }),
    ]);
    then.says.insert(keys_of, may);
    let (key, range_end) = range(keys_of, keys);
    let perm = Some(Permission { perm_type: kind.into(), key, range_end });
    (Change::GrantPermission(AuthRoleGrantPermissionRequest { name: user, perm }), then)
}
