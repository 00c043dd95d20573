//! Actors and tuples as a user whose permissions change.

use cairn::client::{Client, ClientError};
use cairn::error::Reject;
use cairn::proto::authpb::Permission;
use cairn::proto::authpb::permission::Type;
use cairn::proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
    AuthUserAddRequest, AuthUserGrantRoleRequest,
};
use cairn::proto::v1::change_auth::Change;

use super::*;

/// The limited user, and its role. Each user's password is its name.
const USER: &str = "ann";

/// Adds root and [`USER`], enables authentication, and returns root's client.
async fn enable_auth(client: Client) -> Client {
    client.change_auth(Change::AddRole(AuthRoleAddRequest { name: USER.into() })).await.unwrap();
    for name in ["root", USER] {
        let user = AuthUserAddRequest { name: name.into(), password: name.into(), ..AuthUserAddRequest::default() };
        client.change_auth(Change::AddUser(user)).await.unwrap();
        let role = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        client.change_auth(Change::GrantRole(role)).await.unwrap();
    }
    client.change_auth(Change::Enable(AuthEnableRequest {})).await.unwrap();
    client.as_user("root", "root")
}

/// Gives [`USER`] a permission for the keys up to `end`, or for one key if that is empty.
async fn grant(root: &Client, kind: Type, key: &'static str, end: &'static str) {
    let perm = Some(Permission { perm_type: kind.into(), key: key.into(), range_end: end.into() });
    let request = AuthRoleGrantPermissionRequest { name: USER.into(), perm };
    root.change_auth(Change::GrantPermission(request)).await.unwrap();
}

/// Replaces a node of the kit, which has no credentials, by one on the same machine that logs in as `user`.
async fn restart_as(system: System, user: &'static str) -> System {
    let client = system.client().unwrap().as_user(user, user);
    let settings = System::builder(user).listen(system.address().unwrap().with_port(0));
    system.shutdown().await;
    settings.start(client.io.clone(), client).await.unwrap()
}

#[test]
fn a_revoked_inbox_permission_applies_from_the_next_connection() {
    const INBOX: &str = "/cairn/actors/inbox/root";
    simulate([0], |sim| async move {
        let (a, b) = (empty(&sim, "a").await, empty(&sim, "b").await);
        let root = a.run(|system| enable_auth(system.client().unwrap())).await;
        let spawned =
            b.run(|system| async move { restart_as(system, "root").await.spawn("p", Log::default().probe()) });
        spawned.await.unwrap();
        let caller = a.clone();
        let test = caller.run(|system| async move {
            grant(&root, Type::Readwrite, "/cairn/actors/directory/", "/cairn/actors/directory0").await;
            grant(&root, Type::Write, INBOX, "").await;
            let p = restart_as(system, USER).await.actor::<Probe>("p@root").unwrap();
            assert_eq!(p.ask(Do::Add(1)).await, Ok(1));
            let revoke = AuthRoleRevokePermissionRequest { role: USER.into(), key: INBOX.into(), range_end: "".into() };
            root.change_auth(Change::RevokePermission(revoke)).await.unwrap();
            assert_eq!(p.ask(Do::Add(1)).await, Ok(2));

            // A cut breaks a connection within ten seconds of its next packet.
            sim.cut(&a, &b);
            p.ask(Do::Add(0)).await.unwrap_err();
            sim.sleep(seconds(5)).await;
            sim.heal();
            sim.sleep(seconds(3)).await;
            fails(p.ask(Do::Add(100)).await, ErrorKind::Denied, INBOX);

            grant(&root, Type::Write, INBOX, "").await;
            sim.sleep(seconds(3)).await;
            assert_eq!(p.ask(Do::Add(1)).await, Ok(3));
        });
        test.await;
    });
}

#[test]
fn a_take_with_a_limit_needs_write_permission_for_the_dead_letter_space() {
    simulate([0], |sim| {
        sim.run(|client| async move {
            let root = enable_auth(client.clone()).await;
            grant(&root, Type::Readwrite, "/cairn/tuples/jobs", "").await;
            grant(&root, Type::Read, "/cairn/tuples/dead", "").await;
            let jobs = client.as_user(USER, USER).tuples("jobs");
            jobs.write([1]).await.unwrap();
            let held = jobs.take_held([1], millis(0), seconds(60)).await.unwrap().unwrap();
            jobs.release(held.receipt()).await.unwrap();
            let (jobs, dead) = (jobs.with_dead_letters("dead", 1), root.tuples("dead"));
            let refused = jobs.take([1], millis(0)).await;
            assert!(matches!(refused, Err(ClientError::Rejected(Reject::Auth(_)))), "{refused:?}");
            assert_eq!((jobs.count([1]).await, dead.count([1]).await), (Ok(1), Ok(0)));
            grant(&root, Type::Write, "/cairn/tuples/dead", "").await;
            assert_eq!(jobs.take([1], millis(0)).await, Ok(None));
            assert_eq!((jobs.count([1]).await, dead.count([1]).await), (Ok(0), Ok(1)));
        })
    });
}
