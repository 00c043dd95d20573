//! The database of the replicated state and the one way to change it.
//!
//! Entries change a write buffer, or redb transactions that are not durable by themselves: the log is. A durable
//! checkpoint is taken every [`CHECKPOINT_ENTRIES_MAX`] entries or [`CHECKPOINT_BYTES_MAX`] bytes; after a crash the
//! database is as of the last one and the log is replayed from there. Applied index and term, sessions, membership and
//! every other row change in the same transaction, so what is replayed is exactly what is missing.

pub mod backup;
pub mod defragment;
pub mod digests;
mod dispatch;
pub mod etcd;
mod healing;
pub mod meter;
pub mod progress;
mod reader;
pub mod rescue;
mod scan;
pub mod snapshot;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, RwLock};

use bytes::Bytes;
use cairn_model::consensus::{CorruptionProbe, StateMachine};
use cairn_model::entry::{Body, Entry, Outcome, Step};
use cairn_model::error::{Context, Fault};
use cairn_model::ids::{Address, Index, NodeId, Term};
use cairn_model::io::Disk;
use cairn_model::limits::{ANSWERS_BYTES_MAX, CHECKPOINT_BYTES_MAX, CHECKPOINT_ENTRIES_MAX, READ_BYTES_MAX};
use cairn_model::proto::v1;
use cairn_model::rules::format;
use cairn_model::table::Table;
use cairn_model::time::ClusterTime;
use cairn_model::wire::Wire as _;
use redb::{Database, Durability, WriteTransaction};
use xxhash_rust::xxh3::xxh3_64;

use self::defragment::{Defragmenter, NEW_FILE, Noted, Notes, copy_changes, not_written};
use self::digests::Digests;
use self::meter::Meter;
use self::progress::Position;
pub use self::reader::StateReader;
use self::scan::{Scanned, scan};
use crate::apply::budget::Budget;
use crate::apply::found::Found;
use crate::apply::{self, Apply, damage, event};
use crate::rows::auth::Auth;
use crate::rows::executor::{self, Registry};
use crate::rows::feed::Feed;
use crate::rows::kv::KeyIndex;
use crate::rows::member;
use crate::rows::view::View;
use crate::storage::changes::Changes;
use crate::storage::database::{HEAD, STATE_PREFIX, StateFile, read_head, set_aside};
pub use crate::storage::database::{SET_ASIDE, check_written, file_bytes, file_name, index_of_file, with_remedy};
use crate::storage::verified::Integrity;
use crate::storage::{self, Layers, Rows};

/// A larger batch is worth a commit of its own, and bypasses the write buffer.
const BUFFERED_COMMANDS_MAX: usize = 32;

/// The replicated state of one member. Owned by one thread; read through [`StateReader`]s by any.
pub struct State {
    disk: Arc<dyn Disk>,
    /// The current store, shared with readers.
    current: Current,
    store: Store,
    feed: Arc<Feed>,
    head: v1::Head,
    /// Applied index at the last durable checkpoint.
    durable: Index,
    /// Bytes applied since that checkpoint.
    since_durable: u64,
    /// Tracks the rows that change during defragmentation.
    notes: Notes,
    /// The newest format that this member supports.
    newest: u32,
    /// The read budget of one entry, in bytes.
    entry_reads: u64,
    executors: Arc<Registry>,
    digests: Arc<Digests>,
    meter: Arc<OnceLock<Arc<dyn Meter>>>,
    /// What the last process was applying when it ended.
    interrupted: Option<Position>,
}

/// The state as of the last applied batch.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) latest: Arc<(v1::Head, View)>,
}

impl Store {
    fn new(layers: Layers, head: &v1::Head, index: KeyIndex, feed: &Arc<Feed>) -> Result<Self, Fault> {
        let auth = Arc::new(Auth::load(&layers, head)?);
        let view = View::new(layers, Arc::new(RwLock::new(index)), auth, feed.clone());
        Ok(Self { latest: Arc::new((head.clone(), view)) })
    }

    fn view(&self) -> &View {
        &self.latest.1
    }

    /// Begins a batch. `txn` gets a transaction if the rows spill.
    fn rows<'txn>(&'txn self, txn: &'txn OnceLock<WriteTransaction>) -> Rows<'txn> {
        Rows::buffered(self.view().layers.clone(), self.latest.0.rows_digest, txn)
    }

