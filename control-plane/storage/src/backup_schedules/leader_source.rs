//! Takes one scheduled backup on the leader, which has the state and the sessions with agents.

use std::{
    io::{self, ErrorKind, Write},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use copepod_api::{
    Key, Resource, Status, Timestamp,
    backups::{BackupCoverage, BackupScheduleSpec, RepositoryAccess},
    pushed_images::PUSHED_IMAGES,
};
use copepod_apiserver::PushedImageReader;
use copepod_archive::{VolumeLink, VolumeOperation};
use copepod_backup::{
    BackupDestination, BackupRepository, BackupScope, BackupSource, ObjectSource, SavedImage, SavedVolume,
};
use copepod_base::lock;
use futures::{StreamExt, TryStreamExt};
use serde_json::Value;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::{
    repositories,
    status::{RepositoryFinding, abridged, problems_of, summary_of},
};
use crate::{
    backups::{ClusterBackups, objects::ViewObjects, seal, volumes::VolumeRequest},
    state_backup,
};

/// For so long after an election, a node that is not connected is waited for: it is looking for the new leader.
const NODES_RETURN: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_secs(1);

pub(super) struct BackupOrder {
    pub schedule: String,
    pub spec: BackupScheduleSpec,
    /// How many of the newest backups stay; zero for all.
    pub n_kept: usize,
    pub has_host_paths: bool,
    /// The schedule has written to this destination before.
    pub has_repository: bool,
}

pub(super) struct TakenBackup {
    pub id: String,
    pub summary: String,
    pub problems: Vec<String>,
    pub coverage: BackupCoverage,
    pub volumes: Vec<SavedVolume>,
    /// Something was not saved because its node was unreachable.
    pub has_met_outage: bool,
    /// The prune has checked the repository for damage, and found none.
    is_intact: bool,
}

/// The cluster as its leader reads it.
pub(super) struct LeaderSource {
    backups: Arc<ClusterBackups>,
    runtime: Handle,
    /// Cancelled when this server stops leading, or the schedule is deleted.
    pub stop: CancellationToken,
    /// What it is busy with.
    pub saving: Arc<Mutex<String>>,
    elected: Instant,
    has_met_outage: Arc<AtomicBool>,
}

impl LeaderSource {
    pub fn new(backups: Arc<ClusterBackups>, elected: Instant) -> LeaderSource {
        LeaderSource {
            backups,
            runtime: Handle::current(),
            stop: CancellationToken::new(),
            saving: Arc::new(Mutex::new("the state".to_owned())),
            elected,
            has_met_outage: Arc::default(),
        }
    }

    /// Adds to `findings` what it learns about the repository, even if the backup fails.
    pub fn take_backup(&self, order: &BackupOrder, findings: &mut Vec<RepositoryFinding>) -> io::Result<TakenBackup> {
        let access = seal::unseal(&order.spec, &order.schedule, &self.backups.keys)?;
        let repository = self.repository(order, &access)?.with_cache(self.backups.cache_dir.clone());
        let warning = repositories::site_warning(&self.backups.store.view(), &order.spec, &access);
        findings.push(warning.map_or(RepositoryFinding::OffMachine, RepositoryFinding::SameMachine));

        let mut taken = self.save_and_prune(order, &repository)?;
        let damage = if taken.is_intact { Ok(None) } else { repository.damage() };
        match damage {
            Ok(damage) => findings.push(damage.map_or(RepositoryFinding::Intact, RepositoryFinding::Damaged)),
            Err(error) => taken.problems.push(format!("the repository could not be checked for damage: {error}")),
        }
        Ok(taken)
    }

    fn save_and_prune(&self, order: &BackupOrder, repository: &BackupRepository) -> io::Result<TakenBackup> {
        let options = &order.spec.options;
        let volumes = order.spec.selector().map_err(io::Error::other)?;
        let scope = BackupScope {
            volumes,
            has_images: options.images,
            has_host_paths: order.has_host_paths,
            hook_timeout: options.hook_timeout(),
        };
        let (id, report) = repository.save(self, &scope, &order.schedule, false)?;
        let (mut problems, mut summary) = (problems_of(&report), vec![summary_of(&report)]);
        let retention = repositories::retention(&order.spec, order.n_kept);
        let pruned = (order.n_kept > 0).then(|| repository.prune(&id, retention, Timestamp::now()));
        let is_intact = matches!(&pruned, Some(Ok(pruned)) if pruned.is_intact);
        match pruned {
            Some(Ok(pruned)) if pruned.is_skipped => problems.extend(pruned.lines()),
            Some(Ok(pruned)) => summary.extend(pruned.lines()),
            Some(Err(error)) => problems.push(format!("old backups could not be deleted: {error}")),
            None => (),
        }

        let cluster = ViewObjects(self.backups.store.view());
        let left_out = copepod_backup::left_out(&cluster, &scope, &report);

        Ok(TakenBackup {
            id,
            summary: abridged(&summary),
            problems,
            coverage: BackupCoverage { left_out, encrypted: repository.is_encrypted() },
            volumes: report.volumes,
            has_met_outage: self.has_met_outage.load(Ordering::Relaxed),
            is_intact,
        })
    }

    /// A repository that was there is never created again: its share may not be mounted, and the new one would be on
    /// the server's own disk.
    fn repository(&self, order: &BackupOrder, access: &RepositoryAccess) -> io::Result<BackupRepository> {
        let BackupOrder { spec, has_repository, .. } = order;
        let destination = BackupDestination { place: &spec.destination, access, runtime: self.runtime.clone() };
        let opened = if *has_repository { destination.open() } else { destination.open_or_create() };
        let repository = opened.map_err(|error| match error.kind() {
            ErrorKind::NotFound if *has_repository => repositories::vanished(spec),
            _ => error,
        })?;

        let schedule = order.schedule.clone();
        let stop = self.stop.clone();
        repository.watch_retries(move |error: &io::Error| {
            tracing::warn!(schedule, %error, "a request to the backup repository failed; retrying");
            !stop.is_cancelled()
        });
        Ok(repository.with_lineage(repositories::lineage(&self.backups.store.view())))
    }

    fn wait<T>(&self, work: impl Future<Output = Result<T, Status>>) -> io::Result<T> {
        let done = self.runtime.block_on(self.stop.run_until_cancelled(work)).ok_or_else(has_stopped)?;
        self.has_met_outage.fetch_or(done.as_ref().is_err_and(|status| status.code() >= 503), Ordering::Relaxed);
        done.map_err(|status| io::Error::other(status.message().to_owned()))
    }
}

fn has_stopped() -> io::Error {
    io::Error::other("this server is no longer the leader, or the schedule was deleted")
}

impl ObjectSource for LeaderSource {
    fn objects(&self, resource: &Resource, namespace: Option<&str>) -> io::Result<Vec<Value>> {
        ViewObjects(self.wait(self.backups.store.linearizable_view())?).objects(resource, namespace)
    }
}

impl BackupSource for LeaderSource {
    fn write_state(&self, out: &mut dyn Write) -> io::Result<String> {
        let view = self.wait(self.backups.store.linearizable_view())?;
        out.write_all(&state_backup::backup_beginning(&self.backups.replica, &self.backups.keys)?)?;
        self.backups.replica.save(&view, &mut |piece| out.write_all(piece))?;
        Ok(self.backups.replica.generation().map(|generation| generation.cluster_id).unwrap_or_default())
    }

    fn read_blob(&self, image: &SavedImage, digest: &str, offset: u64) -> io::Result<Vec<u8>> {
        *lock(&self.saving) = image.label();
        let key = Key::new(PUSHED_IMAGES, image.namespace.as_str(), image.object.as_str());
        let view = self.backups.store.view();
        let reader = PushedImageReader { tunnels: &*self.backups.tunnels, view: &view, key: &key, asker: None };
        let chunk = self.wait(reader.read(image.manifest.clone(), digest.to_owned(), offset));
        // Its nodes may return, and an image that was just replaced is not in the next backup.
        self.has_met_outage.fetch_or(chunk.is_err(), Ordering::Relaxed);
        chunk.map(Vec::from)
    }

    fn open(&self, volume: &SavedVolume, operation: VolumeOperation) -> io::Result<VolumeLink> {
        *lock(&self.saving) = volume.title();
        let request = VolumeRequest::of(volume, None, operation);
        let (from_node, to_node) = self.wait(async {
            loop {
                match self.backups.open_volume(request.clone()).await {
                    Err(status) if status.code() == 503 && self.elected.elapsed() < NODES_RETURN => (),
                    opened => return opened,
                }
                tokio::time::sleep(RETRY).await;
            }
        })?;
        let has_met_outage = self.has_met_outage.clone();
        let from_node = from_node.inspect_err(move |error| {
            has_met_outage.fetch_or(error.kind() == ErrorKind::ConnectionAborted, Ordering::Relaxed);
        });
        Ok(VolumeLink::over_messages(
            self.runtime.clone(),
            from_node.take_until(self.stop.clone().cancelled_owned()),
            to_node,
        ))
    }

    fn has_finished(&self, _: &SavedVolume) -> io::Result<()> {
        if self.stop.is_cancelled() { Err(has_stopped()) } else { Ok(()) }
    }
}
