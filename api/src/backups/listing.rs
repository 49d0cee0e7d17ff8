//! Questions about the volumes in the repositories of backup schedules, and the leader's answers.

use serde::{Deserialize, Serialize};

use crate::{Timestamp, percent_encoding::encode};

/// The endpoints below `/copepod/v1/volume-backups`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeBackupRoute {
    /// Returns a `VolumeBackupList`.
    List,
    /// Returns a `BackupFileList`.
    Files,
    /// Returns a tar archive whose paths are relative to the volume's root.
    Archive,
    /// Takes a POST, and starts an operation that restores complete volumes.
    Restore,
}

/// The parameters of those endpoints. In a list, an empty field matches everything.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct VolumeBackupQuery {
    pub namespace: String,
    /// A restore takes several, separated by commas.
    pub claim: String,
    pub schedule: String,
    pub id: String,
    /// A file or directory, relative to the volume's root.
    pub path: String,
    /// Whether a list of files includes the contents of subdirectories.
    pub recursive: bool,
    /// It is parsed separately, because `flatten` cannot read booleans from a query string.
    #[serde(skip)]
    pub restore: VolumeRestoreParameters,
}

/// The further parameters of a restore, which are the flags of `copepod volume restore`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeRestoreParameters {
    pub to_namespace: Option<String>,
    pub to_claim: Option<String>,
    pub node: Option<String>,
    pub overwrite: bool,
    pub in_use: bool,
    pub discard_old_files: bool,
    pub dry_run: bool,
}

impl VolumeBackupQuery {
    pub fn url(&self, route: VolumeBackupRoute) -> String {
        let suffix = match route {
            VolumeBackupRoute::List => "",
            VolumeBackupRoute::Files => "/files",
            VolumeBackupRoute::Archive => "/archive",
            VolumeBackupRoute::Restore => "/restore",
        };

        let restore = &self.restore;
        let texts = [
            ("namespace", Some(&self.namespace)),
            ("claim", Some(&self.claim)),
            ("schedule", Some(&self.schedule)),
            ("id", Some(&self.id)),
            ("path", Some(&self.path)),
            ("toNamespace", restore.to_namespace.as_ref()),
            ("toClaim", restore.to_claim.as_ref()),
            ("node", restore.node.as_ref()),
        ];
        let flags = [
            ("recursive", self.recursive),
            ("overwrite", restore.overwrite),
            ("inUse", restore.in_use),
            ("discardOldFiles", restore.discard_old_files),
            ("dryRun", restore.dry_run),
        ];

        let texts = texts.into_iter().filter_map(|(name, text)| Some(format!("{name}={}", encode(text?))));
        let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| format!("{name}=true"));
        format!("/copepod/v1/volume-backups{suffix}?{}", Vec::from_iter(texts.chain(flags)).join("&"))
    }

    /// Returns the namespace that a restore writes to.
    pub fn target_namespace(&self) -> &str {
        self.restore.to_namespace.as_deref().unwrap_or(&self.namespace)
    }

    /// Returns the names in `path`. The volume's root has none.
    pub fn path_names(&self) -> Vec<&str> {
        self.path.split('/').filter(|name| !["", "."].contains(name)).collect()
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct VolumeBackupList {
    /// The newest first.
    pub items: Vec<ClaimBackup>,
    /// Why some repositories could not be read. Their backups are missing from `items`.
    pub warnings: Vec<String>,
    /// The IDs of the backups that are missing from `items` because their manifests are damaged.
    #[serde(default)]
    pub damaged: Vec<String>,
}

impl VolumeBackupList {
    /// Describes everything that could not be read.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        self.warnings.iter().cloned().chain(self.damaged.iter().map(|id| format!("backup {id} is damaged")))
    }
}

/// One PVC in one backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimBackup {
    pub namespace: String,
    pub claim: String,
    pub claim_uid: String,
    /// The schedule whose repository contains the backup.
    pub schedule: String,
    /// The schedule that took the backup, or an empty name for a manual one.
    pub taken_by: String,
    pub id: String,
    /// When its files were captured.
    pub taken: Timestamp,
    pub n_files: u64,
    pub n_bytes: u64,
    /// Its consistency, or what is wrong with it.
    pub state: String,
    pub has_data: bool,
    /// Whether all its files were saved, at one moment.
    pub is_complete: bool,
    pub is_damaged: bool,
    /// Whether another copy of this cluster wrote it, such as the original after a restore.
    pub is_of_other_cluster: bool,
    /// Whether its namespace was deleted, even if a new one has the same name.
    pub is_of_deleted_namespace: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupFileList {
    pub items: Vec<BackupFileEntry>,
    pub is_truncated: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupFileEntry {
    /// Relative to the volume's root. Bytes that are not UTF-8 are replaced.
    pub path: String,
    #[serde(flatten)]
    pub kind: BackupFileKind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// `None` if the time is outside the calendar.
    pub modified: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum BackupFileKind {
    File { size: u64 },
    Directory,
    Symlink { target: String },
    Fifo,
}
