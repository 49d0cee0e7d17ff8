//! Shows the volumes that need no driver where a kubelet has them, for backup tools such as Velero:
//!
//! ```text
//! /var/lib/kubelet/pods/<uid>/volumes/<plugin>/<volume>[/mount]
//! ```
//! Each is a second mount of a directory that is elsewhere, and no container depends on it. Nothing here is ever removed
//! recursively: a mount that cannot be undone fails the removal, and its files stay.

use std::{
    fs, io,
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
    sync::{PoisonError, RwLock},
};

use nix::{
    errno::Errno,
    fcntl::{OFlag, open},
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::stat::Mode,
};

use crate::directory::{KubeletDirectory, PODS, create_private};

/// An empty file that tells this node's pods from those of a kubelet on the same machine.
const MARKER: &str = "copepod";

const EMPTY_DIR: &str = "kubernetes.io~empty-dir";
const LOCAL: &str = "kubernetes.io~local-volume";
const NFS: &str = "kubernetes.io~nfs";
const PLUGINS: [&str; 3] = [EMPTY_DIR, LOCAL, NFS];

/// Tools look in this subdirectory if the PersistentVolume has `spec.csi`.
const CSI_MOUNT: &str = "mount";

/// Held for reading while views change, and for writing while they are copied.
static VIEWS: RwLock<()> = RwLock::new(());

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeViewKind {
    EmptyDir,
    Local,
    /// Of the StorageClass `local`.
    LocalWithCsiSource,
    Nfs,
}

#[derive(Clone, Debug)]
pub struct VolumeView {
    pub kind: VolumeViewKind,
    /// That of the PersistentVolume, if there is one.
    pub name: String,
    pub files: PathBuf,
}

impl VolumeView {
    fn place(&self, pod: &Path) -> PathBuf {
        let below = |plugin| pod.join("volumes").join(plugin).join(&self.name);
        match self.kind {
            VolumeViewKind::EmptyDir => below(EMPTY_DIR),
            VolumeViewKind::Local => below(LOCAL),
            VolumeViewKind::LocalWithCsiSource => below(LOCAL).join(CSI_MOUNT),
            VolumeViewKind::Nfs => below(NFS),
        }
    }

    /// A raw block device has nothing to show.
    fn is_shown_at(&self, place: &Path) -> io::Result<bool> {
        if self.kind == VolumeViewKind::Nfs {
            // Its server may not answer.
            return copepod_volumes::is_mount(place);
        }
        let files = fs::metadata(&self.files)?;
        let is_same = |shown: fs::Metadata| (shown.dev(), shown.ino()) == (files.dev(), files.ino());
        Ok(!files.is_dir() || fs::metadata(place).is_ok_and(is_same))
    }
}

impl KubeletDirectory {
    /// Can be called again. A pod without views gets its directory too, as Velero refuses a node that lacks one.
    pub fn show_pod(&self, uid: &str, views: &[VolumeView]) -> io::Result<()> {
        let _changing = VIEWS.read().unwrap_or_else(PoisonError::into_inner);
        let pod = self.join(PODS).join(uid);
        if !pod.join(MARKER).exists() {
            create_private(&pod)?;
            fs::write(pod.join(MARKER), "")?;
        }
        let is_plain = |name: &str| !name.is_empty() && !name.starts_with('.') && !name.contains('/');
        for view in views.iter().filter(|view| is_plain(&view.name)) {
            let place = view.place(&pod);
            if view.is_shown_at(&place)? {
                continue;
            }
            // A restore may have put another directory in the place of the one that is shown.
            unmount(&place)?;
            create_private(&place)?;
            let none = None::<&str>;
            mount(Some(&view.files), &place, none, MsFlags::MS_BIND, none)?;
            // Otherwise unmounting it would also unmount what the machine has mounted inside the volume.
            mount(none, &place, none, MsFlags::MS_SLAVE, none)?;
        }
        Ok(())
    }

    /// Undoes `show_pod`. Volumes of drivers stay.
    pub fn hide_pod(&self, uid: &str) -> io::Result<()> {
        let _changing = VIEWS.read().unwrap_or_else(PoisonError::into_inner);
        let pod = self.join(PODS).join(uid);
        if !pod.join(MARKER).exists() {
            return Ok(());
        }
        for plugin in PLUGINS.map(|plugin| pod.join("volumes").join(plugin)) {
            for place in entries(&plugin) {
                // Only after this is `mount` below it no file of the volume.
                unmount(&place)?;
                unmount(&place.join(CSI_MOUNT))?;
                remove_place(&place.join(CSI_MOUNT))?;
                remove_place(&place)?;
            }
            remove_place(&plugin)?;
        }
        let _ = fs::remove_dir(pod.join("volumes"));
        fs::remove_file(pod.join(MARKER))?;
        let _ = fs::remove_dir(pod);
        Ok(())
    }

    /// Lets mounts here propagate between the machine and containers, those of drivers too. With systemd they do anyway.
    pub fn share_mounts(&self) -> io::Result<()> {
        let _alone = VIEWS.write().unwrap_or_else(PoisonError::into_inner);
        let root = self.join("").canonicalize()?;
        let mounts = copepod_volumes::mounts_below(&root)?;
        if mounts.contains(&root) {
            return copepod_volumes::make_shared(&root);
        }
        let is_view = |mount: &&PathBuf| {
            let plugin = mount.strip_prefix(&root).ok().and_then(|below| below.iter().nth(3));
            let pod = mount.ancestors().find(|pod| pod.parent() == Some(&root.join(PODS)));
            plugin.is_some_and(|plugin| PLUGINS.iter().any(|own| plugin == *own))
                && pod.is_some_and(|pod| pod.join(MARKER).exists())
        };
        let hold = |mount: &PathBuf| open(mount, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
        let views = mounts.iter().filter(is_view).map(hold).collect::<Result<Vec<_>, _>>()?;
        copepod_volumes::make_shared(&root)?;
        // The directory has become a mount with copies of the views. No path leads to the originals any more.
        if copepod_volumes::is_mount(&root)? {
            for view in views {
                umount2(format!("/proc/self/fd/{}", view.as_raw_fd()).as_str(), MntFlags::MNT_DETACH)?;
            }
        }
        Ok(())
    }

    /// The uids of the pods that are shown.
    pub(crate) fn shown_pods(&self) -> Vec<String> {
        let own = entries(&self.join(PODS)).into_iter().filter(|pod| pod.join(MARKER).exists());
        own.filter_map(|pod| Some(pod.file_name()?.to_str()?.to_owned())).collect()
    }
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Returns when nothing is mounted there.
fn unmount(place: &Path) -> io::Result<()> {
    loop {
        match umount2(place, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) => (),
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// What a tool has written beside a volume stays, and keeps no pod from ending.
fn remove_place(place: &Path) -> io::Result<()> {
    use io::ErrorKind::{DirectoryNotEmpty, NotADirectory, NotFound};
    match fs::remove_dir(place) {
        Err(error) if !matches!(error.kind(), NotFound | DirectoryNotEmpty | NotADirectory) => {
            Err(io::Error::new(error.kind(), format!("{}: {error}", place.display())))
        }
        _ => Ok(()),
    }
}
