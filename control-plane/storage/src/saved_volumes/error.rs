//! Why a saved volume cannot be read.

use std::io::{self, ErrorKind};

use copepod_api::Status;
use copepod_volume_operations::OrderFailure;

/// Tenants read these messages, so they do not reveal where a repository is.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SavedVolumeError {
    #[error("the backup schedule {0} does not exist")]
    NoSchedule(String),
    #[error("cannot read the repository of the backup schedule {schedule}")]
    Repository { schedule: String, cause: io::Error },
    #[error("its data in backup {id} is {damage}; `copepod backup list` shows the other backups, which --id selects")]
    Damaged { id: String, damage: &'static str },
    #[error("backup {id} does not exist, or has no data of PVC {claim}; `copepod backup list` shows the backups")]
    NoCopy { id: String, claim: String },
    #[error("backup {id} has no file or directory {path:?}; paths are relative to the volume's root")]
    NoPath { id: String, path: String },
}

impl SavedVolumeError {
    /// Logs the cause, which the message leaves out.
    pub(super) fn repository(schedule: &str, cause: io::Error) -> SavedVolumeError {
        tracing::warn!(schedule, %cause, "failed to read a backup repository");
        SavedVolumeError::Repository { schedule: schedule.to_owned(), cause }
    }

    /// Like `repository`, for an error in reading the data of a volume from a backup.
    pub(super) fn reading(schedule: &str, id: &str, cause: io::Error) -> SavedVolumeError {
        let damage = match cause.kind() {
            ErrorKind::NotFound => "missing from the repository",
            _ if is_damage(&cause) => "damaged in the repository",
            _ => return SavedVolumeError::repository(schedule, cause),
        };
        tracing::warn!(schedule, id, %cause, "a backup is damaged");
        SavedVolumeError::Damaged { id: id.to_owned(), damage }
    }

    /// Returns the message, with its cause if the reader has access to the backups of all namespaces.
    pub(crate) fn explain(&self, is_cluster_wide: bool) -> String {
        match self {
            SavedVolumeError::Repository { cause, .. } if is_cluster_wide => format!("{self}: {cause}"),
            SavedVolumeError::Repository { cause, .. } if is_damage(cause) => {
                format!("{self}: data is missing or damaged; the leader's log has the details")
            }
            SavedVolumeError::Repository { .. } => format!("{self}; the leader's log has the cause"),
            _ => self.to_string(),
        }
    }

    pub(super) fn failure(&self, is_cluster_wide: bool) -> OrderFailure {
        let message = self.explain(is_cluster_wide);
        match self {
            SavedVolumeError::Repository { cause, .. } if is_outage(cause) => OrderFailure::Interrupted(message),
            _ => OrderFailure::Refused(message),
        }
    }

    pub(crate) fn status(&self, is_cluster_wide: bool) -> Status {
        match self {
            SavedVolumeError::Repository { .. } => Status::unavailable(self.explain(is_cluster_wide)),
            _ => Status::new(404, "NotFound", self.to_string()),
        }
    }
}

impl From<SavedVolumeError> for OrderFailure {
    fn from(error: SavedVolumeError) -> OrderFailure {
        error.failure(false)
    }
}

fn is_outage(error: &io::Error) -> bool {
    !is_damage(error) && crate::backup_schedules::is_transient(error)
}

/// Whether the store has answered, but without the right bytes.
pub(super) fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
}
