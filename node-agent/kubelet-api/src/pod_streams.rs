//! Logs, commands and ports of the pods on this node.

mod exec;
mod file_transfer;
mod port_forward;

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use copepod_api::{Status, Timestamp};
use copepod_base::task;
use copepod_host::{
    NodeInfo,
    container_logs::{
        origin::LogOrigin,
        reader::{FOLLOW_INTERVAL, LogReader},
        retained,
        search::LogSearch,
    },
};
use copepod_interfaces::{ExecOutput, RuntimeBackend};
use copepod_pod_workers::{PodWorkers, WorkerHandle};
use copepod_proto::nodes::LogRequest;
use copepod_request_logs::RequestLogReader;
use tokio::sync::Semaphore;

use crate::frames::{TunnelSender, send};

/// Limits the threads that read logs. With two, one long scan does not hold up all other logs.
static READ_TURNS: Semaphore = Semaphore::const_new(2);

/// Limits searches to one core. They have their own turns, so that an expensive pattern delays no other log.
static SEARCH_TURNS: Semaphore = Semaphore::const_new(1);

/// How often a followed request log is checked. Each check lists the files of all sites.
const REQUESTS_INTERVAL: Duration = Duration::from_millis(250);

/// Serves the streams that clients open to pods.
pub struct PodStreams {
    node: Arc<NodeInfo>,
    workers: Arc<PodWorkers>,
    runtime: Arc<dyn RuntimeBackend>,
}

impl PodStreams {
    pub fn new(node: Arc<NodeInfo>, workers: Arc<PodWorkers>, runtime: Arc<dyn RuntimeBackend>) -> PodStreams {
        PodStreams { node, workers, runtime }
    }

    /// Fails on a simulated node, which has nothing to read from, run in or connect to.
    fn require_containers(&self) -> Result<(), Status> {
        if !self.node.is_simulated {
            return Ok(());
        }

        Err(Status::bad_request(format!(
            "node {} is simulated and runs no containers, so its pods have no logs, commands or ports",
            self.node.name
        )))
    }

    /// Runs a command in a container, and collects its output.
    pub(crate) async fn run(&self, id: &str, command: &[String], limit: Duration) -> Result<ExecOutput, Status> {
        self.require_containers()?;
        self.runtime.exec(id, command, limit).await.map_err(|failure| Status::internal(failure.0))
    }

    /// The requested pod. The client was authorized for a pod of this name, so the name must match as well as the uid.
    pub fn find(&self, namespace: &str, name: &str, uid: &str) -> Result<WorkerHandle, Status> {
        let is_meant = |handle: &WorkerHandle| {
            let pod = &handle.view.borrow().pod;
            pod.namespace == namespace && pod.name == name
        };
        let found =
            if uid.is_empty() { self.workers.named(namespace, name) } else { self.workers.get(uid).filter(is_meant) };
        found.ok_or_else(|| Status::not_found(&copepod_api::resource::PODS, name))
    }

    /// Sends the log of a container. With `follow`, it continues while the container runs and the client reads.
    pub async fn logs(
        &self,
        request: &LogRequest,
        up: &TunnelSender,
        nobody_reads: impl Future<Output = ()>,
    ) -> Result<(), Status> {
        self.require_containers()?;
        if request.requests.is_some() {
            return tokio::select! {
                outcome = self.request_log(request.clone(), up) => outcome,
                () = nobody_reads => Ok(()),
            };
        }
        if request.search.is_some() {
            return tokio::select! {
                outcome = self.search_logs(request.clone(), up) => outcome,
                () = nobody_reads => Ok(()),
            };
        }

        let mut nobody_reads = std::pin::pin!(nobody_reads);
        let handle = match self.find(&request.namespace, &request.pod, &request.uid) {
            Ok(handle) => handle,
            Err(_) if !request.uid.is_empty() => return self.kept_logs(request, up).await,
            Err(refusal) => return Err(refusal),
        };
        let view = handle.view.borrow().clone();
        if retained::is_of_former_namespace(request, view.spec.metadata.creation_timestamp.as_ref().map(|at| at.0)) {
            return Err(Status::not_found(&copepod_api::resource::PODS, &request.pod));
        }
        let container = &request.container;
        let Some(run) = view.runs.get(container) else {
            let text =
                format!("container {container:?} in pod {:?} is waiting to start: ContainerCreating", request.pod);
            return Err(Status::bad_request(&text));
        };
        let attempt = match (request.previous, run.attempt.checked_sub(1)) {
            (false, _) => run.attempt,
            (true, Some(previous)) => previous,
            (true, None) => {
                let text = format!("previous terminated container {container:?} in pod {:?} not found", request.pod);
                return Err(Status::bad_request(&text));
            }
        };
        let path = self.node.log_path(&view.pod, container, attempt);
        let mut reader = open_log(path, request).await?;
        let mut has_shown = false;
        loop {
            // Checked before reading, so that everything up to the container's end is read after it.
            let running =
                handle.view.borrow().runs.get(container).is_some_and(|run| run.running && run.attempt == attempt);
            let data;
            (reader, data) = read_log(reader).await?;
            if !data.is_empty() {
                if !send(up, data).await {
                    return Ok(());
                }
                has_shown = true;
                continue;
            }
            // The pod's directory is gone, and its worker is about to end. That can happen at any moment, so it is checked
            // after nothing was found.
            if !has_shown && !self.node.log_dir(&view.pod).exists() {
                return self.kept_logs(request, up).await;
            }
            if reader.is_exhausted() || !request.follow || !running {
                return Ok(());
            }
            tokio::select! {
                () = tokio::time::sleep(FOLLOW_INTERVAL) => (),
                () = &mut nobody_reads => return Ok(()),
            }
        }
    }

