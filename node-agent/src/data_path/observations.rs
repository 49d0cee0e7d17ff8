//! Corrects the stored endpoints with what a node observes while it has no server.
//!
//! Only a leader updates EndpointSlices. Without one, Services would keep sending connections to a dead machine, and
//! would not notice that the node's own pods have stopped or started. The corrections change copies of the slices, so
//! Services, DNS and the gateway all follow them, and nothing is left of them when a server is back.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use copepod_api::cidr::IpNet;
use copepod_interfaces::{ClusterNetworkState, EndpointSliceData};
use k8s_openapi::api::core::v1::PodStatus;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeObservations {
    /// The addresses of the nodes that do not answer probes, and of their pods.
    pub silent: Vec<IpNet>,
    pub own_pods: BTreeMap<IpAddr, OwnPodState>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnPodState {
    /// It has no network, for example because it waits for a Secret after a reboot.
    Absent,
    NotReady,
    Ready,
}

impl OwnPodState {
    pub fn of(status: &PodStatus) -> OwnPodState {
        let mut conditions = status.conditions.iter().flatten();
        if conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True") {
            OwnPodState::Ready
        } else if status.pod_ip.is_some() {
            OwnPodState::NotReady
        } else {
            OwnPodState::Absent
        }
    }
}

impl NodeObservations {
    /// Returns the state with corrected endpoints. A Service that would have none left keeps its stored ones, because
    /// the probes may be what is broken.
    pub fn correct(&self, stored: &ClusterNetworkState) -> ClusterNetworkState {
        let mut cluster = stored.clone();
        if *self == NodeObservations::default() {
            return cluster;
        }

        let mut corrections = Vec::new();
        let mut served = BTreeSet::new();
        for (key, slice) in &stored.slices {
            let service = format!("{}/{}", slice.namespace, slice.service);
            let spec = stored.services.get(&service).and_then(|service| service.spec.as_ref());
            let publishes_unready = spec.is_some_and(|spec| spec.publish_not_ready_addresses == Some(true));

            let corrected = self.correct_slice(slice, publishes_unready);
            if corrected.endpoints.values().any(|endpoint| endpoint.is_ready || endpoint.is_terminating) {
                served.insert(service.clone());
            }
            if corrected != **slice {
                corrections.push((service, key, corrected));
            }
        }

        for (service, key, corrected) in corrections {
            if served.contains(&service) {
                cluster.slices.insert(key.clone(), corrected.into());
            }
        }
        cluster
    }

    fn correct_slice(&self, stored: &EndpointSliceData, publishes_unready: bool) -> EndpointSliceData {
        let mut slice = stored.clone();
        for (address, endpoint) in &mut slice.endpoints {
            let serves = match self.own_pods.get(address).filter(|_| endpoint.is_local) {
                Some(OwnPodState::Ready) => true,
                Some(OwnPodState::NotReady) => publishes_unready,
                Some(OwnPodState::Absent) => false,
                None if self.silent.iter().any(|range| range.contains(address)) => false,
                None => continue,
            };
            endpoint.is_terminating &= serves;
            endpoint.is_ready = serves && !endpoint.is_terminating;
        }
        slice
    }
}

#[cfg(test)]
mod tests {
    use copepod_interfaces::SliceEndpoint;
    use k8s_openapi::api::core::v1::{Service, ServiceSpec};

    use super::{OwnPodState::*, *};

    const OWN: &str = "10.244.1.2";
    const ON_SILENT: &str = "10.244.2.2";
    const ON_LIVE: &str = "10.244.3.2";

    /// The ready endpoints of a Service that has a slice for each address. A stored one with `!` is not ready.
    fn ready(stored: &str, own: Option<OwnPodState>, publishes_unready: bool) -> Vec<String> {
        let mut cluster = ClusterNetworkState::default();
        let spec = ServiceSpec { publish_not_ready_addresses: Some(publishes_unready), ..ServiceSpec::default() };
        cluster.services.insert("d/web".to_owned(), Service { spec: Some(spec), ..Service::default() }.into());

        for word in stored.split_whitespace() {
            let address = word.trim_start_matches('!');
            let endpoint = SliceEndpoint { is_ready: word == address, is_local: address == OWN, ..Default::default() };
            let slice = EndpointSliceData {
                namespace: "d".into(),
                service: "web".into(),
                endpoints: [(address.parse().unwrap(), endpoint)].into(),
                ..EndpointSliceData::default()
            };
            cluster.slices.insert(address.to_owned(), slice.into());
        }

        let observations = NodeObservations {
            silent: vec!["10.244.2.0/24".parse().unwrap()],
            own_pods: own.map(|state| (OWN.parse().unwrap(), state)).into_iter().collect(),
        };
        let corrected = observations.correct(&cluster);
        let endpoints = corrected.slices.values().flat_map(|slice| &slice.endpoints);
        endpoints.filter(|(_, endpoint)| endpoint.is_ready).map(|(address, _)| address.to_string()).collect()
    }

    #[test]
    fn endpoints_on_a_silent_node_are_skipped_unless_no_other_is_ready() {
        for publishes_unready in [false, true] {
            assert_eq!(ready(&format!("{OWN} {ON_SILENT} {ON_LIVE}"), None, publishes_unready), [OWN, ON_LIVE]);
            assert_eq!(ready(ON_SILENT, None, publishes_unready), [ON_SILENT]);
            assert_eq!(ready(&format!("{ON_SILENT} !{ON_LIVE}"), None, publishes_unready), [ON_SILENT]);
        }
    }

    #[test]
    fn an_own_pod_counts_as_the_node_sees_it() {
        assert_eq!(ready(&format!("!{OWN} {ON_SILENT}"), Some(Ready), false), [OWN]);
        assert_eq!(ready(&format!("{OWN} {ON_LIVE}"), Some(NotReady), false), [ON_LIVE]);
        assert_eq!(ready(&format!("{OWN} {ON_LIVE}"), Some(NotReady), true), [OWN, ON_LIVE]);
        assert_eq!(ready(&format!("{OWN} {ON_LIVE}"), Some(Absent), true), [ON_LIVE]);
        assert_eq!(ready(OWN, Some(NotReady), false), [OWN]);
    }
}
