//! Translates Services to rules of the data path: frontends and endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use copepod_api::cidr::{self, IpNet};
use copepod_api::compose::{
    ALL_PORTS_ANNOTATION, NAMES_ANNOTATION,
    isolation::{is_isolated, project_of},
    networks::{JOINED_NETWORKS_ANNOTATION, NetworkMembership, NetworkOrigin},
    port_scopes::{PortScope, PortScopes},
};
use copepod_interfaces::EndpointSliceData;
use copepod_network::{
    ExternalIp, NetworkLayout, Protocol, Service, ServiceEndpoint, ServiceHost, ServiceNetwork, ServicePort,
    TUNNEL_PORT,
};
use k8s_openapi::api::core::v1;

use super::{frontends::Restrictions, proxy_health::ServiceHealthCheck};

/// The API's default timeout of ClientIP affinity.
const AFFINITY_SECONDS: u64 = 10800;

/// How many further names a Service has at most, and how long each is. Each has a record for every host.
const ALIASES_MAX: usize = 32;
const ALIAS_BYTES_MAX: usize = 128;

/// A service with one of these labels, whatever its value, is not ours: another proxy implements it, or none.
const OF_OTHERS: [&str; 2] = ["service.kubernetes.io/service-proxy-name", "service.kubernetes.io/headless"];

pub fn protocol(name: &str) -> Protocol {
    match name {
        "UDP" => Protocol::Udp,
        "SCTP" => Protocol::Sctp,
        _ => Protocol::Tcp,
    }
}

/// A service with the endpoints of its slices, for a node in `zone`.
pub fn convert_service(service: &v1::Service, slices: &[&EndpointSliceData], zone: Option<&str>) -> Option<Service> {
    let (namespace, name) = (service.metadata.namespace.as_deref()?, service.metadata.name.as_deref()?);
    let spec = service.spec.as_ref()?;
    let address: Option<IpAddr> = spec.cluster_ip.as_deref().and_then(|address| address.parse().ok());
    let second_address: Option<IpAddr> = spec.cluster_ips.as_ref().and_then(|all| all.get(1)?.parse().ok());
    let is_headless = address.is_none();
    let has_family =
        |of: IpAddr| is_headless || [address, second_address].iter().flatten().any(|it| it.is_ipv4() == of.is_ipv4());
    // Where nothing is proxied anyway, DNS and the gateway need all slices.
    let counts = |slice: &&EndpointSliceData| !slice.is_unproxied || is_headless || has_other_proxy(service);
    let slices: &[&EndpointSliceData] = &slices.iter().copied().filter(counts).collect::<Vec<_>>();
    // The ports of a slice have the names of the service's ports.
    let mut targets: BTreeMap<(&str, &str), Vec<(&EndpointSliceData, u16)>> = BTreeMap::new();
    for (slice, port) in slices.iter().flat_map(|slice| slice.ports.iter().map(move |port| (*slice, port))) {
        let target = u16::try_from(port.port).ok().map(|number| (slice, number));
        targets.entry((&port.name, &port.protocol)).or_default().extend(target);
    }
    let private_ports = private_ports(service, spec);
    let ports = spec.ports.iter().flatten().map(|port| {
        let named = port.name.as_deref().unwrap_or_default();
        let wire = port.protocol.as_deref().unwrap_or("TCP");
        let targets = targets.get(&(named, wire)).into_iter().flatten();
        let number = u16::try_from(port.port).unwrap_or_default();
        // A cloud's load balancer connects to the node port from a private address, on behalf of anybody.
        let is_closed_to_balancer =
            spec.type_.as_deref() == Some("LoadBalancer") && private_ports.contains(&(protocol(wire), number));
        let node_port = port.node_port.filter(|_| !is_closed_to_balancer);
        ServicePort {
            name: named.to_owned(),
            protocol: protocol(wire),
            port: number,
            node_port: node_port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0),
            endpoints: targets
                .flat_map(|(slice, port)| endpoints(slice, *port))
                .filter(|it| has_family(it.address))
                .collect(),
        }
    });
    let mut annotations = service.metadata.annotations.iter().flatten();
    let has_all_ports = !is_headless && annotations.any(|(key, value)| key == ALL_PORTS_ANNOTATION && value == "true");
    let all_ports = slices.iter().filter(|_| has_all_ports).flat_map(|slice| endpoints(slice, 0));
    Some(Service {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        address,
        second_address,
        ports: ports.collect(),
        all_ports: all_ports.filter(|it| has_family(it.address)).collect(),
        hosts: slices.iter().filter(|_| is_headless).flat_map(|slice| hosts(slice)).collect(),
        aliases: aliases(service),
        networks: networks(service),
        external_name: spec.external_name.clone().filter(|_| spec.type_.as_deref() == Some("ExternalName")),
        external_traffic_local: spec.external_traffic_policy.as_deref() == Some("Local"),
        internal_traffic_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
        affinity: affinity(spec),
        prefers_same_node: spec.traffic_distribution.as_deref() == Some("PreferSameNode"),
        same_zone: zone.map(|zone| meant_for(zone, slices)).unwrap_or_default(),
        outer: outer(service, spec),
        withheld: BTreeMap::new(),
        private_ports,
        has_other_proxy: has_other_proxy(service),
    })
}

