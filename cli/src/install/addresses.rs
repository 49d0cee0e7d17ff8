//! Chooses the addresses of a machine that is being installed, where its settings specify none.
//!
//! The *cluster address* is the one that other machines use. It is chosen only for a new server or node, and saved only
//! if the services would detect another, because a saved address no longer follows DHCP. The *public address* is the one
//! that Ingresses and LoadBalancer Services publish.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use copepod_api::cluster_network::check_usable;
use copepod_base::addresses::{is_own, outbound, source_towards};
use copepod_client::{
    error::{CliResult, ErrorContext},
    flags::{SERVER_PORT, host_and_port},
    machines::remote_install::ReachedAddress,
    os::paths::AGENT_DIR,
};
use tokio::{net::lookup_host, time::timeout};

use crate::{
    check::GivenSettings,
    settings::{DaemonRole, EnvironmentFile, ServerRunArgs},
};

const ADDRESS: &str = "COPEPOD_ADDRESS";
const ADVERTISE: &str = "COPEPOD_ADVERTISE";
const EXTERNAL_ADDRESS: &str = "COPEPOD_EXTERNAL_ADDRESS";
const DETECTED_SAN: &str = "COPEPOD_DETECTED_SAN";

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns what `install --ssh` has found out, or `None` if the command was started on this machine.
pub fn reached_by_ssh() -> CliResult<Option<ReachedAddress>> {
    let Ok(text) = std::env::var(ReachedAddress::VARIABLE) else { return Ok(None) };

    serde_json::from_str::<ReachedAddress>(&text).map(Some).context(ReachedAddress::VARIABLE)
}

/// Adds the chosen addresses to the settings. Nothing is written.
pub async fn complete(given: &mut GivenSettings, reached: Option<&ReachedAddress>) -> CliResult {
    let server = EnvironmentFile::of(DaemonRole::Server, given.server.as_deref().unwrap_or_default())?;
    let agent = EnvironmentFile::of(DaemonRole::Agent, given.agent.as_deref().unwrap_or_default())?;
    let facts = AddressFacts::gather(given, &server, &agent, reached).await?;

    if let Some(settings) = &mut given.server {
        if let Some(address) = facts.address_to_save() {
            eprintln!("note: the cluster reaches this machine at {address}");
            settings.push((ADVERTISE.to_owned(), address.to_string()));
        }
        if let Some(public) = facts.address_to_suggest(server.get("COPEPOD_JOIN").and_then(ip_of)) {
            eprintln!(
                "warning: this server advertises its address behind the NAT; unless the other servers are in the same \
                 private network, it needs --advertise {public}"
            );
        }
        if let Some(reached) = reached {
            settings.push((DETECTED_SAN.to_owned(), certificate_names(server.get(DETECTED_SAN), reached)));
        }
    }

    let Some(settings) = &mut given.agent else { return Ok(()) };
    if let Some(address) = facts.address_to_save().filter(|_| facts.is_new_node && agent.get(ADDRESS).is_none()) {
        settings.push((ADDRESS.to_owned(), address.to_string()));
    }

    let Some(public) = facts.public_address().map(|address| address.to_string()) else { return Ok(()) };
    match agent.get(EXTERNAL_ADDRESS) {
        None => {
            eprintln!("note: Ingresses and LoadBalancer Services publish {public}; --external-address changes that");
            settings.push((EXTERNAL_ADDRESS.to_owned(), public));
        }
        Some(kept) if kept != public => {
            eprintln!("note: the node publishes {kept}; to change that, pass --external-address {public}");
        }
        Some(_) => (),
    }

    Ok(())
}

#[derive(Clone, Copy, Default)]
struct AddressFacts {
    /// Whether a new server is installed whose settings specify no address.
    server_needs_address: bool,
    is_new_node: bool,
    has_cloud_provider: bool,
    /// The address of this machine that the user has chosen for the cluster.
    chosen: Option<IpAddr>,
    /// The source address towards the server that the machine joins.
    towards_cluster: Option<IpAddr>,
    /// The address that SSH reached, if an interface has it.
    reached: Option<Ipv4Addr>,
    /// An address that leads to this machine although no interface has it.
    translated: Option<Ipv4Addr>,
    default_route: Option<IpAddr>,
}

