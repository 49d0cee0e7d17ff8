//! An `emptyDir` in memory that lasts for one run of its container, as a tmpfs of Docker does.

use std::{io, path::Path};

use copepod_api::{
    compose::lifecycle::{TMPFS_ANNOTATION_PREFIX, TmpfsOptions},
    quantity::Quantity,
};
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use nix::mount::{MsFlags, mount};

use crate::{VolumeError, directories};

/// The arguments for mounting such a volume.
pub struct ContainerTmpfs {
    flags: MsFlags,
    data: String,
}

impl ContainerTmpfs {
    /// Returns `None` unless the volume is an `emptyDir` in memory that has the annotation.
    pub fn of(pod: &Pod, volume: &str) -> Result<Option<ContainerTmpfs>, VolumeError> {
        let key = format!("{TMPFS_ANNOTATION_PREFIX}{volume}");
        let annotation = pod.metadata.annotations.as_ref().and_then(|all| all.get(&key));
        let declared = crate::volumes(pod).iter().find(|it| it.name == volume);
        let source = declared.and_then(|it| it.empty_dir.as_ref()).filter(|it| it.medium.as_deref() == Some("Memory"));
        let Some((annotation, source)) = annotation.zip(source) else { return Ok(None) };

        let options: TmpfsOptions = serde_json::from_str(annotation).map_err(|error| VolumeError::Invalid {
            volume: volume.into(),
            what: format!("the annotation {key} is invalid: {error}"),
        })?;
        let mut data = format!("mode={:o},uid={},gid={}", options.mode.unwrap_or(0o1777), options.uid, options.gid);
        if let Some(bytes) = size_limit(volume, source)? {
            data += &format!(",size={bytes}");
        } else if let Some(percent) = options.size_percent {
            data += &format!(",size={}%", percent.clamp(1, 100));
        }

        let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        flags.set(MsFlags::MS_NOEXEC, !options.exec);
        Ok(Some(ContainerTmpfs { flags, data }))
    }

    /// Mounts an empty tmpfs in place of the previous one.
    pub fn renew(&self, path: &Path) -> io::Result<()> {
        directories::unmount_below(path)?;
        Ok(mount(Some("tmpfs"), path, Some("tmpfs"), self.flags, Some(self.data.as_str()))?)
    }
}

/// Returns the `sizeLimit` in bytes. It is never zero, which means no limit for a tmpfs.
pub(crate) fn size_limit(volume: &str, source: &EmptyDirVolumeSource) -> Result<Option<i64>, VolumeError> {
    let Some(limit) = &source.size_limit else { return Ok(None) };
    let quantity = Quantity::parse(&limit.0).map_err(|what| VolumeError::Invalid {
        volume: volume.into(),
        what: format!("emptyDir.sizeLimit {:?}: {what}", limit.0),
    })?;
    Ok(Some(quantity.value().max(1)))
}
