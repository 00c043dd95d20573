//! Work on a state without a running member: checking a backup, and making one from a member's files.

use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use cairn_model::entry::{Body, Entry};
use cairn_model::error::{Context as _, Fault, ImportError};
use cairn_model::ids::{ClusterId, Index, Term};
use cairn_model::io::Disk;
use cairn_model::limits::SNAPSHOT_CHUNK_BYTES;
use cairn_model::proto::descriptors;
use cairn_model::proto::v1::{self, MemberRole};
use cairn_model::rules::auth::principal;
use cairn_model::time::ClusterTime;
use cairn_model::wire::Wire as _;
use cairn_raft::log::Log;
use cairn_state::check::{self, Report};
use cairn_state::machine::{State, file_name, index_of_file, without_keys};
use cairn_state::progress::Position;
use cairn_state::{backup, format, rescue, snapshot};
use prost::encoding::{DecodeContext, decode_key, skip_field};
use raft::eraftpb::EntryType;

use super::needed_blobs;
use super::needed_blobs::Needed;

/// Says at a start which entry the last process was applying, if any.
pub(crate) fn warn_of_interruption(disk: &dyn Disk) {
    if let Some(position) = Position::noted(disk) {
        tracing::warn!(
            "this member ended while it applied entry {position} of the log. If all members end there at every start, \
             see: cairn snapshot salvage --help"
        );
    }
}

/// Checks the invariants of a backup's state, which it builds on `scratch`.
///
/// # Errors
/// The backup is invalid, or the disk failed.
pub fn check_backup(scratch: Arc<dyn Disk>, from: &mut dyn Read) -> Result<Report, ImportError> {
    let state = open_backup(scratch, from)?;
    let (head, rows) = state.reader().view()?;
    Ok(check::run(&head, &rows)?)
}

/// The blobs that a backup's jobs and tasks need. It builds the state on `scratch`.
///
/// # Errors
/// The backup is damaged, or `scratch` has failed.
pub fn blobs_of_backup(scratch: Arc<dyn Disk>, from: &mut dyn Read) -> Result<Vec<Needed>, ImportError> {
    let state = open_backup(scratch, from)?;
    Ok(needed_blobs::list(&state.reader().view()?.1)?)
}

fn open_backup(scratch: Arc<dyn Disk>, from: &mut dyn Read) -> Result<State, ImportError> {
    let mut backup = backup::Reader::open(from)?;
    let index = Index(backup.head().applied_index);
    let mut import = snapshot::Import::begin(scratch.clone(), index)?;
    while let Some(chunk) = backup.chunk()? {
        import.add(&chunk)?;
    }
    import.finish(backup.head().digest)?;
    Ok(State::open(scratch, index)?)
}

/// A member's last checkpoint, and the entries of its log after that.
pub struct Salvage {
    cluster: ClusterId,
    state: State,
    /// They include those that the member did not know to be committed, because the leader may have acknowledged them.
    entries: Vec<Entry>,
    /// The damage of the state file, if it has any.
    pub damage: Option<Fault>,
    /// What that damage may have changed. It is empty if the state was recovered exactly.
    pub doubts: Report,
    /// The log was repaired, and still lacks entries that the member may have acknowledged.
    pub has_lost_entries: bool,
}

/// Why a member's files cannot be salvaged whole.
pub enum Unusable {
    /// The state may still be whole: see [`Salvage::of_state`].
    Log(Fault),
    /// Nothing is left of the state, and the log cannot replace it; or the member is no server.
    State(Fault),
}

impl Salvage {
    /// Opens a copy of a member's log and state, which it changes. A damaged state is built anew if the log still has
    /// all entries, and otherwise from the rows that are left in its file.
    ///
    /// # Errors
    /// The files are damaged, or are not those of a server.
    pub fn open(copy: &Arc<dyn Disk>) -> Result<Self, Unusable> {
        let (mut log, cluster) = open_log(copy)?;
        let recovered = log.recover().map_err(Unusable::Log)?;
        let first = recovered.compacted.0.next();
        let installed = log.installed().map_err(Unusable::Log)?;
        let opened = match State::open_from(copy.clone(), installed, recovered.compacted.0, format::NEWEST) {
            Ok(state) => Ok(Self::new(cluster, state)),
            Err(fault) if first == Index(1) => {
                empty_state(copy).map(|state| Self { damage: Some(fault), ..Self::new(cluster, state) })
            }
            Err(fault) => Self::rescue(copy, cluster, installed, recovered.compacted.0, fault),
        };
        let salvage = opened.map_err(Unusable::State)?;
        let applied = salvage.state.applied().0;
        let last = recovered.entries.last().map_or(recovered.compacted.0, |entry| Index(entry.index));
        if first > applied.next() || last < applied {
            let text = format!("its state ends at entry {applied}, but its log has the entries {first} to {last}");
            return Err(Unusable::Log(Fault::new(text)));
        }
        let entries = recovered.entries.into_iter().filter(|entry| entry.index > applied.0);
        let entries = entries.map(decode).collect::<Result<_, _>>().map_err(Unusable::Log)?;
        Ok(Self { entries, has_lost_entries: log.has_loss(), ..salvage })
    }

