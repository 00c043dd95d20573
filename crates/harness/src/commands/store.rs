//! Commands on keys, users, actors, tuples and executors.

use bytes::Bytes;
use cairn_model::proto::authpb::Permission;
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::*;
use cairn_model::proto::v1::{self, command::Kind};
use cairn_model::rules::auth::Password;
use cairn_state::executor::{Abort, CommandExecutor, Rows};
use cairn_state::table::Table;

use super::draw::{Source, default};

fn key(it: &Source<'_, '_>) -> Bytes {
    it.text(&["a", "b", "c", "/services/a/0", "/cairn/actors/nodes/a"]).into()
}

fn range_end(it: &Source<'_, '_>) -> Bytes {
    it.text(&["", "", "c", "\0"]).into()
}

pub(crate) fn lease(it: &Source<'_, '_>) -> i64 {
    1 + it.below(3) as i64
}

pub(crate) fn put(it: &Source<'_, '_>) -> PutRequest {
    PutRequest { key: key(it), value: key(it), lease: it.rarely(3, || lease(it)), ..default() }
}

pub(crate) fn delete(it: &Source<'_, '_>) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key(it), range_end: range_end(it), prev_kv: it.one_in(2) }
}

pub(crate) fn txn(it: &Source<'_, '_>) -> TxnRequest {
    let operation = || RequestOp {
        request: Some(match it.below(8) {
            0..3 => Request::RequestPut(put(it)),
            3..5 => Request::RequestDeleteRange(delete(it)),
            5 => Request::RequestTxn(TxnRequest {
                success: vec![RequestOp { request: Some(Request::RequestPut(put(it))) }],
                ..default()
            }),
            _ => Request::RequestRange(RangeRequest { key: key(it), range_end: range_end(it), ..default() }),
        }),
    };
    let compare = vec![Compare { key: key(it), result: it.below(4) as i32, ..default() }];
    TxnRequest { compare, success: it.some(2, operation), failure: it.some(2, operation) }
}

pub(crate) fn batch(it: &Source<'_, '_>) -> v1::CommandBatch {
    v1::CommandBatch { commands: it.some(3, || v1::Command { kind: Some(Kind::Txn(txn(it))), ..default() }) }
}

pub(crate) fn compact(it: &Source<'_, '_>) -> CompactionRequest {
    CompactionRequest { revision: it.head.revision as i64 - it.below(3) as i64, physical: false }
}

pub(crate) fn grant(it: &Source<'_, '_>) -> LeaseGrantRequest {
    LeaseGrantRequest { id: lease(it), ttl: it.pick(&[2, 100]) }
}

pub(crate) fn alarm(it: &Source<'_, '_>) -> AlarmRequest {
    AlarmRequest { action: it.pick(&[0, 1, 2, 2, 2, 2]), member_id: 1, alarm: it.pick(&[1, 2]) }
}

pub(crate) fn secret(it: &Source<'_, '_>) -> v1::ChangeSecret {
    let sealed =
        v1::SealedValue { sealed: format!("sealed {}", it.evenly(10)).into(), sealing_key: it.text(&["old", "new"]) };
    v1::ChangeSecret {
        name: it.text(&["a", "default:a", "b", "team:a"]),
        verb: it.pick(&[0, 0, 1, 2]),
        sealed: (!it.one_in(8)).then_some(sealed),
        resealed_revision: it.head.secret_changes.saturating_sub(it.below(3)),
        force: it.one_in(6),
        ..Default::default()
    }
}

pub(crate) fn calendar(it: &Source<'_, '_>) -> v1::SetCalendar {
    let now = cairn_state::calendar::now(it.head).unwrap_or_default().0;
    v1::SetCalendar {
        now_ms: now.saturating_add_signed(it.pick(&[5_000, -5_000, 200_000_000, -200_000_000])),
        after_outage: it.one_in(2),
        without_jump_ms: it.pick(&[0, now, now + 1_000]),
    }
}

pub(crate) fn auth(it: &Source<'_, '_>) -> v1::ChangeAuth {
    use v1::change_auth::Change;
    let name = it.text(&["root", "ann"]);
    let role = it.text(&["root", "team"]);
    let hashed_password = Password::make("secret", [0; 16], std::num::NonZeroU32::MIN).to_string();
    let change = match it.below(16) {
        0..3 => Change::AddUser(AuthUserAddRequest { name, hashed_password, ..default() }),
        3..6 => Change::GrantRole(AuthUserGrantRoleRequest { user: name, role }),
        6..8 => Change::AddRole(AuthRoleAddRequest { name: role }),
        8 => Change::Enable(default()),
        9 => Change::Disable(default()),
        10 => Change::DeleteUser(AuthUserDeleteRequest { name }),
        11 => Change::DeleteRole(AuthRoleDeleteRequest { role }),
        12 => Change::RevokeRole(AuthUserRevokeRoleRequest { name, role }),
        13 => Change::ChangePassword(AuthUserChangePasswordRequest { name, hashed_password, ..default() }),
        14 => {
            Change::RevokePermission(AuthRoleRevokePermissionRequest { role, key: key(it), range_end: range_end(it) })
        }
        _ => {
            let perm = Some(Permission { perm_type: 2, key: key(it), range_end: range_end(it) });
            Change::GrantPermission(AuthRoleGrantPermissionRequest { name: role, perm })
        }
    };
    v1::ChangeAuth { change: Some(change), key: vec![1; 32].into() }
}

