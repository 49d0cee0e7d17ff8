//! Makes snapshots and clones of local volumes: directories beside them, which appear whole or not at all.

use std::{
    fs::File,
    io,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use copepod_archive::about;

use super::{LocalVolumes, freezer::FrozenPods};

/// How long pods may be paused. With their default settings, liveness probes fail only after twice as long.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// One pause at a time: a pod may have two volumes, and the end of one copy would let it go on during the other.
static PAUSE: Mutex<()> = Mutex::new(());

impl LocalVolumes {
    /// Copies the directory `from` to `to`, unless that is there. `users` gives the cgroups of the pods that use the
    /// source. With `is_volume`, the copy is one whose size may be limited.
    pub fn copy(&self, (from, to): (&str, &str), is_volume: bool, users: &dyn Fn() -> Vec<String>) -> io::Result<()> {
        let _busy = self.occupy(&[from, to]);
        let (source, target) = (self.path(from)?, self.path(to)?);
        if target.exists() {
            return Ok(());
        }
        // What is written back now need not be while pods are paused.
        nix::unistd::syncfs(File::open(&source).map_err(about(source.display()))?)?;
        let cgroups = users();
        let too_slow = || {
            let seconds = PAUSE_MAX.as_secs();
            io::Error::other(format!(
                "it cannot be copied within the {seconds} s that its pods may be paused: stop them"
            ))
        };
        // Its pods must not be paused in vain with each new try.
        if !cgroups.is_empty() && self.state().too_slow.contains(to) {
            return Err(too_slow());
        }
        let copied = self.create_with(to, is_volume, |staging| {
            let turn = (!cgroups.is_empty()).then(|| PAUSE.lock().unwrap_or_else(PoisonError::into_inner));
            let deadline = turn.is_some().then(|| Instant::now() + PAUSE_MAX);
            let frozen = deadline.map(|deadline| FrozenPods::freeze(&self.dir, to, &cgroups, deadline)).transpose()?;
            let tree = copepod_archive::copy_tree(&source, staging, deadline, || drop((frozen, turn)))?;
            if users().iter().any(|user| !cgroups.contains(user)) {
                return Err(io::Error::other("a pod began to use it while it was copied"));
            }
            tree.commit().map(drop)
        });
        match copied {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                self.state().too_slow.insert(to.to_owned());
                Err(too_slow())
            }
            copied => copied,
        }
    }
}
