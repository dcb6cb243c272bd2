//! The expressions and verdicts that rules consist of.

use std::time::Duration;

use super::constants::*;
use crate::nfnetlink::Attributes;

/// The address family of a table (`NFPROTO_*` in `linux/netfilter.h`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// Rules for IPv4.
    Ipv4 = 2,
    /// Rules for IPv6.
    Ipv6 = 10,
    /// Rules for IPv4 and IPv6.
    Inet = 1,
    /// Rules for bridged frames, including those delivered from a bridge port to the host.
    Bridge = 7,
    /// Rules for the frames of single devices.
    Netdev = 5,
}

impl Family {
    /// All families whose hooks apply to a whole namespace.
    pub const ALL: [Self; 4] = [Self::Ipv4, Self::Ipv6, Self::Inet, Self::Bridge];
}

/// A verdict, which accepts or drops a packet, or transfers control to another chain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Accepts the packet, as far as this base chain is concerned.
    Accept,
    /// Drops the packet.
    Drop,
    /// Returns to the calling chain.
    Return,
    /// Evaluates another chain, and continues in this one if that chain returns.
    Jump(String),
    /// Evaluates another chain without returning to this one.
    Goto(String),
}

/// An expression in a rule.
///
/// Expressions are evaluated in order and share one register (`NFT_REG_1`). Evaluation of the rule
/// stops at the first expression that does not match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Expr {
    /// Loads bytes from the Ethernet header.
    LinkHeader { offset: u32, length: u32 },
    /// Loads bytes from the network header.
    NetworkHeader { offset: u32, length: u32 },
    /// Loads bytes from the transport header.
    TransportHeader { offset: u32, length: u32 },
    /// Loads the offset and flags of an IPv6 fragment header (RFC 8200, section 4.5). Does not
    /// match if the packet has none.
    FragmentHeader,
    /// Loads this value.
    Immediate(Vec<u8>),
    /// Loads the EtherType.
    EtherType,
    /// Loads the address family of the hook.
    Family,
    /// Loads the layer 4 protocol number.
    Protocol,
    /// Loads the name of the input interface.
    InputInterface,
    /// Loads the name of the output interface.
    OutputInterface,
    /// Loads the device type of the input interface.
    InputKind,
    /// Loads the device type of the output interface.
    OutputKind,
    /// Loads how the packet was addressed on its link, such as `PACKET_HOST`.
    PacketType,
    /// Loads the user ID of the sending socket. Does not match unless that is in this namespace.
    SocketOwner,
    /// Loads the packet's direction in its conntrack entry, which is 1 for a reply.
    ConntrackDirection,
    /// Loads the status bits of the packet's conntrack entry, in host byte order.
    ConntrackStatus,
    /// Loads the source port that the connection had before any translation.
    OriginalSourcePort,
    /// Loads the destination port that the connection had before any translation.
    OriginalDestinationPort,
    /// Loads the destination address that the connection had before any translation.
    OriginalDestination(Family),
    /// Loads the packet's conntrack state as a bit, in host byte order.
    ConntrackState,
    /// Loads the mark of the packet's conntrack entry.
    ConntrackMark,
    /// Loads the input interface's index if a route to the source address uses it, and else zero.
    ReversePath,
    /// Loads the type of the route to the source address.
    SourceType,
    /// Loads the type of the route to the destination address.
    DestinationType,
    /// Loads the packet's mark.
    Mark,
    /// Evaluates a load at a byte offset into the register, to form a part of a concatenation.
    Append(u32, Box<Self>),
    /// Applies a bitwise AND to the register.
    Mask(Vec<u8>),
    /// Matches if the register equals this value.
    Equals(Vec<u8>),
    /// Matches if the register does not equal this value.
    NotEquals(Vec<u8>),
    /// Matches if the register is at least this big-endian value.
    AtLeast(Vec<u8>),
    /// Matches if the register is at most this big-endian value.
    AtMost(Vec<u8>),
    /// Matches if the register's value is in a set, and updates the element's counter, if any.
    InSet { set: String, inverted: bool },
    /// Adds the register's value to a set created with
    /// [`Batch::add_dynamic_set`](super::Batch::add_dynamic_set).
    Dynset(String),
    /// Like [`Dynset`](Self::Dynset), but also sets the timeout of a new or existing element.
    DynsetUpdate(String, Duration),
    /// Counts the packet for the register's value, in a set created with
    /// [`Batch::add_counter_set`](super::Batch::add_counter_set). Fails to match in a full set.
    Count(String),
    /// Counts the connection for the register's value, in such a set. Matches if that has more open
    /// connections than this.
    ConnectionsOver(String, u32),
    /// Removes the register's value from such a set. Needs Linux 5.4.
    DynsetDelete(String),
    /// Looks up the register's value in a verdict map and applies the verdict.
    VerdictMap(String),
    /// Looks up the register's value in a map and loads the result.
    Lookup(String),
    /// Loads a random integer less than this modulus.
    Numgen(u32),
    /// Loads the next number of a cycle of this length.
    Cycle(u32),
    /// Rewrites the destination to the address in the register.
    DestinationNat(Family),
    /// Rewrites the destination MAC address to the address in the register.
    SetDestinationMac,
    /// Stores the register in the header field that this expression would load.
    Store(Box<Self>),
    /// Sets the packet's mark to the value in the register.
    SetMark,
    /// Sets the mark of the packet's conntrack entry to the value in the register.
    SetConntrackMark,
    /// Sets the conntrack zone of the original direction to the value in the register.
    SetOriginalZone,
    /// Stores the register in a field of the IPv4 header, and updates the header's checksum.
    StoreIpv4 { offset: u32, length: u32 },
    /// Rewrites the source to the address in the register.
    SourceNat(Family),
    /// Rewrites the destination to the concatenation of an address and a port in the register.
    DestinationNatWithPort(Family),
    /// Rewrites the source address to that of the output interface.
    Masquerade,
    /// Assigns the packet to the transparent socket with the IPv4 address in the register and the
    /// port in the next one. Does not match if there is no such socket.
    Tproxy,
    /// Drops a TCP segment, and responds with a reset.
    Reset,
    /// Drops the packet, and responds with the ICMP error "destination unreachable" with this code.
    Unreachable(u8),
    /// Counts packets and bytes.
    Counter,
    /// Applies a verdict.
    Verdict(Verdict),
}

