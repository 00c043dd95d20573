//! The released items of `cairn-sdk`.

pub mod host {
    pub use cairn_sdk::workflow::{Call, Host, Restart, Run, Step, StepCall, Stop};

    pub mod history {
        pub use cairn_sdk::workflow::history::{read, to_json};
    }

    pub mod trial {
        pub use crate::workflow::testing::{TestCluster as Trial, seeds};
    }
}