    /// Commits spilled rows with their head.
    fn commit(&self, txn: OnceLock<WriteTransaction>, head: &v1::Head, is_durable: bool) -> Result<Layers, Fault> {
        let what = || format!("write the state at {}", head.applied_index);
        let mut txn = txn.into_inner().expect("the rows have spilled");
        txn.open_table(HEAD).context(what)?.insert((), &*head.encode_to_vec()).context(what)?;
        if is_durable {
            // This saves the state of redb's allocator, which a start after a crash would rebuild in two passes.
            txn.set_quick_repair(true);
        } else {
            txn.set_durability(Durability::None).context(what)?;
        }
        txn.commit().context(what)?;
        Layers::of(self.view().layers.db())
    }
}

type Current = Arc<Mutex<Store>>;

impl State {
    /// Calls [`Self::open_upto`] with the newest format that this version supports.
    ///
    /// # Errors
    /// See `open_upto`.
    pub fn open(disk: Arc<dyn Disk>, installed: Index) -> Result<Self, Fault> {
        Self::open_upto(disk, installed, format::NEWEST)
    }

    /// Opens the state installed from the snapshot at `installed`. If that is 0, no snapshot was installed, and a
    /// missing file is created empty. Other state files are left over from an interrupted install, and are deleted.
    /// Formats after `newest` are not supported.
    ///
    /// # Errors
    /// The database is missing, cannot be opened, is in a newer format, or is corrupt. Every page's checksum and the
    /// digest of all rows are verified.
    pub fn open_upto(disk: Arc<dyn Disk>, installed: Index, newest: u32) -> Result<Self, Fault> {
        Self::open_from(disk, installed, installed, newest).map_err(with_remedy)
    }

    /// Like [`Self::open_upto`], beside a log that has dropped the entries up to `compacted`.
    ///
    /// # Errors
    /// See `open_upto`. A file that is damaged, or lacks those entries, is a [corruption](Fault::corruption).
    pub fn open_from(disk: Arc<dyn Disk>, installed: Index, compacted: Index, newest: u32) -> Result<Self, Fault> {
        let name = file_name(installed);
        let what = || format!("open {name} in {}", disk.describe());
        if compacted > Index(0) {
            check_written(&*disk, installed)?;
        }
        for other in disk.list().context(what)? {
            if other.starts_with(STATE_PREFIX) && other != name {
                disk.remove(&other).context(what)?;
            }
        }
        let db = StateFile::open(&*disk, &name, compacted)?;
        let head = Self::load(&*disk, &name, &db, newest)?;
        disk.sync_dir().context(what)?;
        let layers = Layers::of(&Arc::new(db))?;
        let Scanned { digest, index } = scan(&*disk, &layers, head.compacted)?;
        // Page checksums miss a row that was wrong before its page was written: through bad memory, or because a released
        // version has copied it from a damaged page.
        if digest != head.rows_digest {
            sometimes!("the rows of a state were not those that its digest counts");
            layers.db().integrity.condemn("its rows do not match its digest".into());
        }
        layers.db().check()?;
        Self::over(disk, layers, head, index?, newest)
    }

    fn over(disk: Arc<dyn Disk>, layers: Layers, head: v1::Head, index: KeyIndex, newest: u32) -> Result<Self, Fault> {
        let durable = Index(head.applied_index);
        let feed = Arc::new(Feed::default());
        let store = Store::new(layers, &head, index, &feed)?;
        feed.reset(durable, &member::all(store.view())?);
        let current = Arc::new(Mutex::new(store.clone()));
        let since_durable = 0;
        let notes = Notes::default();
        let entry_reads = READ_BYTES_MAX;
        let digests = Arc::<Digests>::default();
        digests.extend([(durable, head_digest(&head))]);
        Ok(Self {
            interrupted: Position::noted(&*disk),
            digests,
            disk,
            current,
            store,
            feed,
            head,
            durable,
            since_durable,
            notes,
            newest,
            entry_reads,
            executors: Arc::default(),
            meter: Arc::default(),
        })
    }

