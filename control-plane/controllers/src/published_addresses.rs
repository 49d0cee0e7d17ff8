//! Finds the addresses that visitors may use, and that stop answering with a machine.
//!
//! The cluster cannot know where DNS points, so every address at which a site or a port is published counts.

use std::{collections::BTreeSet, net::IpAddr};

use copepod_api::{
    Object,
    address_pools::ANNOUNCED_BY,
    json::{self, list_at, text_at},
    k8s_openapi::api::{core::v1::Service, networking::v1::Ingress},
    resource::{INGRESSES, SERVICES},
};
use copepod_store::View;

use crate::{node_addresses, services::load_balancer::pooled};

pub struct PublishedAddresses<'a> {
    view: &'a View,
    /// The addresses of Ingresses and Services. A Gateway has those of its Service.
    listed: BTreeSet<String>,
    has_node_ports: bool,
}

impl<'a> PublishedAddresses<'a> {
    pub fn of(view: &'a View) -> PublishedAddresses<'a> {
        let mut listed = BTreeSet::new();
        for ingress in view.list::<Ingress>(None) {
            let entries = ingress.status.iter().filter_map(|status| status.load_balancer.as_ref()?.ingress.as_ref());
            listed.extend(entries.flatten().filter_map(|entry| entry.ip.clone()));
        }

        let mut has_node_ports = false;
        for service in view.list::<Service>(None) {
            listed.extend(pooled::listed(&service).iter().map(IpAddr::to_string));
            if let Some(spec) = &service.spec {
                listed.extend(spec.external_ips.iter().flatten().cloned());
                has_node_ports |= spec.type_.as_deref() == Some("NodePort");
            }
        }
        PublishedAddresses { view, listed, has_node_ports }
    }

    /// The machine's own addresses, if anything is published at them.
    pub fn of_machine(&self, node: &Object) -> Vec<String> {
        let value = node.to_value();
        let own = list_at(&value, "status.addresses").iter().map(|entry| text_at(entry, "address"));
        let listed: BTreeSet<&str> = own.filter(|address| self.listed.contains(*address)).collect();
        if !listed.is_empty() {
            return listed.into_iter().map(str::to_owned).collect();
        }

        if self.has_node_ports || self.view.pods_on(node.key.name()).any(|pod| has_public_host_port(pod)) {
            return node_addresses::addresses_of(&[node]);
        }
        Vec::new()
    }

    /// The addresses of a node that has failed, if anything was published at them. They have been withdrawn since, so
    /// this goes by whether sites use the addresses of the other nodes.
    pub fn of_failed_machine(&self, node: &Object) -> Vec<String> {
        let others = node_addresses::candidates(self.view, None);
        let uses_nodes = if others.is_empty() {
            self.view.count(&INGRESSES) > 0
        } else {
            node_addresses::addresses_of(&others).iter().any(|address| self.listed.contains(address))
        };

        if uses_nodes && !node_addresses::is_excluded(node) {
            return node_addresses::addresses_of(&[node]);
        }
        self.of_machine(node)
    }

    /// The addresses of AddressPools that the node announces.
    pub fn announced_by(&self, node: &str) -> BTreeSet<String> {
        let services = self.view.objects(&SERVICES, None);
        let announced = services.filter(|service| service.meta.annotations.get(ANNOUNCED_BY) == Some(node));
        let addresses = announced.filter_map(|service| service.typed::<Service>().ok()).flat_map(pooled::listed);
        addresses.map(|address| address.to_string()).collect()
    }
}

fn has_public_host_port(pod: &Object) -> bool {
    // Few pods have one, and searching the text is much cheaper than decoding it.
    if pod.facts().has_ended() || !std::str::from_utf8(&pod.bytes()).is_ok_and(|text| text.contains("\"hostPort\"")) {
        return false;
    }

    let mut ports = list_at(pod.value(), "spec.containers").iter().flat_map(|container| list_at(container, "ports"));
    ports.any(|port| {
        let is_loopback = text_at(port, "hostIP").parse().is_ok_and(|address: IpAddr| address.is_loopback());
        json::find_number(port, "hostPort") > Some(0) && !is_loopback
    })
}
