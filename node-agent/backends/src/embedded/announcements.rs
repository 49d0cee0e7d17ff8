//! Which addresses of services the leader has this node announce.

use std::{collections::BTreeSet, net::IpAddr};

use copepod_api::address_pools::ANNOUNCED_BY;
use k8s_openapi::api::core::v1::Service;

/// Users can write the annotation, so the addresses of pods, Services and machines (`is_inside`) are never announced.
pub fn announced(service: &Service, node: &str, is_inside: impl Fn(IpAddr) -> bool) -> BTreeSet<IpAddr> {
    let announcer = service.metadata.annotations.as_ref().and_then(|annotations| annotations.get(ANNOUNCED_BY));
    let status = service.status.as_ref().filter(|_| announcer.is_some_and(|announcer| announcer == node));
    let ingress = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let addresses = ingress.into_iter().flatten().filter_map(|ingress| ingress.ip.as_deref()?.parse().ok());
    addresses.filter(|address| !is_inside(*address)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_announces_what_the_leader_gave_it() {
        let announced = |node: &str, address: &str| {
            let service = json!({
                "metadata": {"annotations": {ANNOUNCED_BY: node}},
                "status": {"loadBalancer": {"ingress": [{"ip": address}, {"hostname": "a.example"}]}},
            });
            announced(&serde_json::from_value(service).unwrap(), "n1", |address| address.to_string().starts_with("10."))
        };
        assert_eq!(announced("n1", "192.0.2.1"), BTreeSet::from([IpAddr::from([192, 0, 2, 1])]));
        assert_eq!(announced("n1", "2001:db8::1").first(), "2001:db8::1".parse().ok().as_ref());
        assert!(announced("n2", "192.0.2.2").is_empty() && announced("n1", "10.96.0.1").is_empty());
    }
}
