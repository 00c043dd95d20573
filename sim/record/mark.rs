//! The marks of rare situations (`sometimes!`), and how often a run hit each.

use std::cell::RefCell;
use std::collections::BTreeMap;

use cairn_model::mark;
use cairn_model::mark::Hooks;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::bugs::mutant;
use crate::plan::limits;

/// How the names of the mutants of `sim score` begin. Their switches count their decisions as marks do.
pub const GENERATED: &str = "mutant-";

/// The names of all marks. A test compares this list with the sources.
pub const MARKS: &[&str] = &[
    "a backup was read without a lock",
    "a batch of the log filled a block",
    "a batch was applied in parts, for the answers were long",
    "a block could not be read",
    "a block of the log took the place of one that was no longer in use",
    "a call broke just after its effect",
    "a call came again with its idempotency key",
    "a call came as JSON",
    "a call cycle was found",
    "a call left a member that could not deliver it",
    "a call left a suspect that had not heard of it",
    "a call queued for its object",
    "a call that kills its deployment was quarantined",
    "a call waited until its member had caught up",
    "a call was let go of before it was answered",
    "a call was proposed again",
    "a candidate was cut off",
    "a capture was disturbed",
    "a change of members was refused: there was one since it was decided",
    "a change of members was superseded",
    "a chunk of a snapshot was compressed",
    "a claim was given up",
    "a claim was refused for another node's reservation",
    "a client gave up a lock under a lease that it could not keep",
    "a client hedged a request",
    "a client was told that an answer was not kept",
    "a client was told who leads",
    "a closed route gave messages back to their sender",
    "a command came with a token that was good no more",
    "a command of restic waited for a lock",
    "a command overtook one that waited for the links",
    "a command that waited for a leader went to the next",
    "a command waited for admission",
    "a command was answered after an attempt of unknown outcome",
    "a confirmed read waited for the state",
    "a connection broke while a command was passed on",
    "a corrupt message was refused",
    "a damaged blob was discarded",
    "a damaged state was rebuilt from the log",
    "a database whose making was cut short was made anew",
    "a dead client's lock was left to the operator",
    "a dead client's lock was removed",
    "a deploy superseded an older one",
    "a disk rotted under a running node",
    "a download was retried",
    "a follower campaigned early, because its leader refused a connection",
    "a follower with a full disk got no entries",
    "a follower's reads were answered because it is a quorum with the leader",
    "a format was begun",
    "a frame crossed a tunnel",
    "a frame of entries was compressed",
    "a group of tasks was assigned",
    "a group of volumes was captured at one moment",
    "a guest was paused by a full disk",
    "a hedged request was answered first",
    "a host of workflows was lost",
    "a host said again what was recorded",
    "a host without room gave a run back",
    "a job had changed before its run began",
    "a job went back to its last good version",
    "a job's old deployment was removed after its last run",
    "a joint configuration had to be left twice",
    "a known repository was gone",
    "a large command waited after a slow commit",
    "a large message held up the stream of Raft",
    "a leader began after a time without one",
    "a leader compacted by itself",
    "a leader found its state damaged",
    "a leader found itself in no configuration",
    "a leader that stepped down had proposals left",
    "a leader that was short of space asked another to lead",
    "a leader that was stopped ended a change of members first",
    "a leader whose log did not get on asked another to lead",
    "a leader whose state did not get on asked another to lead",
    "a leader's messages waited for its vote",
    "a lease on keys outlived its end because the term is young",
    "a lease on keys was kept alive, or revoked, before its expiry was applied",
    "a lease on keys was renewed without a write",
    "a lease was over when something was read",
    "a letter was passed on within its group",
    "a longer end of a log was replaced by a shorter one",
    "a loss was spared: it would have been one too many",
    "a lost actor node registered again",
    "a lost worker had tasks",
    "a machine crashed at a marked place",
    "a machine noticed that its disk is another's",
    "a machine was replaced",
    "a maintenance found damage",
    "a maintenance missed a backup",
    "a majority served while others stayed broken",
    "a member got back the entries that it had lost",
    "a member of a group gave a letter back",
    "a member proposed a command of unknown outcome again",
    "a member said that it is elsewhere than the state has it",
    "a member that had heard its leader did not listen to another",
    "a member that stood by was promoted",
    "a member was heard late, from an earlier life",
    "a member was to be removed while so many were off that the rest could not go on",
    "a member went back to an older version",
    "a member with a damaged state refused a call",
    "a member without a leader answered from what its log knew as committed",
    "a member without its data was replaced",
    "a message made no sense and was refused",
    "a moment of a schedule had been missed",
    "a move stopped the services that share its volume",
    "a move was abandoned",
    "a move went on from its checkpoint",
    "a namespace's quota refused a deployment",
    "a network had no free address",
    "a new leader ended a wait for the old one",
    "a node joined that was expected",
    "a node recovered under a disk that was about to go",
    "a node was refused that takes no part in the format of the cluster",
    "a power cut undid that a file took another's place",
    "a power cut undid that a file was removed",
    "a probe went without its large entries",
    "a procedure of the command line was killed",
    "a project was deployed under a hold",
    "a project was operated through three incidents",
    "a proposal was superseded",
    "a queued run was admitted",
    "a range was streamed in several pages",
    "a read was asked for anew",
    "a rebalance moved an instance",
    "a removed member was started again",
    "a removed member was started again where it reaches nobody",
    "a removed member was told so",
    "a report came late, from another life of its worker",
    "a report had to be repeated",
    "a report named an attempt that is over",
    "a repository was audited after its mishaps",
    "a repository was verified share by share",
    "a request came below what was acknowledged",
    "a request came under a session that is gone",
    "a request for a vote was answered once the member no longer counted on its leader",
    "a request of one of etcd's clients waited for another leader",
    "a request to campaign waited for the disk",
    "a restore failed after it had reverted the disk",
    "a restore met damage",
    "a restore refused to take an older backup",
    "a restore stopped a maintenance",
    "a restored cluster went on with the data from after its backup",
    "a retry got the first answer",
    "a revoked worker lost its assignments",
    "a rotten disk did no harm",
    "a rotten disk was found out",
    "a run got the result of a task",
    "a run moved to another version",
    "a run that fitted nowhere gave way to a newer version",
    "a run was paused",
    "a run was reset",
    "a run went on alone after hosts were lost with it",
    "a save was fenced",
    "a scrub found a damaged log",
    "a scrub found a damaged page",
    "a server's worker sent a command through another server",
    "a service finished",
    "a session was used, or closed, before its expiry was applied",
    "a shim killed its program at the end of the lease",
    "a shim restarted its program without the cluster",
    "a shim retried the start of its program",
    "a signal came again with its idempotency key",
    "a signal was set aside",
    "a singleton was handed over for a trial",
    "a site was served through failures of its CA",
    "a snapshot covered a proposal of this member",
    "a snapshot of a VM was restored",
    "a snapshot replaced a damaged state",
    "a snapshot that nobody asked for was forgotten",
    "a snapshot under way gave way to a later leader's",
    "a snapshot waited until the one before was fetched",
    "a snapshot was announced again",
    "a snapshot was forgotten with which a member has begun too often",
    "a snapshot was installed",
    "a snapshot was installed in a joint configuration",
    "a snapshot was of no use when it was here",
    "a sole voter campaigned at once",
    "a state could not be written anew",
    "a state file was found damaged when it was opened",
    "a state that was written anew has taken the old one's place",
    "a state that was written anew is to take the old one's place",
    "a state was opened that had been closed",
    "a state was opened that had not been closed",
    "a state was written anew",
    "a step waited for its host's lease",
    "a stopping host released a run",
    "a stranded volume was adopted",
    "a successor had a reservation while its predecessor ended",
    "a successor was prepared while its predecessor ran",
    "a suspend failed, and the VM powered off",
    "a suspended VM was resumed",
    "a task had changed before it was assigned",
    "a task that was lost again had to wait",
    "a task was given back by a worker that left",
    "a task was preempted",
    "a tenant's VM ran in its own network",
    "a tick was skipped while a write was not durable",
    "a tuple was settled after its hold",
    "a user was refused a look at what it may not read",
    "a user was refused what it may not do",
    "a volume was backed up",
    "a volume was moved",
    "a volume was restored",
    "a watch came too late for a compacted revision",
    "a watch ended because its member knew no leader",
    "a watch ended because its user may not read its keys any more",
    "a watch was sent away by a member that was not up to date",
    "a watch went on at another member",
    "a watchdog reported the end of an instance",
    "a worker became a suspect",
    "a worker came back just before its lease was over, and was heard after",
    "a worker could not set up a network",
    "a worker got a new credential",
    "a worker kept room for a starving task",
    "a worker left a server that did not answer in time",
    "a worker registered again after its lease had ended",
    "a worker renewed its lease before its expiry was applied",
    "a worker was drained",
    "a worker was gone before it was given a task",
    "a worker was lost during the restore of a project",
    "a worker was sent away by a server that was not up to date",
    "a worker without state came back after its lease",
    "a worker without state has moved",
    "a worker without state was told that it was removed",
    "a worker's stream moved to another server",
    "a worker's stream was cut in the middle of a look",
    "a write was torn",
    "an address was lost with its worker",
    "an alarm kept something from being done",
    "an answer came to a question of an earlier life",
    "an answer came while its run was suspending",
    "an answer was too long to be kept",
    "an attempt outlived its worker's lease",
    "an audit met a backup that was lost",
    "an effect gave way to a cancellation",
    "an effect of a run had to wait",
    "an executor was upgraded",
    "an idempotency key was forgotten",
    "an instance inherited the room of one that had not started",
    "an instance of an old version began for its runs",
    "an instance on a suspect gave up its address",
    "an instance read the volume of another",
    "an instance was heard of again",
    "an instance went back to the volume that a restore had replaced",
    "an operator was told of an incident",
    "an order for a certificate went on after a failure",
    "an overloaded actor refused an ask",
    "an unhealthy instance was restarted",
    "an unproven version was held back",
    "another member's reads were answered under a lease",
    "another repository was accepted at an address",
    "another repository was at a known address",
    "another state took the place of one that was written anew",
    "answers as JSON ended early",
    "calendar time ran slower until it was right",
    "calendar time went back",
    "cluster time stood still while the leader stalled",
    "commands of a client went together",
    "commands were passed on together",
    "containers called a service through its update",
    "damaged backups were deleted",
    "entries were read from the disk",
    "entries were replaced by another leader's",
    "forgetting the log waited for a checkpoint",
    "growth was refused for want of space",
    "keys and their history took more than they may",
    "leadership was to be transferred in a joint configuration",
    "messages waited for the disk",
    "monitors were sent again on a new stream",
    "much was changed while a state was written anew",
    "peers have founded a cluster",
    "proposals waited for the first entry of the term",
    "proposals waited while leadership was handed over",
    "something was read under a lease",
    "something written was about to be synced",
    "the caches were asked to give way to a volume",
    "the credential of an ended attempt was tried",
    "the deleted key of an instance was published again",
    "the disk went in the middle of something",
    "the instances of a job had changed before the leader's decision was applied",
    "the last batch of a log was torn",
    "the leader was gone just after it carried out what was passed on",
    "the leader was gone when a command was passed on to it",
    "the leader was removed",
    "the leader was upgraded",
    "the leader's machine was replaced",
    "the lease had ended before a task was started",
    "the log was kept for a snapshot on its way",
    "the power went for all at once",
    "the power went for all just after a removal",
    "the power went for the last voter just after the last but one was removed",
    "the rows of a state were not those that its digest counts",
    "the servers' repository was audited after its mishaps",
    "the stream of a snapshot broke and went on where it was",
    "the volume of a service was deleted",
    "the words of a program were left out, because they could not be masked",
    "there was no room for a snapshot",
    "there was no room in its entry for a command",
    "there was no room in its entry for what was passed on",
    "two operators removed one member",
    "what a worker had said in another life came late",
    "what an attempt ran in was gone",
    "what an attempt runs in was removed",
    "what was compacted had been swept away before",
    "what was to be applied waited for the state",
    "where a member was in an earlier life was heard in the next",
    "whoever has a snapshot that is being fetched leads again",
];

