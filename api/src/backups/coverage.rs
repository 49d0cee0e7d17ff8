//! What every backup reports besides its contents, whether a command or a schedule has taken it.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupCoverage {
    /// Describes the data that the backup was not asked to save, or cannot save.
    pub left_out: Vec<String>,
    /// Every backup contains the CA key, so this decides who can gain administrator access with it.
    pub encrypted: bool,
}

impl BackupCoverage {
    /// Returns the report for people.
    pub fn lines(&self) -> Vec<String> {
        let key = if self.encrypted {
            "encrypted: the backup contains the cluster's CA key and all Secrets, and cannot be restored without its password"
        } else {
            "not encrypted: anyone who can read the backup has the cluster's CA key and all Secrets"
        };
        self.left_out.iter().map(|what| format!("left out: {what}")).chain([key.to_owned()]).collect()
    }
}
