//! `/metrics/disks`: how full the file systems of the node are. The pages below it add what uses them.

mod scanner;

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use copepod_api::{
    MetricsPage,
    volume_copies::{CopyRole, StoredCopy},
};
use copepod_base::disk::{DiskPolicy, DiskReading};
use copepod_host::{NodeInfo, container_logs::retained};
use copepod_pod_workers::{PodView, PodWorkers};
use copepod_volume_manager::LocalVolumes;

pub use self::scanner::ScanPrecision;
use self::scanner::{DirectoryOwner, DiskScanner, ScanTarget};
use super::volume_stats::PendingStatfs;

/// Measures the disks of a node.
pub struct NodeDisks {
    layout: Arc<DiskLayout>,
    scanner: DiskScanner,
    pending: PendingStatfs,
}

/// The directory in which the agent keeps images, and how full its file system may get.
pub struct ImageStoreDisk {
    pub path: PathBuf,
    pub policy: DiskPolicy,
    /// The bytes that would have been available without the unused images, when the agent last checked.
    pub attainable: Arc<AtomicU64>,
}

impl NodeDisks {
    /// `images` is `None` with a CRI runtime. Only that runtime knows where images and the files of containers are.
    pub fn new(
        node: Arc<NodeInfo>,
        storage: Arc<LocalVolumes>,
        workers: Arc<PodWorkers>,
        images: Option<ImageStoreDisk>,
    ) -> NodeDisks {
        NodeDisks {
            layout: Arc::new(DiskLayout { node, storage, workers, images }),
            scanner: DiskScanner::default(),
            pending: PendingStatfs::default(),
        }
    }

    /// Adds the size, the free space and the marks of each file system. It walks no directory.
    pub(super) async fn write_space(&self, page: &mut MetricsPage) {
        write_file_systems(&self.read_file_systems().await, page);
    }

    /// Adds the same, and what uses the file systems.
    pub(super) async fn write_usage(&self, precision: ScanPrecision, page: &mut MetricsPage) {
        let file_systems = self.read_file_systems().await;
        let layout = self.layout.clone();
        let scan = self.scanner.scan(precision, move || layout.targets()).await;

        write_file_systems(&file_systems, page);
        let help = "1 if a directory is still to be measured after a large change, else 0.";
        page.single("copepod_node_directories_outdated", "gauge", help, u8::from(scan.is_outdated));

        page.family("copepod_node_directory_bytes", "gauge", "Disk space that a directory uses, or NaN if unknown.");
        for (target, bytes) in scan.sizes {
            let Some(file_system) = file_systems.iter().find(|it| it.roots.contains(&target.root)) else { continue };
            let DirectoryOwner { kind, id, volume, namespace, name } = &target.owner;
            let labels = [
                ("path", file_system.path.as_str()),
                ("kind", *kind),
                ("id", id.as_str()),
                ("volume", volume.as_str()),
                ("namespace", namespace.as_str()),
                ("name", name.as_str()),
            ];
            page.sample(&labels, bytes.map_or(f64::NAN, |bytes| bytes as f64));
        }
    }

    /// Fills in the sizes of copies. One that is not measured in time gets its earlier size, if there is one.
    pub(crate) async fn measure_copies(&self, copies: &mut [StoredCopy]) {
        let asked = Instant::now();
        let layout = self.layout.clone();
        self.scanner.scan(ScanPrecision::Copies, move || layout.targets()).await;

        for copy in copies {
            self.scanner.fill_in_size(copy, asked);
        }
    }

    /// Reads each file system once, and tells the scanner how much is used.
    async fn read_file_systems(&self) -> Vec<FileSystem> {
        let mut found: Vec<FileSystem> = Vec::new();

        for (root, policy) in self.layout.roots() {
            let path = root.display().to_string();
            let directory = root.clone();
            let Some(stat) = self.pending.in_time(path.clone(), || Some(directory)).await else { continue };
            let id = stat.filesystem_id();
            let reading = DiskReading::from(stat);
            let reserved = stat.blocks_free().saturating_sub(stat.blocks_available()) * stat.fragment_size();

            // Some file systems have no ID.
            match found.iter_mut().find(|it| it.id == id && (id != 0 || it.reading.capacity == reading.capacity)) {
                Some(known) => known.roots.push(root),
                None => {
                    found.push(FileSystem { path, roots: vec![root], id, reading, reserved, policy, attainable: 0 })
                }
            }
        }

        if let Some(images) = &self.layout.images
            && let Some(file_system) = found.iter_mut().find(|it| it.roots.contains(&images.path))
        {
            file_system.attainable = images.attainable.load(Ordering::Relaxed);
        }

        self.scanner.observe(found.iter().map(|it| it.reading));
        found
    }
}

struct FileSystem {
    /// The first of its roots.
    path: String,
    roots: Vec<PathBuf>,
    id: u64,
    reading: DiskReading,
    /// The free bytes that only root may use.
    reserved: u64,
    policy: DiskPolicy,
    /// `ImageStoreDisk::attainable`, or zero on a file system without images.
    attainable: u64,
}

