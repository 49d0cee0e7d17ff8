//! Chooses how the pods of other nodes are reached: directly, if both nodes are on the same link, or through the
//! tunnel.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    ops::Bound::{Excluded, Unbounded},
};

use copepod_base::lock;
use copepod_primitives::cidr::{IpFamily, Ipv4Net};
use rtnetlink::Handle;

use crate::{
    NodeNetwork, TunnelMode,
    error::NetworkError,
    node_network::{DesiredNetwork, path_kind::PodPathKind},
    routing::{
        ipv6::{self, Ipv6Peers},
        links, probe,
        routes::{self, PodRoute},
        vxlan,
    },
};

/// How many neighbours are probed on either side. Few are enough, since all of them are in the same network; more than
/// one, since one may be down.
const PROBED_PEERS: usize = 2;

/// The routes to other nodes, and what is known about those nodes.
pub struct PeerReachability {
    /// The routes to pods of other nodes when they were last read from the kernel.
    routes: BTreeSet<PodRoute>,
    peers: BTreeMap<Ipv4Net, Peer>,
    own: Option<(Ipv4Net, Ipv4Addr)>,
    /// The interfaces through which other nodes are reached, and whether `route_localnet` is on there.
    uplinks: BTreeMap<u32, bool>,
    /// Nodes on our own links are reached through the tunnel as well.
    all_by_tunnel: bool,
    /// Some nodes are not on our links.
    some_by_tunnel: bool,
    /// Our end of the tunnel. Once created, it stays: neighbours may use it.
    tunnel: Option<u32>,
    /// That of the uplink when the routes were last set.
    mtu: Option<u32>,
    ipv6: Ipv6Peers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Peer {
    address: Ipv4Addr,
    /// On one of our links.
    is_on_link: bool,
}

/// This node and the neighbours that it probes. Those probe this node, too.
struct ProbeTargets {
    own: (Ipv4Net, Ipv4Addr),
    others: Vec<(Ipv4Net, Ipv4Addr)>,
}

/// The result of probing neighbours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteProbeOutcome {
    /// There is no neighbour to probe, or the configuration decides.
    Given,
    /// No neighbour has answered.
    Unknown,
    Found,
}

impl PeerReachability {
    /// Reads the state that an earlier process has left in the kernel.
    pub async fn found(handle: &Handle, tunnel: TunnelMode) -> Result<PeerReachability, NetworkError> {
        Ok(PeerReachability {
            routes: routes::installed(handle).await?,
            peers: BTreeMap::new(),
            own: None,
            uplinks: BTreeMap::new(),
            all_by_tunnel: tunnel == TunnelMode::Always,
            some_by_tunnel: false,
            tunnel: links::index_of(handle, vxlan::NAME).await?,
            mtu: None,
            ipv6: Ipv6Peers::default(),
        })
    }

    pub fn has_tunnel(&self) -> bool {
        self.tunnel.is_some()
    }

    pub fn all_by_tunnel(&self) -> bool {
        self.all_by_tunnel
    }

    pub fn mtu(&self) -> Option<u32> {
        self.mtu
    }

    /// `None` unless the range has a plain route.
    pub fn kind_of(&self, range: Ipv4Net) -> Option<PodPathKind> {
        let is_routed = self.peers.get(&range)?.is_on_link && !self.all_by_tunnel;
        Some(if is_routed { PodPathKind::Routed } else { PodPathKind::Vxlan })
    }

    /// Whether packets of pods may be sent through the tunnel.
    pub fn uses_tunnel(&self) -> bool {
        self.all_by_tunnel || self.some_by_tunnel
    }

    /// The address by which other nodes know this one.
    pub fn own_address(&self) -> Option<Ipv4Addr> {
        self.own.filter(|own| !is_ipv6_only(*own)).map(|(_, address)| address)
    }

    /// The links through which other nodes are reached.
    pub fn links(&self) -> Vec<u32> {
        self.uplinks.keys().copied().collect()
    }

    pub async fn enable_route_localnet(&mut self, handle: &Handle) -> Result<(), NetworkError> {
        for (link, carries) in self.uplinks.iter_mut().filter(|(_, carries)| !**carries) {
            links::enable_route_localnet(handle, *link).await?;
            *carries = true;
        }
        Ok(())
    }

    /// All nodes form a ring, ordered by their ranges. The targets are the next few nodes on our links in it, and the
    /// last few before us.
    fn probe_targets(&self) -> Option<ProbeTargets> {
        let own = self.own?;
        let near = |(range, peer): (&Ipv4Net, &Peer)| {
            (peer.is_on_link && !probe::is_standby(*range)).then_some((*range, peer.address))
        };
        let after = || self.peers.range((Excluded(own.0), Unbounded)).filter_map(near);
        let before = || self.peers.range(..own.0).filter_map(near);
        let next = after().chain(before()).take(PROBED_PEERS);
        let last = before().rev().chain(after().rev()).take(PROBED_PEERS);
        let others: BTreeSet<(Ipv4Net, Ipv4Addr)> = next.chain(last).collect();
        (!others.is_empty()).then(|| ProbeTargets { own, others: others.into_iter().collect() })
    }
}

