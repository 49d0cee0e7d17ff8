//! Announces addresses of services on the links of this node: it answers who asks for them by ARP or NDP, and tells
//! everybody when it takes one over.
//!
//! The leader names one node for each address. It names another when it has not heard a node for a while, and cannot
//! know whether that node is dead or only cut off from the servers. So two nodes may take themselves for the right one.
//! What holds then (`claims.rs` has the rules):
//!
//! - Only a node that has a session with the leader announces addresses unasked, again and again. Others only answer.
//! - A node without a session that hears another one announce an address does not answer for it any more. So the former
//!   node is silent from the first announcement that reaches it, and until it has a session again or has heard nothing
//!   of the other for a while.
//! - If none reaches it, nor does it disturb anybody who hears the new node: whoever still reaches it is cut off as well.
//! - While no server runs at all, every address stays where it is.
//!
//! Clients that had a wrong answer are put right by the next announcement.

mod arp;
mod claims;
mod link;
mod ndp;
mod request;

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use futures::future::select_all;
use tokio::sync::watch;

use self::{
    claims::AddressClaims,
    link::{NeighborLink, reachable_links},
    request::NeighborRequest,
};

/// Links come and go, and so do their addresses.
const LINKS_INTERVAL: Duration = Duration::from_secs(15);

/// The pause after a link could not be read.
const LINKS_RETRY: Duration = Duration::from_secs(1);

/// What this node is told.
#[derive(Clone, Debug, Default, PartialEq)]
struct AnnouncerOrders {
    addresses: BTreeSet<IpAddr>,
    /// The node has a session with the leader.
    is_led: bool,
}

#[derive(Default)]
pub struct AddressAnnouncer {
    orders: watch::Sender<AnnouncerOrders>,
}

impl AddressAnnouncer {
    /// Sets the addresses that the leader has given to this node.
    pub fn announce(&self, addresses: BTreeSet<IpAddr>) {
        self.change(|orders| orders.addresses = addresses);
    }

    /// Notes whether this node has a session with the leader.
    pub fn set_led(&self, is_led: bool) {
        self.change(|orders| orders.is_led = is_led);
    }

    fn change(&self, change: impl FnOnce(&mut AnnouncerOrders)) {
        self.orders.send_if_modified(|orders| {
            let before = orders.clone();
            change(orders);
            *orders != before
        });
    }

    /// Answers and announces until the future is dropped. Without addresses it costs nothing.
    pub async fn run(&self) {
        let (began, mut orders) = (Instant::now(), self.orders.subscribe());
        let (mut claims, mut links) = (AddressClaims::default(), Vec::new());
        let mut looks_at = None;
        loop {
            let told = orders.borrow_and_update().clone();
            claims.follow(&told.addresses, told.is_led, began.elapsed());
            if told.addresses.is_empty() {
                links.clear();
                looks_at = None;
                // Cannot fail: `self` holds the sender.
                let _ = orders.changed().await;
                continue;
            }
            if looks_at.is_none_or(|at| at <= Instant::now()) {
                let is_whole = open_links(&mut links, &told.addresses).await;
                looks_at = Some(Instant::now() + if is_whole { LINKS_INTERVAL } else { LINKS_RETRY });
            }
            for address in claims.due(began.elapsed()) {
                links.iter().filter(|link| link.reaches(address)).for_each(|link| link.announce(address));
            }
            let next_claim = claims.next().map(|next| began + next);
            let wakes_at = next_claim.into_iter().chain(looks_at).min().unwrap_or_else(Instant::now);
            tokio::select! {
                _ = orders.changed() => looks_at = None,
                () = tokio::time::sleep_until(wakes_at.into()) => (),
                (link, heard) = receive(&links) => match heard {
                    Ok(Some(request)) => hear(&links[link], &request, &mut claims, began.elapsed()),
                    Ok(None) => (),
                    Err(error) => {
                        tracing::debug!(link = links[link].place.name, %error, "cannot read ARP or NDP packets from this interface");
                        links.remove(link);
                        looks_at = Some(Instant::now() + LINKS_RETRY);
                    }
                },
            }
        }
    }
}

/// Opens the links by which these addresses are reached, and closes others. False if one could not be opened.
async fn open_links(links: &mut Vec<NeighborLink>, addresses: &BTreeSet<IpAddr>) -> bool {
    let wanted = match reachable_links(addresses).await {
        Ok(wanted) => wanted,
        Err(error) => {
            tracing::warn!(%error, "cannot list network interfaces to announce load balancer addresses");
            return false;
        }
    };
    let mut open = std::mem::take(links);
    let mut is_whole = true;
    for (place, addresses) in wanted {
        let name = place.name.clone();
        let kept = open.iter().position(|link| link.place == place).map(|at| open.swap_remove(at));
        let link = kept.map_or_else(|| NeighborLink::open(place), Ok);
        match link.and_then(|mut link| link.serve(addresses).map(|()| link)) {
            Ok(link) => links.push(link),
            Err(error) => {
                tracing::warn!(link = name, %error, "cannot announce load balancer addresses on this interface");
                is_whole = false;
            }
        }
    }
    is_whole
}

/// The next request on any link, with the number of the link.
async fn receive(links: &[NeighborLink]) -> (usize, std::io::Result<Option<NeighborRequest>>) {
    if links.is_empty() {
        return std::future::pending().await;
    }
    let (heard, link, _) = select_all(links.iter().map(|link| Box::pin(link.receive()))).await;
    (link, heard)
}

fn hear(link: &NeighborLink, request: &NeighborRequest, claims: &mut AddressClaims, now: Duration) {
    if request.sender_mac != link.place.mac {
        claims.hear_other(request.sender, now);
    }
    let is_question = request.sender != request.target;
    if is_question && claims.answers(request.target, now) && link.reaches(request.target) {
        link.answer(request);
    }
}
