//! `/v1/blobs`.

use cairn_jobs::file::blob;
use cairn_model::limits::{FILE_BYTES_MAX, REQUEST_TIMEOUT_MAX};
use cairn_model::proto::v1::files_server::Files as _;
use cairn_model::proto::v1::{File, FilePiece, FindFile, NamespacePermission};
use cairn_model::rules::package::check_artifact_name;
use cairn_model::rules::vm::check_hash;
use futures_util::{StreamExt as _, stream};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::call::invalid;
use super::route::{Outcome, Request, conflict};
use crate::api::grpc::blobs::FilesService;
use crate::api::revocation::Guard;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Upload {
    /// Name of the file, such as site.tar.gz.
    name: String,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Uploaded {
    /// What a job's file has in place of the file's path.
    path: String,
}

pub(super) async fn put(request: Request, Upload { name }: Upload) -> Outcome<Uploaded> {
    let call = &request.call;
    call.authorize(None, NamespacePermission::Deploy).await?;
    let hash = call.segment("sha256");
    check_hash("sha256", &hash).and(check_artifact_name(&name)).map_err(|reject| invalid(reject.to_string()))?;
    let bytes =
        call.header("content-length")?.and_then(|text| text.parse().ok()).filter(|bytes| *bytes <= FILE_BYTES_MAX);
    let bytes =
        bytes.ok_or_else(|| invalid(format!("an upload needs a Content-Length of at most {FILE_BYTES_MAX}")))?;
    let file = File { hash, bytes, name };
    let guard = Guard::new(call.server.clone(), &call.caller, "/cairn.v1.Files/Send");
    let body = guard.into_iter().fold(tonic::body::Body::new(request.body()), |body, guard| guard.wrap(body));
    let rest = stream::unfold(axum::body::Body::new(body).into_data_stream(), |mut body| async move {
        let data = call.server.io.clock.timeout(REQUEST_TIMEOUT_MAX, body.next()).await.ok()??.ok()?;
        Some((Ok::<_, Status>(FilePiece { file: None, data }), body))
    });
    let pieces = stream::iter([Ok(FilePiece { file: Some(file.clone()), ..FilePiece::default() })]).chain(rest).boxed();
    match FilesService(call.server.clone()).upload(&call.caller, file.clone(), pieces).await {
        Err(status) if status.code() == Code::DataLoss => Err(invalid(status.message())),
        done => Ok(done.map(|()| Uploaded { path: blob::text(&file) })?),
    }
}

/// Refuses blobs that no majority of the servers has, or can get.
pub(super) async fn check_stored(request: &Request, files: Vec<File>) -> Outcome<()> {
    for file in files {
        let asked = request.call.caller.request(FindFile { hash: file.hash.clone(), fetch: Some(file.clone()) });
        let reply = FilesService(request.call.server.clone()).find(asked).await?.into_inner();
        if !reply.found || reply.bytes.is_some_and(|bytes| bytes != file.bytes) {
            return Err(conflict(format!("the cluster does not have {}; upload it first", blob::text(&file))));
        }
    }
    Ok(())
}
