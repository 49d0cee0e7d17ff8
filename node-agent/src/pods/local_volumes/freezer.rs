//! Pauses pods while their volume is copied, so that the copy is the volume at one moment.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What begins the names of the files that list paused cgroups, for an agent that was killed meanwhile.
const RECORD: &str = ".frozen-";

/// The pods go on when it is dropped.
pub struct FrozenPods(PathBuf);

impl FrozenPods {
    /// `name` tells this pause from others at the same time.
    pub fn freeze(storage: &Path, name: &str, cgroups: &[String], deadline: Instant) -> io::Result<FrozenPods> {
        let frozen = FrozenPods(storage.join(format!("{RECORD}{name}")));
        fs::write(&frozen.0, cgroups.join("\n"))?;
        for cgroup in cgroups {
            set(cgroup, true)?;
        }
        for cgroup in cgroups {
            // Asking again also undoes the thaw of another copy that has just ended.
            while !set(cgroup, true)? {
                if Instant::now() > deadline {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(frozen)
    }

    /// Lets the pods go on that an earlier agent has paused.
    pub fn thaw_all(storage: &Path) {
        let files = fs::read_dir(storage).into_iter().flatten().flatten();
        files
            .filter(|file| file.file_name().to_string_lossy().starts_with(RECORD))
            .for_each(|file| drop(FrozenPods(file.path())));
    }
}

impl Drop for FrozenPods {
    fn drop(&mut self) {
        for cgroup in fs::read_to_string(&self.0).unwrap_or_default().lines() {
            if let Err(error) = set(cgroup, false) {
                tracing::warn!(cgroup, %error, "a paused pod cannot be let go on");
            }
        }
        let _ = fs::remove_file(&self.0);
    }
}

/// Returns whether the cgroup is frozen by now.
fn set(cgroup: &str, is_frozen: bool) -> io::Result<bool> {
    for directory in copepod_runtime::cgroup::directories(cgroup) {
        let [state, freeze] = ["freezer.state", "cgroup.freeze"].map(|name| directory.join(name));
        if state.exists() {
            fs::write(&state, if is_frozen { "FROZEN" } else { "THAWED" })?;
            return Ok(fs::read_to_string(state)?.starts_with("FROZEN"));
        }
        // Beside the hierarchies of version 1, that of version 2 need not have the pod's processes.
        if freeze.exists() && Path::new(copepod_runtime::cgroup::ROOT).join("cgroup.controllers").exists() {
            fs::write(freeze, if is_frozen { "1" } else { "0" })?;
            return Ok(fs::read_to_string(directory.join("cgroup.events"))?.contains("frozen 1"));
        }
    }
    Err(io::Error::other("its pods cannot be paused on this node: stop them"))
}
