//! Neighbor Discovery over Ethernet (RFC 4861): solicitations and advertisements are read, advertisements written.

use std::net::Ipv6Addr;

use super::request::{MacAddress, NeighborRequest};

const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];
pub const ICMPV6: u8 = 58;
pub const SOLICITATION: u8 = 135;
pub const ADVERTISEMENT: u8 = 136;

/// Offsets in a frame.
pub const NEXT_HEADER_AT: usize = 20;
const ADDRESSES_AT: usize = 22;
pub const MESSAGE_AT: usize = 54;

/// No router has forwarded a packet that still has this.
const HOP_LIMIT: u8 = 255;

/// Flags of an advertisement.
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;

/// The type and the length of the option with the target's MAC address.
const TARGET_MAC: [u8; 2] = [2, 1];

const ALL_NODES: (MacAddress, Ipv6Addr) = ([0x33, 0x33, 0, 0, 0, 1], Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1));

/// The multicast group in which an address is asked for (RFC 4291, 2.7.1).
pub fn solicited_node_group(address: Ipv6Addr) -> Ipv6Addr {
    (Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0).to_bits() | address.to_bits() & 0xff_ffff).into()
}

/// A valid solicitation, or an advertisement, which counts as an announcement. `None` for everything else.
pub fn read(frame: &[u8]) -> Option<NeighborRequest> {
    let length = u16::from_be_bytes(frame.get(18..20)?.try_into().ok()?);
    let message = frame.get(MESSAGE_AT..MESSAGE_AT + usize::from(length))?;
    let address = |bytes: &[u8]| <[u8; 16]>::try_from(bytes).ok().map(Ipv6Addr::from);
    let (addresses, target) = (&frame[ADDRESSES_AT..MESSAGE_AT], address(message.get(8..24)?)?);
    let sender = match message[..2] {
        [SOLICITATION, 0] => address(&addresses[..16])?,
        [ADVERTISEMENT, 0] => target,
        _ => return None,
    };
    let is_valid = frame[12..14] == ETHERTYPE_IPV6
        && frame[NEXT_HEADER_AT..ADDRESSES_AT] == [ICMPV6, HOP_LIMIT]
        && checksum(addresses, message) == 0
        && !sender.is_multicast();
    NeighborRequest::new(frame[6..12].try_into().ok()?, sender.into(), target.into()).filter(|_| is_valid)
}

/// Says that an address is at `mac`. Who checks for duplicates has no address yet, and is answered by multicast.
pub fn answer(mac: MacAddress, address: Ipv6Addr, to: (MacAddress, Ipv6Addr)) -> Vec<u8> {
    match to.1.is_unspecified() {
        true => announcement(mac, address),
        false => advertisement(mac, address, to, SOLICITED | OVERRIDE),
    }
}

/// Says to everybody that an address is at `mac`.
pub fn announcement(mac: MacAddress, address: Ipv6Addr) -> Vec<u8> {
    advertisement(mac, address, ALL_NODES, OVERRIDE)
}

fn advertisement(mac: MacAddress, address: Ipv6Addr, to: (MacAddress, Ipv6Addr), flags: u8) -> Vec<u8> {
    let addresses = [address.octets(), to.1.octets()].concat();
    let mut message = [&[ADVERTISEMENT, 0, 0, 0, flags, 0, 0, 0][..], &address.octets(), &TARGET_MAC, &mac].concat();
    let sum = checksum(&addresses, &message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    let header = [0x60, 0, 0, 0, 0, message.len() as u8, ICMPV6, HOP_LIMIT];
    [&to.0[..], &mac, &ETHERTYPE_IPV6, &header, &addresses, &message].concat()
}

/// Of an ICMPv6 message with its source and destination (RFC 4443, 2.3). It is 0 if the message holds the right one.
fn checksum(addresses: &[u8], message: &[u8]) -> u16 {
    let words = addresses.chunks(2).chain(message.chunks(2));
    let words = words.map(|word| usize::from(u16::from_be_bytes([word[0], word.get(1).copied().unwrap_or(0)])));
    let mut sum = words.sum::<usize>() + message.len() + usize::from(ICMPV6);
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: MacAddress = [2, 0, 0, 0, 0, 1];
    const THEIRS: MacAddress = [2, 0, 0, 0, 0, 2];
    const SERVICE: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0x12, 0x3456);
    const CLIENT: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 9);

    /// What Linux sent from `CLIENT` to find `SERVICE`.
    fn solicitation() -> Vec<u8> {
        let hex = "3333ff12345602000000000286dd6000000000203aff\
                   20010db8000000000000000000000009ff0200000000000000000001ff123456\
                   8700b3510000000020010db80000000000000000001234560101020000000002";
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    }

    #[test]
    fn a_solicitation_names_who_asks_and_goes_to_the_group_of_the_address() {
        assert_eq!(read(&solicitation()), NeighborRequest::new(THEIRS, CLIENT.into(), SERVICE.into()));
        assert_eq!(solicitation()[38..MESSAGE_AT], solicited_node_group(SERVICE).octets());
    }

    #[test]
    fn only_who_has_an_address_is_answered_alone() {
        let alone = answer(OURS, SERVICE, (THEIRS, CLIENT));
        assert_eq!((&alone[..6], &alone[38..MESSAGE_AT], alone[58]), (&THEIRS[..], &CLIENT.octets()[..], 0x60));
        let all = answer(OURS, SERVICE, (THEIRS, Ipv6Addr::UNSPECIFIED));
        assert_eq!((&all[..6], all[58]), (&ALL_NODES.0[..], 0x20));
        for frame in [alone, all] {
            assert_eq!(read(&frame), NeighborRequest::new(OURS, SERVICE.into(), SERVICE.into()));
        }
    }

    #[test]
    fn what_is_short_damaged_or_forwarded_is_ignored() {
        let whole = solicitation();
        for length in 0..whole.len() {
            assert_eq!(read(&whole[..length]), None);
        }
        // The sender's group bit, the type of the frame, and everything from the payload length on.
        for place in [6, 12, 13].into_iter().chain(18..whole.len()) {
            let mut other = whole.clone();
            other[place] ^= 1;
            assert_eq!(read(&other), None, "{place}");
        }
    }
}
