//! The root file systems of containers: overlays on the layers of images.
//!
//! ```text
//! <containers>/<container id>/rootfs    the mount
//!                             upper     what the container wrote
//!                             work      overlayfs' own
//! ```
//! Mounts outlive the agent, so nothing is kept in memory: the kernel is asked whether a container's root is mounted.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions, Permissions},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    },
    path::{Path, PathBuf},
};

use nix::{
    errno::Errno,
    fcntl::OFlag,
    mount::{MntFlags, MsFlags, mount, umount2},
};

use crate::{
    Digest, ImageError, Layer, Store,
    layer::{implied_directories, remove_tree},
    store::{
        garbage_collection::{Lease, this_boot},
        layers::unpack_once,
        spare_leases,
    },
};

mod idmapped;

/// The kernel accepts one page of mount options, with a zero at its end.
const OPTIONS_BYTES_MAX: usize = 4095;

/// The user ids of a root for a pod with a user namespace. On disk, files belong to the image's own ids; the mount
/// shows them with the pod's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RootfsIdMapping {
    /// The id on the machine that is root in the pod.
    pub first: u32,
    /// The pod's user namespace.
    pub namespace: PathBuf,
}

/// The root file systems of one agent's containers.
#[derive(Clone, Debug)]
pub struct Snapshotter {
    store: Store,
    dir: PathBuf,
}

