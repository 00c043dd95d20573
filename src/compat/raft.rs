//! The released items of `cairn-raft`.

pub mod codec {
    pub use cairn_raft::codec::{
        CodecError, chunk_from_wire, chunk_to_wire, conf_change, conf_state, conf_state_bytes, entry_from_wire,
        entry_of_record, entry_to_wire, message_from_wire, message_to_wire, record, sealed, snapshot, snapshot_body,
    };
}

pub mod core {
    pub use cairn_raft::core::{
        Announced, Compaction, Core, CoreConfig, Effects, Flow, Refused, Reign, Role, Status, genesis,
    };
}

pub mod effects {
    pub use cairn_raft::effects::{Announced, Compaction, Effects, Refused, Role, Status};
}

pub mod handle {
    pub use cairn_raft::handle::{Heard, Hearing, ProposeError, RaftHandle};
}

pub mod journal {
    pub use cairn_raft::journal::{Batch, Journal};
}

pub mod log {
    pub use cairn_raft::log::{Change, Identity, LOG_FILE, Log, Recovered, Write, open_journal, promised, term_at};
}

pub mod manager {
    pub use cairn_raft::manager::{APPLY_THREAD, LOG_THREAD, Observer, SNAPSHOT_THREAD, Setup, TASK, start};
}

pub mod owner {
    pub use cairn_raft::owner::{StateMachine as Machine, StateMachine};
}

pub mod reads {
    pub use cairn_raft::reads::{Reader, Reads, lease_span};
}

pub mod snapshot {
    pub use cairn_raft::snapshot::{Chunk, Copied, Snapshots};
}

pub mod tail {
    pub use cairn_raft::tail::{Fetch, Retention, Tail};
}

pub mod transport {
    pub use cairn_raft::transport::{CLUSTER, Hello, News, REMOVED, TO, Transport};
}

pub mod validate {
    pub use cairn_raft::validate::{InvalidMessage, check};
}
