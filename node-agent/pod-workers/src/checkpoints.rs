//! What the journal keeps of each pod: the addresses of its sandbox, and its last status.

use std::{fs, io, path::Path, sync::Arc};

use copepod_api::Timestamp;
use copepod_assignments::Journal;
use copepod_base::{entries_if_exists, task};
use copepod_host::NodeInfo;
use copepod_interfaces::{PodRef, SandboxState};
use k8s_openapi::api::core::v1::PodStatus;
use serde::{Deserialize, Serialize};

/// The keys in the journal, followed by the pod's uid.
const SANDBOX: &str = "sandbox";
const STATUS: &str = "status";

#[derive(Serialize, Deserialize)]
pub struct SandboxCheckpoint {
    pub attempt: u32,
    pub ips: Vec<String>,
    /// When the agent accepted the pod. The status contains that as soon as there is more to report.
    #[serde(default)]
    pub accepted_at: Option<Timestamp>,
    /// When the grace period of the pod's deletion began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopping_since: Option<Timestamp>,
}

#[derive(Clone)]
pub struct PodCheckpoints {
    journal: Arc<Journal>,
    /// The journal was damaged when the agent started, so a pod may have ended although its status does not say so.
    pub(crate) may_be_outdated: bool,
}

impl PodCheckpoints {
    pub fn open(journal: Arc<Journal>, node: &NodeInfo) -> io::Result<PodCheckpoints> {
        migrate_legacy_files(&node.data_dir.join("pods"), &journal)?;
        Ok(PodCheckpoints { may_be_outdated: journal.is_damaged(), journal })
    }

    pub fn saved_sandbox(&self, pod: &PodRef) -> Option<SandboxCheckpoint> {
        self.load(pod, SANDBOX)
    }

    /// Whether the pod's last saved status says that it runs.
    pub fn is_running(&self, pod: &PodRef) -> bool {
        self.saved_status(pod).is_some_and(|status| status.phase.as_deref() == Some("Running"))
    }

    pub fn save_sandbox(&self, pod: &PodRef, sandbox: &SandboxCheckpoint) -> io::Result<()> {
        let saved = serde_json::to_vec(sandbox).map_err(io::Error::other)?;
        self.journal.write(&[(&key(SANDBOX, &pod.uid), Some(&saved))])
    }

    pub fn save_stopping_since(&self, pod: &PodRef, since: Timestamp) -> io::Result<()> {
        let Some(sandbox) = self.saved_sandbox(pod) else { return Ok(()) };
        self.save_sandbox(pod, &SandboxCheckpoint { stopping_since: Some(since), ..sandbox })
    }

    pub fn save_status(&self, pod: &PodRef, status: &PodStatus) -> io::Result<()> {
        let saved = serde_json::to_vec(status).map_err(io::Error::other)?;
        self.journal.write(&[(&key(STATUS, &pod.uid), Some(&saved))])
    }

    /// Returns when all checkpoints survive a power cut.
    pub async fn sync(&self) -> io::Result<()> {
        let journal = self.journal.clone();
        task::blocking("journal sync", move || journal.sync()).await?
    }

    pub fn saved_status(&self, pod: &PodRef) -> Option<PodStatus> {
        self.load(pod, STATUS)
    }

    /// Removes the state of a pod of which nothing is left.
    pub fn forget(&self, pod: &PodRef) -> io::Result<()> {
        self.journal.write(&[(&key(SANDBOX, &pod.uid), None), (&key(STATUS, &pod.uid), None)])
    }

    fn load<T: serde::de::DeserializeOwned>(&self, pod: &PodRef, what: &str) -> Option<T> {
        let kept = self.journal.get(&key(what, &pod.uid)).inspect_err(|error| {
            tracing::warn!(pod = pod.name, what, %error, "failed to read the checkpoint of a pod");
        });
        serde_json::from_slice(&kept.ok()??).ok()
    }
}

fn key(what: &str, uid: &str) -> String {
    format!("{what}/{uid}")
}

/// Moves the files in which former versions stored this state to the journal.
fn migrate_legacy_files(pods_dir: &Path, journal: &Journal) -> io::Result<()> {
    for pod in entries_if_exists(pods_dir)? {
        let pod = pod?;
        for what in [SANDBOX, STATUS] {
            let path = pod.path().join(format!("{what}.json"));
            let Ok(kept) = fs::read(&path) else { continue };
            journal.write(&[(&key(what, &pod.file_name().to_string_lossy()), Some(&kept))])?;
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Removes volumes with secrets that former versions had on disk, except those of pods that still run and use them.
pub fn remove_legacy_volumes(pods_dir: &Path, found: &[SandboxState]) {
    let runs = |uid: &str| found.iter().any(|sandbox| sandbox.ready && sandbox.spec.pod.uid == uid);
    for pod in fs::read_dir(pods_dir).into_iter().flatten().flatten() {
        if !pod.file_name().to_str().is_some_and(runs)
            && let Err(error) = copepod_volumes::remove_legacy_volumes(&pod.path())
        {
            tracing::warn!(path = %pod.path().display(), %error, "failed to remove volumes that an older version left");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_former_versions_kept_in_files_is_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::open(&dir.path().join("journal")).unwrap();
        let pods = dir.path().join("pods");
        migrate_legacy_files(&pods, &journal).unwrap();
        fs::create_dir_all(pods.join("u1")).unwrap();
        fs::write(pods.join("u1/sandbox.json"), "{}").unwrap();
        migrate_legacy_files(&pods, &journal).unwrap();
        assert_eq!(journal.get(&key(SANDBOX, "u1")).unwrap().as_deref(), Some(b"{}".as_slice()));
        assert_eq!(fs::read_dir(pods.join("u1")).unwrap().count(), 0);
    }
}
