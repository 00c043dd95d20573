//! The durable log: entries, hard state and identity in one [`Journal`] with one owner. A worker-only node has one for
//! its identity and the servers' addresses.
//!
//! Every batch also writes the latest full hard state, so there is no moment at which an entry is durable and
//! the term it was accepted in is not. One sync serves all writes that queued up. Any error of a write or a sync ends
//! the node; it is never retried, because a failed sync may have dropped what it claims still to hold.
//!
//! `safeguards` has the files by which a loss is noticed, `repair` replaces a damaged log, and `remains` reads what
//! that has left out.

mod remains;
mod repair;
mod safeguards;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::ControlFlow;

pub use cairn_model::consensus::LOG_FILE;
use cairn_model::error::{Context, Fault};
use cairn_model::ids::{Address, ClusterId, Incarnation, Index, NodeId, Term};
use cairn_model::io::Disk;
use cairn_model::proto::v1;
use cairn_model::wire::Wire as _;
use raft::eraftpb::{Entry, EntryType, HardState};

pub(crate) use self::remains::Remains;
pub use self::repair::{DAMAGED_LOG, NEW_FILE, repair};
use self::safeguards::Safeguards;
pub use self::safeguards::{END_FILE, VOTE_FILE};
use crate::codec;
use crate::journal::{Batch, Journal};

/// The redb database that held the log in earlier versions.
const OLD_LOG_FILE: &str = "log.redb";
/// The prefix that `cairn reset` gives the log and state files.
pub const RETIRED: &str = "retired-";

/// What an operator can do about a damaged log.
const REMEDY: &str = "If other members have a quorum, remove this one, run `cairn reset`, and join again. Otherwise save \
    its data with `cairn snapshot salvage --state-only`, and restore that";

const IDENTITY: &str = "identity";
const HARD_STATE: &str = "hard state";
const COMPACTED: &str = "compacted";
const INSTALLED: &str = "installed";
const INCARNATION: &str = "incarnation";
const UUID: &str = "uuid";
/// Index and term of the last entry. Every batch has it, so the last frame alone says where a damaged log ended.
const LAST: &str = "last";
const LOSS: &str = "loss";

/// The position up to which a member may have acknowledged entries that its log has lost. It compares as Raft compares
/// the ends of logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Loss {
    pub(crate) term: Term,
    pub(crate) index: Index,
}

impl Loss {
    /// Whether a log that ends with this entry is at least as up to date.
    pub(crate) fn is_covered_by(self, (index, term): (Index, Term)) -> bool {
        Self { term, index } >= self
    }

    fn words(self) -> [u64; 2] {
        [self.term.0, self.index.0]
    }

    fn of_words([term, index]: [u64; 2]) -> Self {
        Self { term: Term(term), index: Index(index) }
    }
}

/// What the log must know of the cluster to survive damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Protection {
    /// No member can go back to a release that would leave the copy of the vote behind.
    pub(crate) keeps_copy: bool,
    pub(crate) has_peers: bool,
    pub(crate) loss: Option<Loss>,
}

/// The permanent identity of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// Its own id there.
    pub id: NodeId,
}

impl Identity {
    /// The identity that a reply to a join assigns.
    pub fn of(joined: &v1::JoinReply) -> Self {
        Self { cluster: ClusterId(joined.cluster_id), id: NodeId(joined.id) }
    }
}

/// The data of one raft-rs `Ready` that must be persisted.
#[derive(Clone, Debug)]
pub struct Write {
    /// The `Ready` number to report once the write is durable.
    pub number: u64,
    /// Index and term of a snapshot that replaces the whole log, before the entries are appended. The state built from
    /// it is already durable; this write makes it authoritative.
    pub snapshot: Option<(Index, Term)>,
    /// Entries to append. They replace any existing entries from the first one's index on.
    pub entries: Vec<Entry>,
    /// The latest full hard state.
    pub hard_state: HardState,
}

/// A change of the log.
#[derive(Clone, Debug)]
pub enum Change {
    /// A write requested by raft-rs.
    Write(Write),
    /// Drops the entries up to this index and term, which the durable state covers.
    Compact(Index, Term),
}

