//! Paths of earlier releases, which programs that embed a node or host workflows may import.
//!
//! The crate's root exports the public modules of this file. Each `in_*` module is exported by the module that it names.

/// Is [`crate::workflow`].
pub mod host {
    pub use crate::workflow::{Call, Host, Restart, Run, Step, StepCall, Stop, history};

    /// Is [`crate::workflow::testing`].
    pub mod trial {
        pub use crate::workflow::testing::{TestCluster as Trial, seeds};
    }
}

/// Is [`crate::server::forward`].
pub mod forward {
    pub use crate::server::forward::*;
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

pub(crate) mod in_io {
    pub use crate::io::Blobs as Files;
}

pub(crate) mod in_node {
    /// The replicated state as Raft's state machine.
    pub mod machine {
        pub use crate::node::state_machine::*;
    }
}

pub(crate) mod in_os {
    pub use crate::os::process::child;
    pub use crate::os::storage::user_files as file;
    pub use crate::os::terminal::{console, stderr, stdout};
}

pub(crate) mod in_raft_owner {
    pub use crate::raft::owner::StateMachine as Machine;
}

pub(crate) mod in_state {
    pub use crate::state::{vm as guest, workflow as run};
}

pub(crate) mod in_worker {
    /// When an attempt counts as healthy.
    pub mod health {
        pub use crate::supervisor::health::{PERIOD, TIMEOUT as PATIENCE, Verdict};
    }

    /// The blob store of a node.
    pub mod files {
        pub use crate::worker::blobs::{BlobStore as FileStore, hex};
    }
}
