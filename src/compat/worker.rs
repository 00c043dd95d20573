//! The released items of `cairn-worker`.

pub use cairn_worker::{Desired, Look, Offer, Outputs, Refusal, UNDERSTANDS, Worker, WorkerConfig, answer, outputs};

pub mod files {
    pub use cairn_model::transfer::hex;
    pub use cairn_worker::blobs::BlobStore as FileStore;
}

pub mod health {
    pub use cairn_worker::supervisor::health::{PERIOD, TIMEOUT as PATIENCE, Verdict};
}
