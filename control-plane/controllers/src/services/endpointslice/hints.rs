//! Topology hints: which zone or node an endpoint is meant for, so that traffic stays near its client.

use std::collections::BTreeMap;

use copepod_api::{
    Key, NodeReadiness, Object, TypedObject,
    k8s_openapi::api::{
        core::v1::Service,
        discovery::v1::{Endpoint, EndpointHints, ForNode, ForZone},
    },
    resource,
};
use copepod_store::{View, WatchEvent, WatchEventKind};

use super::{ZONE, is_ready};

/// The annotations that ask for endpoints in proportion to the size of zones. Where both are set, the first counts.
const MODES: [&str; 2] = ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];

/// How much an endpoint may get of what an even spread would give it, in percent. The value is Kubernetes'.
const LOAD_PERCENT_MAX: usize = 120;

/// Gives hints to the endpoints of a service that have the same family and ports.
pub fn add(view: &View, service: &TypedObject<Service>, mut endpoints: Vec<&mut Endpoint>) {
    if is_proportional(service.object()) {
        return add_proportional(view, &mut endpoints);
    }
    let has_nodes = match service.spec.as_ref().and_then(|spec| spec.traffic_distribution.as_deref()) {
        Some("PreferSameNode") => true,
        Some("PreferSameZone" | "PreferClose") => false,
        _ => return,
    };
    for endpoint in endpoints {
        endpoint.hints = hints(endpoint.zone.clone(), endpoint.node_name.clone().filter(|_| has_nodes));
    }
}

/// The services whose hints change with this event of a node.
pub fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let is_same = event.previous.as_deref().is_some_and(is_counted) == is_counted(&event.object);
    if event.object.meta.labels.get(ZONE).is_none() || (is_same && event.kind != WatchEventKind::Deleted) {
        return Vec::new();
    }
    let services = view.objects(&resource::SERVICES, None).filter(|service| is_proportional(service));
    services.map(|service| service.key.clone()).collect()
}

fn is_proportional(service: &Object) -> bool {
    let mode = MODES.iter().find_map(|name| service.meta.annotations.get(name));
    matches!(mode, Some("Auto" | "auto"))
}

fn is_counted(node: &Object) -> bool {
    node.node_facts().health == NodeReadiness::Ready
}

fn hints(zone: Option<String>, node: Option<String>) -> Option<EndpointHints> {
    let hints = EndpointHints {
        for_zones: zone.map(|name| vec![ForZone { name }]),
        for_nodes: node.map(|name| vec![ForNode { name }]),
    };
    (hints != EndpointHints::default()).then_some(hints)
}

/// Endpoints stay in their zone, except those that a zone with too few needs. There are no hints where some endpoints
/// would get too much in any case, or where the zone of one is unknown.
fn add_proportional(view: &View, endpoints: &mut [&mut Endpoint]) {
    let n_ready = endpoints.iter().filter(|endpoint| is_ready(endpoint)).count();
    let has_zones = endpoints.iter().all(|endpoint| endpoint.zone.is_some() || !is_ready(endpoint));
    let Some(mut lacking) = minimums(view, n_ready).filter(|_| has_zones) else { return };
    let mut spare = Vec::new();
    for endpoint in endpoints {
        endpoint.hints = hints(endpoint.zone.clone(), None);
        match endpoint.zone.as_deref().and_then(|zone| lacking.get_mut(zone)) {
            _ if !is_ready(endpoint) => (),
            Some(n_lacking) if *n_lacking > 0 => *n_lacking -= 1,
            _ => spare.push(endpoint),
        }
    }
    let wanted = lacking.into_iter().flat_map(|(zone, n_lacking)| std::iter::repeat_n(zone, n_lacking));
    for (endpoint, zone) in spare.into_iter().zip(wanted) {
        endpoint.hints = hints(Some(zone.to_owned()), None);
    }
}

