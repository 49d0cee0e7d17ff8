//! Says of each AddressPool whether services may get its addresses, and how many are free.
//!
//! `pool.rs` reads pools. Services get their addresses in `load_balancer/pooled.rs`, from pools that are ready.

pub mod pool;
mod range;

use std::collections::BTreeSet;

use copepod_api::{
    Key, Patch, Plan, RequestAction, Timestamp, User,
    address_pools::ADDRESS_POOLS,
    cidr::{IpFamily, IpNet},
    k8s_openapi::api::core::v1::Service,
    resource, time as api_time,
};
use copepod_store::{View, WatchEvent};
use serde_json::json;

use self::{
    pool::{AddressPool, AddressPools},
    range::AddressRange,
};
use super::load_balancer::pooled;
use crate::{Controller, node_addresses, requests};

pub const CONTROLLER: Controller =
    Controller { name: "addresspool-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

const USER: &str = "system:controller:addresspool-controller";

/// As many faults as people read at once.
const FAULTS_MAX: usize = 4;

/// Ranges that are nobody's on any network.
const RESERVED: [(&str, &str); 7] = [
    ("0.0.0.0-0.255.255.255", "reserved"),
    ("127.0.0.0-127.255.255.255", "the loopback range"),
    ("169.254.0.0-169.254.255.255", "the link-local range"),
    ("224.0.0.0-255.255.255.255", "multicast or reserved"),
    ("::/8", "reserved"),
    ("fe80::/10", "the link-local range"),
    ("ff00::/8", "the multicast range"),
];

fn all(view: &View) -> Vec<Key> {
    view.keys(&ADDRESS_POOLS)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let concerns = match &event.object.key.resource {
        own if *own == ADDRESS_POOLS => true,
        own if *own == resource::SERVICE_CIDRS => true,
        own if *own == resource::NODES => view.count(&ADDRESS_POOLS) > 0 && node_addresses::has_moved(event),
        own if *own == resource::SERVICES => view.count(&ADDRESS_POOLS) > 0 && pooled::has_moved(event),
        _ => false,
    };
    if concerns { all(view) } else { Vec::new() }
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let (Some(object), pools) = (view.object(key), AddressPools::of(view)) else { return plan };
    let Some(pool) = pools.named(key.name()).filter(|_| !object.meta.is_terminating()) else { return plan };
    let faults = faults(view, &pools, pool);
    faults.iter().for_each(|fault| plan.because(fault.clone()));
    let used: BTreeSet<_> = view.list::<Service>(None).flat_map(|service| pooled::listed(&service)).collect();
    let used = used.into_iter().filter(|address| pool.offers(*address)).count();
    let (status, reason, message) = match faults.is_empty() {
        true if pool.has(IpFamily::V6) && view.added_ranges().ipv6_pods.is_none() => (
            "True",
            "SingleStackCluster",
            "Services get its IPv6 addresses only once the cluster is dual-stack".to_owned(),
        ),
        true => ("True", "AddressesAreFree", "services get its addresses".to_owned()),
        false => ("False", "InvalidSpec", faults[..faults.len().min(FAULTS_MAX)].join("; ")),
    };
    let since = pool.ready.as_ref().filter(|ready| ready.status == status).map(|ready| &ready.last_transition_time);
    let ready = json!({
        "type": "Ready", "status": status, "reason": reason, "message": message,
        "observedGeneration": pool.generation,
        "lastTransitionTime": since.cloned().unwrap_or_else(|| api_time::rfc3339(now)),
    });
    let offered = pool.ranges.iter().map(|range| range.count_offered()).fold(0, u128::saturating_add);
    let free = i64::try_from(offered.saturating_sub(used as u128)).unwrap_or(i64::MAX);
    let status = json!({"used": used, "free": free, "conditions": [ready]});
    if pool.status != status {
        let patch = json!({"metadata": {"resourceVersion": object.revision.to_string()}, "status": status});
        let action = RequestAction::Patch { patch: Patch::Merge(patch) };
        plan.push(requests::of_status(requests::request_for(&User::system(USER), object, action)));
    }
    plan
}

/// Why services get no addresses of a pool. Each fault names the field, and what to do.
fn faults(view: &View, pools: &AddressPools, pool: &AddressPool) -> Vec<String> {
    let mut faults = pool.faults.clone();
    let network = view.network();
    let mut taken: Vec<(AddressRange, String)> = Vec::new();
    let added = view.added_ranges();
    let pods = network.pods.iter().map(|range| IpNet::V4(*range)).chain(added.ipv6_pods.map(|range| range.whole()));
    taken.extend(pods.map(|range| (range.into(), format!("{range} is the pod CIDR"))));
    taken.push((IpNet::V4(network.services).into(), format!("{} is the Service CIDR", network.services)));
    taken.extend(added.services.into_iter().map(|range| (range.into(), format!("{range} is a Service CIDR"))));
    let reserved =
        RESERVED.iter().filter_map(|(range, what)| Some((range.parse().ok()?, format!("{range} is {what}"))));
    taken.extend(reserved);
    for other in pools.iter().filter(|other| other.rank() < pool.rank()) {
        taken.extend(
            other.ranges.iter().map(|range| (*range, format!("{range} belongs to AddressPool {}", other.name))),
        );
    }
    for (address, machine) in node_addresses::machines(view) {
        taken.push((IpNet::from(address).into(), format!("{address} is the address of {machine}")));
    }
    for (place, range) in pool.ranges.iter().enumerate() {
        let twice = pool.ranges[..place].iter().find(|other| other.meets(*range));
        let twice = twice.map(|other| format!("it overlaps {other}"));
        let fault = taken.iter().find(|(taken, _)| taken.meets(*range)).map(|(_, why)| why.clone()).or(twice);
        faults.extend(fault.map(|why| format!("spec.addresses: {range}: {why}; remove these addresses")));
    }
    faults
}

#[cfg(test)]
mod tests {
    use insta::assert_snapshot;
    use serde_json::{Value, json};

    use crate::fixture::ControllerFixture;

    fn add(world: &mut ControllerFixture, name: &str, addresses: Value) {
        world.create("copepod.io", "addresspools", "AddressPool", "", name, json!({"spec": {"addresses": addresses}}));
    }

    fn look(world: &mut ControllerFixture, name: &str) -> String {
        let plan = world.plan(&super::CONTROLLER, &format!("addresspools.copepod.io {name}"));
        world.apply(&plan);
        plan.reasons.join("\n")
    }

    #[test]
    fn a_pool_counts_its_addresses_and_comes_to_rest() {
        let mut world = ControllerFixture::read("node n1");
        add(&mut world, "home", json!(["192.0.2.240/28", "198.51.100.7"]));
        assert_eq!(look(&mut world, "home"), "");
        let status = world.value(&world.key("addresspools.copepod.io home"))["status"].clone();
        assert_eq!(
            (&status["free"], &status["used"], &status["conditions"][0]["status"]),
            (&json!(16), &json!(0), &json!("True"))
        );
        assert!(world.plan(&super::CONTROLLER, "addresspools.copepod.io home").requests.is_empty());
    }

    #[test]
    fn addresses_that_are_somebody_elses_are_refused_with_the_field() {
        let mut world = ControllerFixture::read("node n1");
        world.edit("nodes n1", |node| {
            node["status"]["addresses"] = json!([{"type": "InternalIP", "address": "192.0.2.1"}]);
        });
        add(&mut world, "first", json!(["203.0.113.0/24"]));
        world.wait(1);
        add(
            &mut world,
            "second",
            json!(["192.0.2.0/24", "203.0.113.9-203.0.113.12", "10.96.1.0/24", "10.244.0.0/15", "127.0.0.1", "x"]),
        );
        assert_eq!(look(&mut world, "first"), "");
        assert_snapshot!(look(&mut world, "second"), @r#"
            spec.addresses[5]: invalid IP address "x"; use a range such as 192.0.2.10-192.0.2.20, or a CIDR such as 192.0.2.16/28 or 2001:db8::100/120
            spec.addresses: 192.0.2.0-192.0.2.255: 192.0.2.1 is the address of node n1; remove these addresses
            spec.addresses: 203.0.113.9-203.0.113.12: 203.0.113.0-203.0.113.255 belongs to AddressPool first; remove these addresses
            spec.addresses: 10.96.1.0-10.96.1.255: 10.96.0.0/16 is the Service CIDR; remove these addresses
            spec.addresses: 10.244.0.0-10.245.255.255: 10.244.0.0/16 is the pod CIDR; remove these addresses
            spec.addresses: 127.0.0.1: 127.0.0.0-127.255.255.255 is the loopback range; remove these addresses
        "#);
        let status = world.value(&world.key("addresspools.copepod.io second"))["status"]["conditions"][0].clone();
        assert_eq!((&status["status"], &status["reason"]), (&json!("False"), &json!("InvalidSpec")));
    }

    #[test]
    fn ipv6_ranges_are_checked_and_counted() {
        let mut world = ControllerFixture::read("node n1");
        world.edit("nodes n1", |node| {
            node["status"]["addresses"] = json!([{"type": "InternalIP", "address": "2001:db8:1::1"}]);
        });
        add(&mut world, "large", json!(["2001:db8::/48"]));
        add(&mut world, "wrong", json!(["2001:db8:1::/120", "fe80::100/120", "::ffff:192.0.2.1"]));
        assert_eq!(look(&mut world, "large"), "");
        let status = world.value(&world.key("addresspools.copepod.io large"))["status"].clone();
        assert_eq!(
            (&status["free"], &status["conditions"][0]["reason"]),
            (&json!(i64::MAX), &json!("SingleStackCluster"))
        );
        assert_snapshot!(look(&mut world, "wrong"), @r"
            spec.addresses: 2001:db8:1::-2001:db8:1::ff: 2001:db8:1::1 is the address of node n1; remove these addresses
            spec.addresses: fe80::100-fe80::1ff: fe80::/10 is the link-local range; remove these addresses
            spec.addresses: ::ffff:192.0.2.1: ::/8 is reserved; remove these addresses
        ");
    }
}
