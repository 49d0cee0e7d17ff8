//! The volumes that drivers have published on this node, and the calls that publish and unpublish them.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use copepod_api::{
    CollectMap,
    csi::{CsiVolumeId, ISCSI_DRIVER},
};
use copepod_base::{lock, task};
use copepod_volumes::FsGroup;
use tonic::Code;

use crate::{
    CsiCallError, CsiDriverClient, CsiDrivers, CsiPublication, KubeletDirectory,
    directory::{create_private, for_driver},
    driver::call,
    proto::{
        CapacityRange, NodeExpandVolumeRequest, NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse,
        NodePublishVolumeRequest, NodeRpcType, NodeStageVolumeRequest, NodeUnpublishVolumeRequest,
        NodeUnstageVolumeRequest, VolumeCapability,
    },
    record::{self, remove_entry},
};

type Texts = BTreeMap<String, String>;

/// What a driver is told when it publishes a volume.
#[derive(Default)]
pub struct PublishOptions {
    pub capability: VolumeCapability,
    pub read_only: bool,
    /// What the driver has answered when it attached the volume.
    pub attachment_metadata: Texts,
    /// The attributes of the volume.
    pub attributes: Texts,
    /// What only `NodePublishVolume` gets beside them: facts and tokens of the pod.
    pub pod_attributes: Texts,
    pub stage_secrets: Texts,
    pub publish_secrets: Texts,
    /// The group that the node gives the files to.
    pub fs_group: Option<FsGroup>,
}

pub struct CsiPublications {
    node: String,
    directory: KubeletDirectory,
    /// A directory that a reboot empties, with a file for each volume that is published.
    markers: PathBuf,
    volumes: Mutex<BTreeMap<CsiVolumeId, VolumeOnNode>>,
}

#[derive(Default)]
struct VolumeOnNode {
    records: Vec<CsiPublication>,
    /// Of these, the ones that their pods have left, and that wait for `NodeUnstageVolume` to succeed.
    lingering: Vec<CsiPublication>,
    /// Held during calls, for a driver takes one at a time for a volume.
    calls: Arc<tokio::sync::Mutex<StagingPaths>>,
}

/// What is certain of the staging paths of a volume. Any other path may be staged, wholly or in part.
type StagingPaths = BTreeMap<PathBuf, Staging>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Staging {
    Done,
    /// The driver has refused every attempt, so it has nothing to undo.
    Refused,
}

/// Why a volume is still in use on the node.
#[derive(Debug)]
pub enum UnpublishError {
    /// The pod has to stay.
    Published(String),
    /// The pod may go; `unstage_lingering` does the rest.
    Staged(String),
}

impl CsiPublications {
    /// Reads what earlier agents have recorded.
    pub fn open(node: &str, directory: KubeletDirectory, markers: PathBuf) -> CsiPublications {
        let mut volumes: BTreeMap<CsiVolumeId, VolumeOnNode> = BTreeMap::new();
        record::remove_unfinished(&directory);
        for record in record::read_all(&directory) {
            volumes.entry(record.id.clone()).or_default().records.push(record);
        }
        CsiPublications { node: node.to_owned(), directory, markers, volumes: Mutex::new(volumes) }
    }

    pub fn all(&self) -> Vec<CsiPublication> {
        lock(&self.volumes).values().flat_map(|volume| volume.records.clone()).collect()
    }

    pub fn of_pod(&self, uid: &str) -> Vec<CsiPublication> {
        let volumes = lock(&self.volumes);
        volumes.values().flat_map(|volume| &volume.records).filter(|record| record.pod_uid == uid).cloned().collect()
    }

    /// Where a volume is for its pod, on this machine.
    pub fn path(&self, record: &CsiPublication) -> PathBuf {
        self.directory.join(record.target())
    }

    fn marker(&self, record: &CsiPublication) -> PathBuf {
        self.markers.join(format!("{}_{}", record.pod_uid, record.id.attachment(&record.name).name()))
    }

    /// Whether `publish` has succeeded since the machine started.
    pub fn is_published(&self, record: &CsiPublication) -> bool {
        self.marker(record).exists()
    }

    /// Records that a volume is about to be published. From now on it is in use, until `unpublish` succeeds.
    pub async fn record(&self, record: &CsiPublication) -> Result<(), String> {
        // A pod may take up again what it has left. That must not be unstaged at this moment.
        let calls = self.calls(&record.id);
        let _alone = calls.lock().await;
        {
            let mut volumes = lock(&self.volumes);
            volumes.get_mut(&record.id).into_iter().for_each(|volume| volume.lingering.retain(|left| left != record));
            let mut all = volumes.values().flat_map(|volume| &volume.records);
            match all.find(|known| (&known.pod_uid, &known.name) == (&record.pod_uid, &record.name)) {
                Some(known) if known.id == record.id => (),
                Some(_) => {
                    return Err(format!("the pod has another CSI volume named {}; rename one of them", record.name));
                }
                None => volumes.entry(record.id.clone()).or_default().records.push(record.clone()),
            }
        }
        let (record, directory, node) = (record.clone(), self.directory.clone(), self.node.clone());
        blocking(move || record.write(&directory, &node)).await
    }

