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
        let answer = match client.known_limits.get() {
            Some(known) => known.clone(),
            None => match client.get(APPLY_PATH).await? {
                Ok(answer) => answer,
                Err(status) if (400..=405).contains(&status.code()) => return Ok(None),
                Err(status) => return Err(status.into()),
            },
        };
        let limits = Option::<ServerLimits>::deserialize(&answer).context("the server's limits")?;

        // An apply asks several times. At a lower level, an upgrade or a new leader may change the response.
        if limits.as_ref().is_some_and(|limits| limits.level >= ClusterLevel::NEWEST) {
            client.known_limits.get_or_init(|| answer);
        }
        Ok(limits)
    }
}