/// The log's contents at startup.
#[derive(Debug)]
pub struct Recovered {
    /// How often the member has started, this time included.
    pub incarnation: Incarnation,
    /// The hard state of the last durable write.
    pub hard_state: HardState,
    /// Index and term of the last compacted entry.
    pub compacted: (Index, Term),
    /// All entries, in order.
    pub entries: Vec<Entry>,
}

/// The log of one member.
pub struct Log {
    journal: Journal,
    place: String,
    last: (Index, Term),
    /// `None` if the log was never repaired, and the default once a loss has ended.
    loss: Option<Loss>,
    safeguards: Safeguards,
    /// Damage was found, and the file has not been replaced yet.
    is_damaged: bool,
}

impl Log {
    /// Opens the log of the data directory, making an empty one if there is none.
    ///
    /// # Errors
    /// The journal cannot be opened. A [corruption](Fault::is_corruption) may be one that [`repair()`] mends.
    pub fn open(disk: &dyn Disk) -> Result<Self, Fault> {
        let place = format!("{LOG_FILE} in {}", disk.describe());
        let journal = open_journal(disk)?;
        disk.sync_dir().context(|| format!("open {place}"))?;
        let written = safeguards::read_end(disk, journal.salt()).context(|| format!("open {place}"))?;
        let copy = safeguards::open_copy(disk).context(|| format!("open {place}"))?;
        let written = written.max(copy.and_then(|copy| safeguards::end_in_copy(&copy, journal.salt())));
        if let Some(written) = written.filter(|written| *written > journal.last_frame() && !journal.is_empty()) {
            return Err(Fault::corruption(format!(
                "{place} has lost its end: {written} batches were written, and {} are left. If other members have a quorum, \
                 remove this one, run `cairn reset`, and join again. To go on without the lost writes on a single server, \
                 copy its data directory, and delete the files {END_FILE} and {VOTE_FILE}",
                journal.last_frame()
            )));
        }
        let (_, last) = promised(&journal)?;
        let loss = journal.named(LOSS).map(|record| words(LOSS, record)).transpose()?.map(Loss::of_words);
        Ok(Self { journal, place, last, loss, safeguards: Safeguards::default(), is_damaged: false })
    }

    /// Whether this member may have acknowledged entries that it has lost, and not got back.
    #[doc(hidden)]
    pub fn has_loss(&self) -> bool {
        self.loss().is_some()
    }

    pub(crate) fn loss(&self) -> Option<Loss> {
        self.loss.filter(|loss| *loss != Loss::default())
    }

    /// Opens the safeguards, and makes `protection` durable. Returns whether there is a copy of the vote.
    pub(crate) fn protect(&mut self, disk: &dyn Disk, protection: Protection) -> Result<bool, Fault> {
        let Protection { keeps_copy, has_peers, loss } = protection;
        let what = || format!("write {VOTE_FILE} and {END_FILE} in {}", disk.describe());
        self.safeguards.open(disk, &self.journal, keeps_copy).context(what)?;
        self.safeguards.set_has_peers(has_peers).context(what)?;
        if loss != self.loss() {
            self.loss = Some(loss.unwrap_or_default());
            self.commit(Batch::default(), self.last).context(|| format!("write to {}", self.place))?;
        }
        Ok(self.safeguards.copy.is_some())
    }

    /// Commits a batch after which the log ends with the entry `last`.
    fn commit(&mut self, mut batch: Batch, last: (Index, Term)) -> std::io::Result<()> {
        batch.name(LAST, bytes_of([last.0.0, last.1.0]));
        // Further damage must not take the record of a loss along.
        if let Some(loss) = self.loss {
            batch.name(LOSS, bytes_of(loss.words()));
        }
        self.journal.commit(&batch)?;
        self.last = last;
        self.safeguards.follow(&self.journal)
    }

    /// This member's identity; `None` before it has founded or joined a cluster.
    ///
    /// # Errors
    /// The journal failed or is corrupt.
    pub fn identity(&self) -> Result<Option<Identity>, Fault> {
        Ok(self.joined()?.as_ref().map(Identity::of))
    }

