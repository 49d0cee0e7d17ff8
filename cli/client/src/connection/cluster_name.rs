//! The name of a cluster, which shows people where a command goes.

use std::{fmt, time::Duration};

use copepod_api::{json::text_at, validation::names};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::Client;
use crate::error::CliResult;

/// The ConfigMap with the name, which every authenticated user may read.
const NAMESPACE: &str = "kube-public";
const CONFIG_MAP: &str = "cluster-name";

/// How long a command waits for the name before it continues with the address.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Identifies a cluster for people. Names need not be unique, so it is displayed with the address.
#[derive(Clone, Debug)]
pub struct ClusterIdentity {
    /// `None` for Kubernetes, and if the name cannot be read.
    pub name: Option<String>,
    /// The UID of the ConfigMap, which stays the same when the cluster's name, address or CA changes.
    pub uid: Option<String>,
    pub address: String,
}

impl ClusterIdentity {
    pub fn name_or_address(&self) -> &str {
        self.name.as_deref().unwrap_or(&self.address)
    }

    /// Prints the heading of a plan. It goes to standard error, because scripts may read the plan itself.
    pub fn print_plan_heading(&self) {
        eprintln!("plan for the cluster {self}");
    }

    /// Returns the API path of the ConfigMap that `new` takes.
    pub(crate) fn path() -> String {
        format!("/api/v1/namespaces/{NAMESPACE}/configmaps/{CONFIG_MAP}")
    }

    pub(crate) fn new(address: &str, config_map: Option<Value>) -> ClusterIdentity {
        let name = config_map.as_ref().and_then(|object| parse(text_at(object, "data.name")).ok());
        let uid = config_map.as_ref().map(|object| text_at(object, "metadata.uid").to_owned());

        ClusterIdentity { name, uid, address: address.to_owned() }
    }
}

impl fmt::Display for ClusterIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{name} at {}", self.address),
            None => f.write_str(&self.address),
        }
    }
}

impl Client {
    /// Asks the cluster for its name. If the name is missing, commands show the address instead of failing.
    pub async fn cluster(&self) -> ClusterIdentity {
        self.look_up_cluster(false).await
    }

    /// Like `cluster`, for a token that is so new that a server other than the leader may not know it yet.
    pub async fn cluster_for_new_token(&self) -> ClusterIdentity {
        self.look_up_cluster(true).await
    }

    pub async fn rename_cluster(&self, name: &str) -> CliResult {
        self.api::<ConfigMap>(NAMESPACE).merge(CONFIG_MAP, &json!({"data": {"name": name}})).await??;
        Ok(())
    }

    async fn look_up_cluster(&self, is_token_new: bool) -> ClusterIdentity {
        let lookup = async {
            loop {
                match self.api::<ConfigMap>(NAMESPACE).get(CONFIG_MAP).await.ok()? {
                    Err(status) if is_token_new && status.code() == 401 => sleep(RETRY_INTERVAL).await,
                    answer => return answer.ok(),
                }
            }
        };

        ClusterIdentity::new(self.address(), timeout(LOOKUP_TIMEOUT, lookup).await.ok().flatten())
    }
}

/// Checks that a text is valid as the name of a cluster.
pub fn parse(text: &str) -> Result<String, String> {
    if text.is_empty() || names::label_value(text).is_err() {
        return Err("use 1 to 63 letters, digits, '-', '_' and '.', with a letter or digit at each end".to_owned());
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_stands_in_for_a_missing_or_invalid_name() {
        for (config_map, expected) in [
            (Some(json!({"data": {"name": "prod"}})), "prod at 10.0.0.1:6443"),
            (Some(json!({"data": {"name": "prod\u{1b}[2J"}})), "10.0.0.1:6443"),
            (Some(json!({})), "10.0.0.1:6443"),
            (None, "10.0.0.1:6443"),
        ] {
            assert_eq!(ClusterIdentity::new("10.0.0.1:6443", config_map).to_string(), expected);
        }
    }
}
