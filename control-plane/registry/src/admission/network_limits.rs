//! Rejects Services, endpoints and NetworkPolicies that would cost nodes more than the limits allow
//! (`api/src/network_limits.rs`), and external IPs at ports that another namespace uses.
//!
//! A write that adds nothing is never rejected, so an object from before a limit can be made smaller step by step. What
//! controllers write is not checked either: endpoints must follow their pods. Nodes leave out what is too much.

use std::{collections::BTreeSet, net::IpAddr};

use copepod_api::{
    FromJson, Status, StatusResult, from_value_strictly,
    k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice, networking::v1::NetworkPolicy},
    network_limits::{POLICY_LIMITS, SERVICE_ENTRIES, policy_cost, service_cost},
    port_claims::{balanced_ports, service_ports},
    resource::{ENDPOINT_SLICES, ENDPOINTS, NETWORK_POLICIES, SERVICES},
    validation::field::FieldErrors,
};
use copepod_store::{SERVICE_NAME, View};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{at, list_at, text_at},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

/// The field, and what is wrong with it.
type Fault = (String, String);

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    let check: fn(&View, &ObjectWrite<'_>, &Value) -> Option<Fault> = match () {
        () if write.is_of(&SERVICES) => service,
        () if write.is_of(&NETWORK_POLICIES) => policy,
        () if write.is_of(&ENDPOINT_SLICES) => slice,
        () if write.is_of(&ENDPOINTS) => endpoints,
        () => return Ok(()),
    };
    let is_checked = write.request.target.subresource.is_empty() && !write.request.user.is_part_of_cluster();
    let Some((field, why)) = is_checked.then(|| check(&txn.view, write, object)).flatten() else { return Ok(()) };
    let mut errors = FieldErrors::default();
    errors.forbidden(field, &why);
    Err(Status::invalid(&write.entry.kind, text_at(object, "metadata.name"), errors))
}

fn policy(view: &View, write: &ObjectWrite<'_>, object: &Value) -> Option<Fault> {
    let cost = |policy: &Value| NetworkPolicy::from_value(policy).map(|policy| policy_cost(&policy));
    let new = match cost(object) {
        Ok(new) => new,
        Err(why) => return Some(("spec".to_owned(), format!("its size cannot be checked: {why}"))),
    };
    // If the old cost is not known, all of the new one is checked.
    let old = write.old.and_then(|old| cost(old).ok()).unwrap_or_default();
    let why = POLICY_LIMITS.iter().enumerate().filter(|(place, _)| new[*place] > old[*place]).find_map(
        |(place, limit)| {
            let others = view.list::<NetworkPolicy>(Some(write.namespace()));
            let others = others.filter(|other| other.key().name() != text_at(object, "metadata.name"));
            limit.check(new[place], || others.map(|other| limit.share(policy_cost(&other)[place])).sum()).err()
        },
    )?;
    let fields: Vec<&str> =
        ["spec.ingress", "spec.egress"].into_iter().filter(|field| !list_at(object, field).is_empty()).collect();
    let field = if let [field] = fields[..] { field } else { "spec" };
    Some((field.to_owned(), format!("the NetworkPolicy {why}; use wider CIDRs, port ranges or fewer selectors")))
}

fn service(view: &View, write: &ObjectWrite<'_>, object: &Value) -> Option<Fault> {
    let new: Service = from_value_strictly(object).ok()?;
    let old: Option<Service> = write.old.and_then(|old| from_value_strictly(old).ok());
    let name = text_at(object, "metadata.name");
    let n_endpoints = count_endpoints(view, write.namespace(), name);
    let costs = [old.as_ref().map_or(0, |old| service_cost(old, n_endpoints)), service_cost(&new, n_endpoints)];
    let fields = ["spec.loadBalancerSourceRanges", "spec.externalIPs", "spec.ports"];
    let longest = fields.into_iter().max_by_key(|field| list_at(object, field).len())?;
    let excess = growth(view, write.namespace(), name, costs).map(|why| (longest.to_owned(), why));
    excess.or_else(|| taken_external_ip(view, write.namespace(), &new, old.as_ref()))
}

