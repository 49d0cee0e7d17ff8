//! Prints the DNS records to create for hosts that do not resolve to the cluster's public addresses.
//!
//! A host behind a CDN never does, so a probe decides whether its addresses forward to the cluster.

use std::{
    collections::BTreeMap,
    net::{IpAddr, ToSocketAddrs},
    time::Duration,
};

use copepod_api::{
    acme::{CertificateProgress, SiteReport},
    compose::port_scopes::is_public,
};
use copepod_gateways::www_counterpart;
use copepod_routes::SiteProbe;
use futures::future::join_all;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

use super::probe::{self, ProbeOutcome};

/// How long all lookups may take together.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// How many hosts are looked up. Each takes a thread.
const LOOKUPS_MAX: usize = 64;

/// How many records are suggested for one host.
const RECORDS_MAX: usize = 6;

/// A host, and what the cluster serves it with.
#[derive(Default)]
struct SiteHost<'a> {
    addresses: &'a [IpAddr],
    probe: SiteProbe,
}

/// Where a host leads from this machine.
struct HostRoute<'a> {
    host: &'a str,
    cluster: &'a [IpAddr],
    /// This is `None` after a timeout.
    resolved: Option<Vec<IpAddr>>,
    forwarding: ProbeOutcome,
}

pub async fn report(sites: &[SiteReport]) {
    let is_private = |site: &&SiteReport| !site.addresses.is_empty() && !site.addresses.iter().any(is_public);
    let mut certificates = sites.iter().filter(is_private).flat_map(|site| &site.certificates);
    if certificates.any(|certificate| certificate.progress == CertificateProgress::Failed) {
        eprintln!("DNS was not checked, because no node has a public address; behind NAT, set --external-address");
    }

    let hosts = hosts(sites);
    if hosts.len() > LOOKUPS_MAX {
        eprintln!("DNS is checked for only the first {LOOKUPS_MAX} of {} hosts", hosts.len());
    }
    for warning in follow(hosts).await.iter().filter_map(HostRoute::warning) {
        eprintln!("warning: {warning}");
    }
}

pub async fn redirect_loops(sites: &[SiteReport]) -> Vec<String> {
    let routes = follow(hosts(sites)).await;
    routes
        .iter()
        .filter(|route| route.forwarding == ProbeOutcome::RedirectLoop)
        .filter_map(HostRoute::warning)
        .collect()
}

/// Returns the hosts of the sites that have an address, including those that only redirect to or from `www`.
fn hosts(sites: &[SiteReport]) -> BTreeMap<&str, SiteHost<'_>> {
    let mut hosts: BTreeMap<&str, SiteHost<'_>> = BTreeMap::new();
    for site in sites.iter().filter(|site| !site.addresses.is_empty()) {
        let certified = site.certificates.iter().flat_map(|certificate| &certificate.hosts);
        let redirected = certified.filter(|host| !site.hosts.contains(*host));
        for name in redirected.filter(|host| site.hosts.contains(&www_counterpart(host))).chain(&site.hosts) {
            let host = hosts.entry(name).or_default();
            host.addresses = &site.addresses;
            for leaf in site.certificates.iter().filter_map(|certificate| certificate.chain.first()) {
                host.probe.add(&leaf.0);
            }
        }
    }
    hosts
}

/// Resolves the hosts, and probes those that have no address of the cluster.
async fn follow<'a>(hosts: BTreeMap<&'a str, SiteHost<'a>>) -> Vec<HostRoute<'a>> {
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let routes = hosts.into_iter().take(LOOKUPS_MAX).map(|(host, site)| async move {
        let resolved = timeout_at(deadline, start_lookup(host)).await.ok().and_then(Result::ok);
        let found = resolved.as_deref().unwrap_or_default();

        let mut forwarding = ProbeOutcome::Unknown;
        if !found.is_empty() && !found.iter().any(|address| site.addresses.contains(address)) {
            forwarding = probe::send(&concrete_name(host), found, &site.probe).await;
        }
        HostRoute { host, cluster: site.addresses, resolved, forwarding }
    });
    join_all(routes).await
}