impl Verdict {
    pub(super) fn encode(&self) -> Attributes {
        let (code, chain) = match self {
            Self::Accept => (NF_ACCEPT, None),
            Self::Drop => (NF_DROP, None),
            Self::Jump(chain) => (NFT_JUMP, Some(chain)),
            Self::Goto(chain) => (NFT_GOTO, Some(chain)),
            Self::Return => (NFT_RETURN, None),
        };

        let mut verdict = Attributes::new().number(NFTA_VERDICT_CODE, code as u32);
        if let Some(chain) = chain {
            verdict = verdict.text(NFTA_VERDICT_CHAIN, chain);
        }
        Attributes::new().nested(NFTA_DATA_VERDICT, &verdict)
    }
}

impl Expr {
    /// Encodes the expression. A load writes to the register `into`.
    pub(super) fn encode(&self, into: u32) -> Attributes {
        match self {
            Self::LinkHeader { offset, length } => {
                load_header(NFT_PAYLOAD_LL_HEADER, *offset, *length, into)
            }
            Self::NetworkHeader { offset, length } => {
                load_header(NFT_PAYLOAD_NETWORK_HEADER, *offset, *length, into)
            }
            Self::TransportHeader { offset, length } => {
                load_header(NFT_PAYLOAD_TRANSPORT_HEADER, *offset, *length, into)
            }
            Self::FragmentHeader => load_fragment_field(into),
            Self::Immediate(bytes) => immediate(&value(bytes), into),
            Self::Family => meta(NFT_META_NFPROTO, into),
            Self::EtherType => meta(NFT_META_PROTOCOL, into),
            Self::Protocol => meta(NFT_META_L4PROTO, into),
            Self::InputInterface => meta(NFT_META_IIFNAME, into),
            Self::OutputInterface => meta(NFT_META_OIFNAME, into),
            Self::InputKind => meta(NFT_META_IIFKIND, into),
            Self::OutputKind => meta(NFT_META_OIFKIND, into),
            Self::PacketType => meta(NFT_META_PKTTYPE, into),
            Self::SocketOwner => meta(NFT_META_SKUID, into),
            Self::Mark => meta(NFT_META_MARK, into),
            Self::ConntrackDirection => conntrack(NFT_CT_DIRECTION, into),
            Self::ConntrackStatus => conntrack(NFT_CT_STATUS, into),
            Self::OriginalSourcePort => original(NFT_CT_PROTO_SRC, into),
            Self::OriginalDestinationPort => original(NFT_CT_PROTO_DST, into),
            Self::OriginalDestination(Family::Ipv6) => original(NFT_CT_DST_IP6, into),
            Self::OriginalDestination(_) => original(NFT_CT_DST_IP, into),
            Self::ConntrackState => conntrack(NFT_CT_STATE, into),
            Self::ConntrackMark => conntrack(NFT_CT_MARK, into),
            Self::ReversePath => fib(NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF, NFT_FIB_RESULT_OIF, into),
            Self::SourceType => fib(NFTA_FIB_F_SADDR, NFT_FIB_RESULT_ADDRTYPE, into),
            Self::DestinationType => fib(NFTA_FIB_F_DADDR, NFT_FIB_RESULT_ADDRTYPE, into),
            Self::Numgen(modulus) => numgen(NFT_NG_RANDOM, *modulus, into),
            Self::Cycle(modulus) => numgen(NFT_NG_INCREMENTAL, *modulus, into),

            // The 32-bit registers overlay the 128-bit ones, so `NFT_REG_1` starts with the first.
            Self::Append(offset, load) => load.encode(NFT_REG32_00 + offset / NFT_REG32_SIZE),

            Self::Mask(mask) => bitwise_and(mask),
            Self::Equals(data) => compare(NFT_CMP_EQ, data),
            Self::NotEquals(data) => compare(NFT_CMP_NEQ, data),
            Self::AtLeast(data) => compare(NFT_CMP_GTE, data),
            Self::AtMost(data) => compare(NFT_CMP_LTE, data),

            Self::InSet { set, inverted } => contains(set, *inverted),
            Self::Lookup(map) => lookup(map, NFT_REG_1),
            Self::VerdictMap(map) => lookup(map, NFT_REG_VERDICT),
            Self::Dynset(set) => expression("dynset", &dynset(set, NFT_DYNSET_OP_ADD)),
            Self::DynsetDelete(set) => expression("dynset", &dynset(set, NFT_DYNSET_OP_DELETE)),
            Self::DynsetUpdate(set, timeout) => update_element(set, *timeout),
            Self::Count(set) => count_element(set),
            Self::ConnectionsOver(set, limit) => count_connection(set, *limit),

            Self::SetMark => set_mark(),
            Self::SetDestinationMac => set_destination_mac(),
            Self::Store(field) => store_header(field),
            Self::DestinationNat(family) => expression("nat", &nat(NFT_NAT_DNAT, *family)),
            Self::SetConntrackMark => expression("ct", &set_conntrack(NFT_CT_MARK)),
            Self::SetOriginalZone => set_original_zone(),
            Self::StoreIpv4 { offset, length } => store_ipv4(*offset, *length),
            Self::SourceNat(family) => expression("nat", &nat(NFT_NAT_SNAT, *family)),
            Self::DestinationNatWithPort(family) => destination_nat_with_port(*family),
            Self::Masquerade => expression("masq", &Attributes::new()),
            Self::Tproxy => tproxy(),
            Self::Reset => expression("reject", &reject(NFT_REJECT_TCP_RST)),
            Self::Unreachable(code) => reject_with_icmp(*code),
            Self::Counter => counter(),

            // A verdict is a constant that is loaded into a register of its own.
            Self::Verdict(verdict) => immediate(&verdict.encode(), NFT_REG_VERDICT),
        }
    }
}