fn slice(view: &View, write: &ObjectWrite<'_>, object: &Value) -> Option<Fault> {
    let service = |slice: &Value| at(slice, "metadata.labels")[SERVICE_NAME].as_str().map(str::to_owned);
    let name = service(object)?;
    let old = write.old.filter(|old| service(old).as_ref() == Some(&name));
    let counts = [old.map_or(0, |old| list_at(old, "endpoints").len()), list_at(object, "endpoints").len()];
    Some(("endpoints".to_owned(), more_endpoints(view, write.namespace(), &name, counts)?))
}

/// Endpoints are mirrored into slices.
fn endpoints(view: &View, write: &ObjectWrite<'_>, object: &Value) -> Option<Fault> {
    let count = |endpoints: &Value| {
        let subsets = list_at(endpoints, "subsets").iter();
        subsets.map(|subset| list_at(subset, "addresses").len() + list_at(subset, "notReadyAddresses").len()).sum()
    };
    let counts = [write.old.map_or(0, count), count(object)];
    Some(("subsets".to_owned(), more_endpoints(view, write.namespace(), text_at(object, "metadata.name"), counts)?))
}

/// Why a Service cannot have `new` endpoints in the place of `old` of those that it has.
fn more_endpoints(view: &View, namespace: &str, name: &str, [old, new]: [usize; 2]) -> Option<String> {
    let service = view.get::<Service>(namespace, name)?;
    let before = count_endpoints(view, namespace, name).max(old);
    growth(view, namespace, name, [before, before - old + new].map(|n_endpoints| service_cost(&service, n_endpoints)))
}

fn growth(view: &View, namespace: &str, name: &str, [old, new]: [u64; 2]) -> Option<String> {
    let others = || {
        let others = view.list::<Service>(Some(namespace)).filter(|other| other.key().name() != name);
        let costs = others.map(|other| service_cost(&other, count_endpoints(view, namespace, other.key().name())));
        costs.map(|cost| SERVICE_ENTRIES.share(cost)).sum()
    };
    let why = (new > old).then(|| SERVICE_ENTRIES.check(new, others).err())??;
    Some(format!("Service {name} {why}; use fewer addresses, ports or endpoints"))
}

fn count_endpoints(view: &View, namespace: &str, service: &str) -> usize {
    let slices = view.slices_of(namespace, service).filter_map(|slice| slice.typed::<EndpointSlice>().ok());
    slices.map(|slice| slice.endpoints.as_ref().map_or(0, Vec::len)).sum()
}

/// Like a node port, a port at an external IP belongs to whoever has it, so the objects themselves are the record.
fn taken_external_ip(view: &View, namespace: &str, new: &Service, old: Option<&Service>) -> Option<Fault> {
    let external = |service: &Service| -> BTreeSet<IpAddr> {
        let addresses = service.spec.iter().flat_map(|spec| spec.external_ips.iter().flatten());
        addresses.filter_map(|address| address.parse().ok()).collect()
    };
    let (addresses, ports) = (external(new), service_ports(new));
    if addresses.is_empty() {
        return None;
    }
    let (old_addresses, old_ports) = old.map(|old| (external(old), service_ports(old))).unwrap_or_default();
    view.list::<Service>(None).filter(|other| other.key().namespace() != namespace).find_map(|other| {
        let ingress =
            other.status.iter().filter_map(|status| status.load_balancer.as_ref()?.ingress.as_ref()).flatten();
        let balanced = ingress.filter_map(|ingress| ingress.ip.as_deref()?.parse().ok()).collect();
        let theirs = [(external(&other), service_ports(&other)), (balanced, balanced_ports(&other))];
        let (address, (protocol, port)) = theirs.into_iter().find_map(|(their_addresses, their_ports)| {
            let (addresses, ports) = (&addresses & &their_addresses, &ports & &their_ports);
            let new_address = addresses.difference(&old_addresses).next().zip(ports.first());
            let new_port = addresses.first().zip(ports.difference(&old_ports).next());
            new_address.or(new_port).map(|(address, port)| (*address, *port))
        })?;
        let why = format!(
            "{address}:{port}/{protocol} is in use by a Service of another namespace; use another address or port"
        );
        Some(("spec.externalIPs".to_owned(), why))
    })
}

#[cfg(test)]
mod tests {
    use copepod_api::RequestAction;
    use serde_json::json;

    use super::*;
    use crate::tests::fixture::{self, Fixture, refusal};

    fn ports(count: u16) -> Value {
        (1..=count).map(|port| json!({"name": format!("p{port}"), "port": port})).collect()
    }

