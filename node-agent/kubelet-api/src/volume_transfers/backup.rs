//! Saves volumes that share pods, all at one moment: the files that can be sent ahead, pre hooks, pause, post hooks, and
//! then the transfer of the rest, which takes its time. Each tree ends with a verdict on its consistency.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{Gate, persistent_volumes};
use copepod_archive::{
    ArchiveRecord, ConsistencyLevel, CopyDisk, NodeGreeting, ProgressCheck, SaveGreeting, SaveTimes, StagingDirectory,
    StagingLimit, TreeSnapshot, VolumeConsistency, VolumeLink, VolumePlace, VolumeTransfer, about, malformed,
};
use copepod_base::{disk::DiskPolicy, task};
use copepod_host::machine;
use copepod_pod_workers::PodView;
use copepod_volume_manager::{PodReservation, VolumeCapture, approach};
use tokio::runtime::Handle;

use super::{
    VolumeTransfers, cgroups_of,
    hooks::{self, BackupHooks, HookBudget},
    host_paths, root_of, users_of, with_advice,
};

/// What begins the names of the directories that hold a backup's copies.
const STAGING: &str = ".backup-";

/// Of a volume that is not local, at most so much is copied to the node's disk: the files that changed last.
const FOREIGN_BYTES_MAX: u64 = 4 << 30;

/// When the disk is full, so much may be copied to memory, or a quarter of what is available.
const MEMORY_BYTES_MAX: u64 = 256 << 20;

/// Cleans up after the backups that an earlier agent did not finish. Called once, before any backup begins.
pub fn recover(transfers: &Arc<VolumeTransfers>) {
    hooks::run_leftovers(transfers);
    let entries = [transfers.storage.dir(), &transfers.node.memory_dir].map(fs::read_dir);
    let entries = entries.into_iter().flatten().flatten().flatten();
    for path in entries.filter(|it| it.file_name().to_string_lossy().starts_with(STAGING)).map(|it| it.path()) {
        task::blocking("volume backup", move || {
            if let Err(error) = copepod_archive::remove_tree(&path) {
                tracing::warn!(path = %path.display(), %error, "cannot remove the copies of an interrupted backup");
            }
        });
    }
}

/// One of the volumes that are saved together.
struct GroupMember<'a> {
    claim: &'a str,
    is_local: bool,
    host_path: Option<&'a str>,
    /// Why it has no snapshot.
    failure: Option<String>,
}

/// The pods' part in a backup. Its fields end in this order.
struct PreparedPods<'a> {
    hooks: BackupHooks,
    reservation: Option<PodReservation<'a>>,
    pods: Vec<PodView>,
    /// Of post hooks.
    failures: Vec<String>,
}

impl PreparedPods<'_> {
    fn release(&mut self) {
        self.failures.extend(self.hooks.run_post());
        self.reservation = None;
    }

    /// Whether a pre hook has succeeded in every pod that may write to the volume.
    fn has_prepared(&self, member: &GroupMember<'_>) -> bool {
        let writes = |view: &&PodView| {
            persistent_volumes::claims(&view.spec).any(|(_, name, is_read_only)| name == member.claim && !is_read_only)
                || member.host_path.is_some_and(|path| host_paths::is_user(view, path))
        };
        let mut writers = self.pods.iter().filter(writes).peekable();
        writers.peek().is_some() && writers.all(|view| self.hooks.prepared.contains(&view.pod.uid))
    }
}

/// A request to save a volume.
pub struct VolumeBackup<'a> {
    pub transfers: &'a Arc<VolumeTransfers>,
    pub runtime: &'a Handle,
    pub request: &'a VolumeTransfer,
    /// Fails when the other side is gone.
    pub check: ProgressCheck<'a>,
}

