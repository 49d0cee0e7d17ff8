//! The record of a volume that a driver was asked to publish for a pod, and the paths that follow from it.
//!
//! It is the file `vol_data.json` beside the mount, where a kubelet has its own, and other programs read it.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use copepod_api::csi::CsiVolumeId;
use copepod_base::{AtomicFile, Durability};
use serde::{Deserialize, Serialize};

use crate::{
    KubeletDirectory,
    directory::{CSI_PLUGIN, PLUGINS_REGISTRY, PODS, create_private},
};

const VOLUMES: &str = "volumes/kubernetes.io~csi";
const RECORD: &str = "vol_data.json";
const UNFINISHED_RECORD: &str = "vol_data.json.new";

/// The version of the record. Those of a kubelet have none, and are left alone.
const VERSION: &str = "1";

/// One volume for one pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsiPublication {
    pub pod_uid: String,
    /// The name of the PersistentVolume, or that of an inline volume in its pod.
    pub name: String,
    pub id: CsiVolumeId,
    pub is_inline: bool,
    pub is_block: bool,
    /// It has a VolumeAttachment, which must stay while this record does.
    pub is_attached: bool,
}

/// All values are texts, since programs read it into a map of texts.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RecordFile {
    copepod_version: String,
    #[serde(rename = "specVolID")]
    name: String,
    driver_name: String,
    volume_handle: String,
    node_name: String,
    /// Empty if there is none.
    #[serde(rename = "attachmentID")]
    attachment: String,
    volume_lifecycle_mode: String,
    volume_mode: String,
}

impl CsiPublication {
    fn home(&self) -> PathBuf {
        [PODS, &self.pod_uid, VOLUMES, &self.name].iter().collect()
    }

    /// Where the driver puts the volume for this pod, below the kubelet's directory. The driver makes the last part.
    pub fn target(&self) -> PathBuf {
        match self.is_block {
            true => [CSI_PLUGIN, "volumeDevices/publish", &self.name, &self.pod_uid].iter().collect(),
            false => self.home().join("mount"),
        }
    }

    /// Where the driver puts the volume once for all pods. Inline volumes are not staged.
    pub(crate) fn staging(&self) -> Option<PathBuf> {
        (!self.is_inline).then(|| match self.is_block {
            true => [CSI_PLUGIN, "volumeDevices/staging", &self.name].iter().collect(),
            false => [CSI_PLUGIN, &self.id.driver, &self.id.handle_digest(), "globalmount"].iter().collect(),
        })
    }

    /// Writes the record durably: after a loss of power, drivers still have things to undo.
    pub(crate) fn write(&self, directory: &KubeletDirectory, node: &str) -> io::Result<()> {
        let attachment = self.is_attached.then(|| self.id.attachment(node).name().to_owned());
        let file = RecordFile {
            copepod_version: VERSION.to_owned(),
            name: self.name.clone(),
            driver_name: self.id.driver.clone(),
            volume_handle: self.id.handle.clone(),
            node_name: node.to_owned(),
            attachment: attachment.unwrap_or_default(),
            volume_lifecycle_mode: if self.is_inline { "Ephemeral" } else { "Persistent" }.to_owned(),
            volume_mode: if self.is_block { "Block" } else { "Filesystem" }.to_owned(),
        };
        let home = directory.join(self.home());
        create_private(&directory.join(CSI_PLUGIN))?;
        create_private(&home)?;
        let mut unfinished = AtomicFile::create(&home.join(RECORD), 0o644)?;
        unfinished.write_all(&serde_json::to_vec(&file)?)?;
        unfinished.commit(Durability::PowerCuts)
    }

    /// Removes the record, and the directories that were there for it alone.
    pub(crate) fn remove(&self, directory: &KubeletDirectory) -> io::Result<()> {
        let home = directory.join(self.home());
        remove_entry(&home.join(RECORD))?;
        // Drivers keep files of their own there, too.
        let _ = home.ancestors().take(4).try_for_each(fs::remove_dir);
        Ok(())
    }
}

/// The directories of a node's volumes, each with the uid of its pod.
fn homes(directory: &KubeletDirectory) -> impl Iterator<Item = (PathBuf, String)> {
    let entries = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten();
    entries(directory.join(PODS)).flat_map(move |pod| {
        let pod_uid = pod.file_name().to_string_lossy().into_owned();
        entries(pod.path().join(VOLUMES)).map(move |volume| (volume.path(), pod_uid.clone()))
    })
}

/// Removes what an agent was writing when it ended. No driver was called for that.
pub(crate) fn remove_unfinished(directory: &KubeletDirectory) {
    for (home, _) in homes(directory).filter(|(home, _)| fs::remove_file(home.join(UNFINISHED_RECORD)).is_ok()) {
        let _ = home.ancestors().take(4).try_for_each(fs::remove_dir);
    }
}

/// The records of a node.
pub(crate) fn read_all(directory: &KubeletDirectory) -> Vec<CsiPublication> {
    homes(directory).filter_map(|(home, pod_uid)| read(&home, &pod_uid)).collect()
}

fn read(home: &Path, pod_uid: &str) -> Option<CsiPublication> {
    let file: RecordFile = serde_json::from_slice(&fs::read(home.join(RECORD)).ok()?).ok()?;
    (file.copepod_version == VERSION).then(|| CsiPublication {
        pod_uid: pod_uid.to_owned(),
        name: file.name,
        id: CsiVolumeId { driver: file.driver_name, handle: file.volume_handle },
        is_inline: file.volume_lifecycle_mode == "Ephemeral",
        is_block: file.volume_mode == "Block",
        is_attached: !file.attachment.is_empty(),
    })
}

/// Removes a file or an empty directory, if it is there. Where a driver has left something mounted or written, this
/// fails: the node never removes what is in a volume.
pub(crate) fn remove_entry(path: &Path) -> io::Result<()> {
    let removed = fs::remove_dir(path).or_else(|error| match error.kind() {
        io::ErrorKind::NotADirectory => fs::remove_file(path),
        _ => Err(error),
    });
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}

impl KubeletDirectory {
    /// For a node that is taken away, with its drivers: unmounts its volumes, and removes what is empty then. Files of
    /// drivers stay, and so does all of a kubelet on the same machine.
    pub fn tear_down(&self) -> io::Result<()> {
        self.shown_pods().iter().try_for_each(|uid| self.hide_pod(uid))?;
        for record in read_all(self) {
            for below in [record.target()].into_iter().chain(record.staging()) {
                let path = self.join(below);
                // A driver may have published a link, and what is mounted behind that is not ours.
                if fs::read_link(&path).is_err() {
                    copepod_volumes::unmount_below(&path)?;
                }
                let _ = remove_entry(&path);
            }
            record.remove(self)?;
            let _ = record.staging().and_then(|below| Some(fs::remove_dir(self.join(below.parent()?))));
        }
        let drivers = fs::read_dir(self.join(CSI_PLUGIN)).into_iter().flatten().flatten();
        drivers.for_each(|driver| drop(fs::remove_dir(driver.path())));
        for below in [PODS, PLUGINS_REGISTRY, CSI_PLUGIN, "plugins/kubernetes.io", "plugins"] {
            let _ = fs::remove_dir(self.join(below));
        }
        Ok(())
    }
}
