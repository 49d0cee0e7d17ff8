//! Lists and deletes the entries of connection tracking.
//!
//! UDP has no connections: as long as a client keeps sending, the kernel sends its datagrams to the endpoint of the
//! first one, even if that is long gone. So when endpoints change, the entries of removed ones are deleted, and the next
//! datagram gets a new endpoint. A TCP connection keeps its endpoint until that is gone (`gone_addresses.rs`).

use std::{io, net::SocketAddr};

use copepod_base::task;
use copepod_primitives::cidr::IpFamily;
use tokio::sync::mpsc;

use crate::{
    error::NetworkError,
    layout::FamilyLayout,
    netfilter::{
        composed_ruleset::ComposedRuleset,
        expressions::read_address,
        nfnetlink::{CONNECTIONS, NetfilterSocket, attribute, find, nested, nfproto},
        uapi::*,
    },
    services::Protocol,
};

const ENOENT: i32 = 2;

/// How many entries the scan may read ahead.
const QUEUED_ENTRIES_MAX: usize = 1024;

/// The addresses of an entry, in both directions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Flow {
    pub from: SocketAddr,
    pub to: SocketAddr,
    pub answers_from: SocketAddr,
    pub answers_to: SocketAddr,
}

#[derive(Clone, Debug)]
pub struct ConntrackEntry {
    pub flow: Flow,
    /// The attributes that select the entry for deletion.
    pub key: Vec<u8>,
}

/// Deletes the entries that would send datagrams to removed endpoints.
pub async fn forget_datagrams(rules: &ComposedRuleset, layout: &FamilyLayout) -> Result<(), NetworkError> {
    let stale = select(layout.family, Protocol::Udp, |flow| is_stale(flow, rules, layout)).await;
    stale.and_then(|stale| delete(&stale)).map_err(|error| NetworkError::io("deleting UDP conntrack entries", error))
}

/// Returns the matching entries, except those of TCP connections that have ended.
pub async fn select(
    family: IpFamily,
    protocol: Protocol,
    matches: impl Fn(&Flow) -> bool,
) -> io::Result<Vec<ConntrackEntry>> {
    let mut entries = scan(nfproto(family), protocol)?;
    let mut selected = Vec::new();
    while let Some(entry) = entries.recv().await.transpose()? {
        if matches(&entry.flow) {
            selected.push(entry);
        }
    }
    Ok(selected)
}