    fn new(cluster: ClusterId, state: State) -> Self {
        Self { cluster, state, entries: Vec::new(), damage: None, doubts: Report::default(), has_lost_entries: false }
    }

    /// Opens what is left in a state file that has failed to open with this `fault`.
    fn rescue(
        copy: &Arc<dyn Disk>,
        cluster: ClusterId,
        installed: Index,
        compacted: Index,
        fault: Fault,
    ) -> Result<Self, Fault> {
        if !fault.is_corruption() || copy.size(&file_name(installed)).is_err() {
            return Err(fault);
        }
        let doubts = rescue::rescue(&**copy, installed, compacted)
            .map_err(|why| Fault::new(format!("{fault} Cannot {why}. Salvage another member, or restore a backup")))?;
        let state = State::open_from(copy.clone(), installed, Index(0), format::NEWEST)?;
        Ok(Self { damage: Some(fault), doubts, ..Self::new(cluster, state) })
    }

    /// Opens the copy's last checkpoint, without the entries after it. The cluster's id is 0 if the log has lost it.
    ///
    /// # Errors
    /// There is no state, or nothing is left of it.
    pub fn of_state(copy: &Arc<dyn Disk>) -> Result<Self, Fault> {
        let names = copy.list().context(|| format!("list {}", copy.describe()))?;
        // A later file is that of an interrupted install, which may be partial.
        let installed = names.iter().filter_map(|name| index_of_file(name)).min();
        let installed = installed.ok_or_else(|| Fault::new("it has no state file"))?;
        let cluster = open_log(copy).map_or(ClusterId(0), |(_, cluster)| cluster);
        // A file without any entry is of no use.
        let least = installed.max(Index(1));
        match State::open_from(copy.clone(), installed, least, format::NEWEST) {
            Ok(state) => Ok(Self::new(cluster, state)),
            Err(fault) => Self::rescue(copy, cluster, installed, least, fault),
        }
    }

    /// The blobs that the state needs.
    ///
    /// # Errors
    /// The database failed, or a job has lost its specification.
    pub fn blobs(&self) -> Result<Vec<Needed>, Fault> {
        needed_blobs::list(&self.state.reader().view()?.1)
    }

    /// Describes the commands at a position, one in each text.
    ///
    /// # Errors
    /// The position is not among the commands that are yet to be applied.
    pub fn describe(&self, position: Position) -> Result<Vec<String>, String> {
        let (applied, index) = (self.state.applied().0, position.index);
        let last = self.entries.last().map_or(applied, |entry| entry.index);
        let commands = match self.entries.iter().find(|entry| entry.index == index).map(|entry| &entry.body) {
            Some(Body::Commands { commands, .. }) => commands,
            Some(_) => return Err(format!("entry {index} has no commands")),
            None if index <= applied => {
                return Err(format!("the stored state already has all entries up to {applied}"));
            }
            None => return Err(format!("the log ends at entry {last}")),
        };
        let all = commands.iter().enumerate().map(|(at, command)| (Position::of(index, at), command));
        let texts: Vec<_> = all
            .filter(|(at, _)| position.covers(*at))
            .map(|(at, command)| format!("{at} ({})", summary(command)))
            .collect();
        if texts.is_empty() {
            Err(format!("the last command of entry {index} has the number {}", commands.len()))
        } else {
            Ok(texts)
        }
    }

