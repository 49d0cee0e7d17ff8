//! Remembers across restarts when this server last saw a quorum.
//!
//! The time changes every few seconds, and syncing it that often wears out an SD card. So a single server keeps it
//! below `/run`, which is in memory and survives a crash of the process, and moves it to the data directory when it stops.
//! Meanwhile the file in the data directory is marked as a lower bound. After a power cut, the modification time of the
//! Raft log is used instead, because even an idle server syncs its log every ten seconds.
//!
//! A server with peers also writes to its log without a quorum, so it syncs the exact time.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
};

use copepod_api::Timestamp;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

/// The file has one of the two formats and the seconds since 1970.
const FILE: &str = "last-quorum";
const EXACT_FORMAT: &str = "1";
const LOWER_BOUND_FORMAT: &str = "2";

const DATA_ROOT: &str = "/var/lib/copepod";
const RUN_ROOT: &str = "/run/copepod";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct QuorumTime {
    at: Timestamp,
    /// The server may have seen a quorum later too.
    is_lower_bound: bool,
}

/// The files of a server. All methods block.
#[derive(Clone)]
pub struct LastQuorum {
    durable: PathBuf,
    volatile: PathBuf,
    log_directory: PathBuf,
}

impl LastQuorum {
    pub fn new(data_dir: &Path) -> LastQuorum {
        // A local cluster has a directory of the same name in both roots, and `copepod down` removes both.
        let directory = match data_dir.strip_prefix(DATA_ROOT) {
            Ok(server) => server.to_owned(),
            Err(_) => {
                let (device, inode) = fs::metadata(data_dir).map(|it| (it.dev(), it.ino())).unwrap_or_default();
                PathBuf::from(format!("server-{device}-{inode}"))
            }
        };
        LastQuorum {
            durable: data_dir.join(FILE),
            volatile: Path::new(RUN_ROOT).join(directory).join(FILE),
            log_directory: data_dir.join("raft"),
        }
    }

    /// Moves the time to the data directory. A server calls this before it opens its log, and when it stops.
    pub fn persist(&self) -> io::Result<()> {
        if let Some(at) = self.read() {
            write(&self.durable, QuorumTime { at, is_lower_bound: false })?.sync_data()?;
        }

        // It is ignored from now on, and may never have existed.
        let _ = fs::remove_file(&self.volatile);
        let _ = self.volatile.parent().map(fs::remove_dir);
        Ok(())
    }

    pub(super) fn read(&self) -> Option<Timestamp> {
        let durable = read(&self.durable)?;
        if !durable.is_lower_bound {
            return Some(durable.at);
        }

        match read(&self.volatile) {
            Some(exact) => Some(exact.at),
            None => last_log_write(&self.log_directory).max(Some(durable.at)),
        }
    }

    /// Records a quorum. A server that has peers, or cannot write below `/run`, syncs the time to its data directory.
    pub(super) fn record(&self, at: Timestamp, n_servers: usize) -> io::Result<()> {
        let is_in_memory = n_servers == 1 && self.write_volatile(at).is_ok();
        if is_in_memory && read(&self.durable).is_some_and(|time| time.is_lower_bound) {
            return Ok(());
        }

        write(&self.durable, QuorumTime { at, is_lower_bound: is_in_memory })?.sync_data()
    }

    fn write_volatile(&self, at: Timestamp) -> io::Result<()> {
        if let Some(directory) = self.volatile.parent().filter(|directory| !directory.is_dir()) {
            create_in_memory(directory)?;
        }
        write(&self.volatile, QuorumTime { at, is_lower_bound: false }).map(drop)
    }
}

/// Creates a directory, but only on a tmpfs. Elsewhere, a file in it would keep the agent from mounting one.
fn create_in_memory(directory: &Path) -> io::Result<()> {
    let file_system = directory.ancestors().find_map(|ancestor| statfs(ancestor).ok());
    if file_system.is_none_or(|it| it.filesystem_type() != TMPFS_MAGIC) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    fs::create_dir_all(directory)
}

