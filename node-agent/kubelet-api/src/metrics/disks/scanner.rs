//! Decides when directories are walked to find out what uses a disk.
//!
//! A walk over a large volume takes minutes, so there is no timer. A directory is measured only on request, and only if
//! the free space shows that it may have changed. Each directory then rests in proportion to its last walk, so that
//! small volumes stay fresh beside large ones. A large change of the free space cuts that rest short, because that is
//! when an alert must name the right volume.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_api::{
    CollectMap,
    volume_copies::{EarlierSize, StoredCopy},
};
use copepod_base::{
    disk::{DiskReading, default_floor},
    lock, task,
};
use copepod_host::disk_usage;

/// How long a response waits. A walk that takes longer continues, and a later response has its result.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The same for a list of copies, which shows the age of each earlier result.
const COPIES_WAIT_MAX: Duration = Duration::from_secs(1);

/// All directories together may be walked for one part of this many of the time.
const REST_FACTOR: u32 = 10;

/// After a large change, a directory rests only this many times as long as its last walk took.
const URGENT_REST_FACTOR: u32 = 4;

/// A person who asks gets no older figure than this, although a file that is moved leaves the free space as it is.
const EXACT_MAX_AGE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanPrecision {
    /// Only large changes count. An alert asks for this every few seconds.
    Rough,
    /// Every change counts. A person asks for this.
    Exact,
    /// The same, but only volumes are measured.
    ExactVolumes,
    /// All copies of volumes are measured, without a rest. An administrator's list of them asks for this.
    Copies,
}

impl ScanPrecision {
    fn covers(self, owner: &DirectoryOwner) -> bool {
        match self {
            ScanPrecision::Rough | ScanPrecision::Exact => true,
            ScanPrecision::ExactVolumes => owner.kind == "volume",
            ScanPrecision::Copies => !owner.volume.is_empty(),
        }
    }
}

/// Directories that are measured together.
#[derive(Clone, Debug)]
pub(super) struct ScanTarget {
    pub owner: DirectoryOwner,
    /// A directory that stands for their file system.
    pub root: PathBuf,
    pub directories: Vec<PathBuf>,
    /// The inode of a copy's directory when it was listed.
    inode: Option<u64>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct DirectoryOwner {
    pub kind: &'static str,
    /// Identifies the target, also when a volume becomes an old copy.
    pub id: String,
    /// The PV of a copy.
    pub volume: String,
    pub namespace: String,
    /// The PVC or the pod.
    pub name: String,
}

impl ScanTarget {
    pub fn new(kind: &'static str, id: &str, root: &Path, directories: Vec<PathBuf>) -> ScanTarget {
        let owner = DirectoryOwner { kind, id: id.to_owned(), ..DirectoryOwner::default() };
        ScanTarget { owner, root: root.to_owned(), directories, inode: None }
    }

    pub fn of_copy(owner: DirectoryOwner, root: &Path, directory: PathBuf) -> ScanTarget {
        ScanTarget { owner, root: root.to_owned(), inode: inode_of(&directory), directories: vec![directory] }
    }

    /// Whether a move or a restore has renamed the copy since it was listed. A walk then misses its files.
    fn is_renamed(&self) -> bool {
        self.inode.is_some() && self.directories.iter().any(|directory| inode_of(directory) != self.inode)
    }
}

fn inode_of(directory: &Path) -> Option<u64> {
    fs::symlink_metadata(directory).ok().map(|found| found.ino())
}

pub(super) struct ScanResult {
    /// The bytes of each target, unless it has never been measured.
    pub sizes: Vec<(ScanTarget, Option<u64>)>,
    /// Whether a size is missing, or from before a large change.
    pub is_outdated: bool,
}

#[derive(Default)]
pub(super) struct DiskScanner {
    state: Arc<Mutex<ScanState>>,
    /// Only one thread uses the disk, however long that takes.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl DiskScanner {
    /// Records the present state of the node's file systems.
    pub fn observe(&self, disks: impl Iterator<Item = DiskReading>) {
        let mut used = 0;
        let mut large_change = u64::MAX;
        for disk in disks {
            used += disk.capacity.saturating_sub(disk.available);
            large_change = large_change.min(default_floor(disk.capacity) / 2);
        }

        let meter = &mut lock(&self.state).meter;
        *meter = DiskMeter { used, churn: meter.churn.saturating_add(used.abs_diff(meter.used)), large_change };
    }

