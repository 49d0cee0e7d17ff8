//! `/var/lib/kubelet`, which the manifests of all drivers name.
//!
//! The nodes of a local cluster share a machine, so each keeps that directory elsewhere. Pods and drivers still know it
//! by its usual path: the node translates what they say.

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

pub const KUBELET_DIRECTORY: &str = "/var/lib/kubelet";

pub(crate) const PLUGINS_REGISTRY: &str = "plugins_registry";
pub(crate) const PODS: &str = "pods";

/// Where volumes are staged. It is there once a driver was.
pub(crate) const CSI_PLUGIN: &str = "plugins/kubernetes.io/csi";

/// Profiles are the machine's, whichever node reads them.
const OF_MACHINE: &str = "seccomp";

#[derive(Clone, Debug)]
pub struct KubeletDirectory(PathBuf);

impl KubeletDirectory {
    pub fn at(path: PathBuf) -> KubeletDirectory {
        KubeletDirectory(path)
    }

    pub fn join(&self, below: impl AsRef<Path>) -> PathBuf {
        self.0.join(below)
    }

    /// Makes the directories that drivers expect to find.
    pub fn create(&self) -> io::Result<()> {
        [PODS, "plugins", PLUGINS_REGISTRY].iter().try_for_each(|name| create_private(&self.join(name)))
    }

    /// Whether this node has ever had a driver.
    pub fn has_known_drivers(&self) -> bool {
        self.join(CSI_PLUGIN).exists()
    }

    /// Where a path that a pod names is on this machine; `None` if it is not in this directory.
    pub fn translate(&self, named: &Path) -> Option<PathBuf> {
        let below = named.strip_prefix(KUBELET_DIRECTORY).ok()?;
        (!below.starts_with(OF_MACHINE)).then(|| self.join(below))
    }
}

/// A path below the directory, as drivers know it.
pub(crate) fn for_driver(below: &Path) -> String {
    Path::new(KUBELET_DIRECTORY).join(below).to_string_lossy().into_owned()
}

/// The files of volumes are often open to all, for a container may run as any user. The machine's users stop here.
pub(crate) fn create_private(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o750).create(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_kubelets_directory_is_elsewhere() {
        let directory = KubeletDirectory::at("/lab/n1/kubelet".into());
        let translated = |path: &str| directory.translate(Path::new(path));
        assert_eq!(
            translated("/var/lib/kubelet/plugins/a/csi.sock"),
            Some("/lab/n1/kubelet/plugins/a/csi.sock".into())
        );
        assert_eq!(translated("/var/lib/kubelet/"), Some("/lab/n1/kubelet".into()));
        assert_eq!(["/var/lib/kubelets", "/var/lib", "/var/lib/kubelet/seccomp/a"].map(translated), [None, None, None]);
    }
}
