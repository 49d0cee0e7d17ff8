//! What Services have, what they select and which EndpointSlices name them, so that neither a new Service nor a changed pod costs a
//! look at all of them.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use copepod_api::{
    CollectMap, NamespacedName, Object, StringMap,
    cidr::IpNet,
    json,
    resource::{ENDPOINT_SLICES, SERVICES},
};
use imbl::OrdSet;
use serde::Deserialize;

/// The label by which an EndpointSlice names its Service.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Something that only one Service can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceAllocation {
    ClusterIp(IpAddr),
    NodePort(u32),
}

/// A namespace, and a label as `name=value`.
type Label = (Arc<str>, Arc<str>);

#[derive(Clone, Default)]
pub(crate) struct ServiceIndex {
    allocations: OrdSet<(ServiceAllocation, NamespacedName)>,
    /// Services under each label of their selectors.
    selectors: OrdSet<(Label, Arc<str>)>,
    /// The name of a Service, and a slice that names it.
    slices: OrdSet<(Arc<str>, NamespacedName)>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PartialService {
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    #[serde(rename = "clusterIP")]
    cluster_ip: Option<String>,
    #[serde(rename = "clusterIPs")]
    cluster_ips: Option<Vec<String>>,
    health_check_node_port: Option<u32>,
    ports: Option<Vec<Port>>,
    selector: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Port {
    node_port: Option<u32>,
}

impl Spec {
    fn of(service: &Object) -> Spec {
        service.part::<PartialService>().map_or_else(|_| Spec::field_by_field(service), |service| service.spec)
    }

    /// A field of a wrong type must not free the addresses and ports that the others hold.
    #[cold]
    fn field_by_field(service: &Object) -> Spec {
        let service = service.to_value();
        let port = |holder, path| json::find_number(holder, path).and_then(|number| u32::try_from(number).ok());
        let addresses = json::list_at(&service, "spec.clusterIPs").iter().map(|address| json::text(address).to_owned());
        let ports = json::list_at(&service, "spec.ports").iter().map(|own| Port { node_port: port(own, "nodePort") });
        let selector =
            json::map_at(&service, "spec.selector").map(|(key, it)| (key.to_owned(), json::text(it).to_owned()));
        Spec {
            cluster_ip: json::find_text(&service, "spec.clusterIP").map(str::to_owned),
            cluster_ips: Some(addresses.collect()),
            health_check_node_port: port(&service, "spec.healthCheckNodePort"),
            ports: Some(ports.collect()),
            selector: Some(selector.collect_map()),
        }
    }

    fn allocations(&self) -> impl Iterator<Item = ServiceAllocation> {
        let second = self.cluster_ips.iter().flatten().skip(1);
        let addresses = self.cluster_ip.iter().chain(second).filter_map(|address| address.parse().ok());
        let ports = self.ports.iter().flatten().filter_map(|port| port.node_port).chain(self.health_check_node_port);
        ports.map(ServiceAllocation::NodePort).chain(addresses.map(ServiceAllocation::ClusterIp))
    }

    fn labels(&self) -> impl Iterator<Item = Arc<str>> {
        self.selector.iter().flatten().map(|(name, value)| format!("{name}={value}").into())
    }
}

impl ServiceIndex {
    pub fn change(&mut self, before: Option<&Object>, now: Option<&Object>) {
        let [named_before, named_now] = [before, now].map(|slice| slice.and_then(named_service));
        if named_before != named_now {
            for (named, is_there) in [(named_before, false), (named_now, true)] {
                let Some((service, slice)) = named else { continue };
                set(&mut self.slices, (service.into(), slice.clone()), is_there);
            }
        }
        for (service, is_there) in [(before, false), (now, true)] {
            let Some(service) = service.filter(|service| service.key.resource == SERVICES) else { continue };
            let (spec, name) = (Spec::of(service), &service.key.name);
            for allocation in spec.allocations() {
                set(&mut self.allocations, (allocation, name.clone()), is_there);
            }
            for label in spec.labels() {
                set(&mut self.selectors, ((name.namespace.clone(), label), name.name.clone()), is_there);
            }
        }
    }

    pub fn is_allocated(&self, wanted: ServiceAllocation) -> bool {
        let mut from = self.allocations.range((wanted, NamespacedName::new("", ""))..);
        from.next().is_some_and(|(allocation, _)| *allocation == wanted)
    }

    pub fn cluster_ips(&self, range: IpNet) -> impl Iterator<Item = (IpAddr, &NamespacedName)> {
        let from =
            self.allocations.range((ServiceAllocation::ClusterIp(range.network()), NamespacedName::new("", ""))..);
        from.map_while(move |(allocation, service)| match allocation {
            ServiceAllocation::ClusterIp(address) if range.contains(address) => Some((*address, service)),
            _ => None,
        })
    }

    pub fn slices_of<'a>(
        &'a self,
        namespace: &str,
        service: &str,
    ) -> impl Iterator<Item = &'a NamespacedName> + use<'a> {
        let first = (Arc::<str>::from(service), NamespacedName::new(namespace, ""));
        let from = self.slices.range(first.clone()..);
        from.take_while(move |(service, slice)| *service == first.0 && slice.namespace == first.1.namespace)
            .map(|(_, slice)| slice)
    }

    /// The names of the Services whose selectors share a label with `labels`, some of them several times.
    pub fn candidates<'a>(
        &'a self,
        namespace: &str,
        labels: &'a StringMap,
    ) -> impl Iterator<Item = &'a Arc<str>> + use<'a> {
        let namespace: Arc<str> = namespace.into();
        let labels = labels.iter().map(|(name, value)| Arc::from(format!("{name}={value}")));
        labels.flat_map(move |label| {
            let wanted: Label = (namespace.clone(), label);
            let from = self.selectors.range((wanted.clone(), Arc::<str>::default())..);
            from.take_while(move |(label, _)| *label == wanted).map(|(_, name)| name)
        })
    }
}