/// Takes away what belongs to others. An endpoint must not be the tunnel of a node either: the gateway would send to it
/// from the address of this one.
pub fn restrict(service: &mut Service, restrictions: Option<&Restrictions>, layout: &NetworkLayout) {
    for port in service.ports.iter_mut().filter(|port| port.protocol == Protocol::Udp) {
        port.endpoints.retain(|endpoint| endpoint.port != TUNNEL_PORT || layout.has(endpoint.address));
    }
    let Some(restrictions) = restrictions else { return };
    service.withheld = restrictions.withheld.clone();
    for port in &mut service.ports {
        port.node_port = port.node_port.filter(|number| !restrictions.node_ports.contains(&(port.protocol, *number)));
    }
}

/// Packets to the public address of a node behind 1:1 NAT arrive with its private one, so that gets the same rules.
pub fn serve_behind_nat(service: &mut Service, public: IpAddr, private: impl FnOnce() -> Option<IpAddr>) {
    let Some(outer) = service.outer.iter().find(|outer| outer.address == public).cloned() else { return };
    let Some(private) = private().filter(|private| service.outer.iter().all(|it| it.address != *private)) else {
        return;
    };
    service.outer.push(ExternalIp { address: private, ..outer });
    let withheld = service.withheld.iter().filter(|((address, ..), _)| *address == public);
    let withheld: Vec<_> =
        withheld.map(|((_, protocol, port), why)| ((private, *protocol, *port), why.to_owned())).collect();
    service.withheld.extend(withheld);
}

/// The ready endpoints with a hint for a zone. Hints only count once all have them: while they are being written, the
/// first endpoint with one would get all the traffic of its zone.
fn meant_for(zone: &str, slices: &[&EndpointSliceData]) -> BTreeSet<IpAddr> {
    let ready = || slices.iter().flat_map(|slice| &slice.endpoints).filter(|(_, endpoint)| endpoint.is_ready);
    if ready().any(|(_, endpoint)| endpoint.for_zones.is_empty()) {
        return BTreeSet::new();
    }
    let meant = ready().filter(|(_, endpoint)| endpoint.for_zones.iter().any(|hint| hint == zone));
    meant.map(|(address, _)| *address).collect()
}

fn aliases(service: &v1::Service) -> Vec<String> {
    let listed = service.metadata.annotations.as_ref().and_then(|annotations| annotations.get(NAMES_ANNOTATION));
    let names = listed.into_iter().flat_map(|names| names.split(','));
    names.filter(|name| (1..=ALIAS_BYTES_MAX).contains(&name.len())).take(ALIASES_MAX).map(str::to_owned).collect()
}

fn networks(service: &v1::Service) -> Vec<ServiceNetwork> {
    let joined = service.metadata.annotations.as_ref().and_then(|all| all.get(JOINED_NETWORKS_ANNOTATION));
    let created = service.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second());
    let project = service.metadata.labels.as_ref().and_then(project_of).unwrap_or_default();
    let is_isolated = service.metadata.annotations.as_ref().is_some_and(is_isolated);

    let memberships = joined.into_iter().flat_map(|joined| NetworkMembership::parse_list(joined));
    memberships
        .map(|it| ServiceNetwork {
            name: it.network,
            is_explicit: it.origin != NetworkOrigin::Project,
            created,
            project: project.to_owned(),
            is_isolated,
        })
        .collect()
}

/// On a Service of another type, the scopes are those of its pods' host ports.
fn private_ports(service: &v1::Service, spec: &v1::ServiceSpec) -> BTreeSet<(Protocol, u16)> {
    if !matches!(spec.type_.as_deref(), Some("LoadBalancer" | "NodePort")) {
        return BTreeSet::new();
    }
    let ports = PortScopes::of(service).ports(PortScope::Private);
    ports.into_iter().map(|(name, number)| (protocol(name), number)).collect()
}

fn has_other_proxy(service: &v1::Service) -> bool {
    let labels = service.metadata.labels.as_ref();
    labels.is_some_and(|labels| OF_OTHERS.iter().any(|own| labels.contains_key(*own)))
}