impl NodeNetwork {
    /// Sets the range of this node's pods, and the addresses of the nodes that have the other ranges. A `standby_range`
    /// gets its routes like any other.
    pub async fn set_nodes(
        &self,
        own: Option<(Ipv4Net, Ipv4Addr)>,
        wanted: &BTreeMap<Ipv4Net, Ipv4Addr>,
    ) -> Result<(), NetworkError> {
        let outcome = self.route_to_nodes(own, wanted).await;
        let fault = outcome.as_ref().err().map(|error| format!("cannot set the routes to other nodes: {error}"));
        let mut desired = self.desired.lock().await;
        if desired.route_fault != fault {
            desired.route_fault = fault;
            self.routes_changed.notify_one();
        }
        outcome
    }

    async fn route_to_nodes(
        &self,
        own: Option<(Ipv4Net, Ipv4Addr)>,
        wanted: &BTreeMap<Ipv4Net, Ipv4Addr>,
    ) -> Result<(), NetworkError> {
        let mut desired = self.desired.lock().await;
        if let Some((range, _)) = own {
            self.take_range(range, wanted.keys().any(|range| probe::is_standby(*range))).await?;
        }
        let reach = &mut desired.reach;
        reach.mtu = self.mtu().await;
        if own.is_some() && reach.own.is_some() && own != reach.own {
            // Our end of the tunnel has the former address. Adding the peers again replaces it.
            reach.peers.clear();
            reach.uplinks.clear();
        }
        reach.own = own.or(reach.own);
        // The kernel removes the routes of a link that goes down, and does not restore them.
        reach.routes = routes::installed(&self.handle).await?;
        // Other routes to single addresses were added to probe a neighbour.
        let is_of_probe = |range: &Ipv4Net| {
            let has_it = |wanted: &Ipv4Net| wanted.contains(range) && probe::standby_range(*wanted) != *range;
            range.prefix_len() == 32 && wanted.keys().any(has_it)
        };
        let is_wanted = |range: &Ipv4Net| wanted.contains_key(range) || is_of_probe(range);
        let gone: Vec<PodRoute> = reach.routes.iter().filter(|route| !is_wanted(&route.range)).copied().collect();
        for route in gone {
            routes::remove(&self.handle, route).await;
        }
        reach.peers.retain(|range, _| wanted.contains_key(range));
        let mut failed = None;
        let had_tunnel = reach.has_tunnel();
        let routed: BTreeSet<Ipv4Net> = reach.routes.iter().map(|route| route.range).collect();
        for (&range, &address) in wanted {
            let is_known = desired.reach.peers.get(&range).is_some_and(|peer| peer.address == address);
            if is_known && routed.contains(&range) {
                continue;
            }
            // A failure must not keep the other nodes from being reached.
            if let Err(error) = self.reach(&mut desired, range, address).await {
                failed.get_or_insert(NetworkError::Other(format!("{range} at {address}: {error}")));
            }
        }
        if let Err(error) = self.reach_over_ipv6(&mut desired, wanted).await {
            failed.get_or_insert(error);
        }
        if desired.ipv4().set_nodes(wanted) || !had_tunnel && desired.reach.has_tunnel() {
            desired.apply_to_kernel().await?;
        }
        desired.enable_route_localnet(&self.handle).await?;
        failed.map_or(Ok(()), Err)
    }

    /// Chooses all routes again if a node that was behind a router is on one of our links now. While a machine's second
    /// card is down, the neighbours on that card appear to be behind the default route.
    pub(crate) async fn end_detours(&self) -> Result<(), NetworkError> {
        let mut desired = self.desired.lock().await;
        let peers = desired.reach.peers.clone();

        let mut has_detour = false;
        for peer in peers.values() {
            if !peer.is_on_link {
                has_detour |= routes::route_to_node(&self.handle, peer.address).await.is_ok_and(|way| way.is_on_link);
            }
        }
        if !has_detour {
            return Ok(());
        }

        desired.reach.uplinks.clear();
        desired.reach.some_by_tunnel = false;
        let mut outcome = Ok(());
        for (range, peer) in peers {
            outcome = outcome.and(self.reach(&mut desired, range, peer.address).await);
        }

        outcome
    }