fn load_header(base: u32, offset: u32, length: u32, register: u32) -> Attributes {
    payload(NFTA_PAYLOAD_DREG, register, base, offset, length)
}

fn store_header(field: &Expr) -> Attributes {
    let (base, offset, length) = match *field {
        Expr::NetworkHeader { offset, length } => (NFT_PAYLOAD_NETWORK_HEADER, offset, length),
        Expr::TransportHeader { offset, length } => (NFT_PAYLOAD_TRANSPORT_HEADER, offset, length),
        _ => unreachable!("{field:?} is not a field of a packet"),
    };
    payload(NFTA_PAYLOAD_SREG, NFT_REG_1, base, offset, length)
}

fn load_fragment_field(register: u32) -> Attributes {
    let body = Attributes::new()
        .number(NFTA_EXTHDR_DREG, register)
        .bytes(NFTA_EXTHDR_TYPE, &[libc::IPPROTO_FRAGMENT as u8])
        .number(NFTA_EXTHDR_OFFSET, 2)
        .number(NFTA_EXTHDR_LEN, 2);
    expression("exthdr", &body)
}

fn immediate(data: &Attributes, register: u32) -> Attributes {
    let body = Attributes::new()
        .number(NFTA_IMMEDIATE_DREG, register)
        .nested(NFTA_IMMEDIATE_DATA, data);
    expression("immediate", &body)
}