    /// Sets the read budget of one entry, in bytes; the default is [`READ_BYTES_MAX`]. It must always be the same on
    /// all members, or their states diverge.
    #[must_use]
    pub fn entry_reads(mut self, bytes: u64) -> Self {
        self.entry_reads = bytes;
        self
    }

    /// Sets the executors, which must include those that the state has enabled.
    pub fn with_executors(mut self, executors: Registry) -> Result<Self, Fault> {
        executors.check_state(&self.head)?;
        self.executors = Arc::new(executors);
        Ok(self)
    }

    /// See [`executor::last_upgrade`].
    pub(crate) fn last_upgrade(&self) -> Index {
        executor::last_upgrade(&self.head)
    }

    fn load(disk: &dyn Disk, name: &str, db: &Database, newest: u32) -> Result<v1::Head, Fault> {
        let what = || format!("read {name} in {}", disk.describe());
        let mut txn = db.begin_write().context(what)?;
        txn.set_quick_repair(true);
        let head = {
            let head = read_head(&txn.open_table(HEAD).context(what)?)?;
            if let Err(why) = format::check(head.format, newest) {
                return Err(Fault::because(what(), why));
            }
            storage::make_tables(&txn)?;
            head
        };
        txn.commit().context(what)?;
        Ok(head)
    }

    /// Switches the state and its readers to the snapshot that [`crate::snapshot::Import`] built at `index`, and
    /// deletes the previous file, or sets it aside if it is damaged.
    ///
    /// # Errors
    /// The database cannot be opened or is not of that index; this member must stop.
    pub fn install(&mut self, index: Index) -> Result<(), Fault> {
        let name = file_name(index);
        if index > Index(0) {
            check_written(&*self.disk, index)?;
        }
        let db = StateFile::open(&*self.disk, &name, Index(0))?;
        let head = Self::load(&*self.disk, &name, &db, self.newest)?;
        if head.applied_index != index.0 {
            return Err(Fault::new(format!("{name} holds the state at {}", head.applied_index)));
        }
        self.executors.check_state(&head)?;
        let layers = Layers::of(&Arc::new(db))?;
        let keys = KeyIndex::load(&layers, head.compacted)?;
        let installed = Store::new(layers, &head, keys, &self.feed)?;
        self.feed.reset(index, &member::all(installed.view())?);
        let before = self.file().clone();
        self.go_over_to(installed);
        self.digests.extend([(index, head_digest(&head))]);
        self.feed.wake();
        *self.notes.lock() = Noted::Off;
        (self.head, self.durable, self.since_durable) = (head, index, 0);
        if before.check().is_err() {
            sometimes!("a snapshot replaced a damaged state");
            return set_aside(&*self.disk, &before.name);
        }
        self.disk.remove(&before.name).context(|| format!("remove {} in {}", before.name, self.disk.describe()))
    }

    fn file(&self) -> &Arc<StateFile> {
        self.store.view().layers.db()
    }

    /// Shows readers the current head with these rows.
    fn publish(&mut self, layers: Layers, auth: Arc<Auth>) {
        let latest = Arc::new((self.head.clone(), self.store.view().next(layers, auth)));
        self.go_over_to(Store { latest });
    }

    fn go_over_to(&mut self, store: Store) {
        self.store = store.clone();
        let mut current = self.current.lock().expect("no code panics while it holds the database");
        let before = std::mem::replace(&mut *current, store);
        drop(current);
        // Closing the old file can be slow, so do it without the lock that readers need.
        drop(before);
    }

    /// Creates a defragmenter for this state.
    pub fn defragmenter(&self) -> Defragmenter {
        Defragmenter::new(self.disk.clone(), self.reader(), self.notes.clone())
    }