    /// Applies the log without the `skipped` commands.
    ///
    /// # Errors
    /// A command faults. The error has its position.
    pub fn replay(&mut self, skipped: &[Position]) -> Result<(), Fault> {
        // A command without an effect takes the place, so that the others keep their numbers.
        let nothing =
            v1::Command { kind: Some(v1::command::Kind::ExpireSessions(Default::default())), ..Default::default() };
        for mut entry in std::mem::take(&mut self.entries) {
            if let Body::Commands { commands, .. } = &mut entry.body {
                for (at, command) in commands.iter_mut().enumerate() {
                    if skipped.iter().any(|it| it.covers(Position::of(entry.index, at))) {
                        *command = nothing.encode_to_vec().into();
                    }
                }
            }
            self.state.apply(&[entry])?;
        }
        Ok(())
    }

    /// Whether the state passes its check.
    pub fn is_consistent(&self) -> bool {
        self.state
            .reader()
            .view()
            .and_then(|(head, rows)| check::run(&head, &rows))
            .is_ok_and(|report| report.count == 0)
    }

    /// Writes the state as a backup.
    ///
    /// # Errors
    /// The database or `write` failed.
    pub fn save(&self, write: &mut dyn FnMut(&[u8]) -> Result<(), Fault>) -> Result<(), Fault> {
        let v1::Head { applied_index, applied_term, revision, .. } = self.state.reader().view()?.0;
        let head = v1::BackupHead {
            cluster_id: self.cluster.0,
            applied_index,
            applied_term,
            revision,
            digest: self.state.digest(),
            version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        };
        let mut writer = backup::Writer::new();
        write(&writer.frame(&backup::head(head).encode_to_vec())?)?;
        snapshot::export(&self.state.reader(), SNAPSHOT_CHUNK_BYTES, &mut |chunk| {
            let mut part = v1::SnapshotPart::decode(chunk).context(|| "read a chunk of the state".into())?;
            part.head = part.head.map(without_keys);
            write(&writer.frame(&part.encode_to_vec())?)
        })?;
        write(&writer.end())
    }
}

fn open_log(copy: &Arc<dyn Disk>) -> Result<(Log, ClusterId), Unusable> {
    let log = Log::open(&**copy).map_err(Unusable::Log)?;
    match log.joined().map_err(Unusable::Log)? {
        Some(joined) if joined.role() != MemberRole::Worker => Ok((log, ClusterId(joined.cluster_id))),
        Some(_) => Err(Unusable::State(Fault::new("it is a worker's, which keeps no state"))),
        None => Err(Unusable::Log(Fault::new("it has no log of a member"))),
    }
}

fn empty_state(copy: &Arc<dyn Disk>) -> Result<State, Fault> {
    let what = || format!("replace the state in {}", copy.describe());
    for name in copy.list().context(what)?.iter().filter(|name| index_of_file(name).is_some()) {
        copy.remove(name).context(what)?;
    }
    State::open(copy.clone(), Index(0))
}

fn decode(entry: raft::eraftpb::Entry) -> Result<Entry, Fault> {
    let body = match entry.get_entry_type() {
        EntryType::EntryNormal if entry.data.is_empty() => Body::Empty,
        EntryType::EntryNormal => {
            let batch = v1::Batch::decode(entry.data).context(|| format!("decode entry {}", entry.index))?;
            Body::Commands { stamp: ClusterTime(batch.stamp_ms), commands: batch.commands }
        }
        // A restore replaces Raft's configuration.
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
            Body::Members { conf_state: Bytes::new(), change: entry.context }
        }
    };
    Ok(Entry { index: Index(entry.index), term: Term(entry.term), body })
}

/// A command's kind, user and size. It is not decoded, because that may be what exhausts the memory.
fn summary(command: &[u8]) -> String {
    let message = descriptors().get_message_by_name("cairn.v1.Command").expect("it is compiled in");
    let mut kind = "unknown command".to_owned();
    let mut sender = v1::Command::default();
    let mut rest = command;
    while let (start, Ok((number, wire_type))) = (rest, decode_key(&mut rest))
        && skip_field(wire_type, number, &mut rest, DecodeContext::default()).is_ok()
    {
        match message.get_field(number).filter(|field| field.containing_oneof().is_some_and(|it| it.name() == "kind")) {
            Some(field) => kind = field.name().into(),
            None => drop(prost::Message::merge(&mut sender, &start[..start.len() - rest.len()])),
        }
    }
    format!("{kind} from {}, {} bytes", principal::label(&sender.user, sender.since).escape_debug(), command.len())
}