fn numgen(kind: u32, modulus: u32, register: u32) -> Attributes {
    let body = Attributes::new()
        .number(NFTA_NG_DREG, register)
        .number(NFTA_NG_MODULUS, modulus)
        .number(NFTA_NG_TYPE, kind);
    expression("numgen", &body)
}

fn meta(key: u32, register: u32) -> Attributes {
    let body = Attributes::new()
        .number(NFTA_META_DREG, register)
        .number(NFTA_META_KEY, key);
    expression("meta", &body)
}

fn conntrack(key: u32, register: u32) -> Attributes {
    let body = Attributes::new()
        .number(NFTA_CT_DREG, register)
        .number(NFTA_CT_KEY, key);
    expression("ct", &body)
}

fn original(key: u32, register: u32) -> Attributes {
    // `IP_CT_DIR_ORIGINAL` is zero.
    let body = Attributes::new()
        .number(NFTA_CT_DREG, register)
        .number(NFTA_CT_KEY, key)
        .bytes(NFTA_CT_DIRECTION, &[0]);
    expression("ct", &body)
}

/// Builds a load or a store, depending on whether `direction` is `NFTA_PAYLOAD_DREG` or `_SREG`.
fn payload(direction: u16, register: u32, base: u32, offset: u32, length: u32) -> Attributes {
    let body = Attributes::new()
        .number(direction, register)
        .number(NFTA_PAYLOAD_BASE, base)
        .number(NFTA_PAYLOAD_OFFSET, offset)
        .number(NFTA_PAYLOAD_LEN, length);
    expression("payload", &body)
}

/// The kernel computes `(register & mask) ^ xor`.
fn bitwise_and(mask: &[u8]) -> Attributes {
    let body = Attributes::new()
        .number(NFTA_BITWISE_SREG, NFT_REG_1)
        .number(NFTA_BITWISE_DREG, NFT_REG_1)
        .number(NFTA_BITWISE_LEN, mask.len() as u32)
        .nested(NFTA_BITWISE_MASK, &value(mask))
        .nested(NFTA_BITWISE_XOR, &value(&vec![0; mask.len()]));
    expression("bitwise", &body)
}

fn compare(operation: u32, data: &[u8]) -> Attributes {
    let body = Attributes::new()
        .number(NFTA_CMP_SREG, NFT_REG_1)
        .number(NFTA_CMP_OP, operation);
    expression("cmp", &body.nested(NFTA_CMP_DATA, &value(data)))
}

fn contains(set: &str, inverted: bool) -> Attributes {
    let flags = if inverted { NFT_LOOKUP_F_INV } else { 0 };
    let body = Attributes::new()
        .text(NFTA_LOOKUP_SET, set)
        .number(NFTA_LOOKUP_SREG, NFT_REG_1)
        .number(NFTA_LOOKUP_FLAGS, flags);
    expression("lookup", &body)
}

fn update_element(set: &str, timeout: Duration) -> Attributes {
    let body = dynset(set, NFT_DYNSET_OP_UPDATE).bytes(NFTA_DYNSET_TIMEOUT, &milliseconds(timeout));
    expression("dynset", &body)
}

fn count_element(set: &str) -> Attributes {
    let body = dynset(set, NFT_DYNSET_OP_ADD).nested(NFTA_DYNSET_EXPR, &counter());
    expression("dynset", &body)
}

fn count_connection(set: &str, limit: u32) -> Attributes {
    let over = Attributes::new()
        .number(NFTA_CONNLIMIT_COUNT, limit)
        .number(NFTA_CONNLIMIT_FLAGS, NFT_CONNLIMIT_F_INV);
    let over = expression("connlimit", &over);
    let body = dynset(set, NFT_DYNSET_OP_ADD).nested(NFTA_DYNSET_EXPR, &over);
    expression("dynset", &body)
}