    /// Copies the changes since a [`Defragmenter`]'s last step, and switches to its file. Open views stay valid.
    ///
    /// # Errors
    /// The copy's digest differs from the state's, or the file could not be replaced; this member must stop.
    pub fn go_over(&mut self) -> Result<Step, Fault> {
        let what = || format!("switch to {NEW_FILE} in {}", self.disk.describe());
        let (changes, integrity) = match &mut *self.notes.lock() {
            Noted::On(changes, integrity) => (std::mem::take(changes), integrity.clone()),
            noted @ (Noted::Off | Noted::TooMany) => return noted.give_up(&*self.disk),
        };
        *self.notes.lock() = Noted::Off;
        let (mut db, written) = match self.write_rest(&changes, integrity) {
            Ok(written) => written,
            Err(fault) => return not_written(&fault, &*self.disk),
        };
        if written != self.head.rows_digest {
            let there = self.head.rows_digest;
            let why = format!("its rows have the digest {written:016x}, but the current state has {there:016x}");
            return Err(Fault::because(what(), why.as_str()));
        }
        sometimes!("a state that was written anew is to take the old one's place");
        db.rename(&*self.disk, &self.file().name).context(what)?;
        sometimes!("a state that was written anew has taken the old one's place");
        self.disk.sync_dir().context(what)?;
        self.publish(Layers::of(&Arc::new(db))?, self.store.view().auth().clone());
        self.note_durable();
        Ok(Step::Whole)
    }

    /// Durably writes the remaining changes and the head to the new file. Returns that database and the digest of its
    /// rows.
    fn write_rest(&self, changes: &Changes, integrity: Arc<Integrity>) -> Result<(StateFile, u64), Fault> {
        let what = || format!("write the rest of {NEW_FILE}");
        let db = StateFile::reopen(&*self.disk, NEW_FILE, integrity)?;
        let (_, view) = self.reader().view()?;
        let txn = db.begin_write().context(what)?;
        let digest = {
            let mut table = txn.open_table(HEAD).context(what)?;
            let mut rows = Rows::new(&txn, read_head(&table)?.rows_digest);
            copy_changes(&view, &mut rows, changes)?;
            table.insert((), &*self.head.encode_to_vec()).context(what)?;
            rows.digest()
        };
        txn.commit().context(what)?;
        Ok((db, digest))
    }

    /// Index and term of the last applied entry; zero if there is none.
    pub fn applied(&self) -> (Index, Term) {
        (Index(self.head.applied_index), Term(self.head.applied_term))
    }

    /// The applied index that survives a crash. The log before it may be compacted.
    pub fn durable(&self) -> Index {
        self.durable
    }

    /// The cluster time: the latest timestamp of an applied entry.
    pub fn cluster_time(&self) -> ClusterTime {
        ClusterTime(self.head.cluster_time_ms)
    }

    /// Raft's configuration at the applied index, as given with the last [`Body::Members`]; empty if there was none.
    pub fn conf_state(&self) -> &[u8] {
        &self.head.conf_state
    }

    /// The digest of the whole state: equal on all members at the same applied index.
    pub fn digest(&self) -> u64 {
        head_digest(&self.head)
    }

    /// Returns a reader that any number of threads may use, even while entries are applied.
    pub fn reader(&self) -> StateReader {
        StateReader {
            current: self.current.clone(),
            feed: self.feed.clone(),
            executors: self.executors.clone(),
            digests: self.digests.clone(),
            meter: self.meter.clone(),
        }
    }

    /// Applies entries, which must follow the last applied one without a gap. Stops early once the replies exceed
    /// [`ANSWERS_BYTES_MAX`], and returns the outcomes of the entries that it applied. Readers see all of those or
    /// none.
    ///
    /// # Errors
    /// The database failed, or an entry is not one that this version can apply. The state is as before; this member
    /// must stop, unless the fault is a [corruption](Fault::corruption).
    pub fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, Fault> {
        self.file().check()?;
        let result = self.apply_batch(entries);
        if result.is_err() {
            // The entry is not to blame for a corruption.
            self.file().check().inspect_err(|_| self.disk.set_note([0; 16]))?;
            // The rows were rolled back, so rebuild the index to match.
            let index = KeyIndex::load(self.store.view(), self.head.compacted)?;
            *self.store.view().index().write().expect("no code panics while it holds the index") = index;
        }
        result
    }

    /// Lets a test reach a limit without the rows that it would take.
    #[doc(hidden)]
    pub fn head_mut(&mut self) -> &mut v1::Head {
        &mut self.head
    }

    /// Lets a test break an invariant as a bug would, with a digest that follows.
    ///
    /// # Errors
    /// The database failed.
    #[doc(hidden)]
    pub fn lose_row(&mut self, table: Table, key: &[u8]) -> Result<(), Fault> {
        self.flush(true, |rows| rows.remove(table, key).map(drop))
    }

