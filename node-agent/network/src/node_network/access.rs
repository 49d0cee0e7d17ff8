//! Keeps up to date what the rules for private ports and link-local addresses depend on.

use std::{collections::BTreeSet, net::IpAddr};

use copepod_primitives::cidr;

use super::set_host_ports;
use crate::{
    HostPortForward, NodeNetwork, error::NetworkError, netfilter::private_ports::private_links, routing::links,
};

impl NodeNetwork {
    /// Sets whether pods reach link-local addresses. It takes effect with the next `change` or `repair`.
    pub async fn allow_link_local(&self, is_allowed: bool) {
        for (_, table) in &mut self.desired.lock().await.families {
            table.change_params(|params| params.allows_link_local = is_allowed);
        }
    }

    /// Makes private ports admit these nodes, and the links that are private now. It takes effect with the next `change` or
    /// `repair`. Returns the private addresses of the machine.
    pub async fn set_private_sources(&self, nodes: &BTreeSet<IpAddr>) -> Result<BTreeSet<IpAddr>, NetworkError> {
        let addresses = links::addresses(&self.handle).await?;
        for (path, table) in &mut self.desired.lock().await.families {
            path.set_node_addresses(nodes);
            table.change_params(|params| params.private_links = private_links(&addresses, params.layout.family));
        }

        let addresses = addresses.into_iter().map(|(_, address)| address);
        Ok(addresses.filter(|address| cidr::is_private(*address) && !self.layout.has(*address)).collect())
    }

    /// Returns the host ports of an attached pod, also if an earlier agent has attached it.
    pub async fn host_ports(&self, uid: &str) -> Vec<HostPortForward> {
        self.desired.lock().await.pods.get(uid).map(|settings| settings.host_ports.clone()).unwrap_or_default()
    }

    /// Stores for each host port of a pod whether it is private, and applies that. Does nothing if the pod is not attached.
    pub async fn set_private_host_ports(
        &self,
        uid: &str,
        is_private: impl Fn(&HostPortForward) -> bool,
    ) -> Result<(), NetworkError> {
        let address = self.address_of(uid);
        let mut desired = self.desired.lock().await;
        let Some((address, mut settings)) = address.zip(desired.pods.get(uid).cloned()) else { return Ok(()) };
        for port in &mut settings.host_ports {
            port.is_private = is_private(port);
        }

        // The kernel comes first, so that a full disk keeps no port open.
        if set_host_ports(&mut desired.families, &self.layout, uid, Some((address, &settings))) {
            desired.apply_to_kernel().await?;
        }
        let kept = desired.pods.keep(uid, &settings);
        kept.map(drop).map_err(|error| NetworkError::io("storing the pod's network settings", error))
    }
}