fn dynset(set: &str, operation: u32) -> Attributes {
    Attributes::new()
        .text(NFTA_DYNSET_SET_NAME, set)
        .number(NFTA_DYNSET_OP, operation)
        .number(NFTA_DYNSET_SREG_KEY, NFT_REG_1)
}

/// Encodes a timeout.
pub(super) fn milliseconds(duration: Duration) -> [u8; 8] {
    u64::try_from(duration.as_millis())
        .unwrap_or(u64::MAX)
        .to_be_bytes()
}

fn lookup(map: &str, destination: u32) -> Attributes {
    let body = Attributes::new()
        .text(NFTA_LOOKUP_SET, map)
        .number(NFTA_LOOKUP_SREG, NFT_REG_1)
        .number(NFTA_LOOKUP_DREG, destination);
    expression("lookup", &body)
}

fn set_mark() -> Attributes {
    let body = Attributes::new()
        .number(NFTA_META_SREG, NFT_REG_1)
        .number(NFTA_META_KEY, NFT_META_MARK);
    expression("meta", &body)
}

fn set_destination_mac() -> Attributes {
    payload(NFTA_PAYLOAD_SREG, NFT_REG_1, NFT_PAYLOAD_LL_HEADER, 0, 6)
}

fn nat(kind: u32, family: Family) -> Attributes {
    Attributes::new()
        .number(NFTA_NAT_TYPE, kind)
        .number(NFTA_NAT_FAMILY, family as u32)
        .number(NFTA_NAT_REG_ADDR_MIN, NFT_REG_1)
}

fn set_conntrack(key: u32) -> Attributes {
    Attributes::new()
        .number(NFTA_CT_SREG, NFT_REG_1)
        .number(NFTA_CT_KEY, key)
}

fn set_original_zone() -> Attributes {
    // `IP_CT_DIR_ORIGINAL` is 0.
    expression(
        "ct",
        &set_conntrack(NFT_CT_ZONE).bytes(NFTA_CT_DIRECTION, &[0]),
    )
}

fn store_ipv4(offset: u32, length: u32) -> Attributes {
    // RFC 791, section 3.1.
    const CHECKSUM_OFFSET: u32 = 10;

    let body = Attributes::new()
        .number(NFTA_PAYLOAD_SREG, NFT_REG_1)
        .number(NFTA_PAYLOAD_BASE, NFT_PAYLOAD_NETWORK_HEADER)
        .number(NFTA_PAYLOAD_OFFSET, offset)
        .number(NFTA_PAYLOAD_LEN, length)
        .number(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET)
        .number(NFTA_PAYLOAD_CSUM_OFFSET, CHECKSUM_OFFSET);
    expression("payload", &body)
}

fn fib(flags: u32, result: u32, register: u32) -> Attributes {
    let body = Attributes::new()
        .number(NFTA_FIB_DREG, register)
        .number(NFTA_FIB_RESULT, result)
        .number(NFTA_FIB_FLAGS, flags);
    expression("fib", &body)
}

fn destination_nat_with_port(family: Family) -> Attributes {
    let address_registers = if family == Family::Ipv6 { 4 } else { 1 };
    let port = NFT_REG32_00 + address_registers;
    let body = nat(NFT_NAT_DNAT, family).number(NFTA_NAT_REG_PROTO_MIN, port);
    expression("nat", &body)
}

fn tproxy() -> Attributes {
    let body = Attributes::new()
        .number(NFTA_TPROXY_FAMILY, Family::Ipv4 as u32)
        .number(NFTA_TPROXY_REG_ADDR, NFT_REG_1)
        .number(NFTA_TPROXY_REG_PORT, NFT_REG_2);
    expression("tproxy", &body)
}

fn reject(kind: u32) -> Attributes {
    Attributes::new().number(NFTA_REJECT_TYPE, kind)
}

fn reject_with_icmp(code: u8) -> Attributes {
    let body = reject(NFT_REJECT_ICMP_UNREACH).bytes(NFTA_REJECT_ICMP_CODE, &[code]);
    expression("reject", &body)
}

fn counter() -> Attributes {
    expression("counter", &Attributes::new())
}

fn expression(name: &str, body: &Attributes) -> Attributes {
    Attributes::new()
        .text(NFTA_EXPR_NAME, name)
        .nested(NFTA_EXPR_DATA, body)
}

pub(super) fn value(bytes: &[u8]) -> Attributes {
    Attributes::new().bytes(NFTA_DATA_VALUE, bytes)
}
