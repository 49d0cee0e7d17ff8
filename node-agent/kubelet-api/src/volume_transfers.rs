//! Reads a volume for a backup, writes it from one, copies or moves it, at a server's request.

mod backup;
mod hooks;
mod host_paths;
mod moves;
mod orders;
mod restore;
mod restore_room;
mod sequence;
mod standbys;

use std::{
    io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_api::{Gate, Status, persistent_volumes};
use copepod_archive::{
    ArchiveRecord, FREE_SPACE_ADVICE, NodeGreeting, NodeRoom, ProgressCheck, VolumeLink, VolumeOperation, VolumePlace,
    VolumeTransfer,
};
use copepod_base::task;
use copepod_cluster_client::EventRecorder;
use copepod_host::{NodeInfo, cgroup_parent};
use copepod_image_manager::ImageManager;
use copepod_interfaces::RuntimeBackend;
use copepod_pod_workers::{PodView, PodWorkers};
use copepod_proto::nodes::TunnelData;
use copepod_volume_manager::{LocalVolumes, NodeCsi};
use futures::{SinkExt, StreamExt};
use tokio::{runtime::Handle, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, PollSender};
use tonic::Streaming;

use self::{
    backup::VolumeBackup,
    sequence::{OrderSequence, OrderTicket},
};
use crate::{frames::TunnelSender, metrics::NodeDisks};

/// Messages that have arrived and wait for the disk.
const QUEUE: usize = 8;

/// How long an order waits for an earlier restore or adoption of its claim to end, and how often it checks.
const CLAIM_LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const CLAIM_LOCK_INTERVAL: Duration = Duration::from_millis(50);

/// Backs up, restores and copies the volumes of this node.
pub struct VolumeTransfers {
    node: Arc<NodeInfo>,
    workers: Arc<PodWorkers>,
    storage: Arc<LocalVolumes>,
    disks: Arc<NodeDisks>,
    csi: Arc<NodeCsi>,
    runtime: Arc<dyn RuntimeBackend>,
    events: Arc<EventRecorder>,
    images: Arc<ImageManager>,
    pub(crate) sequence: OrderSequence,
}

impl VolumeTransfers {
    /// Also cleans up after the backups that an earlier agent did not finish.
    pub fn start(
        node: Arc<NodeInfo>,
        workers: Arc<PodWorkers>,
        (storage, disks): (Arc<LocalVolumes>, Arc<NodeDisks>),
        csi: Arc<NodeCsi>,
        runtime: Arc<dyn RuntimeBackend>,
        events: Arc<EventRecorder>,
        images: Arc<ImageManager>,
    ) -> Arc<VolumeTransfers> {
        if let Err(error) = copepod_archive::record_disk_policy(&node.memory_dir, &node.data_dir, node.disk_policy) {
            tracing::warn!(%error, "failed to record the disk policy; backups to this machine use the default one");
        }

        let sequence = OrderSequence::default();
        let transfers =
            Arc::new(VolumeTransfers { node, workers, storage, disks, csi, runtime, events, images, sequence });
        backup::recover(&transfers);
        standbys::recover(&transfers.storage);
        task::essential_until_done("volume copy expiry", moves::expire_old_copies(Arc::downgrade(&transfers.storage)));
        transfers
    }
}

pub async fn answer(
    transfers: Arc<VolumeTransfers>,
    ticket: OrderTicket,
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
    let gone = CancellationToken::new();
    let connection = gone.clone().drop_guard();
    let work = task::blocking("volume transfer", move || {
        if let Err(error) = carry_out(&transfers, ticket, &request, &mut link, &gone) {
            let (namespace, claim) = (&request.namespace, &request.claim);
            tracing::info!(namespace, claim, operation = ?request.operation, %error, "a volume operation failed");
            let failure = ArchiveRecord::Failed(format!("node {}: {}", transfers.node.name, with_advice(&error)));
            let is_relayed = matches!(request.operation, VolumeOperation::MoveOut | VolumeOperation::StandbyOut);
            if link.send(&failure).is_ok() && is_relayed {
                // The reason reaches the leader through the target, which may still be syncing or removing a large tree.
                // If this tunnel ended first, the leader would report a lost connection, so the leader closes it.
                while link.reader.read().is_ok() {}
            }
        }
    });
    let receive = async move {
        while let Ok(Some(message)) = down.message().await
            && arrived.send(message.data).await.is_ok()
        {}
        drop((arrived, connection));
        std::future::pending().await
    };
    tokio::select! {
        done = work => done.map_err(Status::internal),
        never = receive => never,
    }
}

/// Describes a failure, and says what to do if the cause is a full disk.
fn with_advice(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::StorageFull => format!("{error}; {FREE_SPACE_ADVICE}"),
        _ => error.to_string(),
    }
}

fn check_connection(gone: &CancellationToken) -> io::Result<()> {
    match gone.is_cancelled() {
        true => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection to the server broke")),
        false => Ok(()),
    }
}

