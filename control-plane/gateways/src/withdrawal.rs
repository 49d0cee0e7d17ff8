//! The withdrawal of a machine's address before a reboot or a retirement.
//!
//! An annotation on the cordoned Node removes its address from the statuses of Ingresses, Gateways and Services, while
//! the machine keeps serving. Only DNS records that follow those statuses make it worth waiting, so the wait comes from
//! the TTL that sites request from external-dns.

use std::{collections::BTreeMap, time::Duration};

use copepod_api::{
    Resource, Timestamp,
    resource::{INGRESSES, SERVICES},
    time::{SignedDuration, parse_duration, rfc3339_micro},
};
use serde::Deserialize;

use crate::objects::{GATEWAYS, ROUTES};

/// The annotation of a Node. Its value is the time until which visitors may still use the node's address. It is removed
/// when the node's drain ends.
pub const WITHDRAWAL_ANNOTATION: &str = "copepod.io/address-withdrawal";

/// external-dns has changed its prefix in version 0.22.
const TTL_ANNOTATIONS: [&str; 2] = ["external-dns.kubernetes.io/ttl", "external-dns.alpha.kubernetes.io/ttl"];

/// How long controllers get to update the statuses.
pub const STATUS_DELAY: Duration = Duration::from_secs(2);

/// How often external-dns updates records by default.
const SYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Anybody who may create an Ingress can request a TTL, and must not hold up maintenance for longer.
const WAIT_MAX: Duration = Duration::from_secs(600);

/// An object of one of the `site_resources`, as far as DNS records depend on it.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct PublishedSite {
    metadata: SiteMetadata,
    status: SiteStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SiteMetadata {
    annotations: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SiteStatus {
    load_balancer: SiteBalancer,
    /// Those of a Gateway.
    addresses: Vec<SiteAddress>,
    /// The Gateways of a route, which has no addresses of its own.
    parents: Vec<serde::de::IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SiteBalancer {
    ingress: Vec<SiteAddress>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SiteAddress {
    #[serde(alias = "value")]
    ip: String,
}

/// The resources from which external-dns makes records.
pub fn site_resources() -> impl Iterator<Item = Resource> {
    [INGRESSES, SERVICES, GATEWAYS].into_iter().chain(ROUTES.iter().map(|(resource, _)| resource.clone()))
}

/// Returns how long visitors may keep using the addresses of a node after their withdrawal, or `None` if no status
/// would change.
pub fn duration(sites: &[PublishedSite], addresses: &[String]) -> Option<Duration> {
    let affects_gateway = sites.iter().any(|site| loses_address(&site.status.addresses, addresses));
    let affected = sites.iter().filter(|PublishedSite { status, .. }| {
        loses_address(&status.load_balancer.ingress, addresses)
            || loses_address(&status.addresses, addresses)
            || affects_gateway && !status.parents.is_empty()
    });

    affected.map(|site| site.ttl().map_or(STATUS_DELAY, |ttl| ttl.saturating_add(SYNC_INTERVAL).min(WAIT_MAX))).max()
}

/// Returns the value of the annotation for a withdrawal that begins now.
pub fn annotation(duration: Duration, now: Timestamp) -> String {
    rfc3339_micro(now.checked_add(duration).unwrap_or(now))
}

/// Returns what is left of the wait in this value of the annotation. A time from a wrong clock counts as over.
pub fn time_left(annotation: &str, now: Timestamp) -> Duration {
    let left = annotation.parse().map_or(SignedDuration::ZERO, |until| now.duration_until(until));
    Duration::try_from(left).ok().filter(|left| *left <= WAIT_MAX + SYNC_INTERVAL).unwrap_or_default()
}

impl PublishedSite {
    /// The annotation has a number of seconds, or a duration such as `1m`.
    fn ttl(&self) -> Option<Duration> {
        let texts = TTL_ANNOTATIONS.iter().filter_map(|key| self.metadata.annotations.get(*key));
        texts.filter_map(|text| text.parse().map(Duration::from_secs).ok().or_else(|| parse_duration(text))).max()
    }
}

/// Whether a status lists one of a node's addresses, and another of the same family. The last one is never withdrawn.
fn loses_address(listed: &[SiteAddress], own: &[String]) -> bool {
    let (leaving, staying): (Vec<_>, Vec<_>) = listed.iter().map(|entry| &entry.ip).partition(|ip| own.contains(ip));
    leaving.iter().any(|ip| staying.iter().any(|other| other.contains(':') == ip.contains(':')))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const OWN: &str = "192.0.2.1";
    const OTHER: &str = "192.0.2.2";

    fn ingress(ttl: Option<&str>, listed: &[&str]) -> Value {
        let annotations: BTreeMap<_, _> = ttl.map(|ttl| (TTL_ANNOTATIONS[0], ttl)).into_iter().collect();
        let listed: Vec<Value> = listed.iter().map(|ip| json!({"ip": ip})).collect();
        json!({"metadata": {"annotations": annotations}, "status": {"loadBalancer": {"ingress": listed}}})
    }

    fn seconds(sites: &[Value]) -> u64 {
        let sites: Vec<_> = sites.iter().map(|site| PublishedSite::deserialize(site).unwrap()).collect();
        duration(&sites, &[OWN.to_owned()]).unwrap_or_default().as_secs()
    }

    #[test]
    fn only_a_ttl_of_a_site_that_loses_the_address_causes_a_wait() {
        assert_eq!(seconds(&[ingress(Some("30"), &[OWN, OTHER]), ingress(Some("2m"), &[OWN, OTHER])]), 180);
        assert_eq!(seconds(&[ingress(Some("86400"), &[OWN, OTHER])]), 600);

        assert_eq!(seconds(&[ingress(None, &[OWN, OTHER])]), 2);
        assert_eq!(seconds(&[ingress(Some("soon"), &[OWN, OTHER])]), 2);
        assert_eq!(seconds(&[ingress(Some("30"), &[OTHER])]), 0);
        assert_eq!(seconds(&[ingress(Some("30"), &[OWN, "2001:db8::2"])]), 0);
    }

    #[test]
    fn the_ttl_of_a_route_counts_if_a_gateway_loses_the_address() {
        let route = json!({"metadata": {"annotations": {TTL_ANNOTATIONS[1]: "30"}}, "status": {"parents": [{}]}});
        let gateway = |first| json!({"status": {"addresses": [{"value": first}, {"value": OTHER}]}});

        assert_eq!(seconds(&[route.clone(), gateway(OWN)]), 90);
        assert_eq!(seconds(&[route, gateway("192.0.2.3")]), 0);
    }

    #[test]
    fn a_wrong_clock_cannot_prolong_the_wait() {
        let now = "2027-01-01T00:00:00Z".parse().unwrap();
        assert_eq!(time_left("2027-01-01T00:01:00Z", now).as_secs(), 60);
        for over in ["2026-12-31T23:59:00Z", "2028-01-01T00:00:00Z", "later"] {
            assert_eq!(time_left(over, now), Duration::ZERO);
        }
    }
}
