//! The expressions and verdicts that rules consist of.

use std::time::Duration;

use super::constants::*;
use crate::linux::nfnetlink::Attributes;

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
}

impl Family {
    /// All families.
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
pub enum Expr {
    /// Loads bytes from the Ethernet header.
    LinkHeader {
        /// The offset of the first byte.
        offset: u32,
        /// The number of bytes.
        length: u32,
    },
    /// Loads bytes from the network header.
    NetworkHeader {
        /// The offset of the first byte.
        offset: u32,
        /// The number of bytes.
        length: u32,
    },
    /// Loads bytes from the transport header.
    TransportHeader {
        /// The offset of the first byte.
        offset: u32,
        /// The number of bytes.
        length: u32,
    },
    /// Loads the offset and flags of an IPv6 fragment header (RFC 8200, section 4.5). Does not
    /// match if the packet has none.
    FragmentHeader,
    /// Loads this value.
    Immediate(Vec<u8>),
    /// Loads the EtherType.
    EtherType,
    /// Loads the layer 4 protocol number.
    Protocol,
    /// Loads the name of the input interface.
    InputInterface,
    /// Loads the name of the output interface.
    OutputInterface,
    /// Loads how the packet was addressed on its link, such as `PACKET_HOST`.
    PacketType,
    /// Loads the user ID of the sending socket. Does not match unless that is in this namespace.
    SocketOwner,
    /// Loads the packet's direction in its conntrack entry, which is 1 for a reply.
    ConntrackDirection,
    /// Loads the status bits of the packet's conntrack entry, in host byte order.
    ConntrackStatus,
    /// Loads the packet's mark.
    Mark,
    /// Evaluates a load at a byte offset into the register. See [`Expr::append`].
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
    InSet {
        /// The name of the set.
        set: String,
        /// Whether to invert the match.
        inverted: bool,
    },
    /// Adds the register's value to a set created with
    /// [`Batch::add_dynamic_set`](super::Batch::add_dynamic_set).
    Dynset(String),
    /// Like [`Dynset`](Self::Dynset), but also sets the timeout of a new or existing element.
    DynsetUpdate(String, Duration),
    /// Counts the packet for the register's value, in a set created with
    /// [`Batch::add_counter_set`](super::Batch::add_counter_set). Fails to match in a full set.
    Count(String),
    /// Removes the register's value from such a set. Needs Linux 5.4.
    DynsetDelete(String),
    /// Looks up the register's value in a verdict map and applies the verdict.
    VerdictMap(String),
    /// Looks up the register's value in a map and loads the result. `nft` cannot list a rule that
    /// uses the result in a concatenation, so pass it through the packet's mark instead.
    Lookup(String),
    /// Loads a random integer less than this modulus.
    Numgen(u32),
    /// Rewrites the destination address to the address in the register.
    DestinationNat(Family),
    /// Rewrites the destination MAC address to the address in the register.
    SetDestinationMac,
    /// Stores the register in the header field that this expression would load.
    Store(Box<Self>),
    /// Sets the packet's mark to the value in the register.
    SetMark,
    /// Rewrites the source address to that of the output interface.
    Masquerade,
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
        let verdict = Attributes::new().number(NFTA_VERDICT_CODE, code as u32);
        let verdict = match chain {
            Some(chain) => verdict.text(NFTA_VERDICT_CHAIN, chain),
            None => verdict,
        };
        Attributes::new().nested(NFTA_DATA_VERDICT, &verdict)
    }
}

impl Expr {
    /// Returns expressions that match a layer 4 protocol and destination port.
    pub fn to_port(protocol: u8, port: u16) -> [Self; 4] {
        [
            Self::Protocol,
            Self::Equals(vec![protocol]),
            Self::TransportHeader {
                offset: 2,
                length: 2,
            },
            Self::Equals(port.to_be_bytes().to_vec()),
        ]
    }