    /// Measures those of the listed targets that are due, and returns the sizes of all.
    pub async fn scan(
        &self,
        precision: ScanPrecision,
        list: impl FnOnce() -> io::Result<Vec<ScanTarget>> + Send + 'static,
    ) -> ScanResult {
        let state = self.state.clone();
        let work = async {
            let turn = self.turn.clone().lock_owned().await;
            let measure = move || {
                let _turn = turn;
                let targets = list().inspect_err(|error| tracing::debug!(%error, "failed to list the directories"));
                targets.is_ok_and(|targets| measure_due(&state, targets, precision))
            };
            task::blocking("disk usage", measure).await
        };
        let wait = if precision == ScanPrecision::Copies { COPIES_WAIT_MAX } else { WAIT_MAX };
        let is_current = matches!(tokio::time::timeout(wait, work).await, Ok(Ok(true)));

        let state = lock(&self.state);
        let size_of = |target: &ScanTarget| state.walks.get(&target.owner.id).map(|walk| walk.bytes);
        let sizes = state.targets.iter().map(|target| (target.clone(), size_of(target))).collect();
        ScanResult { sizes, is_outdated: !is_current }
    }

    /// Gives a copy the result of its last walk. That is its current size only if the walk began after `asked`.
    pub fn fill_in_size(&self, copy: &mut StoredCopy, asked: Instant) {
        let Some(walk) = lock(&self.state).walks.get(&copy.id).copied() else { return };

        let began = walk.ended - walk.took;
        if began >= asked {
            copy.n_bytes = Some(walk.bytes);
        } else {
            let age_seconds = u32::try_from(began.elapsed().as_secs()).unwrap_or(u32::MAX);
            copy.earlier_size = Some(EarlierSize { n_bytes: walk.bytes, age_seconds });
        }
    }
}

#[derive(Default)]
struct ScanState {
    meter: DiskMeter,
    targets: Vec<ScanTarget>,
    /// By the IDs of the targets.
    walks: BTreeMap<String, LastWalk>,
}

/// What the free space of all file systems of the node reveals.
#[derive(Clone, Copy, Debug, Default)]
struct DiskMeter {
    used: u64,
    /// The sum of all changes of `used`. It also grows when deleted images make room for a growing volume.
    churn: u64,
    /// The smallest change that could matter to an alert.
    large_change: u64,
}

#[derive(Clone, Copy, Debug)]
struct LastWalk {
    bytes: u64,
    /// The meter when the walk began.
    meter: DiskMeter,
    ended: Instant,
    took: Duration,
}

impl LastWalk {
    fn is_outdated(&self, meter: DiskMeter) -> bool {
        meter.used.abs_diff(self.meter.used) > meter.large_change
    }

    fn is_due(&self, precision: ScanPrecision, meter: DiskMeter, n_targets: u32, now: Instant) -> bool {
        let age = now.duration_since(self.ended);
        if self.is_outdated(meter) && precision != ScanPrecision::Copies {
            return age >= self.took * URGENT_REST_FACTOR;
        }

        let churn = meter.churn - self.meter.churn;
        let may_have_changed = match precision {
            ScanPrecision::Rough => churn > meter.large_change,
            ScanPrecision::Exact | ScanPrecision::ExactVolumes => churn > 0 || age >= EXACT_MAX_AGE,
            ScanPrecision::Copies => return true,
        };
        may_have_changed && age >= self.took * REST_FACTOR * n_targets
    }
}

/// Walks the targets that are due, the quickest first. Returns false if one that is outdated still has to rest.
fn measure_due(state: &Mutex<ScanState>, mut targets: Vec<ScanTarget>, precision: ScanPrecision) -> bool {
    let n_targets = u32::try_from(targets.len()).unwrap_or(u32::MAX);
    let walks = {
        let mut state = lock(state);
        let mut earlier = std::mem::take(&mut state.walks);
        state.walks = targets.iter().filter_map(|target| earlier.remove_entry(&target.owner.id)).collect_map();
        state.targets = targets.clone();
        state.walks.clone()
    };

    targets.retain(|target| precision.covers(&target.owner));

    // A directory that was never measured may take minutes, so those that are known to be quick come before it.
    targets.sort_by_key(|target| walks.get(&target.owner.id).map_or(COPIES_WAIT_MAX, |walk| walk.took));

    let mut is_current = true;
    for target in targets {
        let meter = lock(state).meter;
        let began = Instant::now();
        if let Some(walk) = walks.get(&target.owner.id)
            && !walk.is_due(precision, meter, n_targets, began)
        {
            is_current &= !walk.is_outdated(meter);
            continue;
        }

        let bytes = target.directories.iter().map(|directory| disk_usage::used(directory).bytes).sum();
        if target.is_renamed() {
            is_current = false;
            continue;
        }

        let ended = Instant::now();
        let walk = LastWalk { bytes, meter, ended, took: ended - began };
        tracing::debug!(kind = target.owner.kind, id = target.owner.id, bytes, took = ?walk.took, "measured a directory");
        lock(state).walks.insert(target.owner.id, walk);
    }
    is_current
}

#[cfg(test)]
mod tests {
    use super::{ScanPrecision::*, *};