impl FileSystem {
    /// Returns the mark of the alert. Unused images lower it, because the node deletes them when it needs their space.
    fn warn_bytes(&self) -> u64 {
        let marks = self.policy.marks(self.reading.capacity);
        if self.reading.available >= marks.warn {
            return marks.warn;
        }

        let removable = self.attainable.saturating_sub(self.reading.available);
        marks.warn.saturating_sub(removable).max(marks.refuse)
    }
}

fn write_file_systems(file_systems: &[FileSystem], page: &mut MetricsPage) {
    let mut write = |name: &str, help: &str, value: fn(&FileSystem) -> u64| {
        page.family(&format!("copepod_node_filesystem_{name}"), "gauge", help);
        for file_system in file_systems {
            page.sample(&[("path", file_system.path.as_str())], value(file_system));
        }
    };

    write("size_bytes", "Size of the file system of a directory of the agent.", |it| it.reading.capacity);
    write("avail_bytes", "Available bytes in that file system.", |it| it.reading.available);
    write("reserved_bytes", "Free bytes that only root may use.", |it| it.reserved);
    write("warn_bytes", "Available bytes below which an alert fires.", FileSystem::warn_bytes);
    write("refuse_bytes", "Available bytes below which pushes and copies are refused.", |it| {
        it.policy.marks(it.reading.capacity).refuse
    });
    write("floor_bytes", "Available bytes below which the node has DiskPressure.", |it| {
        it.policy.marks(it.reading.capacity).floor
    });

    page.family("copepod_node_filesystem_info", "gauge", "The ID of that file system, or 0 if it has none.");
    for file_system in file_systems {
        page.sample(&[("path", file_system.path.as_str()), ("id", &file_system.id.to_string())], 1);
    }
}

/// Knows where the node keeps what.
struct DiskLayout {
    node: Arc<NodeInfo>,
    storage: Arc<LocalVolumes>,
    workers: Arc<PodWorkers>,
    images: Option<ImageStoreDisk>,
}

impl DiskLayout {
    /// Returns the directories that may each be on a file system of their own.
    fn roots(&self) -> Vec<(PathBuf, DiskPolicy)> {
        let node = &self.node;
        let mut roots = vec![(node.data_dir.clone(), node.disk_policy), (node.storage_dir(), node.disk_policy)];

        roots.extend(self.images.iter().map(|images| (images.path.clone(), images.policy)));
        roots.push((node.log_root.clone(), DiskPolicy::default()));
        roots
    }

    /// Lists what is to be measured. It may block.
    fn targets(&self) -> io::Result<Vec<ScanTarget>> {
        let node = &self.node;
        let mut targets = self.copies()?;

        let current_logs = vec![node.log_root.join("pods"), node.log_root.join("copepod")];
        let kept_logs =
            vec![node.data_dir.join("logs"), retained::dir(&node.data_dir), copepod_request_logs::dir(&node.data_dir)];
        targets.push(ScanTarget::new("logs", "current", &node.log_root, current_logs));
        targets.push(ScanTarget::new("logs", "kept", &node.data_dir, kept_logs));

        if let Some(images) = &self.images {
            targets.push(ScanTarget::new("images", "", &images.path, vec![images.path.clone()]));
            targets.extend(self.workers.handles().iter().map(|handle| self.pod(&handle.view.borrow())));
        }
        Ok(targets)
    }

    fn copies(&self) -> io::Result<Vec<ScanTarget>> {
        let mut targets = Vec::new();

        for (path, copy) in self.storage.directories(&self.node.name)? {
            let kind = match copy.marker.role {
                CopyRole::Standby => "standby",
                role if role.is_set_aside() => "old-copy",
                _ => "volume",
            };
            let claim = copy.marker.claim.unwrap_or_default();
            let owner =
                DirectoryOwner { kind, id: copy.id, volume: copy.handle, namespace: claim.namespace, name: claim.name };
            targets.push(ScanTarget::of_copy(owner, &self.node.storage_dir(), path));
        }
        Ok(targets)
    }

    /// Returns what the containers of a pod write outside of persistent volumes.
    fn pod(&self, view: &PodView) -> ScanTarget {
        let pod_dir = self.node.pod_dir_on_disk(&view.pod.uid);
        let mut directories: Vec<PathBuf> =
            copepod_volumes::on_disk(&pod_dir, &view.spec).into_iter().map(|(_, path)| path).collect();
        for (container, run) in &view.runs {
            directories.push(self.node.data_dir.join("containers").join(&run.id).join("upper"));
            directories.push(copepod_volumes::declared_volumes_dir(&pod_dir, container));
        }

        let mut target = ScanTarget::new("pod", &view.pod.uid, &self.node.data_dir, directories);
        target.owner.namespace = view.pod.namespace.clone();
        target.owner.name = view.pod.name.clone();
        target
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_that_unused_images_take_causes_no_warning() {
        for (available, attainable, is_below) in
            [(150, 0, true), (150, 150, true), (150, 199, true), (150, 200, false), (39, 500, true), (200, 0, false)]
        {
            let reading = DiskReading { capacity: 1000, available, ..DiskReading::default() };
            let policy = DiskPolicy::default();
            let disk =
                FileSystem { path: String::new(), roots: Vec::new(), id: 0, reading, reserved: 0, policy, attainable };
            assert_eq!(available < disk.warn_bytes(), is_below, "{available} {attainable}");
        }
    }
}