impl<'a> VolumeBackup<'a> {
    /// For a shared volume that another node reads.
    pub fn run_hooks(&self, link: &mut VolumeLink, hook_millis: Option<u64>) -> io::Result<()> {
        let (_pods, _) = self.prepare_pods(&[&self.request.claim], false, &HookBudget::of(hook_millis))?;
        link.send_document(&NodeGreeting { node: self.transfers.node.name.clone() })?;
        while (self.check)().is_ok() {
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    pub fn save(&self, link: &mut VolumeLink, deduplicates: bool, hook_millis: Option<u64>) -> io::Result<()> {
        let (members, mut snapshots, answered) = self.negotiate(link, deduplicates)?;
        let has_all = match deduplicates.then(|| self.send_ahead(link, &members, &mut snapshots)).transpose() {
            Ok(has_all) => has_all == Some(true),
            Err(error) => return members.iter().try_for_each(|member| self.fail(link, member, &with_advice(&error))),
        };
        let budget = HookBudget::of(hook_millis);
        let mut told = Duration::ZERO;
        let mut tell_hook_time = |link: &mut VolumeLink| match budget.spent().filter(|spent| *spent > told) {
            Some(spent) => {
                let more = spent - std::mem::replace(&mut told, spent);
                link.send_document(&SaveTimes { hook_millis: more.as_millis() as u64, ..SaveTimes::default() })
            }
            None => Ok(()),
        };
        let captured = link.keep_alive_during(|| self.capture(&members, &mut snapshots, has_all, &budget));
        tell_hook_time(link)?;
        let (capture, mut pods) = match captured {
            Ok(both) => both,
            Err(error) => return members.iter().try_for_each(|member| self.fail(link, member, &with_advice(&error))),
        };
        let millis = capture.moment.duration_since(answered).as_millis() as u64;
        let pause_millis = capture.pause.map(|pause| pause.as_millis() as u64);
        link.send_document(&SaveTimes { hook_millis: 0, captured_after_millis: Some(millis), pause_millis })?;

        let mut snapshots = snapshots.into_iter().zip(&capture.changes).peekable();
        for member in &members {
            let Some((snapshot, change)) = snapshots.next_if(|_| member.failure.is_none()) else {
                self.fail(link, member, "")?;
                continue;
            };
            let shortage = snapshot.shortage().map(|why| match deduplicates {
                true => why,
                false => format!("{why}; a backup to a repository needs room only for what changes"),
            });
            let later_change = match snapshot.send(link, deduplicates) {
                Ok(change) => change,
                Err(error) => {
                    self.fail(link, member, &with_advice(&error))?;
                    continue;
                }
            };
            if snapshots.peek().is_none() {
                link.keep_alive_during(|| pods.release());
            }
            tell_hook_time(link)?;
            for (is_loss, texts) in [(false, &pods.hooks.notes), (true, &pods.failures)] {
                for text in texts {
                    link.queue(&ArchiveRecord::Note { is_loss, text: text.clone() })?;
                }
            }
            let change = match (change, later_change) {
                (Some(change), _) => Some((change.clone(), capture.obstacle.clone())),
                (None, later) => later.map(|change| (change, shortage)),
            };
            let verdict = judge(&capture, change, pods.has_prepared(member), pods.pods.is_empty());
            let (namespace, claim) = (&self.request.namespace, member.claim);
            tracing::info!(namespace, claim, "sent a volume for a backup; it is {verdict}");
            link.queue(&verdict.to_record())?;
            link.send(&ArchiveRecord::End)?;
        }
        Ok(())
    }

    /// Returns whether the client now has all files.
    fn send_ahead(
        &self,
        link: &mut VolumeLink,
        members: &[GroupMember<'_>],
        snapshots: &mut [TreeSnapshot],
    ) -> io::Result<bool> {
        let mut has_all = true;
        let mut snapshots = snapshots.iter_mut().peekable();
        for member in members {
            match snapshots.next_if(|_| member.failure.is_none()) {
                Some(snapshot) => has_all &= snapshot.send_ahead(link, self.check)?,
                None => link.send(&ArchiveRecord::End)?,
            }
        }
        Ok(has_all)
    }

    fn fail(&self, link: &mut VolumeLink, member: &GroupMember<'_>, why: &str) -> io::Result<()> {
        let (namespace, claim, why) = (&self.request.namespace, member.claim, member.failure.as_deref().unwrap_or(why));
        tracing::warn!(namespace, claim, error = why, "cannot back up a volume");
        link.send(&ArchiveRecord::Failed(format!("node {}: {why}", self.transfers.node.name)))
    }

    /// Learns which volumes the client wants, and what it has of them. Members without a failure have a snapshot.
    /// Also returns when the client answered the greeting.
    fn negotiate(
        &self,
        link: &mut VolumeLink,
        deduplicates: bool,
    ) -> io::Result<(Vec<GroupMember<'a>>, Vec<TreeSnapshot>, Instant)> {
        let VolumeTransfer { claim, place, companions, .. } = self.request;
        self.existing_root(claim, place)?;
        let offered = companions.iter().map(|companion| companion.uid.clone()).collect();
        let sends_ahead = deduplicates && Gate::ImpliedCapabilities.is_needed();
        link.send_document(&SaveGreeting { node: self.transfers.node.name.clone(), companions: offered, sends_ahead })?;
        let mut volumes = vec![(claim, place)];
        for uid in link.reader.read_document::<Vec<String>>()? {
            let companion = companions.iter().find(|companion| companion.uid == uid);
            let companion = companion.ok_or_else(|| malformed("the client asks for a volume that was not offered"))?;
            volumes.push((&companion.claim, &companion.place));
        }
        let answered = Instant::now();

        let (mut members, mut snapshots) = (Vec::new(), Vec::new());
        for (claim, place) in volumes {
            let (known, is_local) = (copepod_archive::read_known(link)?, matches!(place, VolumePlace::Local { .. }));
            let snapshot = self.existing_root(claim, place);
            let snapshot = snapshot.and_then(|root| TreeSnapshot::new(&root, self.staging(&root, is_local), known));
            let failure = snapshot.map(|snapshot| snapshots.push(snapshot)).err().map(|error| error.to_string());
            members.push(GroupMember { claim, is_local, host_path: host_paths::path_of(place), failure });
        }
        Ok((members, snapshots, answered))
    }

    fn existing_root(&self, claim: &str, place: &VolumePlace) -> io::Result<PathBuf> {
        if self.transfers.storage.is_restoring(&self.request.namespace, claim) {
            return Err(io::Error::other("a restore is writing to the volume"));
        }
        if let VolumePlace::Local { handle } = place {
            return self.transfers.storage.existing(handle);
        }
        let root = root_of(self.transfers, place)?;
        root.metadata().map_err(about(root.display()))?;
        Ok(root)
    }

    /// The node's disk, and memory for when that is full. A hostPath volume may contain either, which then cannot serve.
    fn staging(&self, root: &Path, is_local: bool) -> Vec<StagingDirectory> {
        let on_disk = if is_local { u64::MAX } else { FOREIGN_BYTES_MAX };
        let in_memory = MEMORY_BYTES_MAX.min(machine::memory().1.unsigned_abs() / 4);
        let (name, root) = (format!("{STAGING}{:016x}", rand::random::<u64>()), root.canonicalize());
        let is_inside =
            |dir: &Path| root.as_ref().is_ok_and(|root| dir.canonicalize().is_ok_and(|it| it.starts_with(root)));

        let storage = &self.transfers.storage;
        let memory_dir = self.transfers.node.memory_dir.as_path();
        let memory = CopyDisk::new(memory_dir, DiskPolicy::default());
        let mut places = Vec::new();
        for (dir, disk, limit) in [(storage.dir(), storage.disk(), on_disk), (memory_dir, &memory, in_memory)] {
            if !is_inside(dir) {
                places.extend(StagingDirectory::create(dir.join(&name), disk, StagingLimit::Temporary(limit)).ok());
            }
        }
        places
    }

    /// Lists the pods of these volumes of the request.
    fn users(&self, claims: &[&str]) -> Vec<PodView> {
        let VolumeTransfer { namespace, claim, place, companions, .. } = self.request;
        let volumes = companions.iter().map(|companion| (&companion.claim, &companion.place)).chain([(claim, place)]);
        let volumes = volumes.filter(|(claim, _)| claims.contains(&claim.as_str()));

        let mut users = users_of(self.transfers, namespace, claims);
        for path in volumes.filter_map(|(_, place)| host_paths::path_of(place)) {
            for user in host_paths::users(self.transfers, path) {
                if users.iter().all(|known| known.pod.uid != user.pod.uid) {
                    users.push(user);
                }
            }
        }
        users
    }

    /// Returns whether there are hooks, too.
    fn prepare_pods(
        &self,
        claims: &[&str],
        has_local_volume: bool,
        budget: &Arc<HookBudget>,
    ) -> io::Result<(PreparedPods<'a>, bool)> {
        let users = || self.users(claims);
        let reservation = Some(self.transfers.storage.reserve_pods(&cgroups_of(self.transfers, &users())));
        (self.check)()?;
        let hooks = BackupHooks::new(self.transfers.clone(), self.runtime.clone(), budget.clone());
        let mut prepared = PreparedPods { hooks, reservation, pods: users(), failures: Vec::new() };
        let has_hooks = prepared.hooks.run_pre(&prepared.pods, has_local_volume).map_err(io::Error::other)?;
        Ok((prepared, has_hooks))
    }

    fn capture(
        &self,
        members: &[GroupMember<'_>],
        snapshots: &mut [TreeSnapshot],
        has_all: bool,
        budget: &Arc<HookBudget>,
    ) -> io::Result<(VolumeCapture, PreparedPods<'a>)> {
        let claims: Vec<&str> = members.iter().map(|member| member.claim).collect();
        let users = || cgroups_of(self.transfers, &self.users(&claims));
        if !has_all {
            snapshots.iter_mut().try_for_each(|snapshot| snapshot.plan(self.check))?;
        }

        let may_be_at_rest = has_all && !self.users(&claims).iter().any(hooks::has_hooks);
        let mut at_rest = if may_be_at_rest { VolumeCapture::at_rest(snapshots, self.check)? } else { None };
        let mut estimate = Duration::ZERO;
        if at_rest.is_none() {
            estimate = approach(snapshots, self.check)?;
        }

        let (mut pods, has_hooks) = self.prepare_pods(&claims, members.iter().any(|member| member.is_local), budget)?;
        if has_hooks {
            // A hook may have written a dump.
            at_rest = None;
            estimate = approach(snapshots, self.check)?;
        }
        let capture = match at_rest {
            Some(capture) => capture,
            None => self.transfers.storage.capture(snapshots, &users, estimate, self.check)?,
        };
        if claims.iter().any(|claim| self.transfers.storage.is_restoring(&self.request.namespace, claim)) {
            return Err(io::Error::other("a restore is writing to the volume"));
        }
        // What the pre hooks have locked stays so until the files without a copy have been read.
        if !has_hooks || snapshots.iter().all(|snapshot| snapshot.shortage().is_none()) {
            pods.release();
        }
        Ok((capture, pods))
    }
}

/// `change` is what has changed, and why the snapshot could not keep that out.
fn judge(
    capture: &VolumeCapture,
    change: Option<(String, Option<String>)>,
    is_prepared: bool,
    is_idle: bool,
) -> VolumeConsistency {
    if let Some((change, why)) = change {
        let why = why.unwrap_or_else(|| "something other than this node's pods writes to the volume".to_owned());
        return VolumeConsistency::new(ConsistencyLevel::Inconsistent, format!("{change}; {why}"));
    }
    let mut how = match capture.pause {
        Some(pause) => format!("pods were paused for {:.2} s", pause.as_secs_f64()),
        None if is_idle => "no pod was using it".to_owned(),
        None => "no file changed while it was copied".to_owned(),
    };
    if let Some(why) = &capture.watch_failure {
        how += &format!(" (every file had to be checked: {why})");
    }
    if let Some(detour) = &capture.detour {
        how += &format!(". {detour}");
    }

    match is_prepared {
        true => VolumeConsistency::new(ConsistencyLevel::Application, format!("pre hooks ran, and {how}")),
        false => VolumeConsistency::new(ConsistencyLevel::Crash, how),
    }
}
