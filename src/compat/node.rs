//! The released items of `cairn-node`.

pub mod api {
    pub use cairn_node::api::{ClusterService, Health, HealthService, WorkerService, routes, worker_routes};

    pub mod gateway {
        pub use cairn_node::api::gateway::{Dynamic, METADATA, Method, Objects, of_json, routes, to_json};
    }
}

pub mod machine {
    pub use cairn_node::storage::state_machine::{StateSnapshots, open_state};
}
