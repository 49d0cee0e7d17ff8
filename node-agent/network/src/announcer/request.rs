//! What ARP and NDP have in common.

use std::net::IpAddr;

pub type MacAddress = [u8; 6];

/// Somebody asks for an address. If it is the sender's own, it is an announcement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeighborRequest {
    pub sender_mac: MacAddress,
    pub sender: IpAddr,
    pub target: IpAddr,
}

impl NeighborRequest {
    /// `None` if the sender is a multicast group, which must not get answers.
    pub fn new(sender_mac: MacAddress, sender: IpAddr, target: IpAddr) -> Option<NeighborRequest> {
        (sender_mac[0] & 1 == 0).then_some(NeighborRequest { sender_mac, sender, target })
    }
}