pub(crate) fn access(it: &Source<'_, '_>) -> v1::ChangeAccess {
    use v1::change_access::Change;
    let quota = it.rarely(2, || Some(v1::Quota { instances: Some(3), cpu_milli: Some(2_000), ..default() }));
    let bound = |most| it.rarely(2, || Some(it.below(most)));
    let store_quota = it.rarely(3, || {
        Some(v1::StoreQuota {
            jobs: bound(4),
            runs: bound(20),
            stored_bytes: bound(20_000),
            blob_bytes: bound(2_000),
            share_percent: bound(3),
        })
    });
    let namespace = v1::Namespace { quota, store_quota, ..v1::Namespace::new("team") };
    let grant = v1::NamespaceGrant { namespace: "team".into(), role: "team".into(), permissions: vec![2] };
    v1::ChangeAccess {
        change: Some(match it.below(10) {
            0..3 => Change::CreateNamespace(namespace),
            3 if it.one_in(3) => {
                Change::UpdateNamespace(v1::Namespace { store_quota, ..v1::Namespace::new("default") })
            }
            3 => Change::UpdateNamespace(namespace),
            4 => Change::DeleteNamespace(namespace.name),
            5 => Change::Grant(grant),
            6 => Change::Revoke(grant),
            7 => Change::CreateToken(v1::CreateToken { role: it.text(&["team", ""]), ttl_ms: 60_000, ..default() }),
            8 => Change::RevokeToken(it.below(3)),
            _ => Change::RevokeWorker(it.below(4)),
        }),
    }
}

pub(crate) fn actors(it: &Source<'_, '_>) -> v1::ChangeActors {
    use v1::change_actors::Change;
    let claim = || v1::ActorClaim {
        kind: it.below(4) as i32,
        name: it.text(&["a", "a/1"]),
        actor: it.text(&["a", ""]),
        releases: it.one_in(3),
    };
    let change = match it.below(8) {
        0..3 => Change::Put(v1::PutActorNode {
            address: "a:1".into(),
            kinds: vec!["a".into()],
            ttl_s: 10,
            is_update: it.one_in(4),
            task: it.row(Table::Tasks, |task: &v1::Task| task.instance.is_some()).id,
            ..default()
        }),
        3 => Change::Renew(default()),
        4 => Change::Remove(default()),
        _ => Change::Claims(v1::ActorClaims { claims: it.some(2, claim) }),
    };
    v1::ChangeActors { node: it.text(&["a", "b"]), secret: vec![it.pick(&[1, 1, 2]); 32].into(), change: Some(change) }
}

pub(crate) fn tuples(it: &Source<'_, '_>) -> v1::ChangeTuples {
    use v1::change_tuples::Change;
    let span_ms = it.pick(&[0, 1_000, 60_000]);
    let field = || v1::TupleField { value: Some(v1::tuple_field::Value::Integer(it.below(2) as i64)) };
    let held = it.row(Table::Tuples, |row: &v1::Tuple| row.held_until_ms > 0);
    let write = || v1::WriteTuple { fields: it.some(2, field), ttl_ms: span_ms };
    let take = || v1::TakeTuple { pattern: it.some(2, default), hold_ms: span_ms, from: 0 };
    let change = match it.below(8) {
        0 | 1 => Change::Write(write()),
        2 | 3 => Change::Take(take()),
        4 => Change::TakeWithLimit(v1::TakeTupleWithLimit {
            take: Some(take()),
            deliveries_max: it.pick(&[1, 2]),
            dead_letter_space: it.text(&["b"]),
        }),
        5 => Change::Delay(v1::DelayTuple { id: held.id, delivery: held.deliveries, delay_ms: span_ms }),
        6 => Change::Forward(v1::ForwardTuple {
            id: held.id,
            delivery: held.deliveries,
            space: it.text(&["a", "b"]),
            write: Some(write()),
        }),
        _ => Change::Settle(v1::SettleTuple {
            id: held.id,
            delivery: held.deliveries,
            verb: it.below(3) as i32,
            hold_ms: span_ms,
        }),
    };
    v1::ChangeTuples { space: it.text(&["a", "a", "b"]), change: Some(change) }
}

/// An executor that stores each number under its parity. Some numbers emit an event, or start up to three runs.
pub(crate) struct Numbers;

impl CommandExecutor for Numbers {
    const NAME: &'static str = "numbers";
    const VERSION: u32 = 1;
    type Command = u64;
    type Reply = ();
    type Query = ();
    type Answer = ();
    type Error = ();

    fn apply(&self, rows: &mut Rows<'_>, number: u64) -> Result<(), Abort<()>> {
        if number % 3 == 1 {
            rows.emit(&number)?;
        }
        for id in 0..(number / 25).saturating_sub(4).min(3) {
            rows.start_workflow(["w", "w", "flow"][(number % 3 + id) as usize % 3], &(1 + id).to_string(), &1)?;
        }
        Ok(rows.put(&(number % 2).to_string(), &number)?)
    }

    fn query(&self, _: &Rows<'_>, (): ()) -> Result<(), Abort<()>> {
        Ok(())
    }
}

pub(crate) fn enable_executor() -> v1::EnableExecutor {
    v1::EnableExecutor { name: Numbers::NAME.into(), version: 1, members: vec![1] }
}

pub(crate) fn run_executor(it: &Source<'_, '_>) -> v1::ExecutorRequest {
    v1::ExecutorRequest {
        name: Numbers::NAME.into(),
        version: 1,
        body: it.below(200).to_string().into(),
        must_not_grow: it.one_in(8),
    }
}