    /// Commits the write buffer, together with what `change` does.
    fn flush(
        &mut self,
        is_durable: bool,
        change: impl FnOnce(&mut Rows<'_>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let txn = OnceLock::new();
        self.head.rows_digest = {
            let mut rows = self.store.rows(&txn);
            rows.spill()?;
            change(&mut rows)?;
            rows.digest()
        };
        self.publish(self.store.commit(txn, &self.head, is_durable)?, self.store.view().auth().clone());
        Ok(())
    }

    fn apply_batch(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, Fault> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        let mut bytes = 0;
        let notes = self.notes.clone();
        let mut noted = notes.lock();
        let txn = OnceLock::new();
        let mut rows = self.store.rows(&txn).noting(matches!(*noted, Noted::On(..)));
        if entries.iter().map(commands_in).sum::<usize>() > BUFFERED_COMMANDS_MAX {
            rows.spill()?;
        }
        let index = self.store.view().index.clone();
        let auth = self.store.view().auth().clone();
        let head = self.head.clone();
        let newest = self.newest;
        let budget = Budget::of(self.entry_reads);
        let (changes, new_events) = Default::default();
        let executors = &*self.executors;
        let mut apply = Apply {
            rows,
            head,
            index,
            auth,
            newest,
            executors,
            budget,
            changes,
            new_events,
            found: Found::default(),
            has_met_damage: false,
            dispatch: dispatch::run_one,
        };
        let mut outcomes = Vec::with_capacity(entries.len());
        let mut answered = 0;
        for entry in entries {
            if answered > limit!(ANSWERS_BYTES_MAX) {
                break;
            }
            assert_eq!(entry.index.0, apply.head.applied_index + 1, "entries are applied in order, each once");
            assert!(entry.term.0 >= apply.head.applied_term, "terms never go back along the log");
            if entry.term.0 > apply.head.applied_term {
                apply.head.term_began_ms = apply.head.cluster_time_ms;
            }
            apply.budget = Budget::of(self.entry_reads);
            let replies = self.apply_entry(&mut apply, entry, &mut bytes)?;
            event::write_new(&mut apply)?;
            apply.head.applied_index = entry.index.0;
            apply.head.applied_term = entry.term.0;
            apply.head.rows_digest = apply.rows.digest();
            answered += replies.iter().map(Bytes::len).sum::<usize>();
            outcomes.push(Outcome { replies, digest: head_digest(&apply.head) });
        }
        let Apply { mut rows, head, auth, changes, has_met_damage, .. } = { apply };
        // A command may have taken a failed read for a missing row.
        self.file().check()?;
        self.disk.set_note([0; 16]);
        let since = head.applied_index - self.durable.0;
        // A start with the wrong executors is refused only by what the durable state says.
        let has_enabled =
            head.executors.iter().map(|it| it.version).ne(self.head.executors.iter().map(|it| it.version));
        // Likewise, the durable format tells a member that starts on a damaged file whether it can heal.
        let has_raised = head.format != self.head.format;
        let checkpoint = has_enabled
            || has_raised
            || since >= CHECKPOINT_ENTRIES_MAX
            || self.since_durable + bytes >= CHECKPOINT_BYTES_MAX;
        if checkpoint {
            rows.spill()?;
        }
        let changed = rows.changed();
        let buffered = rows.layers();
        drop(rows);
        self.feed.publish(&head, changes);
        let layers = match buffered {
            Some(layers) => layers,
            None => self.store.commit(txn, &head, checkpoint)?,
        };
        self.head = head;
        self.publish(layers, auth);
        noted.add(changed);
        self.feed.wake();
        self.digests.extend(entries.iter().zip(&outcomes).map(|(entry, outcome)| (entry.index, outcome.digest)));
        if has_met_damage {
            self.digests.suspicion.notify_one();
        }
        self.since_durable += bytes;
        if checkpoint {
            self.note_durable();
        }
        Ok(outcomes)
    }

    fn apply_entry(&self, apply: &mut Apply<'_>, entry: &Entry, bytes: &mut u64) -> Result<Vec<Bytes>, Fault> {
        Position { index: entry.index, command: None }.note(&*self.disk);
        match &entry.body {
            Body::Empty => Ok(Vec::new()),
            Body::Commands { stamp, commands } => {
                apply.head.cluster_time_ms = apply.head.cluster_time_ms.max(stamp.0);
                *bytes += commands.iter().map(|command| command.len() as u64).sum::<u64>();
                let execute = |(at, command)| {
                    let position = Position::of(entry.index, at);
                    // A note costs a system call, so only a suspected entry gets one for each command.
                    if self.interrupted.is_some_and(|it| it.index == entry.index) {
                        position.note(&*self.disk);
                    }
                    apply.found = Found::new(&apply.head);
                    let reply = dispatch::execute(apply, command, self.meter.get().map(Arc::as_ref))
                        .context(|| format!("apply command {position} of the log"))?;
                    damage::record(apply).map(|()| reply)
                };
                commands.iter().enumerate().map(execute).collect()
            }
            Body::Members { conf_state, change } => {
                let change = v1::MemberChange::decode(&**change).context(|| "decode a change of members".into())?;
                apply::member::change(apply, &change)?;
                apply.head.conf_state = conf_state.clone();
                Ok(Vec::new())
            }
        }
    }

    /// Makes everything applied so far survive a crash.
    ///
    /// # Errors
    /// The database failed; this member must stop.
    pub fn checkpoint(&mut self) -> Result<(), Fault> {
        if self.durable.0 == self.head.applied_index {
            return Ok(());
        }
        self.flush(true, |_| Ok(())).map_err(|fault| self.file().explain(fault))?;
        self.note_durable();
        Ok(())
    }

    fn note_durable(&mut self) {
        self.durable = Index(self.head.applied_index);
        self.since_durable = 0;
    }
}

impl Drop for State {
    /// Closing the database makes its commits durable, so it gets the write buffer first.
    fn drop(&mut self) {
        if self.durable.0 != self.head.applied_index && !std::thread::panicking() {
            // After a failure, the next start replays the log.
            let _ = self.flush(false, |_| Ok(()));
        }
    }
}

fn commands_in(entry: &Entry) -> usize {
    if let Body::Commands { commands, .. } = &entry.body { commands.len() } else { 0 }
}

/// The digest of the state with this head. It excludes the signing keys, which backups omit.
pub fn head_digest(head: &v1::Head) -> u64 {
    if head.auth_key.is_empty() && head.credential_key.is_empty() {
        xxh3_64(&head.encode_to_vec())
    } else {
        xxh3_64(&without_keys(head.clone()).encode_to_vec())
    }
}

/// A head without the keys that sign tokens.
pub fn without_keys(head: v1::Head) -> v1::Head {
    v1::Head { auth_key: Bytes::new(), credential_key: Bytes::new(), ..head }
}

impl StateMachine for State {
    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, Fault> {
        self.apply(entries)
    }

