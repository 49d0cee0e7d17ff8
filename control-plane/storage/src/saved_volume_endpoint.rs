//! Answers the requests to `/copepod/v1/volume-backups` that the API server has authorized.

use std::{
    io::{self, BufWriter, Write},
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Json,
    body::Body,
    http::header::CONTENT_TYPE,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use copepod_api::{
    Status, StatusResult,
    backups::{VolumeBackupQuery, VolumeBackupRoute},
    volume_operations::{OperationRequest, OperationSpec},
};
use copepod_apiserver::VolumeBackupEndpoint;
use copepod_backup::{BackupRepository, SelectedFiles};
use copepod_base::{lock, task};
use copepod_store::{View, cluster_store::BoxFuture};
use futures::{StreamExt, stream};
use tokio::{
    runtime::Handle,
    sync::mpsc,
    task::{JoinError, JoinHandle},
};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    backups::ClusterBackups,
    saved_volumes::{SavedVolumeError, ScheduleRepository, listing, namespace_uid, restore_spec},
    volume_service::VolumeService,
};

/// How many requests run at once, in total and for one namespace. Each takes a thread and memory for its chunks.
const REQUESTS_MAX: usize = 16;
const NAMESPACE_REQUESTS_MAX: usize = 4;

/// The size of the pieces of an archive, and how many wait to be sent.
const PIECE_BYTES: usize = 256 << 10;
const PIECES_AHEAD: usize = 4;

/// A download ends when its client has taken no piece for this long.
const CLIENT_STALL_MAX: Duration = Duration::from_secs(300);

/// The namespace of each running request.
type RunningRequests = Arc<Mutex<Vec<String>>>;

pub struct SavedVolumeEndpoint {
    backups: Arc<ClusterBackups>,
    volumes: Arc<VolumeService>,
    running: RunningRequests,
}

impl SavedVolumeEndpoint {
    pub fn new(backups: Arc<ClusterBackups>, volumes: Arc<VolumeService>) -> SavedVolumeEndpoint {
        SavedVolumeEndpoint { backups, volumes, running: RunningRequests::default() }
    }

    async fn restore(&self, user: &str, request: BackupRead) -> StatusResult<Response> {
        let namespace = request.query.target_namespace().to_owned();
        let dry_run = request.query.restore.dry_run;
        let authorized_uid = namespace_uid(&request.view, &namespace);
        let spec =
            task::blocking("backup restore", move || request.restore_spec()).await.map_err(Status::internal)??;

        // Reading the repository may have taken long.
        if namespace_uid(&self.backups.store.linearizable_view().await?, &namespace) != authorized_uid {
            let message = format!("namespace {namespace} was deleted or created meanwhile; nothing was restored");
            return Err(Status::new(409, "Conflict", message));
        }

        let started = self.volumes.start(user, OperationRequest { namespace, spec, dry_run }).await?;
        Ok(Json(started).into_response())
    }
}

impl VolumeBackupEndpoint for SavedVolumeEndpoint {
    fn answer(
        &self,
        view: View,
        user: String,
        route: VolumeBackupRoute,
        query: VolumeBackupQuery,
        is_cluster_wide: bool,
    ) -> BoxFuture<'_, StatusResult<Response>> {
        Box::pin(async move {
            let slot = RequestSlot::take(&self.running, &query.namespace)?;
            let request = BackupRead { backups: self.backups.clone(), view, query, is_cluster_wide, slot };

            let answer = match route {
                VolumeBackupRoute::List => task::blocking("backup list", move || request.list()).await,
                VolumeBackupRoute::Files => task::blocking("backup files", move || request.files()).await,
                VolumeBackupRoute::Archive => request.archive().await,
                VolumeBackupRoute::Restore => return self.restore(&user, request).await,
            };
            answer.map_err(Status::internal)?.map_err(|error| error.status(is_cluster_wide))
        })
    }
}

struct BackupRead {
    backups: Arc<ClusterBackups>,
    view: View,
    query: VolumeBackupQuery,
    is_cluster_wide: bool,
    slot: RequestSlot,
}

impl BackupRead {
    fn list(&self) -> Result<Response, SavedVolumeError> {
        let list = listing::list(&self.backups, &self.view, &self.query, self.is_cluster_wide)?;
        Ok(Json(list).into_response())
    }