impl AddressFacts {
    async fn gather(
        given: &GivenSettings,
        server: &EnvironmentFile,
        agent: &EnvironmentFile,
        reached: Option<&ReachedAddress>,
    ) -> CliResult<AddressFacts> {
        let mut facts = AddressFacts {
            is_new_node: !copepod_node_agent::has_joined(Path::new(agent.get("COPEPOD_DATA_DIR").unwrap_or(AGENT_DIR))),
            has_cloud_provider: agent.get("COPEPOD_CLOUD_PROVIDER").is_some(),
            chosen: value(given.agent.as_deref(), ADDRESS).and_then(own_ip),
            default_route: outbound(),
            ..AddressFacts::default()
        };

        if given.server.is_some() {
            let args: ServerRunArgs = server.parse()?;
            facts.server_needs_address = args.detects_address() && !args.itself.data_dir.join("server.json").exists();
        }

        // The agent connects to such a server through the NAT. The leader recognizes the node as that server's machine
        // only if the node lists the address from which the connection then comes.
        if let Some(address @ IpAddr::V4(ipv4)) = value(given.server.as_deref(), ADVERTISE).and_then(ip_of)
            && !is_own(address)
            && check_usable(address.into()).is_ok()
        {
            facts.translated = Some(ipv4);
        }

        let Some(reached) = reached else { return Ok(facts) };
        match reached.address {
            Some(address) if is_own(address.into()) => facts.reached = Some(address),
            other => facts.translated = other.or(facts.translated),
        }

        facts.chosen = [agent.get(ADDRESS), server.get(ADVERTISE)].into_iter().flatten().find_map(own_ip);
        let joined = if given.server.is_some() { server.get("COPEPOD_JOIN") } else { agent.get("COPEPOD_SERVER") };
        if let Some(joined) = joined {
            facts.towards_cluster = source_towards_server(joined).await;
        }

        Ok(facts)
    }

    /// A machine that joins uses the network of its cluster, even if SSH came through another one.
    fn cluster_address(&self) -> Option<IpAddr> {
        self.chosen.or(self.towards_cluster).or(self.reached.map(IpAddr::V4))
    }

    /// Returns the cluster address if a new server would not detect it. An agent alone always does.
    fn address_to_save(&self) -> Option<IpAddr> {
        self.cluster_address().filter(|address| self.server_needs_address && Some(*address) != self.default_route)
    }

    /// Returns the public address of a new server behind NAT if it joins a public address, and so may be elsewhere.
    fn address_to_suggest(&self, joined: Option<IpAddr>) -> Option<Ipv4Addr> {
        let is_public = matches!(joined, Some(IpAddr::V4(address)) if !is_internal(address));

        self.translated.filter(|_| self.server_needs_address && is_public)
    }

    /// Returns the public address if it is not the cluster address.
    fn public_address(&self) -> Option<Ipv4Addr> {
        if self.has_cloud_provider {
            return None;
        }

        // If SSH came through a VPN or a private network, the default route may still have a public address. An existing
        // node keeps its address, because a new one would open its published ports there.
        let of_interface = match (self.reached, self.default_route) {
            (Some(reached), Some(IpAddr::V4(outbound))) if is_internal(reached) => Some(outbound),
            (reached, _) => reached,
        };
        let of_other_interface = of_interface.filter(|address| {
            self.is_new_node && !is_internal(*address) && self.cluster_address() != Some(IpAddr::V4(*address))
        });
        self.translated.or(of_other_interface)
    }
}

/// Adds to the names of earlier runs, which clients may still use.
fn certificate_names(earlier: Option<&str>, reached: &ReachedAddress) -> String {
    let mut names: BTreeSet<String> = earlier.into_iter().flat_map(|list| list.split(',')).map(str::to_owned).collect();
    names.extend(reached.address.map(|address| address.to_string()));
    names.extend(reached.name.clone());

    Vec::from_iter(names).join(",")
}

async fn source_towards_server(server: &str) -> Option<IpAddr> {
    let server = host_and_port(server, SERVER_PORT).ok()?;
    let sockets = timeout(LOOKUP_TIMEOUT, lookup_host(server)).await.ok()?.ok()?;

    sockets.filter_map(source_towards).find(|source| source.is_ipv4() && !source.is_loopback())
}

