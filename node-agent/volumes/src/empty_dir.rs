//! `emptyDir`: a directory that exists as long as the pod, on disk or in memory.

use std::{collections::BTreeSet, path::Path};

use copepod_api::quantity::Quantity;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use nix::mount::{MsFlags, mount};

use crate::{
    VolumeError, directories,
    tmpfs::{ContainerTmpfs, size_limit},
};

/// The directory of these volumes, named as by kubelets.
pub(crate) const PLUGIN: &str = "kubernetes.io~empty-dir";

pub(crate) fn make(
    volume: &str,
    path: &Path,
    source: &EmptyDirVolumeSource,
    pod: &Pod,
    fs_group: Option<u32>,
) -> Result<(), VolumeError> {
    let io = |error| directories::io(volume, path, error);
    match source.medium.as_deref().unwrap_or_default() {
        "" => (),
        // Each start of its container mounts it, with its own owner and mode.
        "Memory" if ContainerTmpfs::of(pod, volume)?.is_some() => return Ok(()),
        "Memory" => {
            if !directories::is_mount(path).map_err(io)? {
                let options = memory_options(volume, source)?;
                let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
                mount(Some("tmpfs"), path, Some("tmpfs"), flags, Some(options.as_str())).map_err(|e| io(e.into()))?;
            }
        }
        other => {
            let invalid = |what: String| VolumeError::Invalid { volume: volume.into(), what };
            let size = page_size(other, pod).map_err(invalid)?;
            if !directories::is_mount(path).map_err(io)? {
                let (options, flags) = (format!("pagesize={size}"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV);
                let mounted = mount(Some("nodev"), path, Some("hugetlbfs"), flags, Some(options.as_str()));
                mounted.map_err(|error| io(error.into()))?;
            }
        }
    }
    directories::make_writable(path, fs_group).map_err(io)
}

/// The page size of a huge page volume in bytes: that of `HugePages-2Mi`, or the one that the pod's containers request.
fn page_size(medium: &str, pod: &Pod) -> Result<i64, String> {
    let unknown = || {
        let known = "omit it to use the disk, or use \"Memory\" or \"HugePages\"";
        format!("emptyDir.medium {medium:?} is not supported: {known}")
    };
    let size = match medium.strip_prefix("HugePages").ok_or_else(unknown)? {
        "" => {
            let spec = pod.spec.iter();
            let containers = spec.flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
            let asked = containers.filter_map(|container| container.resources.as_ref()?.limits.as_ref());
            let asked: BTreeSet<&str> =
                asked.flat_map(|limits| limits.keys()).filter_map(|name| name.strip_prefix("hugepages-")).collect();
            match asked.iter().collect::<Vec<_>>()[..] {
                [size] => (*size).to_owned(),
                _ => return Err("emptyDir.medium: specify the page size, such as \"HugePages-2Mi\"".into()),
            }
        }
        size => size.strip_prefix('-').ok_or_else(unknown)?.to_owned(),
    };
    Quantity::parse(&size).map(|size| size.value()).map_err(|error| format!("emptyDir.medium {medium:?}: {error}"))
}

/// The directory is sticky, as a tmpfs is by default, and so in Kubernetes and Docker.
fn memory_options(volume: &str, source: &EmptyDirVolumeSource) -> Result<String, VolumeError> {
    let Some(bytes) = size_limit(volume, source)? else { return Ok("mode=1777".into()) };
    Ok(format!("mode=1777,size={bytes}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_have_the_size_that_is_said_or_that_the_pod_asks_for() {
        let pod = |limits: serde_json::Value| {
            let containers = serde_json::json!([{"name": "c", "resources": {"limits": limits}}]);
            serde_json::from_value(serde_json::json!({"metadata": {}, "spec": {"containers": containers}})).unwrap()
        };
        let one = pod(serde_json::json!({"hugepages-1Gi": "2Gi", "memory": "1Gi"}));
        assert_eq!(page_size("HugePages-2Mi", &one), Ok(2 << 20));
        assert_eq!(page_size("HugePages", &one), Ok(1 << 30));
        assert!(page_size("HugePages", &pod(serde_json::json!({}))).unwrap_err().contains("specify the page size"));
        assert!(page_size("Disk", &one).unwrap_err().contains("is not supported"));
    }
}