    fn checkpoint(&mut self) -> Result<(), Fault> {
        self.checkpoint()
    }

    fn install(&mut self, index: Index) -> Result<(), Fault> {
        self.install(index)
    }

    fn go_over(&mut self) -> Result<Step, Fault> {
        self.go_over()
    }

    fn durable(&self) -> Index {
        self.durable()
    }

    fn digest(&self) -> u64 {
        self.digest()
    }

    fn applied(&self) -> (Index, Term) {
        self.applied()
    }

    fn conf_state(&self) -> &[u8] {
        self.conf_state()
    }

    fn cluster_time(&self) -> ClusterTime {
        self.cluster_time()
    }

    fn replay_floor(&self) -> Index {
        self.last_upgrade()
    }

    fn allows_log_recovery(&self) -> bool {
        self.head.format >= cairn_model::rules::format::LOG_RECOVERY
    }

    fn corruption_probe(&self) -> CorruptionProbe {
        let reader = self.reader();
        Box::new(move || reader.corruption())
    }

    fn peers(&self) -> Result<BTreeMap<NodeId, Address>, Fault> {
        let servers = member::servers(self.store.view())?.into_iter();
        servers
            .map(|member| {
                let address = member.address.parse().context(|| format!("read the address of member {}", member.id))?;
                Ok((NodeId(member.id), address))
            })
            .collect()
    }
}
