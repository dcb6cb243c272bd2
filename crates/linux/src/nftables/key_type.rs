//! The data types of the keys and values of sets.

use super::constants::NFT_REG32_SIZE;

/// The data type of a set's keys, or of a map's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyType {
    /// An IPv4 address.
    Ipv4,
    /// An IPv6 address.
    Ipv6,
    /// An integer of this many bytes. `nft` has no name for the type, so declare a set
    /// with [`Key::of`](super::Key::of).
    Integer(u32),
    /// An interface name.
    Interface,
    /// A MAC address.
    Mac,
    /// A 32-bit label in host byte order.
    Mark,
    /// A layer 4 protocol number.
    Protocol,
    /// A TCP or UDP port.
    Port,
    /// Several values. See [`KeyType::concat`].
    Concat {
        /// The data type ID that `nft` displays.
        id: u32,
        /// The total length in bytes.
        length: u32,
    },
}

impl KeyType {
    /// Returns the type of a key that consists of up to five values, each padded to a multiple of 4
    /// bytes.
    pub fn concat(parts: impl IntoIterator<Item = Self>) -> Self {
        // `nft` packs the parts' IDs into 6 bits each (`TYPE_BITS`).
        let mut id = 0;
        let mut length = 0;
        for part in parts {
            id = (id << 6) | part.encode().0;
            length += part.padded_length();
        }
        Self::Concat { id, length }
    }

    /// Returns the number of bytes that a value of this type occupies in a concatenation.
    pub(crate) const fn padded_length(self) -> u32 {
        self.encode().1.next_multiple_of(NFT_REG32_SIZE)
    }

    /// Returns the data type ID and the length in bytes. The IDs are defined by `nft` for display,
    /// and are opaque to the kernel.
    pub(super) const fn encode(self) -> (u32, u32) {
        match self {
            Self::Ipv4 => (7, 4),
            Self::Ipv6 => (8, 16),
            Self::Integer(length) => (4, length),
            Self::Interface => (41, 16),
            Self::Mac => (9, 6),
            Self::Mark => (19, 4),
            Self::Protocol => (12, 1),
            Self::Port => (13, 2),
            Self::Concat { id, length } => (id, length),
        }
    }
}

/// Encodes a value of the type [`KeyType::Interface`].
pub(super) fn interface_name(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.resize(libc::IFNAMSIZ, 0);
    bytes
}
