//! Follows the kernel's reports about routes, rules, addresses and links, to learn when a repair is needed.
//!
//! A repair reads everything again, so a report only decides whether one runs. Two kinds of report must not start one.
//! Those about our own requests carry the port of our netlink socket. Those about a container that ends look like
//! damage, until the next report says that its link was deleted.
//!
//! IPv4 routes that vanish with a link or an address are not reported, so links and addresses are followed too. A link
//! that comes back is noticed by its new routes.

use std::{collections::BTreeSet, io, time::Duration};

use futures::{Stream, StreamExt};
use rtnetlink::{
    MulticastGroup, new_multicast_connection,
    packet_core::{NetlinkMessage, NetlinkPayload},
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        address::AddressScope,
        link::{LinkAttribute, LinkFlags, LinkMessage},
        route::{RouteMessage, RouteProtocol},
    },
};

use crate::routing::{WIREGUARD_NAME, routes, rules, vxlan};

/// How long reports are collected after the first one that matters. Programs make their changes in bursts.
const DEBOUNCE: Duration = Duration::from_millis(100);

const GROUPS: [MulticastGroup; 7] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Rule,
];

type KernelReport = NetlinkMessage<RouteNetlinkMessage>;

/// Calls `on_change` after each burst of changes that were not requested from `own_port`. It also calls it at the start,
/// because earlier changes are unknown. It returns only if the socket fails.
pub async fn watch(own_port: u32, on_change: impl Fn()) -> io::Error {
    let (connection, _handle, messages) = match new_multicast_connection(&GROUPS) {
        Ok(opened) => opened,
        Err(error) => return error,
    };
    on_change();

    let reports = messages.map(|(report, _)| report);
    tokio::select! {
        () = connection => (),
        () = debounce(reports, own_port, on_change) => (),
    }

    io::Error::other("the netlink socket was closed")
}

async fn debounce(mut reports: impl Stream<Item = KernelReport> + Unpin, own_port: u32, on_change: impl Fn()) {
    while let Some(first) = reports.next().await {
        let mut burst = Burst::default();
        burst.add(&first, own_port);
        if !burst.needs_repair() {
            continue;
        }

        let end = tokio::time::Instant::now() + DEBOUNCE;
        while let Ok(Some(report)) = tokio::time::timeout_at(end, reports.next()).await {
            burst.add(&report, own_port);
        }

        if burst.needs_repair() {
            tracing::debug!(?burst, "the kernel reported changes to the network");
            on_change();
        }
    }
}

/// What a series of reports amounts to.
#[derive(Debug, Default)]
struct Burst {
    /// The links that have changed, and still exist.
    links: BTreeSet<u32>,
    /// Something has changed that matters even if those links are deleted.
    has_other_change: bool,
}

impl Burst {
    fn needs_repair(&self) -> bool {
        self.has_other_change || !self.links.is_empty()
    }

    fn add(&mut self, report: &KernelReport, own_port: u32) {
        match &report.payload {
            // The socket's buffer was full, so anything may have happened.
            NetlinkPayload::Overrun(_) => self.has_other_change = true,
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelLink(link)) => {
                self.links.remove(&link.header.index);
                self.has_other_change |= is_tunnel(link);
            }
            NetlinkPayload::InnerMessage(change) if report.header.port_number != own_port => self.add_foreign(change),
            _ => (),
        }
    }

    fn add_foreign(&mut self, change: &RouteNetlinkMessage) {
        match change {
            // The mesh process adds routes through a socket of its own.
            RouteNetlinkMessage::NewRoute(route) if route.header.protocol == routes::ROUTE_PROTOCOL => (),
            RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route) if !is_automatic(route) => {
                let link = routes::output(route);
                self.links.extend(link);
                self.has_other_change |= link.is_none();
            }
            RouteNetlinkMessage::NewRule(_) | RouteNetlinkMessage::DelRule(_) => self.has_other_change = true,
            // The report of an IPv6 address has no port, so it may be about our own request. No route of ours waits for one.
            RouteNetlinkMessage::NewAddress(address) if address.header.family == AddressFamily::Inet => {
                self.links.insert(address.header.index);
            }
            RouteNetlinkMessage::DelAddress(address) if address.header.scope != AddressScope::Link => {
                self.links.insert(address.header.index);
            }
            RouteNetlinkMessage::NewLink(link) if has_gone_down(link) => {
                self.links.insert(link.header.index);
            }
            _ => (),
        }
    }
}

/// Returns whether the kernel creates such a route for every new link or address, including ours.
fn is_automatic(route: &RouteMessage) -> bool {
    let header = &route.header;
    header.table == rules::LOCAL_TABLE
        || header.address_family == AddressFamily::Inet6 && header.protocol == RouteProtocol::Kernel
}

fn has_gone_down(link: &LinkMessage) -> bool {
    // In the first report about a link, every flag counts as changed.
    let is_new = link.header.change_mask.is_all();
    !is_new && link.header.change_mask.contains(LinkFlags::Up) && !link.header.flags.contains(LinkFlags::Up)
}

fn is_tunnel(link: &LinkMessage) -> bool {
    link.attributes.iter().any(|attribute| match attribute {
        LinkAttribute::IfName(name) => name == WIREGUARD_NAME || name == vxlan::NAME,
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use RouteNetlinkMessage::{DelLink, DelRoute, NewLink};
    use rtnetlink::packet_core::NetlinkHeader;

    use super::*;

    const KERNEL: u32 = 0;
    const OWN: u32 = 1;
    const OTHER: u32 = 2;

    fn report(port: u32, change: RouteNetlinkMessage) -> KernelReport {
        let mut report = KernelReport::from(change);
        report.header.port_number = port;
        report
    }

    fn link_down(name: &str) -> LinkMessage {
        let mut link = LinkMessage::default();
        link.header.change_mask = LinkFlags::Up;
        link.attributes.push(LinkAttribute::IfName(name.to_owned()));
        link
    }

    async fn repairs(reports: Vec<KernelReport>) -> u32 {
        let count = Cell::new(0);
        debounce(futures::stream::iter(reports), OWN, || count.set(count.get() + 1)).await;
        count.get()
    }

    #[tokio::test]
    async fn a_burst_causes_one_repair_unless_it_is_our_own() {
        for (port, expected) in [(OTHER, 1), (OWN, 0)] {
            assert_eq!(repairs(vec![report(port, DelRoute(RouteMessage::default())); 50]).await, expected);
        }
    }

    #[tokio::test]
    async fn a_link_that_goes_down_is_repaired_unless_its_container_has_ended() {
        for (name, expected) in [("cpd0123456789ab", 0), (WIREGUARD_NAME, 1), (vxlan::NAME, 1)] {
            let down = report(KERNEL, NewLink(link_down(name)));
            assert_eq!(repairs(vec![down.clone()]).await, 1, "{name}");
            assert_eq!(repairs(vec![down, report(KERNEL, DelLink(link_down(name)))]).await, expected, "{name}");
        }
    }

    #[tokio::test]
    async fn lost_reports_cause_a_repair() {
        let overrun = KernelReport::new(NetlinkHeader::default(), NetlinkPayload::Overrun(Vec::new()));
        assert_eq!(repairs(vec![overrun]).await, 1);
    }
}
