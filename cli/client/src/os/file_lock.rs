//! Locks on files. Every wait has a limit, and a process that was killed blocks nobody for long.
//!
//! kubectl guards a kubeconfig by creating `FILE.lock`, and ignores the kernel's locks, so Copepod has to create that
//! file too. The file outlives a writer that is killed, though. Copepod therefore also holds a kernel lock on it, and
//! removes a lock file that is old and has no such lock.

use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use crate::error::{CliError, CliResult, ErrorContext};

/// How long a command waits for a lock before it fails.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// The age at which a lock file without a kernel lock counts as abandoned. kubectl keeps its own for milliseconds.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Takes the kernel's exclusive lock on `file`, which was opened from `path`. Closing the file releases the lock.
pub fn lock_exclusively(file: &File, path: &Path, limit: Duration) -> CliResult {
    retry(path, limit, || match file.try_lock() {
        Ok(()) => Ok(Some(())),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    })
}

/// The lock file beside a kubeconfig, which is removed when this value is dropped.
pub struct KubeconfigLock {
    path: PathBuf,
    _file: File,
}

impl KubeconfigLock {
    /// Locks a kubeconfig. Returns `None` if no file can be created beside it, in which case it cannot be replaced either.
    pub fn acquire(kubeconfig: &Path, limit: Duration) -> CliResult<Option<KubeconfigLock>> {
        const NOT_WRITABLE: [ErrorKind; 3] =
            [ErrorKind::NotFound, ErrorKind::PermissionDenied, ErrorKind::ReadOnlyFilesystem];
        let path = kubeconfig.with_added_extension("lock");

        retry(&path, limit, || match File::create_new(&path) {
            Ok(file) => {
                // On a file system without locks, the age of the file has to suffice.
                let _ = file.try_lock();
                Ok(Some(Some(KubeconfigLock { path: path.clone(), _file: file })))
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                remove_if_abandoned(&path, kubeconfig).map(|()| None)
            }
            Err(error) if NOT_WRITABLE.contains(&error.kind()) => Ok(Some(None)),
            Err(error) => Err(error),
        })
    }
}

impl Drop for KubeconfigLock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Repeats `attempt` until it returns a value, or until `limit` has passed.
fn retry<T>(path: &Path, limit: Duration, mut attempt: impl FnMut() -> io::Result<Option<T>>) -> CliResult<T> {
    let deadline = Instant::now() + limit;

    loop {
        if let Some(locked) = attempt().context(format_args!("cannot lock {}", path.display()))? {
            return Ok(locked);
        }
        if Instant::now() >= deadline {
            let message = format!("{} is still locked by another process after {} s", path.display(), limit.as_secs());
            return Err(CliError::new(message).hint("end that process or wait for it, and run this command again"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn remove_if_abandoned(lock: &Path, kubeconfig: &Path) -> io::Result<()> {
    if !is_old(lock) {
        return Ok(());
    }

    // The kernel lock shows that the owner has ended, and lets only one waiting process remove the file. kubectl's lock
    // file has no permissions, so the kubeconfig serves the second purpose in its place.
    let guard = [lock, kubeconfig].into_iter().filter(|path| path.is_file()).find_map(|path| File::open(path).ok());
    if guard.as_ref().is_some_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock))) {
        return Ok(());
    }

    // Another waiting process may have replaced the file with its own in the meantime.
    if !is_old(lock) {
        return Ok(());
    }
    match fs::remove_file(lock) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Whether a lock file is old enough to be abandoned. A time far in the future is from before the clock was set back.
fn is_old(lock: &Path) -> bool {
    let Ok(modified) = lock.symlink_metadata().and_then(|metadata| metadata.modified()) else { return false };
    modified.elapsed().unwrap_or_else(|ahead| ahead.duration()) > ABANDONED_AFTER
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn an_abandoned_lock_file_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let lock = directory.path().join("config.lock");

        for modified in [SystemTime::now() - HOUR, SystemTime::now() + HOUR] {
            File::create(&lock).unwrap().set_modified(modified).unwrap();
            let held = KubeconfigLock::acquire(&directory.path().join("config"), LOCK_TIMEOUT).unwrap();
            assert!(held.is_some() && lock.exists());

            drop(held);
            assert!(!lock.exists());
        }
    }

    #[test]
    fn the_lock_of_a_running_writer_is_respected_and_the_wait_ends() {
        let directory = tempfile::tempdir().unwrap();
        let kubeconfig = directory.path().join("config");
        let lock = directory.path().join("config.lock");
        let assert_refused = || {
            let error = KubeconfigLock::acquire(&kubeconfig, Duration::ZERO).err().unwrap();
            assert!(error.message.contains("config.lock is still locked") && lock.exists(), "{error}");
        };

        // kubectl has just created this file.
        let file = File::create(&lock).unwrap();
        assert_refused();

        // This writer is slow, but alive.
        file.try_lock().unwrap();
        file.set_modified(SystemTime::now() - HOUR).unwrap();
        assert_refused();
        assert!(lock_exclusively(&File::open(&lock).unwrap(), &lock, Duration::ZERO).is_err());
    }
}
