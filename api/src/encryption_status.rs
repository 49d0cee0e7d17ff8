//! What a server reports about its encryption at rest.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// What `copepod encryption status` shows of a server.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EncryptionStatus {
    /// The id of the current data key, if there is one.
    pub data_key: Option<String>,
    pub source: String,
    /// The `key_id` of the KMS key that the server's next start needs.
    pub key_id: Option<String>,
    pub problem: Option<StartProblem>,
    /// Some files still have a former key, or none.
    pub is_rewriting: bool,
    /// Copies of the state from before encryption, which only the operator may delete.
    pub plain_copies: Vec<PathBuf>,
}

/// Something that does not hurt a running server, and puts its next start at risk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StartProblem {
    pub message: String,
    pub cure: String,
}
