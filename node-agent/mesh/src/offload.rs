//! Splits and merges the TCP segments of a TUN device, as a network card would. The kernel then handles 64 KiB at a
//! time, and not each packet (`virtio_net_hdr` in linux/virtio_net.h).

/// Flags, kind of segmentation, and then in native order: length of the headers, of a segment, and start and offset of
/// the checksum.
pub const VNET_HEADER: usize = 10;
const NEEDS_CHECKSUM: u8 = 1;
const GSO_NONE: u8 = 0;
const GSO_TCPV4: u8 = 1;

const IP_HEADER: usize = 20;
const TCP: u8 = 6;
/// Offsets in the TCP header.
const SEQUENCE: usize = 4;
const FLAGS: usize = 13;
const CHECKSUM: usize = 16;
const FIN: u8 = 0x01;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;
const CWR: u8 = 0x80;

/// The one's complement sum of `start` and all 16-bit words (RFC 1071).
fn sum(start: u64, bytes: &[u8]) -> u16 {
    let (words, rest) = bytes.as_chunks::<4>();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    // The sum does not depend on the byte order, and the native one is vectorized.
    let native = words.iter().map(|word| u64::from(u32::from_ne_bytes(*word))).fold(0, u64::wrapping_add);
    let native = fold(native + u64::from(u32::from_ne_bytes(last)));
    fold(start + u64::from(u16::from_be(native)))
}

fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

