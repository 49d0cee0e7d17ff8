//! The table of this process's mounts (proc_pid_mountinfo(5)).
//!
//! `procfs` splits the fields, but it requires UTF-8 and leaves the kernel's escapes in paths. Anybody who may mount
//! can choose a path with any bytes, so this module restores mount points exactly.

use std::{
    ffi::OsString,
    fs, io,
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::{Path, PathBuf},
};

pub use procfs::process::{MountInfo, MountOptFields};

/// Returns the mounts in the kernel's order, in which a mount follows the one that it covers.
pub fn read() -> io::Result<Vec<MountInfo>> {
    parse(&fs::read("/proc/self/mountinfo")?)
}

pub fn parse(table: &[u8]) -> io::Result<Vec<MountInfo>> {
    let mut text = String::with_capacity(table.len());
    for &byte in table {
        if byte.is_ascii() {
            text.push(char::from(byte));
        } else {
            text.push_str(&format!("\\{byte:03o}"));
        }
    }

    let mount = |line: &str| -> io::Result<MountInfo> {
        let mount = MountInfo::from_line(line).map_err(io::Error::other)?;
        Ok(MountInfo { mount_point: unescape(&mount.mount_point), ..mount })
    };
    text.split_terminator('\n').map(mount).collect()
}

/// Returns the mount that a canonical path is on: the innermost one, and of several at one point the last.
pub fn containing<'a>(mounts: &'a [MountInfo], path: &Path) -> Option<&'a MountInfo> {
    let above = mounts.iter().filter(|mount| path.starts_with(&mount.mount_point));
    above.max_by_key(|mount| mount.mount_point.as_os_str().len())
}

/// Decodes escapes, which are a backslash and three octal digits.
fn unescape(path: &Path) -> PathBuf {
    let mut parts = path.as_os_str().as_bytes().split(|byte| *byte == b'\\');
    let mut bytes = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let code = part.get(..3).and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        let (first, rest) = code.map_or((b'\\', part), |byte| (byte, &part[3..]));
        bytes.push(first);
        bytes.extend_from_slice(rest);
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_have_their_exact_bytes() {
        let mounts = parse(b"1 0 0:1 / /a\\040b\\011\\134040/\xc3\xbc\xff rw shared:1 - tmpfs  rw\n").unwrap();
        assert_eq!(mounts[0].mount_point.as_os_str().as_bytes(), b"/a b\t\\040/\xc3\xbc\xff");
        assert!(parse(b"1 0 0:1 /\n").is_err());
    }

    #[test]
    fn a_directory_is_on_the_innermost_and_latest_mount() {
        let table = "1 0 0:1 / / rw - ext4 /dev/a rw
2 1 0:2 / /var/lib rw - zfs pool rw
3 2 0:3 / /var/lib rw - nfs4 host:/x rw
4 1 0:4 / /var/l rw - tmpfs t rw";
        let mounts = parse(table.as_bytes()).unwrap();
        for (path, expected) in [("/var/lib/copepod", "nfs4"), ("/var/log", "ext4")] {
            assert_eq!(containing(&mounts, Path::new(path)).unwrap().fs_type, expected);
        }
    }
}