impl HostRoute<'_> {
    fn warning(&self) -> Option<String> {
        match self.forwarding {
            ProbeOutcome::Confirmed => None,
            ProbeOutcome::RedirectLoop => Some(format!(
                "https://{} redirects to itself; this happens when a CDN or proxy connects to the cluster over plain \
                 HTTP, so make it use HTTPS (in Cloudflare, change the encryption mode from Flexible to Full)",
                self.host
            )),
            ProbeOutcome::Unknown if !self.cluster.iter().any(is_public) => None,
            ProbeOutcome::Unknown => advice(self.host, self.cluster, self.resolved.as_deref()),
        }
    }
}

/// Returns the host, or a name that it covers if it is a wildcard.
pub fn concrete_name(host: &str) -> String {
    host.replacen('*', "copepod-check", 1)
}

/// Resolves a host on a separate thread. The runtime would wait for one of its own threads before the command exits.
pub fn start_lookup(host: &str) -> oneshot::Receiver<Vec<IpAddr>> {
    let name = concrete_name(host);
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        let found = (name.as_str(), 0_u16).to_socket_addrs().unwrap_or_default();
        let _ = sender.send(found.map(|address| address.ip()).collect());
    });
    receiver
}

/// Returns what to change, unless the host leads only to the cluster's public addresses.
/// `resolved` is `None` after a timeout.
fn advice(host: &str, cluster: &[IpAddr], resolved: Option<&[IpAddr]>) -> Option<String> {
    let mut advice = match resolved {
        None => format!("the DNS lookup of {host} timed out; check that it has these records:"),
        Some([]) => format!("{host} does not resolve; create these DNS records:"),
        Some(resolved) if resolved.iter().all(|address| cluster.contains(address)) => {
            let private = resolved.iter().find(|address| !is_public(address))?;
            format!(
                "{host} resolves to the private address {private}, which the internet cannot reach; for a public \
                 site, replace the DNS records with:"
            )
        }
        Some(resolved) => {
            let other = resolved.iter().find(|address| !cluster.contains(address))?;
            format!(
                "{host} resolves to {other}, which is not an address of its Ingress; if that is your CDN or load \
                 balancer, let it reach ports 80 and 443 of the nodes; otherwise replace the DNS records with:"
            )
        }
    };

    for address in cluster.iter().copied().filter(is_public).take(RECORDS_MAX) {
        let kind = if address.is_ipv4() { "A" } else { "AAAA" };
        advice += &format!("\n  {host}. {kind} {address}");
    }
    Some(advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(text: &str) -> Vec<IpAddr> {
        text.split_whitespace().map(|address| address.parse().unwrap()).collect()
    }

    fn advice_for(resolved: Option<&str>) -> Option<String> {
        advice("shop.test", &addresses("172.31.0.10 203.0.113.10 2001:db8::1"), resolved.map(addresses).as_deref())
    }

    #[test]
    fn a_missing_name_gets_a_record_for_each_public_address() {
        let records = ":\n  shop.test. A 203.0.113.10\n  shop.test. AAAA 2001:db8::1";
        assert!(advice_for(Some("")).unwrap().ends_with(records));
        assert!(advice_for(None).unwrap().contains("timed out"));
    }

    #[test]
    fn one_address_of_the_cluster_is_enough_but_a_stale_record_is_reported() {
        assert_eq!(advice_for(Some("203.0.113.10")), None);
        assert!(advice_for(Some("203.0.113.10 2001:db8::9")).unwrap().contains("resolves to 2001:db8::9"));
    }

    #[test]
    fn a_foreign_address_is_reported_unless_it_forwards_to_the_cluster() {
        let warning = |cluster, forwarding| {
            let resolved = Some(addresses("198.51.100.1"));
            HostRoute { host: "shop.test", cluster: &addresses(cluster), resolved, forwarding }.warning()
        };
        assert_eq!(warning("203.0.113.10", ProbeOutcome::Confirmed), None);
        assert!(warning("203.0.113.10", ProbeOutcome::Unknown).unwrap().contains("resolves to 198.51.100.1"));
        assert_eq!(warning("172.31.0.10", ProbeOutcome::Unknown), None);
        assert!(warning("172.31.0.10", ProbeOutcome::RedirectLoop).unwrap().contains("redirects to itself"));
    }

    #[test]
    fn a_private_address_of_the_cluster_is_reported() {
        for resolved in ["172.31.0.10", "203.0.113.10 172.31.0.10"] {
            assert!(advice_for(Some(resolved)).unwrap().contains("private address 172.31.0.10"), "{resolved}");
        }
    }
}
