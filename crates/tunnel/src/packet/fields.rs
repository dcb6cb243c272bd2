//! The sizes, field offsets and flags of the IP, TCP and UDP headers. Sizes and offsets are in
//! bytes.

/// RFC 791, section 3.1.
pub(super) mod ipv4 {
    /// Length of a header without options.
    pub(crate) const HEADER: usize = 20;

    pub(crate) const TOTAL_LENGTH: usize = 2;
    pub(crate) const IDENTIFICATION: usize = 4;
    /// The flags and the fragment offset.
    pub(crate) const FRAGMENT: usize = 6;
    pub(crate) const PROTOCOL: usize = 9;
    pub(crate) const CHECKSUM: usize = 10;
    pub(crate) const SOURCE: usize = 12;
    pub(crate) const DESTINATION: usize = 16;

    pub(crate) const DONT_FRAGMENT: u16 = 0x4000;
    pub(crate) const MORE_FRAGMENTS: u16 = 0x2000;
    /// Mask of the fragment offset, which is in units of eight bytes.
    pub(crate) const OFFSET_MASK: u16 = 0x1fff;
}

/// RFC 8200, sections 3 and 4.
pub(super) mod ipv6 {
    pub(crate) const HEADER: usize = 40;

    pub(crate) const PAYLOAD_LENGTH: usize = 4;
    pub(crate) const NEXT_HEADER: usize = 6;
    pub(crate) const SOURCE: usize = 8;
    pub(crate) const DESTINATION: usize = 24;

    pub(crate) const HOP_BY_HOP_OPTIONS: u8 = 0;
    pub(crate) const ROUTING: u8 = 43;
    pub(crate) const FRAGMENT: u8 = 44;
    pub(crate) const DESTINATION_OPTIONS: u8 = 60;

    pub(crate) const FRAGMENT_HEADER: usize = 8;
    /// Mask of the fragment offset in the second word of the fragment header.
    pub(crate) const OFFSET_MASK: u16 = 0xfff8;
}

/// RFC 9293, section 3.1.
pub(super) mod tcp {
    /// Length of a header without options.
    pub(crate) const HEADER: usize = 20;

    pub(crate) const SEQUENCE: usize = 4;
    pub(crate) const ACKNOWLEDGEMENT: usize = 8;
    pub(crate) const DATA_OFFSET: usize = 12;
    pub(crate) const FLAGS: usize = 13;
    pub(crate) const WINDOW: usize = 14;
    pub(crate) const CHECKSUM: usize = 16;
    pub(crate) const URGENT_POINTER: usize = 18;

    pub(crate) const FIN: u8 = 0x01;
    pub(crate) const PSH: u8 = 0x08;
    pub(crate) const ACK: u8 = 0x10;
    pub(crate) const CWR: u8 = 0x80;
}

/// RFC 768.
pub(super) mod udp {
    pub(crate) const HEADER: usize = 8;

    pub(crate) const LENGTH: usize = 4;
    pub(crate) const CHECKSUM: usize = 6;
}

/// Length of the two ports with which a TCP or UDP header starts.
pub(super) const PORTS: usize = 4;