pub fn delete(entries: &[ConntrackEntry]) -> io::Result<()> {
    if entries.is_empty() {
        return Ok(());
    }

    let mut socket = NetfilterSocket::open()?;
    for entry in entries {
        let family = if entry.flow.from.is_ipv4() { NFPROTO_IPV4 } else { NFPROTO_IPV6 };
        match socket.ask(family, CONNECTIONS | IPCTNL_MSG_CT_DELETE, &entry.key, |_| ()) {
            Err(error) if error.raw_os_error() != Some(ENOENT) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Lists a protocol's entries on another thread. The kernel visits every bucket of its table, even if that is empty, and
/// during a rollout the agent has the next pod to start meanwhile.
fn scan(family: u8, protocol: Protocol) -> io::Result<mpsc::Receiver<io::Result<ConntrackEntry>>> {
    // The socket is opened here, so that it belongs to the caller's network namespace.
    let mut socket = NetfilterSocket::open()?;
    let (sender, receiver) = mpsc::channel(QUEUED_ENTRIES_MAX);

    task::blocking("conntrack scan", move || {
        let listed = socket.dump(family, CONNECTIONS | IPCTNL_MSG_CT_GET, &[], |attributes| {
            if let Some(flow) = flow(attributes, protocol).filter(|_| !has_ended(attributes)) {
                let _ = sender.blocking_send(Ok(ConntrackEntry { flow, key: deletion_key(attributes) }));
            }
        });
        if let Err(error) = listed {
            let _ = sender.blocking_send(Err(error));
        }

        // The channel is closed first, because closing the socket waits until nftables has freed deleted elements.
        drop(sender);
    });
    Ok(receiver)
}

fn has_ended(attributes: &[u8]) -> bool {
    let path = [CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_STATE];
    matches!(path.into_iter().try_fold(attributes, find), Some([TCP_CONNTRACK_TIME_WAIT | TCP_CONNTRACK_CLOSE]))
}

fn deletion_key(attributes: &[u8]) -> Vec<u8> {
    let mut key = Vec::new();
    if let Some(tuple) = find(attributes, CTA_TUPLE_ORIG) {
        nested(&mut key, CTA_TUPLE_ORIG, tuple);
    }

    // With its id, so that a newer entry with the same addresses is not deleted.
    if let Some(id) = find(attributes, CTA_ID) {
        attribute(&mut key, CTA_ID, id);
    }
    key
}

/// `None` for other protocols.
fn flow(attributes: &[u8], protocol: Protocol) -> Option<Flow> {
    let (from, to) = tuple(find(attributes, CTA_TUPLE_ORIG)?, protocol)?;
    let (answers_from, answers_to) = tuple(find(attributes, CTA_TUPLE_REPLY)?, protocol)?;
    Some(Flow { from, to, answers_from, answers_to })
}

fn tuple(attributes: &[u8], protocol: Protocol) -> Option<(SocketAddr, SocketAddr)> {
    let (addresses, ports) = (find(attributes, CTA_TUPLE_IP)?, find(attributes, CTA_TUPLE_PROTO)?);
    if find(ports, CTA_PROTO_NUM)? != [protocol.number()] {
        return None;
    }
    let address = |ipv4, ipv6| read_address(find(addresses, ipv4).or_else(|| find(addresses, ipv6))?);
    let port = |kind| Some(u16::from_be_bytes(find(ports, kind)?.try_into().ok()?));
    let from = SocketAddr::new(address(CTA_IP_V4_SRC, CTA_IP_V6_SRC)?, port(CTA_PROTO_SRC_PORT)?);
    let to = SocketAddr::new(address(CTA_IP_V4_DST, CTA_IP_V6_DST)?, port(CTA_PROTO_DST_PORT)?);
    Some((from, to))
}

fn is_stale(flow: &Flow, rules: &ComposedRuleset, layout: &FamilyLayout) -> bool {
    let is_pod = |address| layout.has_pod(address);
    let (to, end) = (flow.to, flow.answers_from);
    let is_led = to != end;
    if let Some(leads) = rules.leads(to, Protocol::Udp, end) {
        return !leads;
    }
    if layout.has_service(to.ip()) {
        return is_led && !rules.leads_on_all_ports(to.ip(), end.ip());
    }
    // Other destinations are addresses of this machine, or have nothing to do with the cluster.
    match rules.node_port_leads(to.port(), Protocol::Udp, end) {
        Some(leads) if is_led => is_pod(end.ip()) && !leads,
        // The entry is older than the first endpoint, so it was not translated. If its source was translated, it went
        // to another machine.
        Some(_) => flow.answers_to == flow.from && !is_pod(to.ip()),
        None => is_led && is_pod(end.ip()) && !is_pod(to.ip()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netfilter::{
        composed_ruleset::RuleOwner,
        elements::{DynamicRuleset, ElementValue, KeyPart, MapElements},
    };

    fn backends() -> ComposedRuleset {
        let to = ElementValue::DnatTo("10.244.1.2:5353".parse().unwrap());
        let udp = |port| [KeyPart::Protocol(Protocol::Udp), KeyPart::Port(port), KeyPart::Index(0)].to_vec();
        let service = [vec![KeyPart::Address([10, 96, 0, 5].into())], udp(53)].concat();
        let elements = MapElements::from([
            ("endpoints", [(service, to.clone())].into()),
            ("node_endpoints", [(udp(30053), to)].into()),
        ]);
        let (mut rules, none) = (ComposedRuleset::default(), DynamicRuleset::default());
        rules.replace(&RuleOwner::Service("d/dns".into()), none.clone(), DynamicRuleset { elements, ..none });
        rules
    }

    fn stale(from: &str, to: &str, answers_from: &str, answers_to: &str) -> bool {
        let [from, to, answers_from, answers_to] =
            [from, to, answers_from, answers_to].map(|address| address.parse().unwrap());
        is_stale(
            &Flow { from, to, answers_from, answers_to },
            &backends(),
            &crate::NetworkLayout::default().of(IpFamily::V4),
        )
    }

    #[test]
    fn datagrams_to_endpoints_that_are_gone_are_stale() {
        let pod = "10.244.1.9:4000";
        assert!(!stale(pod, "10.96.0.5:53", "10.244.1.2:5353", pod));
        assert!(stale(pod, "10.96.0.5:53", "10.244.1.3:5353", pod), "another endpoint");
        assert!(stale(pod, "10.96.0.6:53", "10.244.1.2:5353", pod), "a service that is gone");
        assert!(!stale(pod, "192.0.2.8:53", "192.0.2.8:53", "192.0.2.1:999"), "nothing of ours");
        assert!(!stale(pod, "10.244.1.3:30053", "10.244.1.3:30053", pod), "a pod with a port of that number");
    }

    #[test]
    fn datagrams_to_ports_of_the_node_are_stale_as_well() {
        let client = "192.0.2.8:4000";
        assert!(!stale(client, "192.0.2.1:30053", "10.244.1.2:5353", client));
        assert!(stale(client, "192.0.2.1:30053", "10.244.1.7:5353", client));
        assert!(stale(client, "192.0.2.1:30099", "10.244.1.2:5353", client), "a port that is gone");
        assert!(stale(client, "192.0.2.1:30053", "192.0.2.1:30053", client), "sent before anybody was there");
        assert!(!stale("10.244.1.9:4000", "192.0.2.9:30053", "192.0.2.9:30053", "192.0.2.1:999"), "elsewhere");
    }
}
