//! The directory `binaries/` of a server or an agent: `SHA256/copepod` for each binary, and `state.json`.
//!
//! The installed binary reads `state.json` however old it is, so fields may be added with a default and never changed.

use std::{
    ffi::OsString,
    fs::{self, File},
    io,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
};

use copepod_api::Timestamp;
use copepod_base::{Durability, replace_file};
use copepod_upgrades::{ReleaseBinary, TrialFailure};
use serde::{Deserialize, Serialize};

use crate::identity::{OWN_BINARY, read_build};

#[derive(Clone, Debug)]
pub struct BinaryDirectory(pub PathBuf);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BinarySelection {
    /// The installed binary at the last switch. If it has been replaced since, the replacement runs.
    pub installed_path: PathBuf,
    pub installed_fingerprint: Option<String>,
    /// What runs in its place.
    pub current: Option<ReleaseBinary>,
    pub previous: Option<ReleaseBinary>,
    pub trial: Option<BinaryTrial>,
    pub failure: Option<TrialFailure>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BinaryTrial {
    pub binary: ReleaseBinary,
    pub rollout: u64,
    pub started: Timestamp,
    pub timeout_seconds: u32,
    /// These three tell afterwards how it ended, and where its log lines are.
    pub boot_id: String,
    pub pid: u32,
    pub log_offset: u64,
}

impl BinaryDirectory {
    pub fn of(data_dir: &Path) -> BinaryDirectory {
        BinaryDirectory(data_dir.join("binaries"))
    }

    /// The file name stays `copepod`, because it becomes the name of the process.
    pub fn binary(&self, sha256: &str) -> PathBuf {
        self.0.join(sha256).join("copepod")
    }

    /// The checksum of this process's binary, if it is one of this directory.
    pub fn running(&self) -> Option<String> {
        let own = std::env::current_exe().ok()?;
        let directory = own.parent()?;
        let is_stored = directory.parent()? == self.0.canonicalize().ok()?;
        is_stored.then(|| Some(directory.file_name()?.to_str()?.to_owned()))?
    }

    pub fn read(&self) -> io::Result<BinarySelection> {
        match fs::read(self.0.join("state.json")) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BinarySelection::default()),
            Err(error) => Err(error),
        }
    }

    pub fn write(&self, selection: &BinarySelection) -> io::Result<()> {
        replace_file(&self.0.join("state.json"), &serde_json::to_vec_pretty(selection)?, Durability::PowerCuts)
    }

    /// Replaces this process by a stored binary. Returns only if that fails.
    pub fn execute(&self, sha256: &str, arguments: &[OsString]) -> io::Error {
        Command::new(self.binary(sha256)).args(arguments).exec()
    }
}

/// Tells installed binaries apart without reading all of them. A copy of the same file is the same.
pub fn fingerprint(path: &Path) -> Option<String> {
    let mut file = File::open(path).ok()?;
    Some(format!("{} {}", read_build(&mut file).ok()?, file.metadata().ok()?.len()))
}

/// Replaces this process by the binary that an upgrade has selected for a data directory. Returns if this one is to
/// run. `arguments` are without the program's name.
pub fn launch(data_dir: &Path, arguments: &[OsString]) {
    let directory = BinaryDirectory::of(data_dir);
    let Ok(BinarySelection { current: Some(current), installed_fingerprint, .. }) = directory.read() else { return };
    if directory.running().is_none() && installed_fingerprint == fingerprint(Path::new(OWN_BINARY)) {
        let error = directory.execute(&current.sha256, arguments);
        eprintln!(
            "warning: cannot run {}: {error}; running the installed binary",
            directory.binary(&current.sha256).display()
        );
    }
}
