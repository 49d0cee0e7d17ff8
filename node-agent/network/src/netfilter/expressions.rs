//! nftables rules as the kernel represents them: sequences of expressions that work on registers
//! (linux/netfilter/nf_tables.h).
//!
//! The rules are not translated by the program `nft`, for two reasons. Each change would start a process that reads
//! everything the kernel holds. And its type system makes some rules impossible: in a map, it takes a port for either a
//! TCP or a UDP port, and our maps hold both.

use std::{net::IpAddr, time::Duration};

use copepod_primitives::cidr::{IpFamily, IpNet};

use crate::{
    netfilter::{
        nfnetlink::{attribute, nested, nfproto},
        uapi::*,
    },
    services::Protocol,
};

/// The first register of four bytes. The parts of a concatenated key are in the registers that follow.
const FIRST: u32 = NFT_REG32_00;
/// The register for verdicts.
const VERDICT: u32 = NFT_REG_VERDICT;

/// Fields of a packet, and of the connection that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketField {
    Source,
    Destination,
    Protocol,
    Port,
    /// The source address of the connection before any NAT, like the two fields that follow.
    OriginalSource,
    OriginalDestination,
    OriginalPort,
    /// The address to which answers are sent, which is the source address after NAT.
    ReplyDestination,
    /// A random number below this one.
    Random(u32),
}

impl PacketField {
    /// The type by which nft displays the field.
    pub fn shown_as(self, family: IpFamily) -> u32 {
        match self {
            PacketField::Source
            | PacketField::Destination
            | PacketField::OriginalSource
            | PacketField::OriginalDestination
            | PacketField::ReplyDestination => {
                if family == IpFamily::V4 {
                    TYPE_IPADDR
                } else {
                    TYPE_IP6ADDR
                }
            }
            PacketField::Protocol => TYPE_INET_PROTOCOL,
            PacketField::Port | PacketField::OriginalPort => TYPE_INET_SERVICE,
            PacketField::Random(_) => TYPE_MARK,
        }
    }

    /// The number of registers of four bytes that it takes in a key.
    pub fn n_words(self, family: IpFamily) -> u32 {
        if self.shown_as(family) == TYPE_IP6ADDR { 4 } else { 1 }
    }
}

pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// The address that has these octets.
pub fn read_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NftVerdict {
    Drop,
    /// Ends the processing at this hook. Chains at later hooks still see the packet.
    Accept,
    Return,
    Jump(String),
    Goto(String),
}

impl NftVerdict {
    /// The verdict as data of an immediate expression or an element.
    pub fn data(&self) -> Vec<u8> {
        let (code, chain): (i32, _) = match self {
            NftVerdict::Drop => (NF_DROP, None),
            NftVerdict::Accept => (NF_ACCEPT, None),
            NftVerdict::Jump(chain) => (NFT_JUMP, Some(chain)),
            NftVerdict::Goto(chain) => (NFT_GOTO, Some(chain)),
            NftVerdict::Return => (NFT_RETURN, None),
        };
        let mut verdict = Vec::new();
        attribute(&mut verdict, NFTA_VERDICT_CODE, &code.to_be_bytes());
        if let Some(chain) = chain {
            attribute(&mut verdict, NFTA_VERDICT_CHAIN, &text(chain));
        }
        let mut data = Vec::new();
        nested(&mut data, NFTA_DATA_VERDICT, &verdict);
        data
    }
}

/// A value as data.
pub fn value(bytes: &[u8]) -> Vec<u8> {
    let mut data = Vec::new();
    attribute(&mut data, NFTA_DATA_VALUE, bytes);
    data
}

/// A name, which ends with a zero byte.
pub fn text(name: &str) -> Vec<u8> {
    [name.as_bytes(), &[0]].concat()
}

/// How a rule compares a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NftCompare {
    Equal,
    NotEqual,
}

impl NftCompare {
    fn code(self) -> u32 {
        match self {
            NftCompare::Equal => NFT_CMP_EQ,
            NftCompare::NotEqual => NFT_CMP_NEQ,
        }
    }
}

/// One rule: matches, and the statements that apply if all of them hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NftRule {
    pub family: IpFamily,
    pub expressions: Vec<u8>,
}

