//! Records an installed server in the user's kubeconfig, at an address that works from here.

use copepod_api::shell_word;
use copepod_identity::fingerprints;

use super::{command_line::RemoteInstall, firewall, machine, route::SshRoute, shell::RootShell};
use crate::{
    cluster::quorum::server_status,
    connection::{Client, Global, NewContext, cluster_name::ClusterIdentity, known_servers},
    error::{CliError, CliResult},
    flags::{SERVER_PORT, host_and_port},
    output::text,
};

/// The local ports for tunnels. They are below the NodePorts and the ephemeral ports.
const FIRST_TUNNEL_PORT: u16 = 20_000;
const TUNNEL_PORTS: u16 = 10_000;

/// The server that runs on the machine.
pub struct InstalledServer {
    name: String,
    cluster: ClusterIdentity,
    /// A client for the address that the server advertises.
    admin: Client,
    /// The addresses to try, of which there is at least one. That of SSH is first, because the other may be private.
    addresses: Vec<String>,
    is_direct: bool,
    /// How to open the API's port.
    firewall_advice: String,
}

impl InstalledServer {
    pub async fn examine(shell: &mut RootShell, program: &str, route: &SshRoute) -> CliResult<InstalledServer> {
        let admin = machine::admin(shell, Some(program)).await?;
        let admin = admin.ok_or_else(|| CliError::new("the server has written no admin.kubeconfig"))?;
        let status = machine::api_get(shell, program, "/copepod/v1/server").await?;
        let status = status.ok_or_else(|| CliError::new("the server does not answer on its own machine"))?;
        let config_map = machine::api_get(shell, program, &ClusterIdentity::path()).await?;

        let port = admin.address().rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or(SERVER_PORT);
        let mut addresses = Vec::from_iter(route.host.as_deref().and_then(|host| host_and_port(host, port).ok()));
        addresses.push(admin.address().to_owned());
        addresses.dedup();

        Ok(InstalledServer {
            name: text(&status["name"]).to_owned(),
            cluster: ClusterIdentity::new(admin.address(), config_map),
            admin,
            addresses,
            is_direct: route.is_direct(),
            firewall_advice: firewall::advice(shell, program, &[format!("{port}/tcp")]).await?,
        })
    }

    /// Returns the administrator's context, and the command that starts its tunnel if it needs one. A SOCKS proxy,
    /// unlike a forwarded port, lets the context keep the servers' real addresses, which invitations and failover need.
    pub async fn new_context(&self, wanted: &RemoteInstall) -> CliResult<(NewContext, Option<String>)> {
        if let Some(client) = self.reach(&self.admin).await? {
            return Ok((self.context_for(&client)?, None));
        }
        if self.is_direct {
            let addresses = self.addresses.join(" or at ");
            return Err(CliError::new(format!("the API cannot be reached at {addresses}, so no context was added"))
                .hint(format!("open that TCP port: {}; then run the same command again", self.firewall_advice)));
        }

        let proxy = format!("127.0.0.1:{}", tunnel_port(self.admin.authority_pem()));
        let context = self.context_for(&self.admin)?.with_proxy(&format!("socks5://{proxy}"));

        Ok((context, Some(tunnel_command(&proxy, wanted.destination(), &wanted.ssh.ssh_options))))
    }

    /// Adds the server to those that the context of `client` tries when its own is down.
    pub async fn record(&self, global: &Global, client: &Client) -> CliResult {
        if let Some(reached) = self.reach(client).await? {
            return known_servers::add(global, &self.name, reached.address());
        }

        let address = if self.is_direct { self.addresses[0].as_str() } else { self.admin.address() };
        eprintln!("warning: {address} cannot be reached from here; until it can, commands cannot fail over to it");
        if self.is_direct {
            eprintln!("hint: {}", self.firewall_advice);
        }
        known_servers::add(global, &self.name, address)
    }

    fn context_for(&self, client: &Client) -> CliResult<NewContext> {
        let cluster = ClusterIdentity { address: client.address().to_owned(), ..self.cluster.clone() };
        let mut context = NewContext::of_admin(client, &cluster)?;
        context.origin.servers.insert(self.name.clone(), cluster.address);

        Ok(context)
    }

    /// Returns a client for the first address at which this server answers. A forwarded port may lead to another one.
    async fn reach(&self, client: &Client) -> CliResult<Option<Client>> {
        for address in &self.addresses {
            let candidate = client.at(address)?;
            if candidate.is_reachable().await && server_status(&candidate).await?["name"] == self.name {
                return Ok(Some(candidate));
            }
        }

        Ok(None)
    }
}

/// Derives a port from the CA, so that it is the same in every run and unlikely to be that of another cluster.
fn tunnel_port(authority_pem: &str) -> u16 {
    let number = fingerprints(authority_pem).first().and_then(|it| u16::from_str_radix(it.get(..4)?, 16).ok());

    FIRST_TUNNEL_PORT + number.unwrap_or_default() % TUNNEL_PORTS
}

fn tunnel_command(proxy: &str, destination: &str, options: &[String]) -> String {
    let mut words = vec!["ssh", "-N", "-D", proxy];
    words.extend(options.iter().flat_map(|option| ["-o", option.as_str()]));
    words.push(destination);

    words.into_iter().map(shell_word).collect::<Vec<_>>().join(" ")
}