/// The Service that a slice names, and the slice's own name.
fn named_service(slice: &Object) -> Option<(&str, &NamespacedName)> {
    let labels = (slice.key.resource == ENDPOINT_SLICES).then_some(&slice.meta.labels)?;
    Some((labels.get(SERVICE_NAME)?, &slice.key.name))
}

fn set<T: Ord + Clone>(set: &mut OrdSet<T>, element: T, is_there: bool) {
    match is_there {
        true => drop(set.insert(element)),
        false => drop(set.remove(&element)),
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Key, Op, Precondition, Timestamp, Txn};
    use serde_json::json;

    use super::*;
    use crate::View;

    #[test]
    fn slices_are_found_by_the_service_that_they_name_now() {
        let put = |namespace, name, service: &str| Op::Put {
            key: Key::new(ENDPOINT_SLICES, namespace, name),
            body: EncodedObject::encode(&json!({"metadata": {"labels": {SERVICE_NAME: service}}})),
            expect: Precondition::Any,
        };
        let apply = |view: &View, ops| view.apply(&Txn { ops }, Timestamp::UNIX_EPOCH).unwrap().0;
        let of = |view: &View, service| {
            view.slices_of("d", service).map(|slice| slice.key.name().to_owned()).collect::<Vec<_>>()
        };

        let ops = vec![
            put("d", "a", "web"),
            put("d", "b", "web"),
            put("d", "c", "web2"),
            put("e", "e", "web"),
            put("c", "f", "web"),
        ];
        let first = apply(&View::default(), ops);
        assert_eq!(of(&first, "web"), ["a", "b"]);

        let gone = Op::Delete { key: Key::new(ENDPOINT_SLICES, "d", "c"), expect: Precondition::Any };
        let second = apply(&first, vec![put("d", "a", "web2"), put("d", "b", "web"), gone]);
        assert_eq!([of(&second, "web"), of(&second, "web2")], [["b"], ["a"]]);
        assert_eq!(of(&first, "web"), ["a", "b"], "a view never changes");
    }
}
