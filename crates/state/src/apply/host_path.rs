//! Allows and revokes the [paths of a worker](cairn_model::rules::host_path), which its row lists.

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::NodeId;
use cairn_model::limits::HOST_PATHS_MAX;
use cairn_model::proto::v1::{AllowPath, AllowPathReply};

use crate::apply::{Apply, save};
use crate::error::{ApplyError, limit_reached};
use crate::rows::{namespace, worker};
use crate::wording::{RefusalDetail, frozen};

pub(crate) fn allow(apply: &mut Apply<'_>, request: &AllowPath) -> Result<AllowPathReply, ApplyError> {
    let Some((mut row, new)) = worker::find(&apply.rows, NodeId(request.worker))?.zip(request.path.as_ref()) else {
        return Err(Reject::NotFound(frozen::noun::member(request.worker)).into());
    };
    if namespace::find(&apply.rows, &new.namespace)?.is_none() {
        return Err(namespace::not_found(&new.namespace).into());
    }
    let before = row.host_paths.len();
    row.host_paths.retain(|old| (&old.namespace, &old.path) != (&new.namespace, &new.path));
    if !request.revokes {
        row.host_paths.push(new.clone());
    } else if row.host_paths.len() == before {
        return Err(RefusalDetail::HostPathNotFound { path: &new.path, namespace: &new.namespace }.into());
    }
    if row.host_paths.len() > HOST_PATHS_MAX {
        let limit = HOST_PATHS_MAX as u64;
        return limit_reached("allowed paths", limit);
    }
    save::worker(apply, &row)?;
    Ok(AllowPathReply {})
}

/// A later namespace of the same name must not inherit the paths.
pub(crate) fn on_namespace_deleted(apply: &mut Apply<'_>, namespace: &str) -> Result<(), Fault> {
    for mut row in worker::of_members(&apply.rows)? {
        if row.host_paths.extract_if(.., |path| path.namespace == namespace).count() > 0 {
            save::worker(apply, &row)?;
        }
    }
    Ok(())
}
