//! What Services have and what they select, so that neither a new Service nor a changed pod costs a look at all of them.

use std::{collections::BTreeMap, net::Ipv4Addr, sync::Arc};

use copepod_api::{NamespacedName, Object, StringMap, resource::SERVICES};
use imbl::OrdSet;
use serde::Deserialize;

/// Something that only one Service can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceAllocation {
    ClusterIp(Ipv4Addr),
    NodePort(u32),
}

/// A namespace, and a label as `name=value`.
type Label = (Arc<str>, Arc<str>);

#[derive(Clone, Default)]
pub(crate) struct ServiceIndex {
    allocations: OrdSet<(ServiceAllocation, NamespacedName)>,
    /// Services under each label of their selectors.
    selectors: OrdSet<(Label, Arc<str>)>,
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
        serde_json::from_slice::<PartialService>(&service.bytes()).unwrap_or_default().spec
    }

    fn allocations(&self) -> impl Iterator<Item = ServiceAllocation> {
        let address = self.cluster_ip.as_ref().and_then(|address| address.parse().ok());
        let ports = self.ports.iter().flatten().filter_map(|port| port.node_port).chain(self.health_check_node_port);
        ports.map(ServiceAllocation::NodePort).chain(address.map(ServiceAllocation::ClusterIp))
    }

    fn labels(&self) -> impl Iterator<Item = Arc<str>> {
        self.selector.iter().flatten().map(|(name, value)| format!("{name}={value}").into())
    }
}

impl ServiceIndex {
    pub fn change(&mut self, before: Option<&Object>, now: Option<&Object>) {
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

fn set<T: Ord + Clone>(set: &mut OrdSet<T>, element: T, is_there: bool) {
    match is_there {
        true => drop(set.insert(element)),
        false => drop(set.remove(&element)),
    }
}