    /// Gives this node the addresses of its pod range at which it answers probes.
    async fn take_range(&self, range: Ipv4Net, has_standby: bool) -> Result<(), NetworkError> {
        let address = probe::address(range);
        let standby = range.broadcast();
        let before = lock(&self.range).replace(range);
        if before != Some(range) {
            // The addresses of a former range may belong to another node by now.
            links::remove_loopback_addresses(&self.handle, &[self.layout.dns, address, standby]).await?;
            links::add_loopback_address_if_free(&self.handle, address).await?;
        }
        if has_standby {
            links::add_loopback_address_if_free(&self.handle, standby).await?;
        }
        let ends = [range.network()].into_iter().chain(has_standby.then_some(standby));
        let all: Vec<IpAddr> = ends.flat_map(|end| self.layout.pod_addresses(end)).chain([address.into()]).collect();
        // Connections that this node forwards or opens itself may have these addresses, so they are never vacant.
        self.presence.add(&all, None, None);
        self.responders.answer_at(&all);
        Ok(())
    }

    /// A machine without IPv4 has WireGuard in the place of the tunnel.
    async fn reach_over_ipv6(
        &self,
        desired: &mut DesiredNetwork,
        wanted: &BTreeMap<Ipv4Net, Ipv4Addr>,
    ) -> Result<(), NetworkError> {
        let own = desired.reach.own.filter(|own| !is_ipv6_only(*own));
        let Some((own, pods)) = own.zip(self.layout.added.ipv6_pods) else { return Ok(()) };
        let tunnel = self.open_tunnel(desired).await?;
        ipv6::enable_at(vxlan::NAME)?;
        ipv6::add_address(&self.handle, tunnel, pods.address(own.0.network())).await?;
        if wanted.keys().any(|range| probe::is_standby(*range)) {
            ipv6::add_address(&self.handle, tunnel, pods.address(own.0.broadcast())).await?;
        }
        routes::add_services(&self.handle, tunnel, &self.layout.of(IpFamily::V6).services).await?;
        desired.reach.ipv6.set(&self.handle, tunnel, pods, wanted).await
    }

    /// Adds the route to the pods of another node, and removes any other route to them.
    async fn reach(&self, desired: &mut DesiredNetwork, range: Ipv4Net, address: Ipv4Addr) -> Result<(), NetworkError> {
        let way = routes::route_to_node(&self.handle, address).await?;
        let reach = &mut desired.reach;
        let through = PodRoute { range, hop: range.network() };
        if way.is_on_link && self.tunnel == TunnelMode::Auto && !reach.peers.contains_key(&range) {
            // An earlier process has found that the tunnel is needed.
            reach.all_by_tunnel |= reach.routes.contains(&through);
            self.new_neighbours.notify_one();
        }
        let route = if way.is_on_link && !reach.all_by_tunnel { PodRoute { range, hop: address } } else { through };
        let tunnel = match route.is_tunnel() {
            true => Some(self.add_tunnel_peer(desired, range, address).await?),
            false => None,
        };
        routes::add(&self.handle, route, tunnel).await?;
        let reach = &mut desired.reach;
        reach.uplinks.extend([way.link, tunnel].into_iter().flatten().map(|link| (link, false)));
        let others: Vec<PodRoute> =
            reach.routes.iter().filter(|held| held.range == range && **held != route).copied().collect();
        for other in others {
            routes::remove(&self.handle, other).await;
        }
        reach.some_by_tunnel |= !way.is_on_link;
        reach.peers.insert(range, Peer { address, is_on_link: way.is_on_link });
        Ok(())
    }

    /// Adds another node to the tunnel, and returns the tunnel's interface.
    async fn add_tunnel_peer(
        &self,
        desired: &mut DesiredNetwork,
        range: Ipv4Net,
        node: Ipv4Addr,
    ) -> Result<u32, NetworkError> {
        let index = self.open_tunnel(desired).await?;
        vxlan::add_peer(&self.handle, index, range, node).await?;
        Ok(index)
    }

    async fn open_tunnel(&self, desired: &mut DesiredNetwork) -> Result<u32, NetworkError> {
        let own = desired.reach.own.ok_or(NetworkError::NoRange)?;
        let index = vxlan::open(&self.handle, own, self.mtu().await).await?;
        desired.reach.tunnel = Some(index);
        Ok(index)
    }

