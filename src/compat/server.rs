//! The released items of `cairn-server`.

pub mod forward {
    pub use cairn_server::forward::{
        Done, Forwarder, LEADER_HINT, check_name, is_not_done, name, not_done, not_here_yet, not_leader, outcome,
        unknown_outcome,
    };
}

pub mod invoker {
    pub mod commands {
        pub use cairn_server::invoker::commands::replayed;
    }

    pub mod discovery {
        pub use cairn_server::invoker::discovery::read;
    }

    pub mod frame {
        pub use cairn_server::invoker::frame::{Decoder, Frame};
    }
}

pub mod pool {
    pub use cairn_server::pool::Pool;
}

pub mod questions {
    pub use cairn_server::query::{HashUpto, Query as Question, TimeToLive};
}

#[allow(clippy::module_inception)] // the crate has several released modules, and one has its name
pub mod server {
    pub use cairn_server::{
        Answered, Bounds, CONFIRMED, Caller, FORWARDED, OWN, REQUIRES_LEADER, ReadOptions, SHORT_OF_SPACE, Server,
        VIEW, asked_timeout, internal,
    };

    pub use super::forward;

    pub mod caller {
        pub use cairn_server::caller::Caller;
    }

    pub mod desired {
        pub use cairn_server::desired::look;
    }

    pub mod query {
        pub use cairn_server::query::{HashUpto, Query, TimeToLive};
    }

    pub mod read {
        pub use cairn_server::read::{Answered, ReadOptions, internal};
    }
}

pub mod shared {
    pub use cairn_server::desired::look;
    pub use cairn_server::{
        Answered, Bounds, CONFIRMED, Caller, FORWARDED, OWN, REQUIRES_LEADER, SHORT_OF_SPACE,
        Server as SharedNodeState, VIEW, asked_timeout, internal,
    };
}

pub mod threads {
    pub use cairn_server::pool::Pool as Threads;
}
