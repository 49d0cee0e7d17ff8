//! Edits the kubeconfig's list of servers to fail over to. The list is in an extension, which kubectl ignores.

use std::{collections::BTreeMap, time::Duration};

use copepod_api::json::{self, list, text};
use copepod_identity::SERVER_NAME;
use serde_json::Value;

use super::{
    Client, EntryOrigin, Global, KubeconfigFiles,
    KubeconfigList::{Clusters, Contexts},
    LOGIN_PATH, kubeconfig,
    selection::{KubeconfigSelection, select},
};
use crate::error::{CliError, CliResult};

/// How long to wait for the cluster's list of servers.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the servers for a new context: those that `client` knows, and those that the cluster advertises. Each is
/// named after its address. A failure is only a warning, because the context's credential has already been issued.
pub async fn discover(client: &Client) -> BTreeMap<String, String> {
    let mut addresses = client.fallback_addresses();
    match tokio::time::timeout(DISCOVERY_TIMEOUT, client.get(LOGIN_PATH)).await {
        Ok(Ok(Ok(offer))) => addresses.extend(list(&offer["servers"]).iter().map(|address| text(address).to_owned())),
        _ => eprintln!("warning: failed to list the cluster's servers, so the new context may not fail over"),
    }

    addresses.into_iter().map(|address| (address.clone(), address)).collect()
}

/// Records that this machine reaches a server of the command's cluster at `host:port`.
pub fn add(global: &Global, name: &str, address: &str) -> CliResult {
    let (address, _) = kubeconfig::address(&format!("https://{address}"))?;
    edit_cluster(global, |cluster| add_to(cluster, name, &address))
}

/// Forgets a server, by its name and by any of its addresses. If it was the kubeconfig's `server` and another one is
/// known, that takes its place, and its address is returned.
pub fn remove(global: &Global, name: &str, addresses: &[String]) -> CliResult<Option<String>> {
    edit_cluster(global, |cluster| remove_from(cluster, name, addresses))
}

fn edit_cluster<T>(global: &Global, edit: impl FnOnce(&mut Value) -> T) -> CliResult<T> {
    let KubeconfigSelection { paths, context } = select(global)?;
    let files = KubeconfigFiles::of_list(paths).ok_or_else(|| CliError::new("no kubeconfig was found"))?;

    files.update(|config| {
        let context = context.as_deref().or(config.current_context()).unwrap_or_default();
        let name = config.get(Contexts, context).map(|entry| text(&entry["cluster"]).to_owned()).unwrap_or_default();
        let Some(mut cluster) = config.get(Clusters, &name).filter(|entry| entry.is_object()).cloned() else {
            return Err(CliError::new(format!("the kubeconfig has no cluster for the context {context:?}")));
        };

        let result = edit(&mut cluster);
        config.put(Clusters, &name, cluster);
        Ok(result)
    })
}

fn add_to(cluster: &mut Value, name: &str, address: &str) {
    let mut origin = EntryOrigin::of_cluster(cluster).unwrap_or_default();
    origin.servers.retain(|_, known| known.as_str() != address);
    origin.servers.insert(name.to_owned(), address.to_owned());
    origin.write_to(cluster);
}

fn remove_from(cluster: &mut Value, name: &str, addresses: &[String]) -> Option<String> {
    let mut origin = EntryOrigin::of_cluster(cluster)?;
    let mut removed = addresses.to_vec();
    removed.extend(origin.servers.remove(name));
    origin.servers.retain(|_, known| !removed.contains(known));
    origin.write_to(cluster);

    let (main, _) = kubeconfig::address(text(&cluster["server"])).ok()?;
    if !removed.contains(&main) {
        return None;
    }

    let promoted = origin.servers.values().next()?.clone();
    json::set(cluster, "server", format!("https://{promoted}"));
    json::set(cluster, "tls-server-name", SERVER_NAME);
    origin.write_to(cluster);
    Some(promoted)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn three_servers(main: &str) -> Value {
        let mut cluster = json!({"server": main, "extensions": [{"name": "other", "extension": {}}]});
        for (name, address) in [("renamed", "a:6443"), ("s1", "a:6443"), ("s2", "b:6443"), ("s3", "c:6443")] {
            add_to(&mut cluster, name, address);
        }
        cluster
    }

    #[test]
    fn removing_the_main_server_promotes_another_until_none_is_left() {
        let mut cluster = three_servers("https://a:6443/");

        assert_eq!(remove_from(&mut cluster, "s1", &[]).as_deref(), Some("b:6443"));
        assert_eq!(remove_from(&mut cluster, "unknown", &["b:6443".to_owned()]).as_deref(), Some("c:6443"));
        assert_eq!(remove_from(&mut cluster, "s3", &[]), None);

        assert_eq!(cluster["server"], "https://c:6443");
        assert_eq!(cluster["extensions"][0]["name"], "other");
    }

    #[test]
    fn an_entry_that_was_pointed_to_an_unknown_address_does_not_fail_over() {
        for (server, n_known) in [("https://balancer:6443/", 3), ("https://b:6443", 3), ("https://restored:6443", 0)] {
            let mut cluster = three_servers("https://balancer:6443");
            json::set(&mut cluster, "server", server);
            assert_eq!(EntryOrigin::of_cluster(&cluster).unwrap().servers.len(), n_known, "{server}");

            add_to(&mut cluster, "s4", "d:6443");
            assert_eq!(EntryOrigin::of_cluster(&cluster).unwrap().servers.len(), n_known + 1, "{server}");
        }
    }

    #[test]
    fn a_load_balancer_stays_the_main_address() {
        let mut cluster = three_servers("https://balancer:6443");

        assert_eq!(remove_from(&mut cluster, "s1", &[]), None);

        assert_eq!(cluster["server"], "https://balancer:6443");
        assert_eq!(cluster["extensions"][1]["extension"]["servers"], json!({"s2": "b:6443", "s3": "c:6443"}));
    }
}
