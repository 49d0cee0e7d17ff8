//! Reads a volume for a backup, writes it from one, or copies it, at a server's request.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use copepod_api::{Status, Timestamp, persistent_volumes};
use copepod_archive::{
    ArchiveRecord, NodeGreeting, RestoreOptions, TreeExtractor, VolumeLink, VolumeOperation, VolumePlace,
    VolumeTransfer, about,
};
use copepod_proto::nodes::TunnelData;
use futures::{SinkExt, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use tokio::{runtime::Handle, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::PollSender;
use tonic::Streaming;

use crate::{agent::NodeAgent, pods::container::cgroup_parent, streaming::tunnels::TunnelSender};

/// Messages that have arrived and wait for the disk.
const QUEUE: usize = 8;

/// For so long after a change, another one may leave a file's times as they are: writes to mapped memory set them only
/// once for each time that the page is written back, which is every half minute.
const SETTLING_SECONDS: i64 = 120;

pub async fn answer(
    agent: Arc<NodeAgent>,
    request: &str,
    up: &TunnelSender,
    down: &mut Streaming<TunnelData>,
) -> Result<(), Status> {
    let request: VolumeTransfer =
        serde_json::from_str(request).map_err(|error| Status::bad_request(error.to_string()))?;
    let _ = up.send(TunnelData::default()).await;
    let (arrived, from) = mpsc::channel(QUEUE);
    let to = PollSender::new(up.clone()).sink_map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe));
    let to = to.with(|data: Bytes| std::future::ready(Ok(TunnelData { data, ..TunnelData::default() })));
    let mut link = VolumeLink::over_messages(Handle::current(), ReceiverStream::new(from).map(Ok), to);
    let work = tokio::task::spawn_blocking(move || {
        if let Err(error) = carry_out(&agent, &request, &mut link) {
            let (namespace, claim) = (&request.namespace, &request.claim);
            tracing::info!(namespace, claim, operation = ?request.operation, %error, "a volume was not transferred");
            let _ = link.send(&ArchiveRecord::Failed(format!("node {}: {error}", agent.machine.name)));
        }
    });
    let receive = async move {
        while let Ok(Some(message)) = down.message().await
            && arrived.send(message.data).await.is_ok()
        {}
        drop(arrived);
        std::future::pending().await
    };
    tokio::select! {
        done = work => done.map_err(Status::internal),
        never = receive => never,
    }
}

fn carry_out(agent: &NodeAgent, request: &VolumeTransfer, link: &mut VolumeLink) -> io::Result<()> {
    let root = root_of(agent, &request.place)?;
    let greeting = NodeGreeting { node: agent.machine.name.clone() };
    let storage = &agent.machine.storage;
    let handle = if let VolumePlace::Local { handle } = &request.place { Some(handle.as_str()) } else { None };
    let options = match &request.operation {
        VolumeOperation::Restore(options) => options,
        VolumeOperation::Remove => {
            return storage.delete(handle.unwrap_or_default()).and_then(|()| link.send_document(&greeting));
        }
        VolumeOperation::Copy { from, is_volume } => {
            if storage.is_restoring(&request.namespace, &request.claim) {
                return Err(io::Error::other("it is being restored"));
            }
            let cgroups =
                || users_of(agent, request).iter().map(|pod| cgroup_parent(&agent.machine.cgroup, pod)).collect();
            storage.copy((from, handle.unwrap_or_default()), *is_volume, &cgroups)?;
            return link.send_document(&greeting);
        }
        VolumeOperation::Save { deduplicates } => {
            root.metadata().map_err(about(root.display()))?;
            link.send_document(&greeting)?;
            let settled = Timestamp::now().as_second() - SETTLING_SECONDS;
            return copepod_archive::send_tree(&root, link, *deduplicates, settled);
        }
    };
    let lock = (!options.check).then(|| agent.machine.storage.lock(&request.namespace, &request.claim)).transpose()?;
    check_restore(agent, request, options, &root)?;
    link.send_document(&greeting)?;
    if options.check {
        return Ok(());
    }
    let begin = || {
        // Old and new files together may exceed the limit. It is set again when a pod is given the volume.
        handle.map_or_else(|| std::fs::create_dir_all(&root), |handle| storage.provide(handle, 0))?;
        TreeExtractor::begin(&root)
    };
    let extractor = copepod_archive::receive_tree(link, begin)?;
    // A pod that had the volume before the lock was taken may have started meanwhile.
    check_restore(agent, request, &RestoreOptions { n_bytes: 0, ..options.clone() }, &root)?;
    let totals = extractor.commit()?;
    drop(lock);
    tracing::info!(namespace = request.namespace, claim = request.claim, totals.n_bytes, "a volume was restored");
    link.send_document(&totals)
}

fn root_of(agent: &NodeAgent, place: &VolumePlace) -> io::Result<PathBuf> {
    match place {
        VolumePlace::Local { handle } => copepod_volumes::own_volume(agent.machine.storage.dir(), handle)
            .ok_or_else(|| io::Error::other("spec.csi.volumeHandle of its volume is no name of a directory")),
        VolumePlace::Path { path } => Ok(path.into()),
        VolumePlace::Mounted { pod, path } => {
            let publications = &agent.machine.csi.publications;
            let mut of_driver = publications.of_pod(pod).into_iter().map(|record| publications.path(&record));
            let root = match of_driver.find(|mount| mount.ends_with(path)) {
                Some(mount) => mount.canonicalize()?,
                None => crate::config::pod_dir(&agent.machine.data_dir.canonicalize()?, pod).join(path),
            };
            // Without the mount there is an empty directory, which would pass for an empty volume.
            match copepod_volumes::mounts_below(&root)?.contains(&root) {
                true => Ok(root),
                false => Err(io::Error::other(format!("nothing is mounted at {}", root.display()))),
            }
        }
    }
}

fn check_restore(agent: &NodeAgent, request: &VolumeTransfer, options: &RestoreOptions, root: &Path) -> io::Result<()> {
    if let Some(pod) = users_of(agent, request).first().filter(|_| !options.in_use) {
        let pod = pod.metadata.name.as_deref().unwrap_or_default();
        let way_out = "stop it first, or say --in-use if it leaves the files alone";
        return Err(io::Error::other(format!("pod {pod} is using it: {way_out}")));
    }
    if let Ok(root) = root.canonicalize() {
        if agent.machine.data_dir.canonicalize()?.starts_with(&root) {
            return Err(io::Error::other(format!("{} holds the agent's own files", root.display())));
        }
        if let Some(mount) = copepod_volumes::mounts_below(&root)?.iter().find(|mount| **mount != root) {
            return Err(io::Error::other(format!("something is mounted at {}; unmount it first", mount.display())));
        }
    }
    // A directory with a limit shows that as the size of its disk.
    let is_local = matches!(request.place, VolumePlace::Local { .. });
    copepod_archive::check_restore(root, if is_local { agent.machine.storage.dir() } else { root }, options)
}

/// The pods of which a container runs, or has run and may run again. One that waits for its volumes is none.
fn users_of(agent: &NodeAgent, request: &VolumeTransfer) -> Vec<Arc<Pod>> {
    agent
        .workers()
        .values()
        .filter_map(|handle| {
            let view = handle.view.borrow();
            let is_user = view.pod.namespace == request.namespace
                && !view.gone
                && view.runs.values().any(|run| run.running || view.sandbox.is_some())
                && persistent_volumes::claims(&view.spec).any(|(_, claim, _)| claim == request.claim);
            is_user.then(|| view.spec.clone())
        })
        .collect()
}