fn carry_out(
    transfers: &Arc<VolumeTransfers>,
    ticket: OrderTicket,
    request: &VolumeTransfer,
    link: &mut VolumeLink,
    gone: &CancellationToken,
) -> io::Result<()> {
    let check: ProgressCheck<'_> = &|| check_connection(gone);
    let backup = VolumeBackup { transfers, runtime: &Handle::current(), request, check };
    let greeting = NodeGreeting { node: transfers.node.name.clone() };
    let storage = &transfers.storage;
    let handle = if let VolumePlace::Local { handle } = &request.place { Some(handle.as_str()) } else { None };

    let changed = match &request.operation {
        VolumeOperation::MoveIn | VolumeOperation::StandbyIn => moves::volumes_of(request)?.1,
        VolumeOperation::Restore(options) if !options.check => Vec::from_iter(handle),
        _ => Vec::new(),
    };
    let admit: ProgressCheck<'_> = &|| transfers.sequence.admit(ticket, &changed);
    admit()?;

    let options = match &request.operation {
        VolumeOperation::Restore(options) => options,
        VolumeOperation::Remove => {
            return storage.delete(handle.unwrap_or_default()).and_then(|()| link.send_document(&greeting));
        }
        VolumeOperation::Copy { from, is_volume, others, is_for_preview } => {
            let mut claims = vec![request.claim.as_str()];
            claims.extend(others.iter().map(|copy| copy.claim.as_str()));
            if claims.iter().any(|claim| storage.is_restoring(&request.namespace, claim)) {
                return Err(io::Error::other("a restore is writing to the source volume"));
            }
            let cgroups = || cgroups_of(transfers, &users_of(transfers, &request.namespace, &claims));
            let mut pairs = vec![(from.as_str(), handle.unwrap_or_default())];
            pairs.extend(others.iter().map(|copy| (copy.from.as_str(), copy.to.as_str())));
            storage.copy(&pairs, *is_volume, *is_for_preview, &cgroups, check)?;
            return link.send_document(&greeting);
        }
        VolumeOperation::Save { deduplicates, hook_millis, .. } => {
            return backup.save(link, *deduplicates, *hook_millis);
        }
        VolumeOperation::RunHooks => return backup.run_hooks(link, None),
        VolumeOperation::RunHooksWithin { millis } => return backup.run_hooks(link, Some(*millis)),
        VolumeOperation::Measure => {
            return link.send_document(&copepod_archive::space_of_tree(
                &storage.existing(handle.unwrap_or_default())?,
                check,
            )?);
        }
        VolumeOperation::Room => {
            let takes_ahead = Gate::ImpliedCapabilities.is_needed();
            return link.send_document(&NodeRoom { room: storage.disk().room()?, takes_ahead });
        }
        VolumeOperation::MoveOut => return moves::send(transfers, request, link, check),
        VolumeOperation::MoveIn => return moves::receive(transfers, request, link, admit),
        VolumeOperation::StandbyOut => return standbys::send(transfers, &request.namespace, link, check),
        VolumeOperation::StandbyIn => return standbys::receive(transfers, request, link, check, admit),
        VolumeOperation::ConfirmAbsent => {
            return storage.check_absent(handle.unwrap_or_default()).and_then(|()| link.send_document(&greeting));
        }
        VolumeOperation::Order => return orders::answer(transfers, ticket, link, gone),
        VolumeOperation::Inspect => return link.send_document(&host_paths::inspect(transfers, &request.place)?),
        VolumeOperation::PullImages => return orders::pull_images(transfers, link),
    };

    if !options.check {
        wait_for_claim(transfers, &request.namespace, &request.claim, check)?;
        admit()?;
    }
    restore::receive(transfers, request, options, link, admit)
}

/// Waits for a limited time until a claim is not locked. When a leader repeats an order, the first attempt may not have
/// noticed its broken connection yet, or may still be removing its files.
fn wait_for_claim(
    transfers: &VolumeTransfers,
    namespace: &str,
    claim: &str,
    check: ProgressCheck<'_>,
) -> io::Result<()> {
    let began = Instant::now();
    while transfers.storage.is_restoring(namespace, claim) && began.elapsed() < CLAIM_LOCK_TIMEOUT {
        std::thread::sleep(CLAIM_LOCK_INTERVAL);
        check()?;
    }
    Ok(())
}

fn root_of(transfers: &VolumeTransfers, place: &VolumePlace) -> io::Result<PathBuf> {
    match place {
        VolumePlace::Local { handle } => copepod_volumes::own_volume(transfers.storage.dir(), handle)
            .ok_or_else(|| io::Error::other("spec.csi.volumeHandle of its volume is not a valid directory name")),
        VolumePlace::Path { path } => Ok(path.into()),
        VolumePlace::HostPath { path, .. } => host_paths::root(transfers, path),
        VolumePlace::Mounted { pod, path } => {
            let mut of_driver = transfers.csi.mounts_of(pod).into_iter();
            let root = match of_driver.find(|mount| mount.ends_with(path)) {
                Some(mount) => mount.canonicalize()?,
                None => transfers.node.pod_dir(pod).canonicalize()?.join(path),
            };
            // Without the mount there is an empty directory, which would pass for an empty volume.
            match copepod_volumes::mounts_below(&root)?.contains(&root) {
                true => Ok(root),
                false => Err(io::Error::other(format!("nothing is mounted at {}", root.display()))),
            }
        }
    }
}

/// The pods of which a container runs, or has run and may run again. One that waits for its volumes is none.
fn users_of(transfers: &VolumeTransfers, namespace: &str, claims: &[&str]) -> Vec<PodView> {
    let is_user = |view: &PodView| {
        view.pod.namespace == namespace
            && !view.gone
            && view.runs.values().any(|run| run.running || view.sandbox.is_some())
            && persistent_volumes::claims(&view.spec).any(|(_, claim, _)| claims.contains(&claim.as_str()))
    };
    transfers.workers.views().into_iter().filter(is_user).collect()
}

fn cgroups_of(transfers: &VolumeTransfers, pods: &[PodView]) -> Vec<String> {
    pods.iter().map(|view| cgroup_parent(&transfers.node.cgroup, &view.spec)).collect()
}