    fn addresses(count: u32) -> Vec<String> {
        (0..count).map(|number| std::net::Ipv4Addr::from(0xc612_0000 + number).to_string()).collect()
    }

    #[test]
    fn policies_have_a_limit_each_and_for_a_namespace_and_may_always_shrink() {
        let mut cluster = Fixture::new();
        let spec = |n_rules: usize| json!({"ingress": vec![json!({}); n_rules]});
        let mut create =
            |name: &str, n| cluster.create("networkpolicies", json!({"metadata": {"name": name}, "spec": spec(n)}));
        let why = "spec.ingress: Forbidden: the NetworkPolicy needs 2501 rules and peer selectors, and the limit for one object is 2500";
        assert!(refusal(create("a", 2501)).contains(why));
        assert!(create("a", 2500).is_ok() && create("b", 2500).is_ok());
        assert!(refusal(create("c", 1)).contains("brings the namespace to 5001 rules"));
        cluster.rewrite("networkpolicies/a", |policy| policy["spec"]["ingress"] = spec(4000)["ingress"].clone());
        cluster.merge("networkpolicies/a", json!({"spec": spec(3000)})).unwrap();
        assert!(cluster.merge("networkpolicies/a", json!({"spec": spec(3001)})).is_err());
    }

    #[test]
    fn addresses_ports_and_endpoints_are_limited_whichever_comes_last() {
        let mut cluster = Fixture::new();
        let wide =
            |name, n_ports| fixture::service(name, json!({"externalIPs": addresses(999), "ports": ports(n_ports)}));
        let why = "spec.externalIPs: Forbidden: Service a needs 104000 forwarding entries";
        assert!(refusal(cluster.create("services", wide("a", 26))).contains(why));
        assert!(cluster.create("services", wide("a", 25)).is_ok() && cluster.create("services", wide("b", 25)).is_ok());
        assert!(refusal(cluster.create("services", wide("c", 25))).contains("brings the namespace to 300000"));

        let listed: Vec<Value> = addresses(5).iter().map(|ip| json!({"ip": ip})).collect();
        let endpoints = json!({"metadata": {"name": "a"}, "subsets": [{"addresses": listed}]});
        assert!(refusal(cluster.create("endpoints", endpoints)).contains("subsets: Forbidden: Service a needs 125000"));
        let slice = |service: &str| {
            let endpoints: Vec<Value> = addresses(5).iter().map(|ip| json!({"addresses": [ip]})).collect();
            json!({"metadata": {"name": "s", "labels": {SERVICE_NAME: service}}, "addressType": "IPv4", "endpoints": endpoints})
        };
        assert!(
            refusal(cluster.create("endpointslices", slice("a")))
                .contains("endpoints: Forbidden: Service a needs 125000")
        );
        cluster.create("endpointslices", slice("later")).unwrap();
        assert!(refusal(cluster.create("services", wide("later", 25))).contains("needs 125000"));
    }

    #[test]
    fn a_port_at_an_external_ip_stays_with_the_namespace_that_has_it() {
        let mut cluster = Fixture::new();
        let at =
            |name, port: u16| fixture::service(name, json!({"externalIPs": addresses(1), "ports": [{"port": port}]}));
        cluster.create("services", at("old", 81)).unwrap();
        let mut others = fixture::request("services", RequestAction::Create { object: at("web", 80) });
        others.target.namespace = "kube-public".into();
        cluster.one(others).unwrap();
        let why = "198.18.0.0:80/TCP is in use by a Service of another namespace";
        assert!(refusal(cluster.create("services", at("new", 80))).contains(why));
        assert!(refusal(cluster.merge("services/old", json!({"spec": {"ports": [{"port": 80}]}}))).contains(why));
    }

    #[test]
    fn a_port_that_a_load_balancer_holds_on_nodes_is_no_free_node_port() {
        let mut cluster = Fixture::new();
        let spec = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 32400}]});
        cluster.create("services", fixture::service("media", spec)).unwrap();
        let held = json!({
            "type": "copepod.io/PortsHeld", "status": "True", "reason": "NodeAddresses", "message": "32400/TCP",
            "lastTransitionTime": "2026-11-23T10:00:00Z",
        });
        cluster.rewrite("services/media", |service| service["status"]["conditions"] = json!([held]));
        let greedy = fixture::service("b", json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 32400}]}));
        assert!(refusal(cluster.create("services", greedy)).contains("provided port is already allocated"));
    }
}
