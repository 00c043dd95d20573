//! Paths of earlier releases, which programs that embed a node or host workflows may import.
//!
//! The crate's root exports the public items of this file. Of the internal crates, only the items that a release had at
//! these paths are promised; `.ci/released api` checks them.

pub use cairn_control::{controller, scheduler};
pub use cairn_metrics as metrics;
pub use cairn_model::{batcher, entry, mark};
pub use cairn_node::api;
pub use cairn_server as server;
pub use cairn_server::{forward, invoker, pool};

/// Is [`cairn_raft`].
pub mod raft {
    pub use cairn_raft::*;

    /// Is [`cairn_raft::owner`].
    pub mod owner {
        pub use cairn_raft::owner::{StateMachine as Machine, *};
    }
}

/// Is [`cairn_state`].
pub mod state {
    pub use cairn_state::{vm as guest, workflow as run, *};
}

/// Is [`cairn_worker`].
pub mod worker {
    pub use cairn_worker::*;

    /// When an attempt counts as healthy.
    pub mod health {
        pub use cairn_worker::supervisor::health::{PERIOD, TIMEOUT as PATIENCE, Verdict};
    }

    /// The blob store of a node.
    pub mod files {
        pub use cairn_model::transfer::hex;
        pub use cairn_worker::blobs::BlobStore as FileStore;
    }
}

/// Is [`crate::workflow`].
pub mod host {
    pub use crate::workflow::{Call, Host, Restart, Run, Step, StepCall, Stop, history};

    /// Is [`crate::workflow::testing`].
    pub mod trial {
        pub use crate::workflow::testing::{TestCluster as Trial, seeds};
    }
}

/// Is [`crate::batcher`].
pub mod lane {
    pub use crate::batcher::{Batcher as Lane, Unanswered};
}

/// Is [`crate::server::query`].
pub mod questions {
    pub use crate::server::query::{HashUpto, Query as Question, TimeToLive};
}

/// Is [`crate::server`].
pub mod shared {
    pub use crate::server::desired::look;
    pub use crate::server::{
        Answered, Bounds, CONFIRMED, Caller, FORWARDED, OWN, REQUIRES_LEADER, SHORT_OF_SPACE,
        Server as SharedNodeState, VIEW, asked_timeout, internal,
    };
}

/// Is [`crate::pool`].
pub mod threads {
    pub use crate::pool::Pool as Threads;
}

pub(crate) mod in_os {
    pub use cairn_drivers::storage::user_files as file;
    pub use cairn_sys::process::child;
    pub use cairn_sys::terminal::{console, stderr, stdout};
}
