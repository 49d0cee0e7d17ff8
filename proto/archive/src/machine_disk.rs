//! Lets a server or a command keep to the disk policy of the agent on the same machine.
//!
//! A backup to a directory can fill the disk of a node as well as the agent's own copies can. The agent's thresholds may
//! come from flags, its environment or its configuration, so it records the resulting policy in its run directory.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

use copepod_base::disk::{DiskPolicy, share_file_system};

use crate::CopyDisk;

/// Has the policy in its first line, and then the agent's data directory.
const POLICY_FILE: &str = "disk-policy";

const DEFAULT_RUN_DIR: &str = "/run/copepod";

/// Records the policy of the file system that contains `data_dir`.
pub fn record_disk_policy(memory_dir: &Path, data_dir: &Path, policy: DiskPolicy) -> io::Result<()> {
    fs::create_dir_all(memory_dir)?;
    fs::write(memory_dir.join(POLICY_FILE), format!("{policy}\n{}", data_dir.canonicalize()?.display()))
}

/// Returns the disk that contains `path`. It has the default policy unless this machine's agent uses it.
pub fn machine_disk(path: &Path) -> CopyDisk {
    let run_dir = env::var_os("COPEPOD_RUN_DIR").map_or_else(|| PathBuf::from(DEFAULT_RUN_DIR), PathBuf::from);
    CopyDisk::new(path, recorded_policy(&run_dir.join("memory"), path).unwrap_or_default())
}

fn recorded_policy(memory_dir: &Path, path: &Path) -> Option<DiskPolicy> {
    let text = fs::read_to_string(memory_dir.join(POLICY_FILE)).ok()?;
    let (policy, data_dir) = text.split_once('\n')?;
    policy.parse().ok().filter(|_| share_file_system(Path::new(data_dir), path))
}

#[cfg(test)]
mod tests {
    use copepod_base::disk::DiskFloor;

    use super::*;

    #[test]
    fn the_policy_of_the_agent_applies_to_its_own_file_system_only() {
        let directory = tempfile::tempdir().unwrap();
        let memory_dir = directory.path().join("memory");
        let repository = directory.path().join("not/created/yet");
        assert_eq!(recorded_policy(&memory_dir, &repository), None);

        let policy = DiskPolicy { bytes: DiskFloor { share: 1500, ..DiskFloor::default() }, ..DiskPolicy::default() };
        record_disk_policy(&memory_dir, directory.path(), policy).unwrap();
        assert_eq!(recorded_policy(&memory_dir, &repository), Some(policy));
        assert_eq!(recorded_policy(&memory_dir, Path::new("/proc")), None);
    }
}
