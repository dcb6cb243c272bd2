//! Declares the keys and values of sets.
//!
//! The kernel needs only their length. Everything else is for `nft`, so that it can list a set and
//! load the listing again.

use super::expr::Expr;
use super::field::Field;
use super::key_type::KeyType;

/// Types of the TLVs in a set's user data (libnftnl, `enum nftnl_udata_set_types`).
const KEY_BYTE_ORDER: u8 = 0;
const DATA_BYTE_ORDER: u8 = 1;
const KEY_TYPEOF: u8 = 3;
const DATA_TYPEOF: u8 = 4;

/// `BYTEORDER_HOST_ENDIAN` (nftables, `include/datatype.h`).
const HOST_ENDIAN: u32 = 1;

/// Values of `enum expr_types` (nftables, `include/expression.h`).
const EXPR_PAYLOAD: u32 = 7;
const EXPR_META: u32 = 9;
const EXPR_CONCAT: u32 = 13;
const EXPR_NUMGEN: u32 = 23;

/// Header fields as the protocol and the field's index, and the base of a field without a name
/// (nftables, `include/proto.h`).
const IP_DADDR: [u32; 2] = [12, 12];
const IP6_DADDR: [u32; 2] = [13, 9];
const ETHER_DADDR: [u32; 2] = [17, 1];
const ETHER_SADDR: [u32; 2] = [17, 2];
const BASE_NETWORK_HEADER: u32 = 2;

/// The declaration of a set's key, either by its [`KeyType`] or with [`Key::of`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Key {
    pub(super) data_type: KeyType,
    /// The encoded expression that `nft` lists after `typeof`.
    type_of: Option<Vec<u8>>,
}

impl Key {
    /// Declares a key by its parts, like `typeof` in `nft`. This is the only way to declare
    /// numbers, and header fields for which `nft` has no name. Any field of the network header is
    /// declared as an integer, even if it holds an address, except for the IP destination.
    ///
    /// # Panics
    /// If a part is not a mark, an input interface, a source MAC address, a field of the network
    /// header or a generated number.
    pub fn of(parts: &[Field]) -> Self {
        let parts: Vec<_> = parts.iter().map(Self::describe).collect();

        // A single part is not a concatenation.
        if let [(data_type, type_of)] = &parts[..] {
            return Self {
                data_type: *data_type,
                type_of: Some(type_of.clone()),
            };
        }

        let mut descriptions = Vec::new();
        for (index, (_, type_of)) in (0..).zip(&parts) {
            descriptions.extend(tlv(index, type_of));
        }
        Self {
            data_type: KeyType::concat(parts.iter().map(|(data_type, _)| *data_type)),
            type_of: Some(expression(EXPR_CONCAT, &descriptions)),
        }
    }

    /// Returns the user data for a set with this key, or for a map with a `value`.
    pub(super) fn user_data(&self, value: Option<KeyType>) -> Vec<u8> {
        let mut user_data = Vec::new();
        if matches!(self.data_type, KeyType::Integer(_) | KeyType::Interface) {
            user_data.extend(tlv(KEY_BYTE_ORDER, &HOST_ENDIAN.to_ne_bytes()));
        }
        if value == Some(KeyType::Mark) {
            user_data.extend(tlv(DATA_BYTE_ORDER, &HOST_ENDIAN.to_ne_bytes()));
        }

        let Some(type_of) = &self.type_of else {
            return user_data;
        };
        user_data.extend(tlv(KEY_TYPEOF, type_of));

        // `typeof` applies to both sides of a map.
        let field = match value {
            None => return user_data,
            Some(KeyType::Ipv4) => IP_DADDR,
            Some(KeyType::Mac) => ETHER_DADDR,
            Some(other) => unreachable!("no expression describes values of type {other:?}"),
        };
        user_data.extend(tlv(DATA_TYPEOF, &simple_expression(EXPR_PAYLOAD, &field)));
        user_data
    }

    fn describe(part: &Field) -> (KeyType, Vec<u8>) {
        let meta = |key: i32| simple_expression(EXPR_META, &[key as u32]);
        match part.load {
            Expr::Mark => (KeyType::Mark, meta(libc::NFT_META_MARK)),
            Expr::InputInterface => (KeyType::Interface, meta(libc::NFT_META_IIFNAME)),
            Expr::LinkHeader {
                offset: 6,
                length: 6,
            } => (KeyType::Mac, simple_expression(EXPR_PAYLOAD, &ETHER_SADDR)),
            _ if *part == Field::IPV4_DESTINATION => {
                (KeyType::Ipv4, simple_expression(EXPR_PAYLOAD, &IP_DADDR))
            }
            _ if *part == Field::IPV6_DESTINATION => {
                (KeyType::Ipv6, simple_expression(EXPR_PAYLOAD, &IP6_DADDR))
            }
            Expr::NetworkHeader { offset, length } => {
                // No protocol and no field index, but the base and a position in bits.
                let field = [0, 0, BASE_NETWORK_HEADER, offset * 8, length * 8];
                let type_of = simple_expression(EXPR_PAYLOAD, &field);
                (KeyType::Integer(length), type_of)
            }
            Expr::Numgen(modulus) | Expr::Cycle(modulus) => {
                let kind = match part.load {
                    Expr::Cycle(_) => libc::NFT_NG_INCREMENTAL,
                    _ => libc::NFT_NG_RANDOM,
                };
                let parameters = [kind as u32, modulus, 0];
                let type_of = simple_expression(EXPR_NUMGEN, &parameters);
                (KeyType::Integer(4), type_of)
            }
            _ => unreachable!("{part:?} cannot declare a key"),
        }
    }
}

impl From<KeyType> for Key {
    fn from(data_type: KeyType) -> Self {
        Self {
            data_type,
            type_of: None,
        }
    }
}

/// Encodes an expression whose parameters are numbers, in the order of their TLV types.
fn simple_expression(kind: u32, parameters: &[u32]) -> Vec<u8> {
    let mut data = Vec::new();
    for (index, parameter) in (0..).zip(parameters) {
        data.extend(tlv(index, &parameter.to_ne_bytes()));
    }
    expression(kind, &data)
}

/// Encodes `NFTNL_UDATA_SET_TYPEOF_EXPR` and `NFTNL_UDATA_SET_TYPEOF_DATA`.
fn expression(kind: u32, data: &[u8]) -> Vec<u8> {
    [tlv(0, &kind.to_ne_bytes()), tlv(1, data)].concat()
}

fn tlv(kind: u8, value: &[u8]) -> Vec<u8> {
    debug_assert!(value.len() <= usize::from(u8::MAX));
    [&[kind, value.len() as u8], value].concat()
}
