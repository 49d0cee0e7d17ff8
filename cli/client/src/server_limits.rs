//! What a server says of its transactions and releases.

use copepod_api::ClusterLevel;
use serde::Deserialize;

use crate::{
    client::Client,
    error::{CliResult, ErrorContext},
};

pub const APPLY_PATH: &str = "/copepod/v1/apply";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerLimits {
    pub bytes_max: usize,
    /// The size of a transaction that is a release, if the server has a separate limit for that.
    pub release_bytes_max: Option<usize>,
    pub objects_max: usize,
    /// Whether the leader pins pushed images and knows automatic rollback.
    #[serde(default)]
    pub guards_releases: bool,
    #[serde(default)]
    pub keeps_releases: bool,
    /// Whether a new project is refused if a variable that looks like a secret is not set.
    #[serde(default)]
    pub requires_secret_variables: bool,
    /// Whether the leader has a drain controller.
    #[serde(default)]
    pub drains_nodes: bool,
    /// Servers up to 0.3.0 do not report their level, and count as level 1.
    #[serde(default)]
    pub level: ClusterLevel,
}

impl ServerLimits {
    /// `None` if the server has no transactions.
    pub async fn of(client: &Client) -> CliResult<Option<ServerLimits>> {
        match client.get(APPLY_PATH).await? {
            Ok(limits) => serde_json::from_value(limits).context("the server's limits"),
            Err(status) if (400..=405).contains(&status.code()) => Ok(None),
            Err(status) => Err(status.into()),
        }
    }
}