impl Snapshotter {
    /// `containers_dir` must belong to this agent alone, and its file system must support an overlay's upper directory.
    pub fn new(store: Store, containers_dir: impl Into<PathBuf>) -> Result<Snapshotter, ImageError> {
        let dir = containers_dir.into();
        let dir = std::path::absolute(&dir).map_err(ImageError::io(dir.display().to_string()))?;
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)
            .map_err(ImageError::io(dir.display().to_string()))?;
        spare_leases::refill(&store);
        Ok(Snapshotter { store, dir })
    }

    pub fn is_mounted(&self, container_id: &str) -> Result<bool, ImageError> {
        is_mount_point(&self.container_dir(container_id)?.join("rootfs"))
    }

    /// Mounts the image with this manifest for a container, and returns the mount's path. If the container's root is
    /// mounted already, it stays, with everything that was written there.
    ///
    /// `below` is a directory under the lowest layer, for what every container needs. Creating a directory in a mounted
    /// root costs some ten writes to the disk, so it is better there already.
    pub fn rootfs(&self, manifest: &Digest, container_id: &str, below: Option<&Path>) -> Result<PathBuf, ImageError> {
        self.rootfs_of(manifest, container_id, below, None)
    }

    /// As [`Snapshotter::rootfs`], for a container with a user namespace.
    pub fn rootfs_of(
        &self,
        manifest: &Digest,
        container_id: &str,
        below: Option<&Path>,
        users: Option<&RootfsIdMapping>,
    ) -> Result<PathBuf, ImageError> {
        let dir = self.container_dir(container_id)?;
        let rootfs = dir.join("rootfs");
        if is_mount_point(&rootfs)? {
            return Ok(rootfs);
        }
        let _shared = self.store.lock_shared()?;
        let image = self.store.complete_image(manifest)?.ok_or_else(|| {
            ImageError::Missing(format!("the image {manifest} of container {container_id} is no longer on this node"))
        })?;
        image.layers.iter().try_for_each(|layer| unpack_once(&self.store, layer))?;

        // Remains of a crash of the machine: no process uses them any more.
        remove_tree(&dir)?;
        for name in ["", "rootfs", "upper", "work"] {
            let path = dir.join(name);
            fs::DirBuilder::new().mode(0o700).create(&path).map_err(ImageError::io(path.display().to_string()))?;
        }
        let layers = distinct(&image.layers);
        let lease = Lease {
            container: dir.clone(),
            layers: layers.clone(),
            manifest: Some(image.manifest.clone()),
            boot: this_boot()?,
        };
        lease.write(&self.store)?;
        // Owner and mode of `/` come from the image, not from the directory that was created here.
        let layers: Vec<PathBuf> = layers.iter().map(|diff_id| self.store.layer_dir(diff_id)).collect();
        let mut lower: Vec<PathBuf> = layers.iter().map(|layer| layer.join("diff")).collect();
        match lower.first() {
            Some(top) => copy_root_attributes(top, &dir.join("upper"), users)?,
            None => fs::set_permissions(dir.join("upper"), Permissions::from_mode(0o755))
                .map_err(ImageError::io(dir.display().to_string()))?,
        }
        lower.extend(below.map(Path::to_owned));
        let mounted = match users {
            None => mount_overlay(&lower, &dir),
            Some(users) => idmapped::mount_overlay(&lower, &dir, users),
        };
        mounted.map_err(ImageError::io(format!("mounting the root file system of container {container_id}")))?;
        if let Err(error) = implied_directories::restore_attributes(&layers, &rootfs, |id| mapped_id(id, users)) {
            // A mounted root counts as complete.
            self.release(container_id)?;
            return Err(ImageError::io(format!("the directories of container {container_id}"))(error));
        }
        Ok(rootfs)
    }

    /// Unmounts a container's root and deletes everything that it wrote. It is no error if there is none.
    pub fn release(&self, container_id: &str) -> Result<(), ImageError> {
        let dir = self.container_dir(container_id)?;
        let rootfs = dir.join("rootfs");
        // Detached, because a process that is just ending may still use it. The mount lives until the last user closes
        // it.
        while is_mount_point(&rootfs)? {
            umount2(&rootfs, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)
                .map_err(ImageError::io(format!("unmounting {}", rootfs.display())))?;
        }
        // Without recursion first: if something is still mounted there, against all expectation, its content must not
        // be deleted.
        match fs::remove_dir(&rootfs) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(ImageError::io(rootfs.display().to_string())(error));
            }
            _ => (),
        }
        remove_tree(&dir)?;
        if let Some(manifest) = Lease::of(&self.store, &dir)?.and_then(|lease| lease.manifest) {
            self.store.note_use(&manifest);
        }
        Lease::remove(&self.store, &dir)
    }

    /// Releases the roots that were mounted before the machine last booted: no container can use them. Whether
    /// something is mounted is no criterion, since an agent may come back in a mount namespace that does not show its
    /// containers' mounts. Returns the manifests of their images.
    pub fn clean(&self) -> Result<BTreeSet<Digest>, ImageError> {
        let mut manifests = BTreeSet::new();
        let boot = this_boot()?;
        for container in self.list()? {
            // Anything that is no container id was not created here.
            let Ok(dir) = self.container_dir(&container) else { continue };
            let lease = Lease::of(&self.store, &dir)?;
            if lease.as_ref().is_none_or(|lease| lease.boot != boot) {
                manifests.extend(lease.and_then(|lease| lease.manifest));
                self.release(&container)?;
            }
        }
        Ok(manifests)
    }

    /// The containers that have something here, mounted or not.
    pub fn list(&self) -> Result<Vec<String>, ImageError> {
        let read = || {
            fs::read_dir(&self.dir)?
                .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
                .collect::<io::Result<Vec<String>>>()
        };
        let mut names = read().map_err(ImageError::io(self.dir.display().to_string()))?;
        names.sort();
        Ok(names)
    }

    fn container_dir(&self, container_id: &str) -> Result<PathBuf, ImageError> {
        let valid = !container_id.is_empty()
            && container_id.len() <= 200
            && !container_id.starts_with('.')
            && container_id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !valid {
            return Err(ImageError::InvalidName(format!("invalid container ID {container_id:?}")));
        }
        Ok(self.dir.join(container_id))
    }
}

/// The layers from the uppermost, as overlayfs expects them, and each once: it refuses a layer that is given twice.
/// Images repeat layers (above all the empty one). Of two equal layers, the upper one hides all of the lower.
fn distinct(layers: &[Layer]) -> Vec<Digest> {
    let mut distinct: Vec<Digest> = Vec::new();
    for layer in layers.iter().rev() {
        if !distinct.contains(&layer.diff_id) {
            distinct.push(layer.diff_id.clone());
        }
    }
    distinct
}

/// The id on the machine for an id in the image. What a container writes is stored with the pod's ids and not mapped,
/// since no other pod will use it.
fn mapped_id(id: u32, users: Option<&RootfsIdMapping>) -> u32 {
    users.map_or(id, |users| users.first.saturating_add(id))
}

