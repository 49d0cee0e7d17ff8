//! Finds an address of the cluster that outlives the retired server, and points the kubeconfig to the remaining servers.

use std::time::Duration;

use copepod_api::json::text_at;

use super::{identity::RetiringMachine, steps::RetirementState};
use crate::{
    cluster::quorum,
    connection::{Client, Global, known_servers},
    error::{CliError, CliResult},
    flags::{SERVER_PORT, host_and_port},
    output::plain,
};

/// How many times in a row an address must lead to the retired server to count as its own. A load balancer varies.
const PROBES: usize = 8;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct RemainingRoute {
    pub client: Client,
    /// The name of the server that has answered the client, if one was searched for.
    remaining: Option<String>,
    /// The name and the addresses of the retired server, until the kubeconfig is updated.
    retired: Option<(String, Vec<String>)>,
}

impl RemainingRoute {
    pub async fn find(client: &Client, machine: &RetiringMachine, state: &RetirementState) -> CliResult<Self> {
        let unchanged = RemainingRoute { client: client.clone(), remaining: None, retired: None };
        let Some(server) = &machine.server else { return Ok(unchanged) };
        let name = state.server.as_ref().map_or(&server.name, |member| &member.name);
        if state.is_last_machine() || state.other_servers.contains(name) {
            return Ok(unchanged);
        }

        let port = server.address.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or(SERVER_PORT);
        let mut addresses = vec![server.address.clone()];
        addresses.extend(machine.host.as_ref().and_then(|host| host_and_port(host, port).ok()));

        for client in [client.without_failover()].into_iter().chain(client.fallbacks()) {
            let address = client.address().to_owned();
            match answering_server(&client, name).await {
                Some(other) if other != *name => {
                    addresses.retain(|own| *own != address);
                    let retired = Some((name.clone(), addresses));
                    return Ok(RemainingRoute { client, remaining: Some(other), retired });
                }
                Some(_) => addresses.push(address),
                None => {}
            }
        }

        Err(CliError::new(format!("your kubeconfig reaches the cluster only through {name}, which is to be retired"))
            .hint(format!("pass --server HOST:{port} with the address of {}", state.other_servers.join(" or "))))
    }

    /// Removes the retired server from the kubeconfig. A read-only kubeconfig does not stop the retirement.
    pub fn update_kubeconfig(&mut self, global: &Global) {
        let Some((name, addresses)) = self.retired.take() else { return };

        let added = match &self.remaining {
            Some(remaining) if global.server.is_some() => known_servers::add(global, remaining, self.client.address()),
            _ => Ok(()),
        };
        match added.and_then(|()| known_servers::remove(global, &name, &addresses)) {
            Ok(Some(address)) => println!("your context now uses the server at {}", plain(&address)),
            Ok(None) => {}
            Err(error) => eprintln!(
                "warning: failed to update the kubeconfig: {}; the cluster remains reachable at {}",
                plain(&error.message),
                self.client.address()
            ),
        }
    }
}

/// Returns the name of the server at the client's address. It is `retired` only if no other server ever answers.
async fn answering_server(client: &Client, retired: &str) -> Option<String> {
    for _ in 0..PROBES {
        let status = tokio::time::timeout(PROBE_TIMEOUT, quorum::server_status(client)).await.ok()?.ok()?;
        let name = text_at(&status, "name");
        if name != retired {
            return Some(name.to_owned());
        }
    }
    Some(retired.to_owned())
}
