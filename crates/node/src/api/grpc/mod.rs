//! Cairn's own gRPC services, one to a file. `proto/cairn/v1` declares them.

pub(crate) mod actors;
pub(crate) mod assignments;
pub(crate) mod backups;
pub(crate) mod blobs;
pub(crate) mod cluster;
pub(crate) mod deployments;
pub(crate) mod enrolment;
pub(crate) mod exec;
pub(crate) mod founding;
pub(crate) mod health;
pub(crate) mod meters;
pub(crate) mod operator;
pub(crate) mod output;
pub(crate) mod peer;
pub(crate) mod store;
pub(crate) mod tuples;
pub(crate) mod volumes;
pub(crate) mod worker_access;
pub(crate) mod worker_only;
pub(crate) mod workflow_hosts;