/// Returns when the last segment of the log was modified. Other files may date from a time when the clock was wrong.
fn last_log_write(directory: &Path) -> Option<Timestamp> {
    let files = fs::read_dir(directory).ok()?.flatten().map(|file| file.path());
    let segment = files.filter(|path| path.extension().is_some_and(|extension| extension == "log")).max()?;
    Timestamp::from_second(fs::metadata(segment).ok()?.mtime()).ok()
}

fn read(path: &Path) -> Option<QuorumTime> {
    let text = fs::read_to_string(path).ok()?;
    let (format, seconds) = text.split_once(' ')?;
    let is_lower_bound = match format {
        EXACT_FORMAT => false,
        LOWER_BOUND_FORMAT => true,
        _ => return None,
    };

    let at = Timestamp::from_second(seconds.trim().parse().ok()?).ok()?;
    Some(QuorumTime { at, is_lower_bound })
}

/// Overwrites the file in place, which also works on a full disk.
fn write(path: &Path, time: QuorumTime) -> io::Result<File> {
    let format = if time.is_lower_bound { LOWER_BOUND_FORMAT } else { EXACT_FORMAT };
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all_at(format!("{format} {:20}\n", time.at.as_second()).as_bytes(), 0)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    /// Returns the files of a single server that has seen a quorum at seconds 10 and 20.
    fn running_server(root: &Path) -> LastQuorum {
        fs::create_dir_all(root.join("run")).unwrap();
        let files = LastQuorum { volatile: root.join("run").join(FILE), ..LastQuorum::new(root) };
        for second in [10, 20] {
            files.record(Timestamp::from_second(second).unwrap(), 1).unwrap();
        }
        files
    }

    fn time(second: i64) -> Option<Timestamp> {
        Some(Timestamp::from_second(second).unwrap())
    }

    fn write_log(files: &LastQuorum, name: &str, second: u64) {
        fs::create_dir_all(&files.log_directory).unwrap();
        let segment = File::create(files.log_directory.join(name)).unwrap();
        segment.set_modified(UNIX_EPOCH + Duration::from_secs(second)).unwrap();
    }

    #[test]
    fn a_crash_keeps_the_exact_time_and_a_power_cut_that_of_the_last_write_to_the_log() {
        let root = tempfile::tempdir().unwrap();
        let files = running_server(root.path());
        // These two were written while the clock was ahead.
        write_log(&files, "1.log", 9000);
        write_log(&files, "snapshot", 9000);
        write_log(&files, "2.log", 18);
        assert_eq!(files.read(), time(20));

        fs::remove_file(&files.volatile).unwrap();
        assert_eq!(files.read(), time(18));

        // A start that writes to the log and then fails does not shorten the outage.
        for second in [500, 600] {
            files.persist().unwrap();
            write_log(&files, "2.log", second);
            assert_eq!(files.read(), time(18));
        }
    }

    #[test]
    fn a_power_cut_keeps_the_exact_time_while_a_server_has_peers() {
        let root = tempfile::tempdir().unwrap();
        let files = running_server(root.path());

        for (second, n_servers, is_lower_bound) in [(30, 2, false), (40, 3, false), (50, 1, true)] {
            files.record(Timestamp::from_second(second).unwrap(), n_servers).unwrap();

            assert_eq!(files.read(), time(second));
            assert_eq!(read(&files.durable), time(second).map(|at| QuorumTime { at, is_lower_bound }));
        }
    }

    #[test]
    fn a_stop_leaves_the_exact_time_in_the_data_directory() {
        let root = tempfile::tempdir().unwrap();
        let files = running_server(root.path());

        files.persist().unwrap();

        assert_eq!(fs::read_to_string(&files.durable).unwrap(), format!("1 {:20}\n", 20));
        assert!(!files.volatile.exists());
    }

    #[test]
    fn a_time_that_cannot_be_kept_in_memory_is_written_to_the_disk() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("run").join(FILE)).unwrap();
        assert_eq!(running_server(root.path()).read(), time(20));
    }
}