    /// The index of the snapshot that the state was installed from; 0 if it was built by applying. It says which file
    /// holds the state.
    ///
    /// # Errors
    /// The journal failed or is corrupt.
    pub fn installed(&self) -> Result<Index, Fault> {
        let row = self.journal.named(INSTALLED);
        row.map_or(Ok(Index(0)), |bytes| words(INSTALLED, bytes).map(|[index]| Index(index)))
    }

    /// The last entry that was dropped; 0 if none was.
    ///
    /// # Errors
    /// The journal is corrupt.
    #[doc(hidden)]
    pub fn compacted(&self) -> Result<Index, Fault> {
        Ok(compacted(&self.journal)?.0)
    }

    /// The cluster's reply to this member's join request; `None` before it has joined.
    ///
    /// # Errors
    /// The journal failed or is corrupt.
    pub fn joined(&self) -> Result<Option<v1::JoinReply>, Fault> {
        let what = || format!("read the identity from {}", self.place);
        self.journal.named(IDENTITY).map(|bytes| v1::JoinReply::decode(bytes).context(what)).transpose()
    }

    /// The members' addresses at join time, including its own. A new member knows no others until it receives the log.
    ///
    /// # Errors
    /// The journal failed or is corrupt.
    pub fn first_peers(&self) -> Result<BTreeMap<NodeId, Address>, Fault> {
        let members = self.joined()?.map(|row| row.members).unwrap_or_default();
        let peer = |member: v1::Member| {
            let address = member.address.parse().context(|| format!("read the address of member {}", member.id))?;
            Ok((NodeId(member.id), address))
        };
        members.into_iter().map(peer).collect()
    }

    /// Returns the member's uuid, which makes joining idempotent. The first call generates it with `draw` and persists
    /// it. That is the journal's first write, so `draw` also supplies the [salt](Journal::set_salt).
    ///
    /// # Errors
    /// The journal failed or is corrupt.
    pub fn uuid(&mut self, draw: impl FnOnce() -> ([u8; 16], u32)) -> Result<[u8; 16], Fault> {
        if let Some(bytes) = self.journal.named(UUID) {
            return bytes.try_into().map_err(|_| Fault::new(format!("a uuid of {} bytes", bytes.len())));
        }
        let ((uuid, salt), mut batch) = (draw(), Batch::default());
        batch.name(UUID, uuid);
        self.journal.set_salt(salt);
        self.journal.commit(&batch).context(|| format!("write the uuid to {}", self.place))?;
        Ok(uuid)
    }

    /// Persists this member's identity, with a founder's initial entries and the hard state that they imply.
    ///
    /// # Errors
    /// The member has another identity already, or the journal failed.
    pub fn establish(&mut self, joined: &v1::JoinReply, genesis: &[Entry]) -> Result<(), Fault> {
        if let Some(found) = self.identity()? {
            return Err(Fault::new(format!("{} belongs to member {} already", self.place, found.id)));
        }
        let mut batch = Batch::default();
        batch.name(IDENTITY, joined.encode_to_vec());
        let end = append(&mut batch, genesis, self.last);
        if let Some(last) = genesis.last() {
            batch.name(HARD_STATE, bytes_of([last.term, 0, last.index]));
        }
        self.commit(batch, end).context(|| format!("write the identity to {}", self.place))
    }

    /// Persists this member's identity, for a cluster that starts from an existing state at this index and term.
    ///
    /// # Errors
    /// The member has another identity already, or the journal failed.
    pub fn establish_at(&mut self, joined: &v1::JoinReply, (index, term): (Index, Term)) -> Result<(), Fault> {
        if let Some(found) = self.identity()? {
            return Err(Fault::new(format!("{} belongs to member {} already", self.place, found.id)));
        }
        let mut batch = Batch::default();
        batch.name(IDENTITY, joined.encode_to_vec());
        begin_after(&mut batch, (index, term));
        batch.name(HARD_STATE, bytes_of([term.0, 0, index.0]));
        self.commit(batch, (index, term)).context(|| format!("write the identity to {}", self.place))
    }