fn copy_root_attributes(from: &Path, to: &Path, users: Option<&RootfsIdMapping>) -> Result<(), ImageError> {
    let copy = || {
        let metadata = fs::metadata(from)?;
        let shown = |id| Some(mapped_id(id, users));
        std::os::unix::fs::chown(to, shown(metadata.uid()), shown(metadata.gid()))?;
        // `tar -C "$(mktemp -d)" .` makes the root private. containerd ignores that, so images are published with it.
        fs::set_permissions(to, Permissions::from_mode(metadata.mode() | 0o755))
    };
    copy().map_err(ImageError::io(to.display().to_string()))
}

/// overlayfs needs a lower directory, also for an image without layers.
fn empty_layer(dir: &Path) -> io::Result<PathBuf> {
    let empty = dir.join("empty");
    fs::create_dir_all(&empty)?;
    Ok(empty)
}

/// Mounts `dir/rootfs`, with `dir/upper` and `dir/work`. The uppermost layer comes first.
pub fn mount_overlay(lower: &[PathBuf], dir: &Path) -> io::Result<()> {
    let mut lower = lower.to_vec();
    if lower.is_empty() {
        lower.push(empty_layer(dir)?);
    }
    let (upper, work) = (dir.join("upper"), dir.join("work"));
    // What a container writes outside of its volumes does not outlive it, so none of it must reach the disk: `volatile`
    // saves a sync of the whole file system at every unmount. Kernels before 5.10 do not know the option.
    let options = |paths: &OverlayPaths| {
        format!("lowerdir={},upperdir={},workdir={},index=off", paths.lower, paths.upper, paths.work)
    };
    let named = OverlayPaths::named(&lower, &upper, &work);
    let short;
    let paths = match named {
        Some(named) if options(&named).len() + ",volatile".len() <= OPTIONS_BYTES_MAX => named,
        _ => {
            short = OpenDirectories::open(&lower, &upper, &work)?;
            short.paths()
        }
    };
    let options = options(&paths);
    let mounted = mount_with(&dir.join("rootfs"), &format!("{options},volatile"));
    let mounted = match mounted {
        Err(Errno::EINVAL) => mount_with(&dir.join("rootfs"), &options),
        mounted => mounted,
    };
    Ok(mounted?)
}

fn mount_with(target: &Path, options: &str) -> nix::Result<()> {
    mount(Some("overlay"), target, Some("overlay"), MsFlags::empty(), Some(options))
}

struct OverlayPaths {
    lower: String,
    upper: String,
    work: String,
}

impl OverlayPaths {
    /// Plain paths, which `mount` then shows. `None` if a path cannot be written in the option syntax.
    fn named(lower: &[PathBuf], upper: &Path, work: &Path) -> Option<OverlayPaths> {
        let plain = |path: &Path| path.to_str().filter(|path| !path.contains([',', ':', '\\'])).map(str::to_owned);
        let lower = lower.iter().map(|path| plain(path)).collect::<Option<Vec<String>>>()?;
        Some(OverlayPaths { lower: lower.join(":"), upper: plain(upper)?, work: plain(work)? })
    }
}

/// Open directories, whose paths in `/proc` are short: for images with so many layers that plain paths do not fit.
struct OpenDirectories {
    lower: Vec<File>,
    upper: File,
    work: File,
}

impl OpenDirectories {
    fn open(lower: &[PathBuf], upper: &Path, work: &Path) -> io::Result<OpenDirectories> {
        let open = |path: &Path| {
            let flags = (OFlag::O_PATH | OFlag::O_DIRECTORY).bits();
            OpenOptions::new().read(true).custom_flags(flags).open(path)
        };
        let lower = lower.iter().map(|path| open(path)).collect::<io::Result<Vec<File>>>()?;
        Ok(OpenDirectories { lower, upper: open(upper)?, work: open(work)? })
    }

    fn paths(&self) -> OverlayPaths {
        let name = |file: &File| format!("/proc/self/fd/{}", file.as_raw_fd());
        let lower: Vec<String> = self.lower.iter().map(name).collect();
        OverlayPaths { lower: lower.join(":"), upper: name(&self.upper), work: name(&self.work) }
    }
}

/// A mount point has another device number than its parent directory.
fn is_mount_point(path: &Path) -> Result<bool, ImageError> {
    let parent = path.parent().unwrap_or(path);
    match (fs::symlink_metadata(path), fs::symlink_metadata(parent)) {
        (Ok(own), Ok(parent)) => Ok(own.dev() != parent.dev()),
        (Err(error), _) | (_, Err(error)) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        (Err(error), _) | (_, Err(error)) => Err(ImageError::io(path.display().to_string())(error)),
    }
}
