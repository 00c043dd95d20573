//! `cairn worker allow-path` and `revoke-path`.

use cairn_drivers::storage::volumes::SHIFT;
use cairn_jobs::worker::WorkerName;
use cairn_model::features::TASK_USER;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{AllowPath, HostPath};
use cairn_model::rules::{format, host_path, namespace};
use cairn_sdk::client::Client;
use clap::Args;
use serde::Serialize;

use crate::worker_names::id_of;
use crate::{Failure, Output, output, units};

/// A path of a worker, for a namespace.
#[derive(Args)]
pub struct PathOfWorker {
    /// Name or id of the worker
    worker: WorkerName,
    /// Absolute path on the worker, without symbolic links
    path: String,
    /// Namespace of the containers
    #[arg(long = "for", value_name = "NAMESPACE", default_value = namespace::DEFAULT, value_parser = units::namespace)]
    grantee: String,
}

/// What containers may do with a path.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Access {
    None,
    Read,
    Write,
}

#[derive(Serialize)]
pub(super) struct PathView<'a> {
    path: &'a str,
    namespace: &'a str,
    read_only: bool,
}

impl<'a> PathView<'a> {
    pub(super) fn new(path: &'a HostPath) -> Self {
        Self { path: &path.path, namespace: &path.namespace, read_only: path.is_read_only }
    }
}

impl PathOfWorker {
    pub(super) async fn set(&self, client: &Client, access: Access, output: Output) -> Result<(), Failure> {
        if client.is_before(format::PROJECTS).await? {
            return Err(Failure::Refused(format!("this needs format {}: upgrade all members", format::PROJECTS)));
        }
        let worker = id_of(client, &self.worker).await?.0;
        let path = HostPath {
            namespace: self.grantee.clone(),
            path: self.path.strip_suffix('/').filter(|rest| !rest.is_empty()).unwrap_or(&self.path).into(),
            is_read_only: access == Access::Read,
        };
        let request = AllowPath { worker, path: Some(path.clone()), revokes: access == Access::None };
        client.execute(Kind::AllowPath(request)).await?;
        let (verb, rest) = match access {
            Access::None => ("not mount", "; those that run keep it until they restart"),
            Access::Read => ("read", ""),
            Access::Write => ("read and write", ""),
        };
        let title = crate::worker_names::title(client, worker).await;
        let words =
            format!("containers of namespace {} may {verb} {} on worker {title}{rest}", path.namespace, path.path);
        output::told(output, &PathView::new(&path), &[&path.path], format_args!("{words}"));
        if access != Access::None {
            warn(client, worker, &path).await?;
        }
        Ok(())
    }
}

async fn warn(client: &Client, id: u64, path: &HostPath) -> Result<(), Failure> {
    for worker in client.list_workers().await? {
        let is_shifted = path.namespace != namespace::DEFAULT || worker.features.iter().any(|it| it == TASK_USER);
        if worker.id == id && is_shifted {
            tell!(
                "warning: on this worker, a container's user N is the user {SHIFT} + N. Give that one access to the files, as \
                 for its root with: chown -R {SHIFT}:{SHIFT} {}",
                shlex::try_quote(&path.path).unwrap_or_default()
            );
        } else if worker.id != id && !path.is_read_only && host_path::is_allowed(&worker, path) {
            tell!(
                "warning: worker {} allows it too, so a job may move between them. Unless they share these files, give the \
                 job the key `worker`",
                cairn_model::rules::scheduling::title(&worker)
            );
        }
    }
    Ok(())
}