fn value<'a>(settings: Option<&'a [(String, String)]>, variable: &str) -> Option<&'a str> {
    settings?.iter().find(|(name, _)| name == variable).map(|(_, value)| value.as_str())
}

/// Returns the IP address in `HOST[:PORT]`, or `None` for a name.
fn ip_of(text: &str) -> Option<IpAddr> {
    Some(host_and_port(text, SERVER_PORT).ok()?.parse::<SocketAddr>().ok()?.ip())
}

fn own_ip(text: &str) -> Option<IpAddr> {
    ip_of(text).filter(|address| is_own(*address))
}

/// Whether the address is private, link-local, or in the shared range 100.64.0.0/10 that VPNs use.
fn is_internal(address: Ipv4Addr) -> bool {
    address.is_private() || address.is_link_local() || matches!(address.octets(), [100, 64..=127, _, _])
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
    const SECOND: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 21);
    const PUBLIC: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);

    #[test]
    fn only_a_new_machine_gets_a_cluster_address_and_only_if_it_would_detect_another() {
        let old = AddressFacts { default_route: Some(DEFAULT.into()), ..AddressFacts::default() };
        let new = AddressFacts { server_needs_address: true, is_new_node: true, ..old };
        let joining = AddressFacts { towards_cluster: Some(DEFAULT.into()), ..new };
        let chosen = AddressFacts { chosen: Some(SECOND.into()), ..new };

        for (case, facts, saved, public) in [
            ("one interface", AddressFacts { reached: Some(DEFAULT), ..new }, None, None),
            ("two interfaces", AddressFacts { reached: Some(SECOND), ..new }, Some(SECOND), None),
            ("NAT", AddressFacts { translated: Some(PUBLIC), ..new }, None, Some(PUBLIC)),
            ("cloud provider", AddressFacts { translated: Some(PUBLIC), has_cloud_provider: true, ..new }, None, None),
            ("--address", AddressFacts { reached: Some(PUBLIC), ..chosen }, Some(SECOND), Some(PUBLIC)),
            ("management network", AddressFacts { reached: Some(SECOND), ..joining }, None, None),
            ("private cluster", AddressFacts { reached: Some(PUBLIC), ..joining }, None, Some(PUBLIC)),
            ("second run", AddressFacts { reached: Some(SECOND), ..old }, None, None),
            ("second run, NAT", AddressFacts { translated: Some(PUBLIC), ..old }, None, Some(PUBLIC)),
        ] {
            assert_eq!((facts.address_to_save(), facts.public_address()), (saved.map(IpAddr::V4), public), "{case}");
        }
    }

    #[test]
    fn only_a_new_node_that_is_installed_through_a_vpn_publishes_the_address_of_its_default_route() {
        let reached = Some(Ipv4Addr::new(100, 64, 0, 10));
        let old = AddressFacts { reached, default_route: Some(PUBLIC.into()), ..AddressFacts::default() };
        let new = AddressFacts { is_new_node: true, ..old };

        assert_eq!(new.public_address(), Some(PUBLIC));
        assert_eq!(old.public_address(), None);
        assert_eq!(AddressFacts { default_route: Some(DEFAULT.into()), ..new }.public_address(), None);
        assert_eq!(AddressFacts { reached: None, chosen: Some(SECOND.into()), ..new }.public_address(), None);
    }

    #[test]
    fn a_server_behind_nat_is_warned_only_if_it_joins_a_public_address() {
        let facts = AddressFacts { server_needs_address: true, translated: Some(PUBLIC), ..AddressFacts::default() };

        assert_eq!(facts.address_to_suggest(ip_of("198.51.100.7:6443")), Some(PUBLIC));
        assert_eq!(facts.address_to_suggest(ip_of("10.0.2.16:6443")), None);
        assert_eq!(facts.address_to_suggest(None), None);
    }

    #[test]
    fn a_second_run_keeps_the_names_of_the_first() {
        let reached = ReachedAddress { address: Some(PUBLIC), name: Some("b.example".to_owned()) };

        assert_eq!(certificate_names(Some("203.0.113.10,a.example"), &reached), "203.0.113.10,a.example,b.example");
    }
}
