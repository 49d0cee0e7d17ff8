//! Prints the DNS records to create for hosts that do not resolve to the cluster's public addresses.

use std::{
    collections::BTreeMap,
    net::{IpAddr, ToSocketAddrs},
    time::Duration,
};

use copepod_api::acme::{CertificateProgress, SiteReport};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

/// How long all lookups may take together.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// How many hosts are looked up. Each takes a thread.
const LOOKUPS_MAX: usize = 64;

/// How many records are suggested for one host.
const RECORDS_MAX: usize = 6;

pub async fn report(sites: &[SiteReport]) {
    let mut hosts = BTreeMap::new();
    let mut needs_public_address = false;
    for site in sites {
        if site.addresses.iter().any(is_public) {
            hosts.extend(site.hosts.iter().map(|host| (host.as_str(), site.addresses.as_slice())));
        } else if !site.addresses.is_empty() {
            needs_public_address |= site.certificates.iter().any(|it| it.progress == CertificateProgress::Failed);
        }
    }
    if needs_public_address {
        eprintln!("DNS was not checked, because no node has a public address; behind NAT, set --external-address");
    }
    if hosts.len() > LOOKUPS_MAX {
        eprintln!("DNS is checked for only the first {LOOKUPS_MAX} of {} hosts", hosts.len());
    }

    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let lookups: Vec<_> = hosts.keys().take(LOOKUPS_MAX).map(|host| start_lookup(host)).collect();
    for ((host, addresses), lookup) in hosts.into_iter().zip(lookups) {
        let resolved = timeout_at(deadline, lookup).await.ok().and_then(Result::ok);
        if let Some(advice) = advice(host, addresses, resolved.as_deref()) {
            eprintln!("warning: {advice}");
        }
    }
}

/// Returns the host, or a name that it covers if it is a wildcard.
pub fn concrete_name(host: &str) -> String {
    host.replacen('*', "copepod-check", 1)
}

/// Resolves a host on a separate thread. The runtime would wait for one of its own threads before the command exits.
fn start_lookup(host: &str) -> oneshot::Receiver<Vec<IpAddr>> {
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
                "{host} resolves to {other}, which is not an address of its Ingress; unless that address forwards to \
                 the cluster, replace the DNS records with:"
            )
        }
    };

    for address in cluster.iter().copied().filter(is_public).take(RECORDS_MAX) {
        let kind = if address.is_ipv4() { "A" } else { "AAAA" };
        advice += &format!("\n  {host}. {kind} {address}");
    }
    Some(advice)
}

fn is_public(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            // The ranges for carrier-grade NAT (RFC 6598) and for test networks (RFC 2544).
            let is_reserved = matches!(address.octets(), [100, 64..=127, ..] | [198, 18..=19, ..]);
            !(is_reserved || address.is_private() || address.is_loopback() || address.is_link_local())
        }
        IpAddr::V6(address) => !(address.is_loopback() || address.is_unique_local() || address.is_unicast_link_local()),
    }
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
    fn a_private_address_of_the_cluster_is_reported() {
        for resolved in ["172.31.0.10", "203.0.113.10 172.31.0.10"] {
            assert!(advice_for(Some(resolved)).unwrap().contains("private address 172.31.0.10"), "{resolved}");
        }
    }
}