    fn files(&self) -> Result<Response, SavedVolumeError> {
        let opened = ScheduleRepository::open(&self.backups, &self.view, &self.query.schedule)?;
        let list = self.select(&opened, &opened.repository)?.list(self.query.recursive);
        Ok(Json(list.map_err(|cause| opened.error(cause))?).into_response())
    }

    fn restore_spec(&self) -> StatusResult<OperationSpec> {
        restore_spec::of_request(&self.backups, &self.view, &self.query, self.is_cluster_wide)
    }

    /// Responds once the path is found. A later failure breaks the response's body.
    async fn archive(self) -> Result<Result<Response, SavedVolumeError>, JoinError> {
        let (sender, pieces) = mpsc::channel(PIECES_AHEAD);
        let started = task::blocking("backup files", move || self.start_export(sender)).await?;

        Ok(started.map(|export| {
            let outcome = stream::once(async move { export.await?.map(|()| Bytes::new()) });
            let body = Body::from_stream(ReceiverStream::new(pieces).map(io::Result::Ok).chain(outcome));
            ([(CONTENT_TYPE, "application/x-tar")], body).into_response()
        }))
    }

    fn start_export(self, sender: mpsc::Sender<Bytes>) -> Result<JoinHandle<io::Result<()>>, SavedVolumeError> {
        let opened = ScheduleRepository::open(&self.backups, &self.view, &self.query.schedule)?;
        let client = sender.downgrade();
        let repository = opened.for_transfer(move || client.upgrade().is_some_and(|client| !client.is_closed()))?;
        let files = self.select(&opened, &repository)?;

        let id = self.query.id.clone();
        let slot = self.slot;
        Ok(task::blocking("backup export", move || {
            let _slot = slot;
            let mut out = BufWriter::with_capacity(PIECE_BYTES, BodyWriter(sender));
            let written = files.write_tar(&mut out).and_then(|()| out.flush());
            written.inspect_err(|error| tracing::warn!(id, %error, "failed to send the files of a backup"))
        }))
    }

    fn select(
        &self,
        opened: &ScheduleRepository<'_>,
        repository: &BackupRepository,
    ) -> Result<SelectedFiles, SavedVolumeError> {
        let query = &self.query;
        let copy = opened.find(&query.id, &query.namespace, &query.claim, self.is_cluster_wide)?;
        let files = repository.select_files(copy, &query.path_names()).map_err(|cause| opened.error(cause))?;
        files.ok_or_else(|| SavedVolumeError::NoPath { id: query.id.clone(), path: query.path.clone() })
    }
}

struct BodyWriter(mpsc::Sender<Bytes>);

impl Write for BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = Handle::current().block_on(self.0.send_timeout(Bytes::copy_from_slice(bytes), CLIENT_STALL_MAX));
        sent.map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the client has stopped reading"))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Counts a request as running until it is dropped.
struct RequestSlot {
    running: RunningRequests,
    namespace: String,
}

impl RequestSlot {
    fn take(running: &RunningRequests, namespace: &str) -> StatusResult<RequestSlot> {
        let mut namespaces = lock(running);
        let n_own = namespaces.iter().filter(|other| *other == namespace).count();
        if n_own >= NAMESPACE_REQUESTS_MAX || namespaces.len() >= REQUESTS_MAX {
            let message = format!(
                "at most {REQUESTS_MAX} requests read backups at once, and {NAMESPACE_REQUESTS_MAX} for one namespace; \
                 try again later"
            );
            return Err(Status::new(429, "TooManyRequests", message));
        }

        namespaces.push(namespace.to_owned());
        Ok(RequestSlot { running: running.clone(), namespace: namespace.to_owned() })
    }
}

impl Drop for RequestSlot {
    fn drop(&mut self) {
        let mut namespaces = lock(&self.running);
        if let Some(index) = namespaces.iter().position(|other| *other == self.namespace) {
            namespaces.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_namespace_cannot_take_all_slots() {
        let running = RunningRequests::default();
        let mut slots = Vec::from_iter(std::iter::from_fn(|| RequestSlot::take(&running, "shop").ok()));
        assert!(RequestSlot::take(&running, "blog").is_ok());

        slots.pop();
        assert!(RequestSlot::take(&running, "shop").is_ok());
    }
}