    /// Probes how the pods of nodes on our links are reached, and changes all routes accordingly.
    pub async fn choose_route(&self, tries_tunnel: bool) -> Result<RouteProbeOutcome, NetworkError> {
        let probe_targets = self.desired.lock().await.reach.probe_targets();
        let Some(ProbeTargets { own, others }) = probe_targets.filter(|_| self.tunnel == TunnelMode::Auto) else {
            return Ok(RouteProbeOutcome::Given);
        };
        let mtu = self.mtu().await.unwrap_or(probe::DEFAULT_MTU);
        let from = probe::address(own.0);
        let addresses: Vec<Ipv4Addr> = others.iter().map(|(range, _)| probe::address(*range)).collect();
        let nodes = addresses.iter().zip(&others);
        let direct: Vec<PodRoute> =
            nodes.map(|(base, (_, node))| PodRoute { range: Ipv4Net::new_assert(*base, 32), hop: *node }).collect();
        for route in &direct {
            routes::add(&self.handle, *route, None).await?;
        }
        let is_direct = probe::any_answers(from, addresses, mtu).await;
        for route in direct {
            routes::remove(&self.handle, route).await;
        }
        if is_direct {
            return self.reach_all(false).await.map(|()| RouteProbeOutcome::Found);
        }
        if !tries_tunnel {
            return Ok(RouteProbeOutcome::Unknown);
        }
        let mut desired = self.desired.lock().await;
        for (range, node) in &others {
            let tunnel = self.add_tunnel_peer(&mut desired, *range, *node).await?;
            // The route stays: the neighbour needs our answer for its own probe.
            let end = Ipv4Net::new_assert(range.network(), 32);
            routes::add(&self.handle, PodRoute { range: end, hop: range.network() }, Some(tunnel)).await?;
        }
        drop(desired);
        let ends = others.iter().map(|(range, _)| range.network()).collect();
        if !probe::any_answers(own.0.network(), ends, mtu.saturating_sub(vxlan::VXLAN_OVERHEAD)).await {
            return Ok(RouteProbeOutcome::Unknown);
        }
        self.reach_all(true).await.map(|()| RouteProbeOutcome::Found)
    }

    /// Changes the routes to the pods of all nodes on our links.
    async fn reach_all(&self, by_tunnel: bool) -> Result<(), NetworkError> {
        let mut desired = self.desired.lock().await;
        if std::mem::replace(&mut desired.reach.all_by_tunnel, by_tunnel) != by_tunnel {
            match by_tunnel {
                true => tracing::warn!(
                    "the network between nodes drops packets with pod IP addresses; using the VXLAN tunnel"
                ),
                false => tracing::info!("the network between nodes carries pod traffic; routing directly"),
            }
        }
        // Also if the result is the same as before: some nodes may still have the other route.
        desired.reach.routes = routes::installed(&self.handle).await?;
        let reach = &desired.reach;
        let is_other = |range: Ipv4Net, peer: &Peer| {
            let hop = if by_tunnel { range.network() } else { peer.address };
            peer.is_on_link && !reach.routes.contains(&PodRoute { range, hop })
        };
        let others = reach.peers.iter().filter(|(range, peer)| is_other(**range, peer));
        let others: Vec<(Ipv4Net, Ipv4Addr)> = others.map(|(range, peer)| (*range, peer.address)).collect();
        for (range, address) in others {
            self.reach(&mut desired, range, address).await?;
        }
        desired.apply_to_kernel().await?;
        desired.enable_route_localnet(&self.handle).await
    }
}

/// A machine without IPv4 has the first address of its pod range in the place of one.
pub fn is_ipv6_only((range, address): (Ipv4Net, Ipv4Addr)) -> bool {
    address == range.network()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(number: u8) -> Ipv4Net {
        Ipv4Net::new_assert(Ipv4Addr::new(10, 244, number, 0), 24)
    }

    /// Which nodes each of `n_nodes` nodes probes, if `far` is behind a router.
    fn asked(n_nodes: u8, far: u8) -> BTreeMap<u8, Vec<u8>> {
        let address = |number: u8| Ipv4Addr::new(192, 0, 2, number);
        let one = |own: u8| {
            let others = (1..=n_nodes).filter(|number| *number != own);
            let peer = |number: u8| (range(number), Peer { address: address(number), is_on_link: number != far });
            let reach = PeerReachability {
                routes: BTreeSet::new(),
                peers: others.map(peer).collect(),
                own: Some((range(own), address(own))),
                uplinks: BTreeMap::new(),
                all_by_tunnel: false,
                some_by_tunnel: false,
                tunnel: None,
                mtu: None,
                ipv6: Ipv6Peers::default(),
            };
            let probe_targets = reach.probe_targets().map(|probe_targets| probe_targets.others).unwrap_or_default();
            (own, probe_targets.into_iter().map(|(range, _)| range.network().octets()[2]).collect())
        };
        (1..=n_nodes).filter(|number| *number != far).map(one).collect()
    }

    #[test]
    fn neighbours_ask_each_other() {
        assert_eq!(asked(2, 0), BTreeMap::from([(1, vec![2]), (2, vec![1])]));
        assert!(asked(1, 0)[&1].is_empty());
        let many = asked(9, 5);
        assert_eq!([&many[&1], &many[&4]], [&[2_u8, 3, 8, 9], &[2, 3, 6, 7]]);
        for (own, others) in &many {
            assert!(others.iter().all(|other| many[other].contains(own)), "{own}: {others:?}");
        }
    }
}
