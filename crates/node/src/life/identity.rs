//! Gives an empty data directory its identity, by founding a cluster or joining one.

use cairn_model::error::{Context, Fault};
use cairn_model::ids::{Address, Index};
use cairn_model::io::Io;
use cairn_model::proto::v1::{ExecutorVersion, JoinReply, Member, MemberRole};
use cairn_raft::core::genesis;
use cairn_raft::log::{Identity, Log};
use cairn_state::format;
use cairn_state::machine::file_name;

use super::join;
use super::join::Joins;
use crate::{Origin, Role};

/// Checks that the data directory is compatible with `role`.
pub(crate) fn check_role(io: &Io, joined: &JoinReply, role: Role) -> Result<(), Fault> {
    let (holds, start) = match (joined.role() == MemberRole::Worker, role) {
        (true, Role::Server | Role::Both) => ("a worker of a cluster", "with --role worker"),
        (false, Role::Worker) => ("a member that keeps the state", "without --role worker"),
        (true, Role::Worker) | (false, Role::Server | Role::Both) => return Ok(()),
    };
    let place = io.disk.describe();
    Err(Fault::new(format!("{place} holds {holds}: start it {start}, or choose another directory with --data-dir")))
}

/// Draws the random values that [`Log::uuid`] stores.
pub(crate) fn draw_uuid(io: &Io) -> ([u8; 16], u32) {
    let (mut uuid, mut drawn) = ([0; 16], io.rng.stream("identity"));
    drawn.fill(&mut uuid);
    (uuid, (drawn.bits() >> 32) as u32)
}

/// Founds a cluster in an empty data directory, without starting its member.
pub async fn found(io: &Io, address: &Address) -> Result<Identity, Fault> {
    let mut log = Log::open(&*io.disk)?;
    if let Some(Identity { cluster, id }) = log.identity()? {
        return Err(Fault::new(format!(
            "{} holds member {id} of cluster {} already; nothing has changed",
            io.disk.describe(),
            cluster.hex()
        )));
    }
    let uuid = log.uuid(|| draw_uuid(io))?;
    let joins = Joins::Server { standby: false, format: format::NEWEST };
    establish(io, &mut log, &Origin::Bootstrap, &uuid, (address, joins), &[]).await
}

pub(crate) async fn establish(
    io: &Io,
    log: &mut Log,
    origin: &Origin,
    uuid: &[u8; 16],
    (address, joins): (&Address, Joins),
    executors: &[ExecutorVersion],
) -> Result<Identity, Fault> {
    if !matches!(origin, Origin::Join(_)) {
        check_no_restore(io)?;
    }
    match origin {
        Origin::Existing => {
            return Err(Fault::new(format!(
                "{} holds no member of a cluster. To found a new cluster, run `cairn init` once, or start with --bootstrap; to enter an \
                 existing one, start with --join and the address of a member. If a member's data was here and is lost, do not bootstrap: remove \
                 that member (`cairn cluster remove`), and join",
                io.disk.describe()
            )));
        }
        Origin::Bootstrap => {
            let founder = Member {
                id: 1,
                uuid: uuid.to_vec().into(),
                address: address.to_string(),
                role: MemberRole::Voter.into(),
                ..Member::default()
            };
            let founded = JoinReply {
                cluster_id: io.rng.stream("cluster").bits() | 1,
                id: founder.id,
                members: vec![founder.clone()],
                ..JoinReply::default()
            };
            log.establish(&founded, &[genesis(&founder)])?;
        }
        Origin::Join(seeds) => {
            let joined = join::join(io, seeds, uuid, address, joins, executors).await?;
            log.establish(&joined, &[])?;
        }
    }
    log.identity()?.ok_or_else(|| Fault::new("the identity that was just written is gone"))
}

/// Stores the identity that a server has from its peers. All founders begin their logs with the same entries.
pub(crate) fn establish_among_peers(log: &mut Log, joined: &JoinReply) -> Result<(), Fault> {
    let mut entries = Vec::new();
    if joined.is_founding {
        // Raft adds one voter in an entry.
        for (index, founder) in (1..).zip(&joined.members) {
            let mut entry = genesis(founder);
            entry.index = index;
            entries.push(entry);
        }
    }
    log.establish(joined, &entries)
}

pub(crate) fn check_no_restore(io: &Io) -> Result<(), Fault> {
    let place = io.disk.describe();
    let names = io.disk.list().context(|| format!("list {place}"))?;
    match names.iter().find(|name| name.starts_with("state-") && **name != file_name(Index(0))) {
        Some(name) => Err(Fault::new(format!(
            "{place} holds a restore that did not finish. Run `cairn snapshot restore` again, or delete {name} there"
        ))),
        None => Ok(()),
    }
}
