//! Reads a volume for a backup, writes it from one, copies or moves it, at a server's request.

mod backup;
mod hooks;
mod moves;
mod orders;
mod restore_room;
mod sequence;
mod standbys;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_api::{Status, persistent_volumes};
use copepod_archive::{
    ArchiveRecord, FREE_SPACE_ADVICE, NodeGreeting, NodeRoom, ProgressCheck, RestoreGreeting, RestoreOptions,
    TreeExtractor, VolumeLink, VolumeOperation, VolumePlace, VolumeTransfer,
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
    restore_room::RestoreRoom,
    sequence::{OrderSequence, OrderTicket},
};
use crate::frames::TunnelSender;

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
        storage: Arc<LocalVolumes>,
        csi: Arc<NodeCsi>,
        runtime: Arc<dyn RuntimeBackend>,
        events: Arc<EventRecorder>,
        images: Arc<ImageManager>,
    ) -> Arc<VolumeTransfers> {
        if let Err(error) = copepod_archive::record_disk_policy(&node.memory_dir, &node.data_dir, node.disk_policy) {
            tracing::warn!(%error, "failed to record the disk policy; backups to this machine use the default one");
        }

        let sequence = OrderSequence::default();
        let transfers = Arc::new(VolumeTransfers { node, workers, storage, csi, runtime, events, images, sequence });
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
        VolumeOperation::Copy { from, is_volume } => {
            if storage.is_restoring(&request.namespace, &request.claim) {
                return Err(io::Error::other("a restore is writing to the source volume"));
            }
            let cgroups = || cgroups_of(transfers, &users_of(transfers, &request.namespace, &[&request.claim]));
            storage.copy((from, handle.unwrap_or_default()), *is_volume, &cgroups, check)?;
            return link.send_document(&greeting);
        }
        VolumeOperation::Save { deduplicates, together, hook_millis, takes_ahead, takes_time } => {
            return backup.save(link, *deduplicates, *together, *hook_millis, *takes_ahead, *takes_time);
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
            return link.send_document(&NodeRoom { room: storage.disk().room()?, takes_ahead: true });
        }
        VolumeOperation::MoveOut => return moves::send(transfers, request, link, check),
        VolumeOperation::MoveIn => return moves::receive(transfers, request, link, admit),
        VolumeOperation::StandbyOut => return standbys::send(transfers, &request.namespace, link, check),
        VolumeOperation::StandbyIn => return standbys::receive(transfers, request, link, check, admit),
        VolumeOperation::Confirm => {
            return storage.existing(handle.unwrap_or_default()).and_then(|_| link.send_document(&greeting));
        }
        VolumeOperation::ConfirmAbsent => {
            return storage.check_absent(handle.unwrap_or_default()).and_then(|()| link.send_document(&greeting));
        }
        VolumeOperation::Retire => {
            return storage
                .retire(handle.unwrap_or_default(), None, admit)
                .and_then(|()| link.send_document(&greeting));
        }
        VolumeOperation::Order => return orders::answer(transfers, ticket, link, gone),
        VolumeOperation::PullImages => return orders::pull_images(transfers, link),
    };

    if !options.check {
        wait_for_claim(transfers, &request.namespace, &request.claim, check)?;
        admit()?;
    }
    restore(transfers, request, options, link, admit)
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

