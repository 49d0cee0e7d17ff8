//! Derives the changes of a node's data path from the changes of the cluster. The cost is that of the change.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    sync::Arc,
};

use copepod_network::{DataPathChanges, NetworkLayout, Service};
use copepod_routes::GatewayState;

use super::{
    announcements::announced,
    gateway_state::GatewayCompiler,
    network_policies::PolicyCompiler,
    proxy_health::ServiceHealthCheck,
    services::{convert_service, health_check},
};
use crate::backends::network_state::{ClusterNetworkState, EndpointSliceData, PolicyPod, changed};

pub struct DataPathCompiler {
    node: String,
    layout: NetworkLayout,
    /// The state that everything below follows from.
    cluster: ClusterNetworkState,
    /// The keys of slices, by the key of their service.
    slices: BTreeSet<(String, String)>,
    services: BTreeMap<Arc<str>, Arc<Service>>,
    health_checks: BTreeMap<Arc<str>, (u16, ServiceHealthCheck)>,
    announced: BTreeMap<Arc<str>, BTreeSet<Ipv4Addr>>,
    policies: PolicyCompiler,
    gateway: GatewayCompiler,
}

impl DataPathCompiler {
    pub fn new(node: String, layout: NetworkLayout) -> DataPathCompiler {
        let (cluster, slices, services, health_checks, announced, gateway) = Default::default();
        let policies = PolicyCompiler::new(node.clone());
        DataPathCompiler { node, layout, cluster, slices, services, health_checks, announced, policies, gateway }
    }

    /// The same state, made from scratch, and all of it as one change.
    pub fn rebuilt(&self) -> (DataPathCompiler, DataPathChanges) {
        let mut fresh = DataPathCompiler::new(self.node.clone(), self.layout.clone());
        fresh.policies = self.policies.fresh();
        let whole = fresh.update(&self.cluster);
        (fresh, whole)
    }

    /// Whether both have the same for the gateway, for health checks and to announce.
    pub fn agrees_with(&self, other: &DataPathCompiler) -> bool {
        (self.gateway(), &self.health_checks, &self.announced)
            == (other.gateway(), &other.health_checks, &other.announced)
    }

    /// Follows a pod that was attached here, or detached.
    pub fn set_attached(&mut self, address: Ipv4Addr, pod: Option<PolicyPod>) -> DataPathChanges {
        let mut changes = DataPathChanges::default();
        self.policies.set_attached(address, pod);
        self.policies.update(&self.cluster, &self.cluster, &mut changes);
        changes
    }

    pub fn update(&mut self, now: &ClusterNetworkState) -> DataPathChanges {
        let before = std::mem::replace(&mut self.cluster, now.clone());
        let mut due: BTreeSet<String> =
            changed(&before.services, &now.services).map(|(key, ..)| key.to_owned()).collect();
        if before.zone != now.zone {
            due.extend(now.services.keys().cloned());
        }
        for (key, old, new) in changed(&before.slices, &now.slices) {
            let [old, new] =
                [old, new].map(|slice| slice.map(|slice| format!("{}/{}", slice.namespace, slice.service)));
            if old != new {
                old.iter().for_each(|service| drop(self.slices.take(&(service.clone(), key.to_owned()))));
                self.slices.extend(new.iter().map(|service| (service.clone(), key.to_owned())));
            }
            due.extend(old.into_iter().chain(new));
        }
        let mut changes = DataPathChanges::default();
        for key in due {
            self.update_service(key.into(), now, &mut changes);
        }
        self.policies.update(&before, now, &mut changes);
        self.gateway.update((&before, now), changes.services.keys().map(|key| &**key), &self.services);
        changes
    }

    fn update_service(&mut self, key: Arc<str>, cluster: &ClusterNetworkState, changes: &mut DataPathChanges) {
        let own = self.slices.range((key.to_string(), String::new())..).take_while(|(service, _)| *service == *key);
        let slices: Vec<&EndpointSliceData> = own.filter_map(|(_, key)| Some(&**cluster.slices.get(key)?)).collect();
        let object = cluster.services.get(&*key);
        put(&mut self.health_checks, &key, object.and_then(|object| health_check(object, &slices)));
        let addresses = object.map(|object| announced(object, &self.node, |address| self.layout.has(address)));
        put(&mut self.announced, &key, addresses.filter(|addresses| !addresses.is_empty()));
        let service = object.and_then(|object| convert_service(object, &slices, cluster.zone.as_deref())).map(Arc::new);
        if self.services.get(&key) != service.as_ref() {
            put(&mut self.services, &key, service.clone());
            changes.services.insert(key, service);
        }
    }

    /// `None` until a server has said what there is to serve.
    pub fn gateway(&self) -> Option<&GatewayState> {
        self.gateway.state()
    }

    pub fn health_checks(&self) -> BTreeMap<u16, ServiceHealthCheck> {
        self.health_checks.values().cloned().collect()
    }

    /// The addresses of services that the leader has this node announce.
    pub fn announced(&self) -> BTreeSet<Ipv4Addr> {
        self.announced.values().flatten().copied().collect()
    }
}

fn put<T>(map: &mut BTreeMap<Arc<str>, T>, key: &Arc<str>, value: Option<T>) {
    match value {
        Some(value) => drop(map.insert(key.clone(), value)),
        None => drop(map.remove(key)),
    }
}
