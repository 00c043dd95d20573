//! Blobs, such as VM images: clients upload them, and workers download them.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use crate::proto::v1::{FetchFile, FilePiece, FindFile, FindFileReply, SendFileReply, files_server};
use crate::server::Server;
use crate::worker::blobs::{BlobStore, pieces};

/// The gRPC service for blobs.
pub struct FilesService(pub Arc<Server>);

impl FilesService {
    fn store(&self) -> Result<&BlobStore, Status> {
        self.0.files.as_ref().ok_or_else(|| Status::unimplemented("this server stores no blobs"))
    }

    async fn has(&self, hash: &str) -> Result<bool, Status> {
        let hash = hash.to_owned();
        let has = self.store()?.ask(move |files| files.has(&hash)).await;
        has.map_err(|error| Status::unavailable(error.to_string()))
    }
}

#[tonic::async_trait]
impl files_server::Files for FilesService {
    type FetchStream = BoxStream<'static, Result<FilePiece, Status>>;

    async fn find(&self, request: Request<FindFile>) -> Result<Response<FindFileReply>, Status> {
        Ok(Response::new(FindFileReply { found: self.has(&request.into_inner().hash).await? }))
    }

    async fn send(&self, request: Request<Streaming<FilePiece>>) -> Result<Response<SendFileReply>, Status> {
        self.store()?.take(request.into_inner(), None).await?;
        Ok(Response::new(SendFileReply {}))
    }

    async fn fetch(&self, request: Request<FetchFile>) -> Result<Response<Self::FetchStream>, Status> {
        let hash = request.into_inner().hash;
        if !self.has(&hash).await? {
            return Err(Status::not_found("the blob is not on this server"));
        }
        Ok(Response::new(pieces(self.store()?.clone(), hash).boxed()))
    }
}
