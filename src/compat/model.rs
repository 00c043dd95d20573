//! The released items of `cairn-model`.

pub mod batcher {
    pub use cairn_model::batcher::{Batcher, Unanswered};
}

pub mod entry {
    pub use cairn_model::entry::{Body, Entry, Outcome, Step};
}

pub mod lane {
    pub use cairn_model::batcher::{Batcher as Lane, Unanswered};
}

pub mod mark {
    pub use cairn_model::mark::hit;
}