    /// Sends the lines that a search finds on this node.
    async fn search_logs(&self, request: LogRequest, up: &TunnelSender) -> Result<(), Status> {
        let mut pods = Vec::new();
        for handle in self.workers.handles() {
            let view = handle.view.borrow();
            if view.pod.namespace == request.namespace {
                pods.push((LogOrigin::of(&view.spec), self.node.log_dir(&view.pod)));
            }
        }

        let node = self.node.clone();
        let mut search =
            off_thread(&SEARCH_TURNS, move || LogSearch::open(request, &node.name, &node.data_dir, &pods)).await?;
        loop {
            let lines;
            (lines, search) = off_thread(&SEARCH_TURNS, move || Ok((search.step(), search))).await?;
            let Some(lines) = lines else { return Ok(()) };
            if !lines.is_empty() && !send(up, lines).await {
                return Ok(());
            }
        }
    }

    /// Sends this node's part of the request log of a route.
    async fn request_log(&self, request: LogRequest, up: &TunnelSender) -> Result<(), Status> {
        let follows = request.follow;
        let node = self.node.clone();
        let open = move || RequestLogReader::open(copepod_request_logs::dir(&node.data_dir), &node.name, &request);
        let mut reader = off_thread(&SEARCH_TURNS, open).await?;
        loop {
            let lines;
            (lines, reader) = off_thread(&SEARCH_TURNS, move || Ok((reader.step()?, reader))).await?;
            match lines {
                Some(lines) => {
                    if !lines.is_empty() && !send(up, lines).await {
                        return Ok(());
                    }
                }
                None if follows => {
                    tokio::time::sleep(REQUESTS_INTERVAL).await;
                    reader = off_thread(&READ_TURNS, move || reader.refresh().map(|()| reader)).await?;
                }
                None => return Ok(()),
            }
        }
    }

    /// Sends the log of a deleted pod.
    async fn kept_logs(&self, request: &LogRequest, up: &TunnelSender) -> Result<(), Status> {
        let data_dir = self.node.data_dir.clone();
        let wanted = request.clone();
        let found = off_thread(&READ_TURNS, move || retained::find(&data_dir, &wanted)).await?;
        let path = found.map_err(|why| Status::new(404, "NotFound", why))?;
        let mut reader = open_log(path, request).await?;
        loop {
            let data;
            (reader, data) = read_log(reader).await?;
            if data.is_empty() || !send(up, data).await {
                return Ok(());
            }
        }
    }
}

async fn open_log(path: PathBuf, request: &LogRequest) -> Result<LogReader, Status> {
    let request = request.clone();
    off_thread(&READ_TURNS, move || LogReader::open(&path, &request, Timestamp::now())).await
}

async fn read_log(mut reader: LogReader) -> Result<(LogReader, Vec<u8>), Status> {
    off_thread(&READ_TURNS, move || reader.read().map(|data| (reader, data))).await
}

/// The agent has one thread, and the logs of all its pods may be asked for at once. Scanning them there would hold up
/// its heartbeats.
async fn off_thread<T: Send + 'static>(
    turns: &'static Semaphore,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let turn = turns.acquire().await;
    let done = task::blocking("log read", move || {
        let _turn = turn;
        work()
    });
    done.await.map_err(Status::internal)?.map_err(unreadable)
}

fn unreadable(error: io::Error) -> Status {
    Status::internal(format!("failed to read the log: {error}"))
}