    #[test]
    fn a_directory_is_walked_again_only_if_it_may_have_changed_and_has_rested() {
        let ended = Instant::now();
        let meter = |used, churn| DiskMeter { used, churn, large_change: 100 };
        let walk = LastWalk { bytes: 1, meter: meter(5000, 0), ended, took: Duration::from_secs(1) };
        let cases = [
            (Rough, meter(5000, 0), 86_400, false, "the disk is idle"),
            (Rough, meter(5050, 90), 86_400, false, "a small change does not matter to an alert"),
            (Rough, meter(5200, 200), 4, true, "a large change cuts the rest short"),
            (Rough, meter(4800, 200), 4, true, "so does a large deletion"),
            (Rough, meter(5200, 200), 3, false, "some rest remains"),
            (Rough, meter(5000, 400), 30, true, "one directory has grown while another has shrunk"),
            (Rough, meter(5000, 400), 29, false, "three directories share the time"),
            (Exact, meter(5001, 1), 30, true, "a person sees small changes"),
            (Exact, meter(5001, 1), 29, false, "asking often does not keep the disk busy"),
            (Exact, meter(5000, 0), 59, false, "nothing has changed"),
            (Exact, meter(5000, 0), 60, true, "a file may have been moved"),
            (Copies, meter(5000, 0), 0, true, "a list of copies wants current sizes"),
            (Copies, meter(5200, 200), 0, true, "also after a large change"),
        ];

        for (precision, meter, seconds, is_due, why) in cases {
            assert_eq!(walk.is_due(precision, meter, 3, ended + Duration::from_secs(seconds)), is_due, "{why}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_copy_that_is_not_measured_in_time_has_only_an_earlier_size() {
        let dir = tempfile::tempdir().unwrap();
        let mut target = ScanTarget::new("old-copy", "a", dir.path(), vec![dir.path().to_owned()]);
        target.owner.volume = "pv".to_owned();
        let scanner = DiskScanner::default();

        // Returns how many MiB the copy has now, and had earlier.
        let list = async || {
            let asked = Instant::now();
            let targets = vec![target.clone()];
            scanner.scan(Copies, || Ok(targets)).await;

            let mut copy = StoredCopy { id: "a".to_owned(), ..StoredCopy::default() };
            scanner.fill_in_size(&mut copy, asked);
            [copy.n_bytes, copy.earlier_size.map(|size| size.n_bytes)].map(|bytes| bytes.map(|bytes| bytes >> 20))
        };
        let add_mib = |name| fs::write(dir.path().join(name), vec![1; 1 << 20]).unwrap();

        add_mib("first");
        let long_walk = scanner.turn.lock().await;
        assert_eq!(list().await, [None, None]);
        drop(long_walk);
        assert_eq!(list().await, [Some(1), None]);

        add_mib("second");
        let long_walk = scanner.turn.lock().await;
        assert_eq!(list().await, [None, Some(1)]);
        drop(long_walk);
        assert_eq!(list().await, [Some(2), None]);
    }

    #[test]
    fn a_copy_that_is_replaced_before_its_walk_does_not_get_the_size_of_its_successor() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pv");
        fs::create_dir(&path).unwrap();
        let target = ScanTarget::of_copy(DirectoryOwner::default(), dir.path(), path.clone());
        fs::rename(&path, dir.path().join("old")).unwrap();
        fs::create_dir(&path).unwrap();

        let state = Mutex::default();
        assert!(!measure_due(&state, vec![target], Exact));
        assert!(lock(&state).walks.is_empty());
    }

    #[test]
    fn only_what_is_asked_for_is_measured_and_a_renamed_copy_keeps_its_size() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), vec![1; 64 << 10]).unwrap();
        let target = |kind, id| ScanTarget::new(kind, id, dir.path(), vec![dir.path().to_owned()]);
        let state = Mutex::default();
        let sizes = || lock::<ScanState>(&state).walks.iter().map(|(id, walk)| (id.clone(), walk.bytes)).collect();

        assert!(measure_due(&state, vec![target("volume", "a"), target("images", "")], ExactVolumes));
        let first: Vec<(String, u64)> = sizes();
        assert!(matches!(&first[..], [(id, bytes)] if id == "a" && *bytes >= 64 << 10), "{first:?}");

        fs::remove_file(dir.path().join("file")).unwrap();
        assert!(measure_due(&state, vec![target("old-copy", "a")], Rough));
        assert_eq!(sizes(), first, "the meter has not moved, so nothing is walked");

        assert!(measure_due(&state, Vec::new(), Rough));
        assert_eq!(sizes(), []);
    }
}