    fn calls(&self, id: &CsiVolumeId) -> Arc<tokio::sync::Mutex<StagingPaths>> {
        lock(&self.volumes).get(id).map(|volume| volume.calls.clone()).unwrap_or_default()
    }

    /// Stages and publishes a volume that is recorded. One that is published already is published again, for drivers
    /// that renew what is in it.
    pub async fn publish(
        &self,
        driver: &CsiDriverClient,
        record: &CsiPublication,
        options: PublishOptions,
    ) -> Result<(), String> {
        let calls = self.calls(&record.id);
        let mut staged = calls.lock().await;
        let (is_again, staging) = (self.is_published(record), staging(driver, record));
        if let Some(staging) = staging.as_ref().filter(|path| !is_again && staged.get(*path) != Some(&Staging::Done)) {
            let is_new = create_mount_point(&self.directory.join(staging))?;
            let is_untouched = staged.remove(staging) == Some(Staging::Refused) || is_new;
            let request = NodeStageVolumeRequest {
                volume_id: record.id.handle.clone(),
                publish_context: options.attachment_metadata.clone(),
                staging_target_path: for_driver(staging),
                volume_capability: Some(options.capability.clone()),
                secrets: options.stage_secrets,
                volume_context: options.attributes.clone(),
            };
            if let Err(error) = call("NodeStageVolume", driver.client().node_stage_volume(request)).await {
                // The built-in driver may have logged in before it fails.
                if is_untouched && error.is_final() && driver.name != ISCSI_DRIVER {
                    staged.insert(staging.clone(), Staging::Refused);
                }
                return Err(error.to_string());
            }
            staged.insert(staging.clone(), Staging::Done);
        }
        let path = self.path(record);
        path.parent().map(create_mount_point).transpose()?;
        let request = NodePublishVolumeRequest {
            volume_id: record.id.handle.clone(),
            publish_context: options.attachment_metadata,
            staging_target_path: staging.as_deref().map(for_driver).unwrap_or_default(),
            target_path: for_driver(&record.target()),
            volume_capability: Some(options.capability),
            readonly: options.read_only,
            secrets: options.publish_secrets,
            volume_context: options.attributes.into_iter().chain(options.pod_attributes).collect_map(),
        };
        if let Err(error) = call("NodePublishVolume", driver.client().node_publish_volume(request)).await {
            // A driver that has restarted may have lost what it had staged.
            staged.clear();
            return Err(error.to_string());
        }
        if is_again {
            return Ok(());
        }
        let (markers, marker) = (self.markers.clone(), self.marker(record));
        blocking(move || {
            fs::symlink_metadata(&path).map_err(|error| {
                let hint = "the driver's pod must mount /var/lib/kubelet/pods with mountPropagation: Bidirectional";
                io::Error::other(format!(
                    "the driver did not publish the volume at {} ({error}): {hint}",
                    path.display()
                ))
            })?;
            options.fs_group.map_or(Ok(()), |group| copepod_volumes::change_group(&path, group))?;
            create_private(&markers).and_then(|()| fs::write(marker, ""))
        })
        .await
    }

    /// Undoes `record` and as much of `publish` as has happened.
    pub async fn unpublish(&self, drivers: &CsiDrivers, record: &CsiPublication) -> Result<(), UnpublishError> {
        use UnpublishError::{Published, Staged};
        let driver = drivers.get(&record.id.driver).map_err(Published)?;
        let calls = self.calls(&record.id);
        let mut staged = calls.lock().await;
        remove_entry(&self.marker(record)).map_err(|error| Published(error.to_string()))?;
        let request = NodeUnpublishVolumeRequest {
            volume_id: record.id.handle.clone(),
            target_path: for_driver(&record.target()),
        };
        undone(call("NodeUnpublishVolume", driver.client().node_unpublish_volume(request)).await).map_err(Published)?;
        self.remove_mount_point(&record.target(), record.is_block).map_err(Published)?;
        self.unstage(&driver, record, &mut staged).await.map_err(|why| {
            // Only its pod keeps an iSCSI disk without an attachment from the next node.
            if driver.name == ISCSI_DRIVER && !record.is_attached {
                return Published(why);
            }
            let mut volumes = lock(&self.volumes);
            if let Some(volume) = volumes.get_mut(&record.id).filter(|volume| !volume.lingering.contains(record)) {
                volume.lingering.push(record.clone());
            }
            Staged(why)
        })
    }