    /// Persists the servers' current addresses. A worker-only node has no other record of them.
    ///
    /// # Errors
    /// The journal failed.
    ///
    /// # Panics
    /// Before [`Self::establish`].
    pub fn meet(&mut self, members: Vec<v1::Member>) -> Result<(), Fault> {
        let joined = self.joined()?.expect("only who belongs to a cluster meets its members");
        self.rejoin(&v1::JoinReply { members, ..joined })
    }

    /// Replaces a worker's record of its cluster, which holds its credential.
    pub fn rejoin(&mut self, joined: &v1::JoinReply) -> Result<(), Fault> {
        let mut batch = Batch::default();
        batch.name(IDENTITY, joined.encode_to_vec());
        self.journal.commit(&batch).context(|| format!("write the identity to {}", self.place))
    }

    /// Increments the incarnation, and reads and verifies the whole log.
    ///
    /// # Errors
    /// The journal failed, or a record is corrupt. This member must not continue without that record, because it may
    /// have acknowledged it.
    pub fn recover(&mut self) -> Result<Recovered, Fault> {
        let what = || format!("recover the log from {}", self.place);
        let incarnation = match self.journal.named(INCARNATION) {
            Some(bytes) => u64::from_le_bytes(bytes.try_into().context(what)?) + 1,
            None => 1,
        };
        let mut batch = Batch::default();
        batch.name(INCARNATION, incarnation.to_le_bytes());
        let hard_state = self.journal.named(HARD_STATE).map(hard_state).transpose()?.unwrap_or_default();
        let compacted = compacted(&self.journal)?;
        let mut entries = Vec::new();
        let mut expected = compacted.0.next();
        let mut term = compacted.1.0;
        let mut check = |index: u64, record: &[u8]| {
            if index != expected.0 {
                return Err(Fault::new(format!("{} lacks the entry {expected}", self.place)));
            }
            let entry = codec::entry_of_record(expected, record).context(what)?;
            // A decreasing term indicates the remains of a suffix that should have been truncated.
            if entry.term < term || entry.term > hard_state.term {
                let (found, newest) = (entry.term, hard_state.term);
                let text =
                    format!("{}: the entry {expected} is of term {found}, after {term} and in {newest}", self.place);
                return Err(Fault::new(text));
            }
            term = entry.term;
            entries.push(entry);
            expected = expected.next();
            Ok(())
        };
        each(&self.journal, compacted.0.next().0..u64::MAX, what, &mut |index, record| {
            check(index, record).map(|()| ControlFlow::Continue(()))
        })?;
        self.commit(batch, self.last).context(|| format!("write to {}", self.place))?;
        Ok(Recovered { incarnation: Incarnation(incarnation), hard_state, compacted, entries })
    }