/// How often each mark was hit.
pub type Hits = BTreeMap<&'static str, u64>;

thread_local! {
    static HITS: RefCell<Hits> = const { RefCell::new(Hits::new()) };
    static TRAPS: RefCell<Vec<Trap>> = const { RefCell::new(Vec::new()) };
}

/// Connects the product's marks and planted bugs to this crate.
pub(crate) fn observe() {
    mark::observe(Hooks { hit: note, is_bug_on: mutant::is_on, small_limit: limits::small });
}

/// Notes a mark, in the run on this thread.
pub fn note(name: &'static str) {
    let count = HITS.with_borrow_mut(|hits| *hits.entry(name).and_modify(|count| *count += 1).or_insert(1));
    // A fault at such a switch would make the run another than in the ordinary simulator, and the search must not see it.
    if name.starts_with(GENERATED) {
        return;
    }
    super::reach::note_mark(name, count);
    let hit = TRAPS.with_borrow_mut(|traps| {
        let at = traps.iter().position(|trap| trap.node == madsim::plugin::node() && trap.marks.has(name))?;
        Some(traps.remove(at).hit)
    });
    if let Some(hit) = hit {
        hit(name);
    }
}

/// Notes something that the simulator has seen, however often it looks. It triggers no trap.
pub(crate) fn note_once(name: &'static str) {
    HITS.with_borrow_mut(|hits| hits.insert(name, 1));
}