pub fn external_ips(spec: &v1::ServiceSpec) -> impl Iterator<Item = IpAddr> {
    spec.external_ips.iter().flatten().filter_map(|address| address.parse().ok())
}

/// External IPs and load balancer addresses whose packets arrive at nodes unchanged.
fn outer(service: &v1::Service, spec: &v1::ServiceSpec) -> Vec<ExternalIp> {
    let external = external_ips(spec);
    let mut outer: Vec<ExternalIp> = external.map(|address| ExternalIp { address, sources: Vec::new() }).collect();
    if spec.type_.as_deref() == Some("LoadBalancer") {
        let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let ingress = balancer.and_then(|balancer| balancer.ingress.as_ref()).into_iter().flatten();
        // With `ipMode: Proxy`, the load balancer terminates connections and connects to a node port.
        let leads_here = ingress.filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"));
        let addresses = leads_here.filter_map(|ingress| ingress.ip.as_deref()?.parse().ok());
        outer.extend(addresses.map(|address| ExternalIp { address, sources: sources(spec) }));
    }
    outer
}

fn sources(spec: &v1::ServiceSpec) -> Vec<IpNet> {
    let named = spec.load_balancer_source_ranges.as_deref().unwrap_or_default();
    let ranges: Vec<IpNet> = named.iter().filter_map(|range| cidr::parse_range(range.trim())).collect();
    // If none of the listed ranges can be read, nobody is allowed. No client has this address.
    let nobody = IpNet::from(IpAddr::from([0, 0, 0, 0]));
    if ranges.is_empty() && !named.is_empty() { vec![nobody] } else { ranges }
}

/// The health check port of a service, with the number of its local endpoints.
pub fn health_check(service: &v1::Service, slices: &[&EndpointSliceData]) -> Option<(u16, ServiceHealthCheck)> {
    let is_local = |spec: &v1::ServiceSpec| {
        spec.type_.as_deref() == Some("LoadBalancer") && spec.external_traffic_policy.as_deref() == Some("Local")
    };
    let spec = service.spec.as_ref().filter(|spec| is_local(spec) && !has_other_proxy(service))?;
    let port = spec.health_check_node_port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0)?;
    let (namespace, name) = (service.metadata.namespace.clone()?, service.metadata.name.clone()?);
    let endpoints = slices.iter().flat_map(|slice| &slice.endpoints);
    let here = endpoints.filter(|(_, endpoint)| endpoint.is_local && endpoint.is_ready).map(|(address, _)| address);
    // A pod is listed once for each family.
    let (ipv4, ipv6): (BTreeSet<IpAddr>, BTreeSet<IpAddr>) = here.partition(|address| address.is_ipv4());
    let n_local = ipv4.len().max(ipv6.len());
    Some((port, ServiceHealthCheck { namespace, name, n_local }))
}

/// How long a client stays with its endpoint.
fn affinity(spec: &v1::ServiceSpec) -> Option<Duration> {
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return None;
    }
    let config = spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref());
    let seconds = config.and_then(|config| u64::try_from(config.timeout_seconds?).ok()).filter(|seconds| *seconds > 0);
    Some(Duration::from_secs(seconds.unwrap_or(AFFINITY_SECONDS)))
}

fn endpoints(slice: &EndpointSliceData, port: u16) -> impl Iterator<Item = ServiceEndpoint> {
    slice.endpoints.iter().map(move |(address, endpoint)| ServiceEndpoint {
        address: *address,
        port,
        is_local: endpoint.is_local,
        is_ready: endpoint.is_ready,
        is_terminating: endpoint.is_terminating,
    })
}