fn restore(
    transfers: &VolumeTransfers,
    request: &VolumeTransfer,
    options: &RestoreOptions,
    link: &mut VolumeLink,
    admit: ProgressCheck<'_>,
) -> io::Result<()> {
    let storage = &transfers.storage;
    let handle = if let VolumePlace::Local { handle } = &request.place { Some(handle.as_str()) } else { None };
    let asked = options;

    // An obsolete copy is set aside whole, and is no reason to refuse. It may have writes that exist nowhere else.
    let is_obsolete = handle.is_some_and(|handle| storage.is_superseded(handle));
    let discards = asked.discards && asked.overwrite && !is_obsolete;
    let options = &RestoreOptions { overwrite: asked.overwrite || is_obsolete, discards, ..asked.clone() };
    let root = root_of(transfers, &request.place)?;
    let lock = (!options.check).then(|| transfers.storage.lock(&request.namespace, &request.claim)).transpose()?;
    check_restore(transfers, request, options, &root)?;

    let room = RestoreRoom::measure(transfers, handle, &root, options)?;
    room.check(asked.overwrite && !is_obsolete)?;
    let greeting =
        RestoreGreeting { node: transfers.node.name.clone(), discards: asked.discards, growth: room.growth() };
    if options.check {
        return link.send_document(&greeting);
    }
    let claim = room.claim()?;
    link.send_document(&greeting)?;

    let mut write = |directory: &Path| {
        // A later order may have begun during the wait for the directory.
        admit()?;

        // The client sends the first record only after it has marked the PVC, so that its pods wait.
        let extractor = copepod_archive::receive_tree(link, &claim, || {
            std::fs::create_dir_all(directory)?;
            if discards {
                check_restore(transfers, request, options, &root)?;
                tracing::warn!(
                    namespace = request.namespace,
                    claim = request.claim,
                    "discarding the files of a volume"
                );
                match handle.filter(|_| directory != root) {
                    Some(handle) => storage.discard(handle)?,
                    None => copepod_archive::empty_directory(&root)?,
                }
            }
            TreeExtractor::begin(directory)
        })?;
        // A pod that had the volume before the lock was taken may have started meanwhile.
        check_restore(transfers, request, options, &root)?;
        extractor.commit()
    };
    let keeps_files = handle.is_some()
        && !is_obsolete
        && !discards
        && copepod_archive::is_vacant(&root).is_ok_and(|is_vacant| !is_vacant);
    let mut totals = match handle {
        Some(handle) => storage.restore_into(handle, options, write)?,
        None => write(&root)?,
    };
    if keeps_files {
        totals.n_notes += 1;
        totals.notes.push(
            "its previous files are kept for a day; a cluster administrator can find them with `copepod volume list`"
                .to_owned(),
        );
    }
    drop(lock);
    tracing::info!(namespace = request.namespace, claim = request.claim, totals.n_bytes, "restored a volume");
    link.send_document(&totals)
}

fn root_of(transfers: &VolumeTransfers, place: &VolumePlace) -> io::Result<PathBuf> {
    match place {
        VolumePlace::Local { handle } => copepod_volumes::own_volume(transfers.storage.dir(), handle)
            .ok_or_else(|| io::Error::other("spec.csi.volumeHandle of its volume is not a valid directory name")),
        VolumePlace::Path { path } => Ok(path.into()),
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

fn check_restore(
    transfers: &VolumeTransfers,
    request: &VolumeTransfer,
    options: &RestoreOptions,
    root: &Path,
) -> io::Result<()> {
    // A pod that has run before a reboot, and now waits for its lost or outdated volume, must not block the restore.
    let is_using = |user: &&PodView| user.has_volumes && root.exists() || user.runs.values().any(|run| run.running);
    let users = users_of(transfers, &request.namespace, &[&request.claim]);
    let is_local = matches!(request.place, VolumePlace::Local { .. });
    if let Some(user) = users.iter().find(is_using) {
        check_beside_pod(&request.namespace, &user.pod.name, options, is_local && !root.exists())?;
    }
    if let Ok(root) = root.canonicalize() {
        if transfers.node.data_dir.canonicalize()?.starts_with(&root) {
            return Err(io::Error::other(format!("{} contains the agent's data directory", root.display())));
        }
        if let Some(mount) = copepod_volumes::mounts_below(&root)?.iter().find(|mount| **mount != root) {
            return Err(io::Error::other(format!("something is mounted at {}; unmount it first", mount.display())));
        }
    }
    copepod_archive::check_overwrite(root, options)
}

/// Whether a volume may be restored while this pod uses it.
fn check_beside_pod(namespace: &str, pod: &str, options: &RestoreOptions, is_lost: bool) -> io::Result<()> {
    // A pod keeps the directory that it has lost, and would not see the restored one.
    if options.in_use && (options.check || !is_lost) {
        return Ok(());
    }
    let way_out = match is_lost {
        true => format!("run `copepod delete pod {pod} -n {namespace}`, and restore again"),
        false => "stop the pod first, or pass --in-use if it does not touch the files".to_owned(),
    };
    Err(io::Error::other(format!("pod {pod} is using it: {way_out}")))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_restored_under_its_pod_only_on_request_and_only_if_the_pod_would_see_the_files() {
        let refusal = |in_use: bool, is_lost: bool| {
            let options = RestoreOptions { in_use, ..RestoreOptions::default() };
            check_beside_pod("shop", "db-0", &options, is_lost).err().map(|error| error.to_string())
        };
        assert_eq!(refusal(true, false), None);
        assert!(refusal(false, false).unwrap().contains("pass --in-use"));
        for in_use in [false, true] {
            assert!(refusal(in_use, true).unwrap().contains("`copepod delete pod db-0 -n shop`"));
        }
    }
}