/// A subset of the marks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Marks {
    /// About a quarter of the marks, selected by this seed.
    Drawn(u64),
    /// The one whose name has this hash.
    Named(u64),
}

impl Marks {
    /// The mark of this name.
    ///
    /// # Panics
    /// If there is none.
    pub fn named(name: &str) -> Self {
        assert!(MARKS.contains(&name), "there is no mark {name:?}");
        Self::Named(xxh3_64(name.as_bytes()))
    }

    fn has(self, name: &str) -> bool {
        match self {
            Self::Drawn(seed) => xxh3_64_with_seed(name.as_bytes(), seed).is_multiple_of(4),
            Self::Named(hash) => xxh3_64(name.as_bytes()) == hash,
        }
    }
}

/// A callback that fires when a host hits one of the selected marks.
pub struct Trap {
    /// The host.
    pub node: madsim::task::NodeId,
    /// The marks.
    pub marks: Marks,
    /// The callback. It runs inside the marked code, so it must not block.
    pub hit: Box<dyn FnOnce(&'static str)>,
}

/// Sets a trap, which fires once.
pub fn set(trap: Trap) {
    TRAPS.with_borrow_mut(|traps| traps.push(trap));
}

/// Takes a host's traps away.
pub fn unset(node: madsim::task::NodeId) {
    TRAPS.with_borrow_mut(|traps| traps.retain(|trap| trap.node != node));
}

/// How often the run on this thread has hit a mark so far.
pub(crate) fn count(name: &str) -> u64 {
    HITS.with_borrow(|hits| hits.get(name).copied().unwrap_or(0))
}

/// Takes the hits since the last call.
pub fn take() -> Hits {
    observe();
    HITS.take()
}

/// The marks that nothing has hit.
pub fn missing(hits: &Hits) -> Vec<&'static str> {
    MARKS.iter().filter(|name| !hits.contains_key(*name)).copied().collect()
}
