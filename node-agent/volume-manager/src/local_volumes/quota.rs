//! Limits the size of directories by project quotas, which XFS and ext4 have when they are mounted with `prjquota`.
//!
//! Each directory is a project, and what is made in it inherits that. Its number stands in a file outside of it: the
//! owner of a directory can change the number on it, and must not steer whose limit is set.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};

use copepod_base::remove_if_exists;
use nix::{errno::Errno, libc};

/// From `linux/quota.h`, `linux/dqblk_xfs.h` and `linux/fs.h`.
const PRJQUOTA: u32 = 2;
const Q_XGETQSTATV: i32 = 0x5808;
const FS_QUOTA_PDQ_ENFD: u16 = 1 << 5;
const LIMIT_UNIT_BYTES: u64 = 1024;
const FS_XFLAG_PROJINHERIT: u32 = 0x200;

#[repr(C)]
#[derive(Default)]
struct QuotaState {
    version: i8,
    padding: u8,
    flags: u16,
    rest: [u64; 19],
}

#[repr(C)]
#[derive(Default)]
struct ProjectQuota {
    hard_limit: u64,
    soft_limit: u64,
    n_bytes: u64,
    inode_limits: [u64; 2],
    n_inodes: u64,
    grace_times: [u64; 2],
    valid: u32,
}

mod inode {
    #[repr(C)]
    #[derive(Default)]
    pub struct FsXattr {
        pub flags: u32,
        extents: [u32; 2],
        pub project: u32,
        rest: [u32; 3],
    }

    nix::ioctl_read!(get, b'X', 31, FsXattr);
    nix::ioctl_write_ptr!(set, b'X', 32, FsXattr);
}

/// `argument` must be what the kernel takes with the command.
unsafe fn quotactl<T>(disk: &File, command: i32, project: u32, argument: &mut T) -> nix::Result<()> {
    let command = (command as u32) << 8 | PRJQUOTA;
    // SAFETY: the descriptor is open, and the caller vouches for the argument.
    Errno::result(unsafe {
        libc::syscall(libc::SYS_quotactl_fd, disk.as_raw_fd(), command, project, argument as *mut T)
    })
    .map(drop)
}

/// Whether the file system that has `storage`, or will have it, enforces project quotas.
pub fn is_enforced(storage: &Path) -> bool {
    let Some(disk) = storage.ancestors().find_map(|path| File::open(path).ok()) else { return false };
    let mut state = QuotaState { version: 1, ..QuotaState::default() };
    // SAFETY: it has the layout and size of `fs_quota_statv`.
    unsafe { quotactl(&disk, Q_XGETQSTATV, 0, &mut state) }.is_ok() && state.flags & FS_QUOTA_PDQ_ENFD != 0
}

fn record(storage: &Path, name: &str) -> PathBuf {
    storage.join(".projects").join(name)
}

/// Makes an empty directory the project of the volume `name`. `random` draws numbers.
pub fn assign(storage: &Path, name: &str, directory: &Path, mut random: impl FnMut() -> u32) -> io::Result<()> {
    let directory = File::open(directory)?;
    let project = loop {
        // Far above the numbers that people and kubelets give out.
        let (project, mut quota) = (1 << 30 | random() >> 2, ProjectQuota::default());
        // SAFETY: it has the layout of `if_dqblk`.
        match unsafe { quotactl(&directory, libc::Q_GETQUOTA, project, &mut quota) } {
            Ok(()) if quota.hard_limit != 0 || quota.n_inodes != 0 => (),
            Ok(()) | Err(Errno::ENOENT | Errno::ESRCH) => break project,
            Err(error) => return Err(error.into()),
        }
    };
    record_project(storage, name, project)?;
    let mut attributes = inode::FsXattr::default();
    // SAFETY: the descriptor is open, and the argument has the layout of `fsxattr`.
    unsafe { inode::get(directory.as_raw_fd(), &mut attributes) }?;
    attributes.flags |= FS_XFLAG_PROJINHERIT;
    attributes.project = project;
    // SAFETY: the same.
    unsafe { inode::set(directory.as_raw_fd(), &attributes) }?;
    Ok(())
}

pub fn record_project(storage: &Path, name: &str, project: u32) -> io::Result<()> {
    fs::create_dir_all(storage.join(".projects"))?;
    let mut file = File::create(record(storage, name))?;
    write!(file, "{project}").and_then(|()| file.sync_all())
}

/// The project of a volume, if it is one.
pub fn project(storage: &Path, name: &str) -> io::Result<Option<u32>> {
    match fs::read_to_string(record(storage, name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text?.parse().map(Some).map_err(io::Error::other),
    }
}

/// Sets the limit of a volume that is a project; 0 lifts it.
pub fn set_limit(storage: &Path, name: &str, n_bytes: u64) -> io::Result<()> {
    let Some(project) = project(storage, name)? else { return Ok(()) };
    if !is_enforced(storage) {
        return Ok(());
    }
    let hard_limit = n_bytes.div_ceil(LIMIT_UNIT_BYTES);
    let mut quota = ProjectQuota { hard_limit, valid: libc::QIF_BLIMITS, ..ProjectQuota::default() };
    // SAFETY: it has the layout of `if_dqblk`.
    Ok(unsafe { quotactl(&File::open(storage)?, libc::Q_SETQUOTA, project, &mut quota) }?)
}

/// Frees the project of a volume that is gone.
pub fn release(storage: &Path, name: &str) -> io::Result<()> {
    set_limit(storage, name, 0)?;
    remove_if_exists(&record(storage, name))
}