    /// Tries again to unstage what pods have left. Returns why some of it is still there.
    pub async fn unstage_lingering(&self, drivers: &CsiDrivers) -> Result<(), String> {
        let lingering: Vec<_> = lock(&self.volumes).values().flat_map(|volume| volume.lingering.clone()).collect();
        let mut outcome = Ok(());
        for record in &lingering {
            let calls = self.calls(&record.id);
            let mut staged = calls.lock().await;
            if lock(&self.volumes).get(&record.id).is_some_and(|volume| volume.lingering.contains(record)) {
                let unstaged = async { self.unstage(&*drivers.get(&record.id.driver)?, record, &mut staged).await };
                outcome = unstaged.await.and(outcome);
            }
        }
        outcome
    }

    /// Forgets a volume that is not published, and unstages it unless another pod has it.
    async fn unstage(
        &self,
        driver: &CsiDriverClient,
        record: &CsiPublication,
        staged: &mut StagingPaths,
    ) -> Result<(), String> {
        let shares_staging = |other: &CsiPublication| other != record && other.staging() == record.staging();
        let is_last =
            || lock(&self.volumes).get(&record.id).is_none_or(|volume| !volume.records.iter().any(shares_staging));
        if let Some(staging) = staging(driver, record).filter(|_| is_last()) {
            if staged.remove(&staging) != Some(Staging::Refused) {
                let (volume_id, staging_target_path) = (record.id.handle.clone(), for_driver(&staging));
                let request = NodeUnstageVolumeRequest { volume_id, staging_target_path };
                undone(call("NodeUnstageVolume", driver.client().node_unstage_volume(request)).await)?;
            }
            self.remove_mount_point(&staging, !record.is_block)?;
        }
        record.remove(&self.directory).map_err(text)?;
        lock(&self.volumes).retain(|_, volume| {
            volume.records.retain(|other| other != record);
            volume.lingering.retain(|other| other != record);
            !volume.records.is_empty()
        });
        Ok(())
    }

    /// Fails while something is mounted there. `with_parent`: that is there for this volume alone.
    fn remove_mount_point(&self, below: &Path, with_parent: bool) -> Result<(), String> {
        let path = self.directory.join(below);
        remove_entry(&path).map_err(|error| format!("the driver did not clean up the target path: {error}"))?;
        let _ = path.parent().filter(|_| with_parent).map(fs::remove_dir);
        Ok(())
    }

    /// Has the driver grow what is in a published volume to this size.
    pub async fn expand(
        &self,
        driver: &CsiDriverClient,
        record: &CsiPublication,
        (capability, secrets): (VolumeCapability, Texts),
        required_bytes: i64,
    ) -> Result<(), CsiCallError> {
        let calls = self.calls(&record.id);
        let _alone = calls.lock().await;
        let request = NodeExpandVolumeRequest {
            volume_id: record.id.handle.clone(),
            volume_path: for_driver(&record.target()),
            capacity_range: Some(CapacityRange { required_bytes }),
            staging_target_path: staging(driver, record).as_deref().map(for_driver).unwrap_or_default(),
            volume_capability: Some(capability),
            secrets,
        };
        call("NodeExpandVolume", driver.client().node_expand_volume(request)).await.map(drop)
    }

    /// How full and how healthy a published volume is.
    pub async fn stats(
        &self,
        driver: &CsiDriverClient,
        record: &CsiPublication,
    ) -> Result<NodeGetVolumeStatsResponse, CsiCallError> {
        let request = NodeGetVolumeStatsRequest {
            volume_id: record.id.handle.clone(),
            volume_path: for_driver(&record.target()),
            staging_target_path: staging(driver, record).as_deref().map(for_driver).unwrap_or_default(),
        };
        call("NodeGetVolumeStats", driver.client().node_get_volume_stats(request)).await
    }
}

fn staging(driver: &CsiDriverClient, record: &CsiPublication) -> Option<PathBuf> {
    record.staging().filter(|_| driver.can(NodeRpcType::StageUnstageVolume))
}

/// Returns whether it is new. One that is there is not looked at: it may be a mount whose server does not answer, which
/// the driver has to mend.
fn create_mount_point(path: &Path) -> Result<bool, String> {
    let parent = path.parent().map_or(Ok(()), create_private);
    match parent.and_then(|()| fs::DirBuilder::new().mode(0o750).create(path)) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

/// Of a volume that was deleted meanwhile, the driver has nothing left to undo.
fn undone<T>(answer: Result<T, CsiCallError>) -> Result<(), String> {
    match answer {
        Err(error) if error.code != Code::NotFound => Err(error.to_string()),
        _ => Ok(()),
    }
}

async fn blocking(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> Result<(), String> {
    task::blocking("CSI publication", work).await.map_err(text)?.map_err(text)
}

fn text(error: impl ToString) -> String {
    error.to_string()
}
