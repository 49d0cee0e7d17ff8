//! The facts about a node that do not change while its agent runs, and where its files are.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use copepod_api::Quantity;
use copepod_base::disk::DiskPolicy;
use copepod_interfaces::PodRef;
use copepod_pods::downward_api::DownwardApiValues;
use copepod_settings::NodeSettings;

use crate::{overflow::MemoryOverflow, pod_names::pod_directory_name};

pub struct NodeInfo {
    pub name: String,
    /// The domain of the cluster's DNS names.
    pub domain: String,
    /// The cgroup of its pods, below `copepod/`.
    pub cgroup: String,
    pub host_ips: Vec<String>,
    pub capacity: BTreeMap<String, Quantity>,
    pub allocatable: BTreeMap<String, Quantity>,
    /// The certificate of the cluster's CA.
    pub authority: String,
    pub data_dir: PathBuf,
    /// How full the file system of `data_dir` may get.
    pub disk_policy: DiskPolicy,
    /// For what must not be on a disk. It survives the agent, but not a reboot.
    pub memory_dir: PathBuf,
    /// The directory in which collectors look for container logs (`container_logs`).
    pub log_root: PathBuf,
    pub settings: Arc<NodeSettings>,
    /// Whether the node belongs to a simulated local cluster, and so runs no containers.
    pub is_simulated: bool,
}

impl NodeInfo {
    /// The directory of local volumes.
    pub fn storage_dir(&self) -> PathBuf {
        self.data_dir.join("storage")
    }

    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.overflow().locate(&relative_pod_dir(uid))
    }

    /// Returns the pod's directory on the disk. It does not exist if the pod has started on a full disk.
    pub fn pod_dir_on_disk(&self, uid: &str) -> PathBuf {
        self.data_dir.join(relative_pod_dir(uid))
    }

    /// Returns whether a container's writable layer or its pod's directory is in memory, because the disk was full.
    pub fn has_files_in_memory(&self, uid: &str, container_id: &str) -> bool {
        let in_memory = self.overflow().dir();
        in_memory.join(relative_pod_dir(uid)).exists() || in_memory.join("containers").join(container_id).exists()
    }

    /// Gives a new pod directories in memory if the disk is full. Call this before anything is written for the pod.
    pub fn place_pod(&self, pod: &PodRef) -> io::Result<()> {
        self.overflow().create_if_needed(&[relative_pod_dir(&pod.uid), relative_log_dir(pod)])
    }

    /// The directory of those of a pod's volumes that must not be on a disk.
    pub fn pod_memory(&self, uid: &str) -> PathBuf {
        self.memory_dir.join("pods").join(uid)
    }

    /// The directory of a pod's logs, or a link to the one in `/var/log/pods`. Both have this name (`container_logs`).
    pub fn log_dir(&self, pod: &PodRef) -> PathBuf {
        self.overflow().locate(&relative_log_dir(pod))
    }

    pub fn log_path(&self, pod: &PodRef, container: &str, attempt: u32) -> PathBuf {
        self.log_dir(pod).join(container).join(format!("{attempt}.log"))
    }

    pub fn facts(&self, pod_ips: &[String]) -> DownwardApiValues {
        DownwardApiValues {
            host_ips: self.host_ips.clone(),
            pod_ips: pod_ips.to_vec(),
            allocatable: self.allocatable.clone(),
        }
    }

    fn overflow(&self) -> MemoryOverflow {
        MemoryOverflow::new(&self.data_dir, &self.memory_dir)
    }
}

fn relative_pod_dir(uid: &str) -> PathBuf {
    Path::new("pods").join(uid)
}

fn relative_log_dir(pod: &PodRef) -> PathBuf {
    Path::new("logs").join(pod_directory_name("", pod))
}
