//! ARP over Ethernet (RFC 826): requests are read, answers and announcements written.

use std::net::Ipv4Addr;

use super::request::{MacAddress, NeighborRequest};

const FRAME_BYTES: usize = 42;

const BROADCAST: MacAddress = [0xff; 6];
const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];

/// Hardware Ethernet, protocol IPv4, and the lengths of their addresses.
const ETHERNET_IPV4: [u8; 6] = [0, 1, 0x08, 0, 6, 4];

const REQUEST: [u8; 2] = [0, 1];
const REPLY: [u8; 2] = [0, 2];

/// `None` for everything but a request.
pub fn read(frame: &[u8]) -> Option<NeighborRequest> {
    let arp = frame.get(14..FRAME_BYTES)?;
    let address = |at: usize| Some(<[u8; 4]>::try_from(arp.get(at..at + 4)?).ok()?.into());
    let is_request = frame[12..14] == ETHERTYPE_ARP && arp[..6] == ETHERNET_IPV4 && arp[6..8] == REQUEST;
    NeighborRequest::new(arp[8..14].try_into().ok()?, address(14)?, address(24)?).filter(|_| is_request)
}

/// Says that an address is at `mac`, only to who has asked.
pub fn answer(mac: MacAddress, address: Ipv4Addr, to: (MacAddress, Ipv4Addr)) -> [u8; FRAME_BYTES] {
    frame(to.0, REPLY, (mac, address), to)
}

/// Says to everybody that an address is at `mac`. It is a request, since some machines take no answers that they have
/// not asked for (RFC 5227, section 3).
pub fn announcement(mac: MacAddress, address: Ipv4Addr) -> [u8; FRAME_BYTES] {
    frame(BROADCAST, REQUEST, (mac, address), ([0; 6], address))
}

fn frame(
    to: MacAddress,
    operation: [u8; 2],
    sender: (MacAddress, Ipv4Addr),
    target: (MacAddress, Ipv4Addr),
) -> [u8; FRAME_BYTES] {
    let (sender_address, target_address) = (sender.1.octets(), target.1.octets());
    let parts: [&[u8]; 9] = [
        &to,
        &sender.0,
        &ETHERTYPE_ARP,
        &ETHERNET_IPV4,
        &operation,
        &sender.0,
        &sender_address,
        &target.0,
        &target_address,
    ];
    let mut frame = [0; FRAME_BYTES];
    frame.iter_mut().zip(parts.into_iter().flatten()).for_each(|(to, from)| *to = *from);
    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: MacAddress = [2, 0, 0, 0, 0, 1];
    const THEIRS: MacAddress = [2, 0, 0, 0, 0, 2];
    const SERVICE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 240);
    const CLIENT: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);

    #[test]
    fn an_answer_names_the_node_and_goes_to_who_has_asked() {
        let asked = frame(BROADCAST, REQUEST, (THEIRS, CLIENT), ([0; 6], SERVICE));
        let request = read(&asked).unwrap();
        assert_eq!(request, NeighborRequest { sender_mac: THEIRS, sender: CLIENT.into(), target: SERVICE.into() });
        // As RFC 826 has it, byte by byte.
        let expected = [
            2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 8, 6, 0, 1, 8, 0, 6, 4, 0, 2, 2, 0, 0, 0, 0, 1, 192, 0, 2, 240, 2, 0,
            0, 0, 0, 2, 192, 0, 2, 9,
        ];
        assert_eq!(answer(OURS, SERVICE, (THEIRS, CLIENT)), expected);
        assert_eq!(read(&expected), None, "an answer is no request");
    }

    #[test]
    fn an_announcement_is_a_request_for_the_senders_own_address() {
        let request = read(&announcement(OURS, SERVICE)).unwrap();
        assert_eq!(request, NeighborRequest { sender_mac: OURS, sender: SERVICE.into(), target: SERVICE.into() });
    }

    #[test]
    fn what_is_short_or_about_something_else_is_ignored() {
        let whole = announcement(THEIRS, SERVICE);
        for length in 0..FRAME_BYTES {
            assert_eq!(read(&whole[..length]), None);
        }
        // The type of the frame, hardware, protocol, lengths and operation, and a sender that is a group.
        for place in (12..22).chain([22]) {
            let mut other = whole;
            other[place] ^= 1;
            assert_eq!(read(&other), None, "{place}");
        }
    }
}
