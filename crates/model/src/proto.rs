//! Generated code: messages, services and clients of `proto/`.

#![allow(missing_docs, clippy::all, clippy::unwrap_used)]

/// The descriptors of the compiled messages and services, for run-time reflection.
#[cfg(feature = "node")]
pub fn descriptors() -> &'static prost_reflect::DescriptorPool {
    use std::sync::LazyLock;

    use prost_reflect::DescriptorPool;

    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        let bytes = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
        DescriptorPool::decode(&bytes[..]).expect("what was compiled can be read")
    });
    &POOL
}

include!(concat!(env!("OUT_DIR"), "/wire.rs"));

/// Cairn's own services.
pub mod cairn {
    pub mod v1 {
        tonic::include_proto!("cairn.v1");
    }
}

pub use self::cairn::v1;

impl Eq for v1::Guest {}

/// The etcd API: key-value pairs and events.
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// The etcd API: users and roles.
pub mod authpb {
    tonic::include_proto!("authpb");
}

/// The etcd API: core services.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");

    /// The method that has no descriptor; see `api::etcd::range_stream`.
    #[doc(hidden)]
    pub const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
}

/// The etcd API: locks.
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

/// The etcd API: elections.
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

/// Restate's service protocol, between members and deployments.
#[doc(hidden)]
pub mod restate {
    tonic::include_proto!("restate");
}

/// The gRPC health checking protocol.
pub mod health {
    tonic::include_proto!("grpc.health.v1");
}