fn put(packet: &mut [u8], at: usize, value: u16) {
    packet[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

fn sequence(packet: &[u8], tcp: usize) -> u32 {
    packet[tcp + SEQUENCE..].first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

/// Sets the length and the checksum of the IP header, and returns the sum of TCP's pseudo-header.
fn finish_ip(packet: &mut [u8], tcp: usize) -> u16 {
    put(packet, 2, packet.len() as u16);
    put(packet, 10, 0);
    put(packet, 10, !sum(0, &packet[..tcp]));
    sum(u64::from(TCP) + (packet.len() - tcp) as u64, &packet[12..IP_HEADER])
}

/// Where the TCP header and the payload of an IPv4 packet begin.
fn tcp_offsets(packet: &[u8]) -> Option<(usize, usize)> {
    let tcp = usize::from(packet.first()? & 0xf) * 4;
    let payload = tcp + usize::from(packet.get(tcp + 12)? >> 4) * 4;
    let is_valid = packet[0] >> 4 == 4 && tcp >= IP_HEADER && payload >= tcp + 20 && payload <= packet.len();
    (is_valid && packet[9] == TCP).then_some((tcp, payload))
}

/// Calls `each` with the complete packets in what was read from the device.
pub fn split(read: &mut [u8], segment: &mut Vec<u8>, mut each: impl FnMut(&[u8])) {
    let Some((header, packet)) = read.split_first_chunk_mut::<VNET_HEADER>() else { return };
    let field = |at: usize| usize::from(u16::from_ne_bytes([header[at], header[at + 1]]));
    let (size, start, offset) = (field(4), field(6), field(8));
    if header[1] == GSO_NONE {
        if header[0] & NEEDS_CHECKSUM != 0 && start + offset + 2 <= packet.len() {
            // The field holds the sum of the pseudo-header. For UDP, zero would mean that there is no checksum.
            let checksum = !sum(0, &packet[start..]);
            put(packet, start + offset, if checksum == 0 { 0xffff } else { checksum });
        }
        return each(packet);
    }
    let Some((tcp, payload)) = tcp_offsets(packet).filter(|_| header[1] == GSO_TCPV4 && size > 0) else { return };
    let (id, n_segments) = (u16::from_be_bytes([packet[4], packet[5]]), (packet.len() - payload).div_ceil(size));
    for (number, data) in packet[payload..].chunks(size).enumerate() {
        segment.clear();
        segment.extend_from_slice(&packet[..payload]);
        segment.extend_from_slice(data);
        put(segment, 4, id.wrapping_add(number as u16));
        let first_byte = sequence(packet, tcp).wrapping_add((number * size) as u32);
        segment[tcp + SEQUENCE..][..4].copy_from_slice(&first_byte.to_be_bytes());
        segment[tcp + FLAGS] &=
            !(if number > 0 { CWR } else { 0 } | if number + 1 < n_segments { FIN | PSH } else { 0 });
        let pseudo_header = finish_ip(segment, tcp);
        put(segment, tcp + CHECKSUM, pseudo_header);
        let checksum = !sum(0, &segment[tcp..]);
        put(segment, tcp + CHECKSUM, checksum);
        each(segment);
    }
}

/// Collects consecutive segments of one TCP connection for one write to the device.
#[derive(Default)]
pub struct Merger {
    /// Empty, or a header and a packet.
    held: Vec<u8>,
    /// The payload of the first segment.
    size: usize,
    n_segments: usize,
}

impl Merger {
    pub fn push(&mut self, packet: &[u8], write: impl FnOnce(&[u8])) {
        let payload = mergeable(packet);
        if let Some(payload) = payload.filter(|payload| self.is_continued_by(packet, *payload)) {
            self.held[VNET_HEADER + IP_HEADER + FLAGS] |= packet[IP_HEADER + FLAGS];
            self.held.extend_from_slice(&packet[payload..]);
            self.n_segments += 1;
            return;
        }
        self.flush(write);
        self.held.resize(VNET_HEADER, 0);
        self.held.extend_from_slice(packet);
        (self.size, self.n_segments) = (payload.map_or(0, |payload| packet.len() - payload), 1);
    }

    fn is_continued_by(&self, next: &[u8], payload: usize) -> bool {
        let held = self.held.get(VNET_HEADER..).unwrap_or_default();
        // All of both headers but lengths, ids, checksums, the sequence number and TCP's flags.
        let same = [0..2, 6..10, 12..24, 28..33, 34..36, 38..payload];
        let n_bytes = self.size * self.n_segments;
        next.len() - payload <= self.size
            && held.len() == payload + n_bytes
            && held.len() + self.size <= usize::from(u16::MAX)
            && held[IP_HEADER + FLAGS] == ACK
            && same.into_iter().all(|range| held[range.clone()] == next[range])
            && sequence(next, IP_HEADER) == sequence(held, IP_HEADER).wrapping_add(n_bytes as u32)
    }

    pub fn flush(&mut self, write: impl FnOnce(&[u8])) {
        let Some((header, packet)) = self.held.split_first_chunk_mut::<VNET_HEADER>() else { return };
        if let Some((tcp, payload)) = tcp_offsets(packet).filter(|_| self.n_segments > 1) {
            let pseudo_header = finish_ip(packet, tcp);
            put(packet, tcp + CHECKSUM, pseudo_header);
            header[..2].copy_from_slice(&[NEEDS_CHECKSUM, GSO_TCPV4]);
            let fields = [payload, self.size, tcp, CHECKSUM].map(|field| (field as u16).to_ne_bytes());
            header[2..].copy_from_slice(fields.as_flattened());
        }
        write(&self.held);
        self.held.clear();
    }
}

/// Where the payload begins, if this is a plain data segment and no fragment.
fn mergeable(packet: &[u8]) -> Option<usize> {
    let (tcp, payload) = tcp_offsets(packet)?;
    let is_whole = packet[6] & 0x3f == 0 && packet[7] == 0;
    (tcp == IP_HEADER && is_whole && packet[tcp + FLAGS] & !PSH == ACK && payload < packet.len()).then_some(payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The packets of a large segment with this many bytes, at 1000 each.
    fn segments(n_bytes: usize, port: u8) -> Vec<Vec<u8>> {
        let mut read = vec![NEEDS_CHECKSUM, GSO_TCPV4];
        read.extend([40_u16, 1000, 20, 16].map(u16::to_ne_bytes).as_flattened());
        read.extend([0x45, 0, 0, 0, 0xff, 0xff, 0x40, 0, 64, TCP, 0, 0, 10, 0, 0, 1, 10, 0, 1, 1]);
        read.extend([0, port, 0, 80, 0xff, 0xff, 0xfc, 0, 0, 0, 0, 9, 0x50, ACK | PSH, 1, 0, 0, 0, 0, 0]);
        read.extend((0..n_bytes).map(|number| (number % 251) as u8));
        let mut all = Vec::new();
        split(&mut read, &mut Vec::new(), |packet| all.push(packet.to_vec()));
        all
    }

    fn merged(packets: &[&Vec<u8>]) -> Vec<Vec<u8>> {
        let (mut merger, mut writes) = (Merger::default(), Vec::new());
        packets.iter().for_each(|packet| merger.push(packet, |write| writes.push(write.to_vec())));
        merger.flush(|write| writes.push(write.to_vec()));
        writes
    }

    #[test]
    fn checksums_are_those_of_rfc_1071() {
        assert_eq!(sum(0, &[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]), 0xddf2);
        assert_eq!(sum(1, &[0x01, 0x02, 0x03]), 0x0403);
        for packet in segments(2501, 1) {
            let pseudo_header = sum(6 + packet.len() as u64 - 20, &packet[12..20]);
            assert_eq!([sum(0, &packet[..20]), sum(pseudo_header.into(), &packet[20..])], [0xffff; 2]);
        }
    }

    #[test]
    fn only_consecutive_segments_of_one_connection_are_merged() {
        let (one, other) = (segments(2501, 1), segments(2501, 2));
        let mut whole = merged(&[&one[0], &one[1], &one[2]]);
        let mut again = Vec::new();
        split(&mut whole[0], &mut Vec::new(), |packet| again.push(packet.to_vec()));
        assert_eq!((whole.len(), &again), (1, &one));
        for apart in [[&one[0], &one[2]], [&one[1], &one[0]], [&one[0], &other[1]], [&one[0], &vec![0x45; 21]]] {
            assert_eq!(merged(&apart), apart.map(|packet| [&[0; VNET_HEADER][..], packet].concat()));
        }
    }
}
