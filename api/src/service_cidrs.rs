//! ServiceCIDRs: how a cluster gets further ranges for Services, and IPv6.
//!
//! The cluster is dual-stack if the ServiceCIDR `kubernetes` has an IPv6 CIDR. Any other counts once admission has
//! checked it and given it the finalizer. Version 0.1.0 stored them without either.

use copepod_primitives::cidr::{self, AddedRanges, IpNet, Ipv6PodRange};
use k8s_openapi::api::networking::v1::ServiceCIDR;

/// The name of the one with the range that the cluster was created with.
pub const DEFAULT_SERVICE_CIDR: &str = "kubernetes";

/// Its annotation with the IPv6 range of pods.
pub const IPV6_POD_CIDR: &str = "copepod.io/ipv6-pod-cidr";

/// Keeps a ServiceCIDR while Services have addresses in it.
pub const SERVICE_CIDR_FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";

fn is_default(object: &ServiceCIDR) -> bool {
    object.metadata.name.as_deref() == Some(DEFAULT_SERVICE_CIDR)
}

/// Whether it counts.
pub fn is_admitted(object: &ServiceCIDR) -> bool {
    is_default(object) || object.metadata.finalizers.iter().flatten().any(|name| name == SERVICE_CIDR_FINALIZER)
}

fn ipv6_pods(object: &ServiceCIDR) -> Option<Ipv6PodRange> {
    Ipv6PodRange::parse(object.metadata.annotations.as_ref().filter(|_| is_default(object))?.get(IPV6_POD_CIDR)?).ok()
}

/// The ranges that it adds to the one that the cluster was created with.
pub fn added_by(object: &ServiceCIDR) -> Vec<IpNet> {
    let listed = object.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
    let counts = |range: &IpNet| match is_default(object) {
        true => range.addr().is_ipv6() && ipv6_pods(object).is_some(),
        false => is_admitted(object),
    };
    listed.filter_map(|text| cidr::parse_range(text)).filter(counts).collect()
}

pub fn added_ranges<T: std::ops::Deref<Target = ServiceCIDR>>(objects: impl Iterator<Item = T>) -> AddedRanges {
    let mut added = AddedRanges::default();
    for object in objects {
        added.services.extend(added_by(&object));
        added.ipv6_pods = added.ipv6_pods.or(ipv6_pods(&object));
    }
    added.services.sort();
    added.services.dedup();
    added
}