/// How many of the endpoints each zone needs, if there are enough. A zone's share of the clients is taken to be its
/// share of the ready nodes.
fn minimums(view: &View, n_endpoints: usize) -> Option<BTreeMap<&str, usize>> {
    let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
    for node in view.objects(&resource::NODES, None).filter(|node| is_counted(node)) {
        if let Some(zone) = node.meta.labels.get(ZONE) {
            *zones.entry(zone).or_default() += 1;
        }
    }
    let n_nodes: usize = zones.values().sum();
    zones.values_mut().for_each(|own| *own = (n_endpoints * *own * 100).div_ceil(n_nodes * LOAD_PERCENT_MAX));
    (zones.len() > 1 && zones.values().sum::<usize>() <= n_endpoints).then_some(zones)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{super::CONTROLLER, *};
    use crate::fixture::ControllerFixture;

    const SERVICE: &str = "services default/web";

    /// The nodes `a1`, `b1`, `b2` in the zones `a` and `b`, `x1` in none, and a ready pod on each of `pods`.
    fn world(pods: &str) -> ControllerFixture {
        let mut fixture = "service web 80 | node a1 zone=a | node b1 zone=b | node b2 zone=b | node x1".to_owned();
        for (number, node) in (1..).zip(pods.split(' ')) {
            fixture.push_str(&format!(" | pod p{number} - app=web ready ip=10.0.0.{number} on={node}"));
        }
        ControllerFixture::read(&fixture)
    }

    /// `node>hints` of every endpoint, once the slices are written.
    fn hinted(world: &mut ControllerFixture) -> String {
        world.apply(&world.plan(&CONTROLLER, SERVICE));
        let slices = world.view.objects(&resource::ENDPOINT_SLICES, None);
        let endpoints = slices.flat_map(|slice| slice.value()["endpoints"].as_array().unwrap());
        let text = |endpoint: &Value| {
            let names = ["forZones", "forNodes"].map(|field| endpoint["hints"][field][0]["name"].as_str());
            let names: Vec<&str> = names.into_iter().flatten().collect();
            format!("{}>{}", endpoint["nodeName"].as_str().unwrap(), names.join(","))
        };
        let mut all: Vec<String> = endpoints.map(text).collect();
        all.sort();
        all.join(" ")
    }

    fn proportional(pods: &str) -> ControllerFixture {
        let mut world = world(pods);
        world.edit(SERVICE, |service| service["metadata"]["annotations"] = json!({MODES[1]: "Auto"}));
        world
    }

    #[test]
    fn endpoints_are_for_their_zone_or_node_as_long_as_their_service_asks() {
        let mut world = world("a1 b1 x1");
        for (distribution, expected) in [
            (json!("PreferSameZone"), "a1>a b1>b x1>"),
            (json!("PreferSameNode"), "a1>a,a1 b1>b,b1 x1>x1"),
            (json!("PreferClose"), "a1>a b1>b x1>"),
            (Value::Null, "a1> b1> x1>"),
        ] {
            world.edit(SERVICE, |service| service["spec"]["trafficDistribution"] = distribution);
            assert_eq!(hinted(&mut world), expected);
        }
    }

    #[test]
    fn zones_get_endpoints_by_their_size_or_nobody_gets_hints() {
        for (pods, expected) in [
            ("a1 b1 b2", "a1>a b1>b b2>b"),
            ("a1 a1 b1", "a1>a a1>b b1>b"),
            ("a1 b1", "a1> b1>"),
            ("a1 b1 x1", "a1> b1> x1>"),
        ] {
            assert_eq!(hinted(&mut proportional(pods)), expected, "{pods}");
        }
    }

    #[test]
    fn shares_follow_the_nodes_that_are_ready() {
        let mut world = proportional("a1 b1");
        let fails = |node: &mut Value| node["status"]["conditions"][0]["status"] = json!("False");
        assert_eq!(world.woken(&CONTROLLER, "nodes b2", fails), [world.key(SERVICE)]);
        assert_eq!(hinted(&mut world), "a1>a b1>b");
        assert_eq!(world.woken(&CONTROLLER, "nodes b2", |node| node["spec"]["unschedulable"] = json!(true)), []);
    }
}