    /// The member rows of all membership changes in the retained log, in order, committed or not.
    ///
    /// # Errors
    /// The journal failed or a record is corrupt.
    pub fn changed_members(&self) -> Result<Vec<v1::Member>, Fault> {
        let what = || format!("read the changes of members from {}", self.place);
        let mut members = Vec::new();
        each(&self.journal, 0..u64::MAX, what, &mut |index, record| {
            let entry = codec::entry_of_record(Index(index), record).context(what)?;
            if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
                members.extend(v1::MemberChange::decode(&*entry.context).context(what)?.members);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(members)
    }

    /// Makes changes durable, in order, in one batch with one sync.
    ///
    /// # Errors
    /// The journal failed; this member must stop.
    pub fn write(&mut self, changes: &[Change]) -> Result<(), Fault> {
        if changes.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::default();
        let mut end = self.last;
        for change in changes {
            match change {
                Change::Compact(index, term) => {
                    assert!(*index <= end.0, "{index} is beyond {}", end.0);
                    batch.remove(0..index.next().0);
                    batch.name(COMPACTED, bytes_of([index.0, term.0]));
                }
                Change::Write(Write { snapshot, entries, hard_state, .. }) => {
                    if let Some((index, term)) = snapshot {
                        batch.remove(0..u64::MAX);
                        begin_after(&mut batch, (*index, *term));
                        end = (*index, *term);
                    }
                    end = append(&mut batch, entries, end);
                    batch.name(HARD_STATE, bytes_of([hard_state.term, hard_state.vote, hard_state.commit]));
                }
            }
        }
        self.commit(batch, end).context(|| format!("write to {}", self.place))
    }

    /// Verifies about `bytes` more of the file, and returns whether that has ended a pass. Damage ends it too.
    pub(crate) fn scrub(&mut self, disk: &dyn Disk, bytes: u64) -> Result<bool, Fault> {
        match self.journal.scrub(&|offset, out| disk.read_uncached(LOG_FILE, offset, out), bytes) {
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                sometimes!("a scrub found a damaged log");
                self.note_damage(&error);
                Ok(true)
            }
            scrubbed => scrubbed.context(|| format!("scrub {}", self.place)),
        }
    }

    pub(crate) fn note_damage(&mut self, why: &dyn std::fmt::Display) {
        if !std::mem::replace(&mut self.is_damaged, true) {
            tracing::error!("{} is damaged: {why}; check the disk", self.place);
        }
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    /// Copies the entries of a damaged log into a new file. If one of them is damaged, the log stays as it is, and must be
    /// compacted first.
    pub(crate) fn try_rewrite(&mut self, disk: &dyn Disk) -> Result<(), Fault> {
        let Ok(entries) = self.read(Index(0), Index(u64::MAX), u64::MAX) else { return Ok(()) };
        let records = entries.into_iter().map(|entry| (entry.index, codec::record(&entry))).collect();
        let position = (self.journal.salt(), self.journal.last_frame());
        let replaced = repair::replace(disk, position, self.journal.all_named(), records);
        self.journal = replaced.context(|| format!("replace {}", self.place))?;
        self.is_damaged = false;
        tracing::warn!("{} is repaired, and has lost nothing", self.place);
        self.safeguards.follow(&self.journal).context(|| format!("write to {}", self.place))
    }

    /// Entries `low..high`, at most `bytes_max` of them but at least one.
    ///
    /// # Errors
    /// The journal failed or a record is corrupt.
    pub fn read(&self, low: Index, high: Index, bytes_max: u64) -> Result<Vec<Entry>, Fault> {
        let what = || format!("read the entries {low}..{high} from {}", self.place);
        let (mut entries, mut bytes) = (Vec::new(), 0);
        each(&self.journal, low.0..high.0, what, &mut |index, record| {
            bytes += record.len() as u64;
            if bytes > bytes_max && !entries.is_empty() {
                return Ok(ControlFlow::Break(()));
            }
            entries.push(codec::entry_of_record(Index(index), record).context(what)?);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(entries)
    }
}

/// Records that the log starts after this position, and that the state was installed from a snapshot there.
fn begin_after(batch: &mut Batch, (index, term): (Index, Term)) {
    batch.name(COMPACTED, bytes_of([index.0, term.0]));
    batch.name(INSTALLED, bytes_of([index.0]));
}

/// Reads a log's hard state, and the index and term of its last entry, without starting a member.
///
/// # Errors
/// It is corrupt.
pub fn promised(journal: &Journal) -> Result<(HardState, (Index, Term)), Fault> {
    let hard_state = journal.named(HARD_STATE).map(hard_state).transpose()?.unwrap_or_default();
    let last = last_index(journal)?;
    let term = term_at(journal, last)?.ok_or_else(|| Fault::new(format!("the log lacks its last entry, {last}")))?;
    Ok((hard_state, (last, term)))
}

/// The term of the entry at `index`; `None` if the index is before or after the retained log.
///
/// # Errors
/// It is corrupt.
pub fn term_at(journal: &Journal, index: Index) -> Result<Option<Term>, Fault> {
    let (last, term) = compacted(journal)?;
    if index == last {
        return Ok(Some(term));
    }
    let what = || format!("read the entry {index}");
    let mut found = None;
    each(journal, index.0..index.next().0, what, &mut |_, record| {
        found = Some(Term(codec::entry_of_record(index, record).context(what)?.term));
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}

/// Opens the journal in the data directory that holds the log.
///
/// # Errors
/// It cannot be opened, or is corrupt.
pub fn open_journal(disk: &dyn Disk) -> Result<Journal, Fault> {
    let what = || format!("open {LOG_FILE} in {}", disk.describe());
    let names = disk.list().context(what)?;
    if names.iter().any(|name| name == OLD_LOG_FILE) {
        let text = format!(
            "{OLD_LOG_FILE} in {} has the log format of an earlier version; save a snapshot with that \
             version, and restore it with this one",
            disk.describe()
        );
        return Err(Fault::new(text));
    }
    repair::finish_replacement(disk).context(what)?;
    let journal = match Journal::open(disk.open(LOG_FILE).context(what)?) {
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            return Err(Fault::corruption(format!("{}: {error}. {REMEDY}", what())));
        }
        opened => opened.context(what)?,
    };
    // The log is written before any state file, so a state next to an empty log means that acknowledged data was lost.
    if journal.is_empty() && names.iter().any(|name| name.ends_with(".redb") && !name.starts_with(RETIRED)) {
        return Err(Fault::corruption(format!("{}: corrupt: it is empty, and the state is not. {REMEDY}", what())));
    }
    Ok(journal)
}

fn last_index(journal: &Journal) -> Result<Index, Fault> {
    match journal.last() {
        Some(index) => Ok(Index(index)),
        None => Ok(compacted(journal)?.0),
    }
}

/// Appends to a log that ends with the entry `before`, and returns its new last entry.
fn append(batch: &mut Batch, entries: &[Entry], before: (Index, Term)) -> (Index, Term) {
    let (Some(first), Some(end)) = (entries.first(), entries.last()) else { return before };
    let (last, _) = before;
    assert!(first.index <= last.0 + 1, "entry {} would leave a gap after {last}", first.index);
    batch.remove(end.index + 1..last.0 + 1);
    for entry in entries {
        batch.put(entry.index, codec::record(entry));
    }
    (Index(end.index), Term(end.term))
}

/// A callback for each record of a scan.
type EachRecord<'a> = &'a mut dyn FnMut(u64, &[u8]) -> Result<ControlFlow<()>, Fault>;

/// Calls `each` for the records of a range until it breaks.
fn each(
    journal: &Journal,
    range: std::ops::Range<u64>,
    what: impl Fn() -> String,
    each: EachRecord<'_>,
) -> Result<(), Fault> {
    let mut failed = None;
    let scanned = journal.scan(range, &mut |index, record| match each(index, record) {
        Ok(flow) => flow,
        Err(fault) => {
            failed = Some(fault);
            ControlFlow::Break(())
        }
    });
    scanned.context(what)?;
    failed.map_or(Ok(()), Err)
}

fn bytes_of<const N: usize>(words: [u64; N]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn words<const N: usize>(what: &str, bytes: &[u8]) -> Result<[u64; N], Fault> {
    let mut words = [0; N];
    if bytes.len() != N * 8 {
        return Err(Fault::new(format!("the log's {what} has {} bytes, not {}", bytes.len(), N * 8)));
    }
    for (word, bytes) in words.iter_mut().zip(bytes.chunks(8)) {
        *word = u64::from_le_bytes(bytes.try_into().expect("chunks of 8"));
    }
    Ok(words)
}

fn hard_state(bytes: &[u8]) -> Result<HardState, Fault> {
    let [term, vote, commit] = words(HARD_STATE, bytes)?;
    let mut state = HardState::default();
    (state.term, state.vote, state.commit) = (term, vote, commit);
    Ok(state)
}

/// Index and term of the last compacted entry.
fn compacted(journal: &Journal) -> Result<(Index, Term), Fault> {
    let row = journal.named(COMPACTED);
    let [index, term] = row.map_or(Ok([0, 0]), |bytes| words(COMPACTED, bytes))?;
    Ok((Index(index), Term(term)))
}