impl NftRule {
    pub fn new(family: IpFamily) -> NftRule {
        NftRule { family, expressions: Vec::new() }
    }

    fn add(mut self, name: &str, numbers: &[(u16, u32)], nests: &[(u16, &[u8])]) -> NftRule {
        let mut data = Vec::new();
        for (kind, number) in numbers {
            attribute(&mut data, *kind, &number.to_be_bytes());
        }
        for (kind, content) in nests {
            nested(&mut data, *kind, content);
        }
        self.expression(name, &data);
        self
    }

    fn expression(&mut self, name: &str, data: &[u8]) {
        let mut expression = Vec::new();
        attribute(&mut expression, NFTA_EXPR_NAME, &text(name));
        nested(&mut expression, NFTA_EXPR_DATA, data);
        nested(&mut self.expressions, NFTA_LIST_ELEM, &expression);
    }

    fn load(mut self, field: PacketField, register: u32) -> NftRule {
        let payload = |base, offset, length| {
            let numbers = vec![
                (NFTA_PAYLOAD_DREG, register),
                (NFTA_PAYLOAD_BASE, base),
                (NFTA_PAYLOAD_OFFSET, offset),
                (NFTA_PAYLOAD_LEN, length),
            ];
            ("payload", numbers)
        };
        let is_ipv6 = self.family == IpFamily::V6;
        let (name, numbers) = match field {
            // Extension headers may come first.
            PacketField::Protocol if is_ipv6 => {
                ("meta", vec![(NFTA_META_DREG, register), (NFTA_META_KEY, NFT_META_L4PROTO)])
            }
            PacketField::Source if is_ipv6 => payload(NFT_PAYLOAD_NETWORK_HEADER, 8, 16),
            PacketField::Destination if is_ipv6 => payload(NFT_PAYLOAD_NETWORK_HEADER, 24, 16),
            PacketField::Protocol => payload(NFT_PAYLOAD_NETWORK_HEADER, 9, 1),
            PacketField::Source => payload(NFT_PAYLOAD_NETWORK_HEADER, 12, 4),
            PacketField::Destination => payload(NFT_PAYLOAD_NETWORK_HEADER, 16, 4),
            PacketField::Port => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2),
            PacketField::Random(below) => {
                ("numgen", vec![(NFTA_NG_DREG, register), (NFTA_NG_MODULUS, below), (NFTA_NG_TYPE, NFT_NG_RANDOM)])
            }
            PacketField::OriginalSource
            | PacketField::OriginalDestination
            | PacketField::OriginalPort
            | PacketField::ReplyDestination => {
                let key: u32 = match field {
                    PacketField::OriginalSource if is_ipv6 => NFT_CT_SRC_IP6,
                    PacketField::OriginalDestination | PacketField::ReplyDestination if is_ipv6 => NFT_CT_DST_IP6,
                    PacketField::OriginalSource => NFT_CT_SRC_IP,
                    PacketField::OriginalDestination | PacketField::ReplyDestination => NFT_CT_DST_IP,
                    _ => NFT_CT_PROTO_DST,
                };
                let direction =
                    if matches!(field, PacketField::ReplyDestination) { IP_CT_DIR_REPLY } else { IP_CT_DIR_ORIGINAL };
                let mut data = Vec::new();
                attribute(&mut data, NFTA_CT_DREG, &register.to_be_bytes());
                attribute(&mut data, NFTA_CT_KEY, &key.to_be_bytes());
                attribute(&mut data, NFTA_CT_DIRECTION, &[direction]);
                self.expression("ct", &data);
                return self;
            }
        };
        self.add(name, &numbers, &[])
    }

    fn key(self, fields: &[PacketField]) -> NftRule {
        let load = |rule: NftRule, (place, field): (usize, &PacketField)| {
            let register = rule.register_after(&fields[..place]);
            rule.load(*field, register)
        };
        fields.iter().enumerate().fold(self, load)
    }

    fn register_after(&self, fields: &[PacketField]) -> u32 {
        FIRST + fields.iter().map(|field| field.n_words(self.family)).sum::<u32>()
    }

    fn compare(self, must: NftCompare, bytes: &[u8]) -> NftRule {
        self.add("cmp", &[(NFTA_CMP_SREG, FIRST), (NFTA_CMP_OP, must.code())], &[(NFTA_CMP_DATA, &value(bytes))])
    }

    fn mask(self, mask: &[u8]) -> NftRule {
        self.mask_and_set(mask, &vec![0; mask.len()])
    }

    /// Keeps the bits of `mask` and inverts those of `set`.
    fn mask_and_set(self, mask: &[u8], set: &[u8]) -> NftRule {
        let numbers = [(NFTA_BITWISE_SREG, FIRST), (NFTA_BITWISE_DREG, FIRST), (NFTA_BITWISE_LEN, mask.len() as u32)];
        self.add("bitwise", &numbers, &[(NFTA_BITWISE_MASK, &value(mask)), (NFTA_BITWISE_XOR, &value(set))])
    }

    pub fn address(self, field: PacketField, must: NftCompare, address: IpAddr) -> NftRule {
        self.load(field, FIRST).compare(must, &octets(address))
    }

    pub fn within(self, field: PacketField, must: NftCompare, range: IpNet) -> NftRule {
        self.load(field, FIRST).mask(&octets(range.netmask())).compare(must, &octets(range.network()))
    }

    pub fn protocol(self, protocol: Protocol) -> NftRule {
        self.load(PacketField::Protocol, FIRST).compare(NftCompare::Equal, &[protocol.number()])
    }

    pub fn port(self, port: u16) -> NftRule {
        self.load(PacketField::Port, FIRST).compare(NftCompare::Equal, &port.to_be_bytes())
    }

    /// Matches a range of destination ports.
    pub fn ports(self, first: u16, last: u16) -> NftRule {
        self.between(PacketField::Port, &first.to_be_bytes(), &last.to_be_bytes())
    }

    /// Matches a range of values, both ends included.
    pub fn between(self, field: PacketField, first: &[u8], last: &[u8]) -> NftRule {
        [(NFT_CMP_GTE, first), (NFT_CMP_LTE, last)].into_iter().fold(self.load(field, FIRST), |rule, (how, bound)| {
            rule.add("cmp", &[(NFTA_CMP_SREG, FIRST), (NFTA_CMP_OP, how)], &[(NFTA_CMP_DATA, &value(bound))])
        })
    }

    /// Appends the expressions of another rule.
    pub fn and(mut self, other: &NftRule) -> NftRule {
        self.expressions.extend(&other.expressions);
        self
    }

    /// Matches the network identifier of a VXLAN header that follows a UDP header.
    pub fn vxlan_id(self, id: u32) -> NftRule {
        self.load_transport(12, 3).compare(NftCompare::Equal, &id.to_be_bytes()[1..])
    }

    /// Matches the source port: the first two bytes of every transport header.
    pub fn source_port(self, port: u16) -> NftRule {
        self.load_transport(0, 2).compare(NftCompare::Equal, &port.to_be_bytes())
    }

    /// Loads bytes of the transport header (TCP, UDP or SCTP).
    fn load_transport(self, offset: u32, length: u32) -> NftRule {
        let numbers = [
            (NFTA_PAYLOAD_DREG, FIRST),
            (NFTA_PAYLOAD_BASE, NFT_PAYLOAD_TRANSPORT_HEADER),
            (NFTA_PAYLOAD_OFFSET, offset),
            (NFTA_PAYLOAD_LEN, length),
        ];
        self.add("payload", &numbers, &[])
    }

    fn load_meta(self, key: u32) -> NftRule {
        self.add("meta", &[(NFTA_META_DREG, FIRST), (NFTA_META_KEY, key)], &[])
    }

    /// Matches the input interface by the beginning of its name. With a zero byte at its end, the whole name must be
    /// equal.
    pub fn iifname(self, must: NftCompare, prefix: &str) -> NftRule {
        self.load_meta(NFT_META_IIFNAME).compare(must, prefix.as_bytes())
    }

    /// Matches the output interface, as `iifname` does.
    pub fn oifname(self, must: NftCompare, prefix: &str) -> NftRule {
        self.load_meta(NFT_META_OIFNAME).compare(must, prefix.as_bytes())
    }

    /// Matches the input interface by its index.
    pub fn iif(self, index: u32) -> NftRule {
        self.load_meta(NFT_META_IIF).compare(NftCompare::Equal, &index.to_ne_bytes())
    }

    /// Matches the output interface by its index.
    pub fn oif(self, index: u32) -> NftRule {
        self.load_meta(NFT_META_OIF).compare(NftCompare::Equal, &index.to_ne_bytes())
    }

    /// Matches packets of a local socket that this user has opened.
    pub fn socket_user(self, uid: u32) -> NftRule {
        self.load_meta(NFT_META_SKUID).compare(NftCompare::Equal, &uid.to_ne_bytes())
    }

    /// Matches if the source or destination is an address of this machine.
    pub fn fib_local(self, field: PacketField, must: NftCompare) -> NftRule {
        let which = if field == PacketField::Source { NFTA_FIB_F_SADDR } else { NFTA_FIB_F_DADDR };
        let numbers = [(NFTA_FIB_DREG, FIRST), (NFTA_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE), (NFTA_FIB_FLAGS, which)];
        self.add("fib", &numbers, &[]).compare(must, &RTN_LOCAL.to_ne_bytes())
    }

    /// Matches if the route back to the source leads through an interface whose name begins like this.
    pub fn route_back(self, prefix: &str) -> NftRule {
        let numbers =
            [(NFTA_FIB_DREG, FIRST), (NFTA_FIB_RESULT, NFT_FIB_RESULT_OIFNAME), (NFTA_FIB_FLAGS, NFTA_FIB_F_SADDR)];
        self.add("fib", &numbers, &[]).compare(NftCompare::Equal, prefix.as_bytes())
    }

    /// Matches if no route to the source leads through the interface at which the packet has arrived.
    pub fn has_forged_source(self) -> NftRule {
        let flags = NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF;
        let numbers = [(NFTA_FIB_DREG, FIRST), (NFTA_FIB_RESULT, NFT_FIB_RESULT_OIF), (NFTA_FIB_FLAGS, flags)];
        self.add("fib", &numbers, &[]).compare(NftCompare::Equal, &[0; 4])
    }

    /// Matches connections whose source was translated (SNAT).
    pub fn ct_snat(self) -> NftRule {
        self.connection(NFT_CT_STATUS, IPS_SRC_NAT)
    }

    /// Matches the first packet of a connection.
    pub fn ct_new(self) -> NftRule {
        self.connection(NFT_CT_STATE, NF_CT_STATE_BIT_NEW)
    }

    /// Matches packets of established connections, and those related to one.
    pub fn ct_established(self) -> NftRule {
        self.connection(NFT_CT_STATE, NF_CT_STATE_BIT_ESTABLISHED | NF_CT_STATE_BIT_RELATED)
    }

    /// Matches connections whose destination was translated (DNAT).
    pub fn ct_dnat(self) -> NftRule {
        self.connection(NFT_CT_STATUS, IPS_DST_NAT)
    }

    /// Matches packets towards the end that has opened the connection.
    pub fn ct_reply(self) -> NftRule {
        let loaded = self.add("ct", &[(NFTA_CT_DREG, FIRST), (NFTA_CT_KEY, NFT_CT_DIRECTION)], &[]);
        loaded.compare(NftCompare::NotEqual, &[IP_CT_DIR_ORIGINAL])
    }

    fn connection(self, key: u32, bit: u32) -> NftRule {
        let loaded = self.add("ct", &[(NFTA_CT_DREG, FIRST), (NFTA_CT_KEY, key)], &[]);
        loaded.mask(&bit.to_ne_bytes()).compare(NftCompare::NotEqual, &0u32.to_ne_bytes())
    }

    pub fn has_mark(self, mark: u32) -> NftRule {
        let loaded = self.load_meta(NFT_META_MARK);
        loaded.mask(&mark.to_ne_bytes()).compare(NftCompare::NotEqual, &0u32.to_ne_bytes())
    }

    pub fn mark(self, mark: u32) -> NftRule {
        let marked = self.load_meta(NFT_META_MARK).mask_and_set(&(!mark).to_ne_bytes(), &mark.to_ne_bytes());
        marked.add("meta", &[(NFTA_META_KEY, NFT_META_MARK), (NFTA_META_SREG, FIRST)], &[])
    }

    /// Matches if these fields together are an element of a set.
    pub fn in_set(self, fields: &[PacketField], set: &str) -> NftRule {
        self.key(fields).look_up(set, None)
    }

    /// Matches if these fields together are a key of a map.
    pub fn in_map(self, fields: &[PacketField], map: &str) -> NftRule {
        // The kernel requires a destination register for a look-up in a map.
        self.key(fields).look_up(map, Some(FIRST))
    }

    /// Applies the verdict that a map has for these fields. Without an element, the next rule follows.
    pub fn vmap(self, fields: &[PacketField], map: &str) -> NftRule {
        self.key(fields).look_up(map, Some(VERDICT))
    }

    /// Translates the destination to the address and port that a map has for these fields.
    pub fn dnat(self, fields: &[PacketField], map: &str) -> NftRule {
        let numbers = [
            (NFTA_NAT_TYPE, NFT_NAT_DNAT),
            (NFTA_NAT_FAMILY, u32::from(nfproto(self.family))),
            (NFTA_NAT_REG_ADDR_MIN, FIRST),
            (NFTA_NAT_REG_PROTO_MIN, self.register_after(&[PacketField::Destination])),
        ];
        let found = self.key(fields).look_up(map, Some(FIRST));
        found.add("nat", &numbers, &[])
    }

    /// As `dnat`, without a change of the port.
    pub fn dnat_address(self, fields: &[PacketField], map: &str) -> NftRule {
        self.key(fields).look_up(map, Some(FIRST)).translate_address(NFT_NAT_DNAT)
    }

    /// Replaces the destination by this address.
    pub fn dnat_to(self, address: IpAddr) -> NftRule {
        self.load_address(address).translate_address(NFT_NAT_DNAT)
    }

    fn load_address(self, address: IpAddr) -> NftRule {
        self.add("immediate", &[(NFTA_IMMEDIATE_DREG, FIRST)], &[(NFTA_IMMEDIATE_DATA, &value(&octets(address)))])
    }

    /// NAT to the address in the first register.
    fn translate_address(self, kind: u32) -> NftRule {
        let family = u32::from(nfproto(self.family));
        self.add("nat", &[(NFTA_NAT_TYPE, kind), (NFTA_NAT_FAMILY, family), (NFTA_NAT_REG_ADDR_MIN, FIRST)], &[])
    }

    fn look_up(mut self, set: &str, into: Option<u32>) -> NftRule {
        let mut data = Vec::new();
        attribute(&mut data, NFTA_LOOKUP_SET, &text(set));
        attribute(&mut data, NFTA_LOOKUP_SREG, &FIRST.to_be_bytes());
        if let Some(register) = into {
            attribute(&mut data, NFTA_LOOKUP_DREG, &register.to_be_bytes());
        }
        self.expression("lookup", &data);
        self
    }

    /// Adds an element to a map, with a timeout: these fields are the key, and the packet's current destination address
    /// and port are the value.
    pub fn update_map(self, fields: &[PacketField], map: &str, time: Duration) -> NftRule {
        let data_at = self.register_after(fields);
        let mut rule = self.key(&[fields, &[PacketField::Destination, PacketField::Port]].concat());
        let mut data = Vec::new();
        attribute(&mut data, NFTA_DYNSET_SET_NAME, &text(map));
        attribute(&mut data, NFTA_DYNSET_OP, &NFT_DYNSET_OP_UPDATE.to_be_bytes());
        attribute(&mut data, NFTA_DYNSET_SREG_KEY, &FIRST.to_be_bytes());
        attribute(&mut data, NFTA_DYNSET_SREG_DATA, &data_at.to_be_bytes());
        let time = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        attribute(&mut data, NFTA_DYNSET_TIMEOUT, &time.to_be_bytes());
        rule.expression("dynset", &data);
        rule
    }

    pub fn verdict(self, verdict: &NftVerdict) -> NftRule {
        self.add("immediate", &[(NFTA_IMMEDIATE_DREG, VERDICT)], &[(NFTA_IMMEDIATE_DATA, &verdict.data())])
    }

    pub fn drop(self) -> NftRule {
        self.verdict(&NftVerdict::Drop)
    }

    pub fn notrack(self) -> NftRule {
        self.add("notrack", &[], &[])
    }

    /// Rewrites the destination port in the packet. Only for TCP and UDP, and for packets without connection tracking.
    pub fn write_port(self, protocol: Protocol, port: u16) -> NftRule {
        self.write_port_at(2, protocol, port)
    }

    /// Rewrites the source port in the same way.
    pub fn write_source_port(self, protocol: Protocol, port: u16) -> NftRule {
        self.write_port_at(0, protocol, port)
    }

    fn write_port_at(self, offset: u32, protocol: Protocol, port: u16) -> NftRule {
        let checksum_at = if protocol == Protocol::Tcp { 16 } else { 6 };
        let port = value(&port.to_be_bytes());
        let loaded = self.add("immediate", &[(NFTA_IMMEDIATE_DREG, FIRST)], &[(NFTA_IMMEDIATE_DATA, &port)]);
        let numbers = [
            (NFTA_PAYLOAD_BASE, NFT_PAYLOAD_TRANSPORT_HEADER),
            (NFTA_PAYLOAD_OFFSET, offset),
            (NFTA_PAYLOAD_LEN, 2),
            (NFTA_PAYLOAD_SREG, FIRST),
            (NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET),
            (NFTA_PAYLOAD_CSUM_OFFSET, checksum_at),
        ];
        loaded.add("payload", &numbers, &[])
    }

    /// Matches packets with the flag SYN, with which either end opens a TCP connection.
    pub fn tcp_syn(self) -> NftRule {
        const SYN: u8 = 2;
        self.protocol(Protocol::Tcp).load_transport(13, 1).mask(&[SYN]).compare(NftCompare::NotEqual, &[0])
    }

    /// Limits the MSS option to the MTU of the route.
    pub fn clamp_mss(self) -> NftRule {
        let loaded = self.add("rt", &[(NFTA_RT_DREG, FIRST), (NFTA_RT_KEY, NFT_RT_TCPMSS)], &[]);
        let to_network = [
            (NFTA_BYTEORDER_SREG, FIRST),
            (NFTA_BYTEORDER_DREG, FIRST),
            (NFTA_BYTEORDER_OP, NFT_BYTEORDER_HTON),
            (NFTA_BYTEORDER_LEN, 2),
            (NFTA_BYTEORDER_SIZE, 2),
        ];
        let mut rule = loaded.add("byteorder", &to_network, &[]);
        let mut data = Vec::new();
        attribute(&mut data, NFTA_EXTHDR_TYPE, &[TCPOPT_MAXSEG]);
        let numbers = [
            (NFTA_EXTHDR_OFFSET, 2),
            (NFTA_EXTHDR_LEN, 2),
            (NFTA_EXTHDR_OP, NFT_EXTHDR_OP_TCPOPT),
            (NFTA_EXTHDR_SREG, FIRST),
        ];
        for (kind, number) in numbers {
            attribute(&mut data, kind, &number.to_be_bytes());
        }
        rule.expression("exthdr", &data);
        rule
    }

    /// Replaces the source by an address of this machine, so that answers come back here.
    pub fn masquerade(self) -> NftRule {
        self.add("masq", &[], &[])
    }

    /// Replaces the source by this address.
    pub fn snat(self, address: IpAddr) -> NftRule {
        self.load_address(address).translate_address(NFT_NAT_SNAT)
    }

    /// Rejects the packet: with a reset for TCP, else with "port unreachable".
    pub fn reject(mut self, protocol: Option<Protocol>) -> NftRule {
        let is_reset = protocol == Some(Protocol::Tcp);
        let mut data = Vec::new();
        let kind = if is_reset { NFT_REJECT_TCP_RST } else { NFT_REJECT_ICMP_UNREACH };
        attribute(&mut data, NFTA_REJECT_TYPE, &kind.to_be_bytes());
        if !is_reset {
            let code = if self.family == IpFamily::V4 { ICMP_PORT_UNREACH } else { ICMPV6_PORT_UNREACH };
            attribute(&mut data, NFTA_REJECT_ICMP_CODE, &[code]);
        }
        self.expression("reject", &data);
        self
    }
}