    /// Returns an expression that loads a header field at `offset` into the register, to form the
    /// key of a [concatenation](super::KeyType::concat). `offset` is the padded length of the
    /// preceding values, in bytes.
    pub fn append(offset: u32, field: Self) -> Self {
        Self::Append(offset, Box::new(field))
    }

    /// Encodes the expression. Header fields and metadata are loaded into the register `into`.
    pub(super) fn encode(&self, into: u32) -> Attributes {
        let payload = |base, offset: &u32, length: &u32| {
            payload(NFTA_PAYLOAD_DREG, into, base, *offset, *length)
        };
        match self {
            Self::LinkHeader { offset, length } => payload(NFT_PAYLOAD_LL_HEADER, offset, length),
            Self::NetworkHeader { offset, length } => {
                payload(NFT_PAYLOAD_NETWORK_HEADER, offset, length)
            }
            Self::TransportHeader { offset, length } => {
                payload(NFT_PAYLOAD_TRANSPORT_HEADER, offset, length)
            }
            Self::FragmentHeader => {
                let body = Attributes::new()
                    .number(NFTA_EXTHDR_DREG, into)
                    .bytes(NFTA_EXTHDR_TYPE, &[libc::IPPROTO_FRAGMENT as u8])
                    .number(NFTA_EXTHDR_OFFSET, 2)
                    .number(NFTA_EXTHDR_LEN, 2);
                expression("exthdr", &body)
            }
            Self::Immediate(bytes) => {
                let body = Attributes::new().number(NFTA_IMMEDIATE_DREG, into);
                expression(
                    "immediate",
                    &body.nested(NFTA_IMMEDIATE_DATA, &value(bytes)),
                )
            }
            Self::EtherType => meta(NFT_META_PROTOCOL, into),
            Self::Protocol => meta(NFT_META_L4PROTO, into),
            Self::InputInterface => meta(NFT_META_IIFNAME, into),
            Self::OutputInterface => meta(NFT_META_OIFNAME, into),
            Self::PacketType => meta(NFT_META_PKTTYPE, into),
            Self::SocketOwner => meta(NFT_META_SKUID, into),
            Self::ConntrackDirection => conntrack(NFT_CT_DIRECTION, into),
            Self::ConntrackStatus => conntrack(NFT_CT_STATUS, into),
            Self::Mark => meta(NFT_META_MARK, into),
            Self::SetMark => {
                let body = Attributes::new()
                    .number(NFTA_META_SREG, NFT_REG_1)
                    .number(NFTA_META_KEY, NFT_META_MARK);
                expression("meta", &body)
            }
            // The 32-bit registers overlay the 128-bit ones.
            Self::Append(offset, field) => field.encode(NFT_REG32_00 + offset / NFT_REG32_SIZE),
            Self::SetDestinationMac => {
                self::payload(NFTA_PAYLOAD_SREG, NFT_REG_1, NFT_PAYLOAD_LL_HEADER, 0, 6)
            }
            Self::Store(field) => {
                let (base, offset, length) = match **field {
                    Self::NetworkHeader { offset, length } => {
                        (NFT_PAYLOAD_NETWORK_HEADER, offset, length)
                    }
                    Self::TransportHeader { offset, length } => {
                        (NFT_PAYLOAD_TRANSPORT_HEADER, offset, length)
                    }
                    ref other => unreachable!("{other:?} is not a field of a packet"),
                };
                self::payload(NFTA_PAYLOAD_SREG, NFT_REG_1, base, offset, length)
            }
            Self::Mask(mask) => {
                let body = Attributes::new()
                    .number(NFTA_BITWISE_SREG, NFT_REG_1)
                    .number(NFTA_BITWISE_DREG, NFT_REG_1)
                    .number(NFTA_BITWISE_LEN, mask.len() as u32)
                    .nested(NFTA_BITWISE_MASK, &value(mask))
                    .nested(NFTA_BITWISE_XOR, &value(&vec![0; mask.len()]));
                expression("bitwise", &body)
            }
            Self::Equals(data) => compare(NFT_CMP_EQ, data),
            Self::NotEquals(data) => compare(NFT_CMP_NEQ, data),
            Self::AtLeast(data) => compare(NFT_CMP_GTE, data),
            Self::AtMost(data) => compare(NFT_CMP_LTE, data),
            Self::InSet { set, inverted } => {
                let body = Attributes::new()
                    .text(NFTA_LOOKUP_SET, set)
                    .number(NFTA_LOOKUP_SREG, NFT_REG_1);
                let flags = if *inverted { NFT_LOOKUP_F_INV } else { 0 };
                expression("lookup", &body.number(NFTA_LOOKUP_FLAGS, flags))
            }
            Self::Dynset(set) => expression("dynset", &dynset(set, NFT_DYNSET_OP_ADD)),
            Self::DynsetUpdate(set, timeout) => {
                let body = dynset(set, NFT_DYNSET_OP_UPDATE);
                expression(
                    "dynset",
                    &body.bytes(NFTA_DYNSET_TIMEOUT, &milliseconds(*timeout)),
                )
            }
            Self::Count(set) => {
                let body = dynset(set, NFT_DYNSET_OP_ADD);
                expression(
                    "dynset",
                    &body.nested(NFTA_DYNSET_EXPR, &Self::Counter.encode(into)),
                )
            }
            Self::DynsetDelete(set) => expression("dynset", &dynset(set, NFT_DYNSET_OP_DELETE)),
            Self::VerdictMap(map) => lookup(map, NFT_REG_VERDICT),
            Self::Lookup(map) => lookup(map, NFT_REG_1),
            Self::Numgen(modulus) => {
                let body = Attributes::new()
                    .number(NFTA_NG_DREG, NFT_REG_1)
                    .number(NFTA_NG_MODULUS, *modulus)
                    .number(NFTA_NG_TYPE, NFT_NG_RANDOM);
                expression("numgen", &body)
            }
            Self::DestinationNat(family) => {
                let body = Attributes::new()
                    .number(NFTA_NAT_TYPE, NFT_NAT_DNAT)
                    .number(NFTA_NAT_FAMILY, *family as u32)
                    .number(NFTA_NAT_REG_ADDR_MIN, NFT_REG_1);
                expression("nat", &body)
            }
            Self::Masquerade => expression("masq", &Attributes::new()),
            Self::Counter => expression("counter", &Attributes::new()),
            Self::Verdict(verdict) => {
                let body = Attributes::new().number(NFTA_IMMEDIATE_DREG, NFT_REG_VERDICT);
                expression(
                    "immediate",
                    &body.nested(NFTA_IMMEDIATE_DATA, &verdict.encode()),
                )
            }
        }
    }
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

/// Builds a load or a store, depending on whether `direction` is `NFTA_PAYLOAD_DREG` or `_SREG`.
fn payload(direction: u16, register: u32, base: u32, offset: u32, length: u32) -> Attributes {
    let body = Attributes::new()
        .number(direction, register)
        .number(NFTA_PAYLOAD_BASE, base)
        .number(NFTA_PAYLOAD_OFFSET, offset)
        .number(NFTA_PAYLOAD_LEN, length);
    expression("payload", &body)
}

fn compare(operation: u32, data: &[u8]) -> Attributes {
    let body = Attributes::new()
        .number(NFTA_CMP_SREG, NFT_REG_1)
        .number(NFTA_CMP_OP, operation);
    expression("cmp", &body.nested(NFTA_CMP_DATA, &value(data)))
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

fn expression(name: &str, body: &Attributes) -> Attributes {
    Attributes::new()
        .text(NFTA_EXPR_NAME, name)
        .nested(NFTA_EXPR_DATA, body)
}

pub(super) fn value(bytes: &[u8]) -> Attributes {
    Attributes::new().bytes(NFTA_DATA_VALUE, bytes)
}
