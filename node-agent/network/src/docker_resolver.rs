//! Docker's DNS address, 127.0.0.11, in the pods of Compose projects. Configurations of nginx and HAProxy name it.
//!
//! Rules in the pod's own network namespace lead it to the cluster's DNS service, so no process listens there, and it
//! works for as long as that service does.

use std::{
    fs::{self, File},
    net::{IpAddr, Ipv4Addr},
    path::Path,
};

use copepod_primitives::cidr::{IpFamily, IpNet};
use nix::sched::{CloneFlags, setns};

use crate::{
    NetworkError, Protocol,
    netfilter::{
        base_chains::{DESTINATION_NAT, MANGLE, NetfilterHook, NftChain, SOURCE_NAT, hooked},
        expressions::{
            NftCompare::{Equal, NotEqual},
            NftRule,
            PacketField::{Destination, OriginalDestination},
        },
        table,
    },
    netns_thread,
};

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
const PORT: u16 = 53;

/// For a pod that is attached. Repeating it changes nothing.
pub async fn add_docker_resolver(netns: &Path, cluster_dns: Ipv4Addr) -> Result<(), NetworkError> {
    let netns = netns.to_owned();
    let work = move || {
        setns(File::open(netns)?, CloneFlags::CLONE_NEWNET)?;
        table::write_table(IpFamily::V4, &chains(cluster_dns))?;
        // A query is routed with its loopback source, and the answer with its loopback destination.
        fs::write("/proc/sys/net/ipv4/conf/eth0/route_localnet", "1")
    };
    let outcome = netns_thread::run("pod resolver", work).await;
    outcome.map_err(|error| NetworkError::io(format!("adding the DNS address {ADDRESS} to the pod"), error))
}

fn chains(cluster_dns: Ipv4Addr) -> [NftChain; 3] {
    let rule = || NftRule::new(IpFamily::V4);
    let query = |protocol| rule().address(Destination, Equal, ADDRESS).protocol(protocol).port(PORT);
    let queries = [Protocol::Udp, Protocol::Tcp].map(|protocol| query(protocol).dnat_to(cluster_dns.into()));
    let from_pod = rule().ct_dnat().address(OriginalDestination, Equal, ADDRESS).masquerade();
    // Answers are translated back only after this, so nothing else reaches what listens on the pod's loopback.
    let loopback = IpNet::new_assert(Ipv4Addr::new(127, 0, 0, 0).into(), 8);
    let from_outside = rule().within(Destination, Equal, loopback).iifname(NotEqual, "lo\0").drop();
    [
        hooked("resolver", "nat", NetfilterHook::Output, DESTINATION_NAT, queries.to_vec()),
        hooked("resolver_source", "nat", NetfilterHook::Postrouting, SOURCE_NAT, vec![from_pod]),
        hooked("loopback", "filter", NetfilterHook::Prerouting, MANGLE, vec![from_outside]),
    ]
}