/// The addresses of ready endpoints. For a service that publishes addresses of pods that are not ready, its slices mark
/// all as ready.
fn hosts(slice: &EndpointSliceData) -> Vec<ServiceHost> {
    let ready = slice.endpoints.iter().filter(|(_, endpoint)| endpoint.is_ready);
    ready
        .map(|(address, endpoint)| ServiceHost {
            address: *address,
            hostname: endpoint.hostname.as_deref().map(str::to_owned),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use copepod_interfaces::SliceEndpoint;

    fn converted(service: Value) -> (Service, Option<(u16, ServiceHealthCheck)>) {
        let endpoint = |is_local| SliceEndpoint { is_ready: true, is_local, ..SliceEndpoint::default() };
        let endpoints = [(2, true), (3, true), (4, false)];
        let endpoints = endpoints.map(|(last, is_local)| (IpAddr::from([10, 244, 0, last]), endpoint(is_local)));
        let slice = EndpointSliceData {
            namespace: "d".into(),
            service: "web".into(),
            endpoints: endpoints.into(),
            ..EndpointSliceData::default()
        };
        let service: v1::Service = serde_json::from_value(service).unwrap();
        (convert_service(&service, &[&slice], None).unwrap(), health_check(&service, &[&slice]))
    }

    fn balanced(more: Value) -> Value {
        let mut service = json!({
            "metadata": {"namespace": "d", "name": "web"},
            "spec": {
                "type": "LoadBalancer", "clusterIP": "10.96.0.5", "ports": [{"port": 80}], "externalIPs": ["192.0.2.7"],
                "loadBalancerSourceRanges": ["203.0.113.0/24", "2001:db8::/32"],
            },
            "status": {"loadBalancer": {"ingress": [
                {"ip": "198.51.100.7", "ipMode": "VIP"}, {"ip": "198.51.100.8", "ipMode": "Proxy"}, {"hostname": "a.example"},
            ]}},
        });
        for (field, value) in more.as_object().unwrap() {
            service["spec"][field] = value.clone();
        }
        service
    }

    #[test]
    fn a_service_is_at_the_addresses_that_lead_to_nodes() {
        let outer = |more: Value| {
            let outer = converted(balanced(more)).0.outer;
            let said = outer.iter().map(|outer| {
                let sources: Vec<String> = outer.sources.iter().map(ToString::to_string).collect();
                format!("{} {}", outer.address, sources.join(" "))
            });
            said.collect::<Vec<_>>().join(", ")
        };
        assert_eq!(outer(json!({})), "192.0.2.7 , 198.51.100.7 203.0.113.0/24 2001:db8::/32");
        assert_eq!(outer(json!({"type": "ClusterIP"})), "192.0.2.7 ");
        let of_others = json!({"loadBalancerSourceRanges": ["everybody"]});
        assert_eq!(outer(of_others), "192.0.2.7 , 198.51.100.7 0.0.0.0/32", "and not everybody");
    }

    #[test]
    fn a_private_port_is_not_offered_to_a_clouds_load_balancer() {
        let node_port = |kind: &str, scopes: &str| {
            let mut service = balanced(json!({"type": kind, "ports": [{"port": 80, "nodePort": 30080}]}));
            let annotations = json!({copepod_api::compose::port_scopes::PORT_SCOPES_ANNOTATION: scopes});
            service["metadata"]["annotations"] = annotations;
            converted(service).0.ports[0].node_port
        };
        assert_eq!(node_port("LoadBalancer", "private: 80/TCP"), None);
        assert_eq!(node_port("LoadBalancer", "public: 80/TCP"), Some(30080));
        assert_eq!(node_port("NodePort", "private: 80/TCP"), Some(30080));
    }

    #[test]
    fn who_balances_load_learns_how_many_pods_are_here() {
        let checks = |more: Value| converted(balanced(more)).1;
        let wanted = json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 30100});
        let check = ServiceHealthCheck { namespace: "d".into(), name: "web".into(), n_local: 2 };
        assert_eq!(checks(wanted), Some((30100, check)));
        assert!(checks(json!({"externalTrafficPolicy": "Cluster", "healthCheckNodePort": 30100})).is_none());
    }

    #[test]
    fn a_service_with_a_proxy_of_its_own_keeps_its_name_only() {
        let mut service = balanced(json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 30100}));
        assert!(!converted(service.clone()).0.has_other_proxy);
        for label in OF_OTHERS {
            service["metadata"]["labels"] = json!({label: ""});
            let (service, check) = converted(service.clone());
            assert!(service.has_other_proxy && check.is_none(), "{label}");
        }
    }

    #[test]
    fn hints_for_zones_count_when_all_ready_endpoints_have_some() {
        let meant = |endpoints: &[(&str, bool)]| {
            let endpoints = (1..).zip(endpoints).map(|(last, (zones, is_ready))| {
                let for_zones = zones.split_whitespace().map(str::to_owned).collect();
                let endpoint = SliceEndpoint { is_ready: *is_ready, for_zones, ..SliceEndpoint::default() };
                (IpAddr::from([10, 244, 0, last]), endpoint)
            });
            let slice = EndpointSliceData { endpoints: endpoints.collect(), ..EndpointSliceData::default() };
            meant_for("a", &[&slice]).iter().map(|address| cidr::to_bits(*address) & 0xff).collect::<Vec<_>>()
        };
        assert_eq!(meant(&[("a", true), ("b", true), ("b a", true), ("", false)]), [1, 3]);
        assert!(meant(&[("a", true), ("", true)]).is_empty());
    }
}
