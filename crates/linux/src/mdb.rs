//! The multicast database (MDB) of a VXLAN device, which maps IP groups to remote hosts.
//!
//! It needs Linux 6.4. Unlike the FDB, it tells apart groups that share a MAC address, and it has
//! a default entry that does not apply to link-local groups or broadcasts.

use std::collections::BTreeSet;
use std::net::IpAddr;

use nix::errno::Errno;

use super::fdb::FdbWriter;
use super::netlink::{NetlinkError, Result};
use super::nfnetlink::{
    self, Attributes, FLAG_DUMP, FLAG_REQUEST, address, attributes, find_attribute, message, octets,
};

// From linux/if_bridge.h.
const MDB_PERMANENT: u8 = 1;
const MDBA_SET_ENTRY: u16 = 1;
const MDBA_SET_ENTRY_ATTRS: u16 = 2;
const MDBE_ATTR_DST: u16 = 5;
const MDBA_MDB: u16 = 1;
const MDBA_MDB_EATTR_DST: u16 = 6;

/// The size of `struct br_port_msg`.
const PORT_MESSAGE_LEN: usize = 8;

/// The size of `struct br_mdb_entry`, and the offsets of its group address and EtherType.
const ENTRY_LEN: usize = 28;
const GROUP_OFFSET: usize = 8;
const PROTOCOL_OFFSET: usize = 24;

/// Sends a group to one remote host. A group can have any number of entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MdbEntry {
    /// The group. The unspecified address stands for all groups of its family that have no entry.
    pub group: IpAddr,
    /// The interface index of the VXLAN device.
    pub device: u32,
    /// The underlay address of the host. The unspecified address discards the packet.
    pub host: IpAddr,
}

impl FdbWriter {
    /// Returns the MDB entries of all VXLAN devices in the namespace.
    ///
    /// # Errors
    /// Returns `EOPNOTSUPP` if the kernel has no MDB of any kind.
    pub fn mdb(&mut self) -> Result<BTreeSet<MdbEntry>> {
        let request = request(libc::RTM_GETMDB, FLAG_DUMP, 0, &Attributes::new());

        let mut entries = BTreeSet::new();
        let dumped = nfnetlink::query(&self.socket, &request, |_, body| {
            entries.extend(parse_device(body));
        });

        let Err(error) = dumped else {
            return Ok(entries);
        };
        Err(match error.raw_os_error() {
            Some(code) => NetlinkError::Refused {
                errno: Errno::from_raw(code),
                message: String::new(),
            },
            None => error.into(),
        })
    }

    /// Turns the entries in `current` into those in `wanted`.
    ///
    /// # Errors
    /// Returns `EOPNOTSUPP` if VXLAN devices have no MDB. Other entries may have been changed.
    pub fn change_mdb(
        &mut self,
        current: &BTreeSet<MdbEntry>,
        wanted: &BTreeSet<MdbEntry>,
    ) -> Result<()> {
        // The default entries sort first. Add them last and remove them first, so that they never
        // capture a group that is waiting for its own entry.
        let mut added: Vec<_> = wanted.difference(current).collect();
        added.reverse();
        let create = (libc::NLM_F_CREATE | libc::NLM_F_REPLACE) as u16;
        self.send(
            &added,
            |entry| entry.request(libc::RTM_NEWMDB, create),
            |_, _| false,
        )?;

        let removed: Vec<_> = current.difference(wanted).collect();
        self.send(
            &removed,
            |entry| entry.request(libc::RTM_DELMDB, 0),
            // Deleting a device also deletes its entries.
            |_, errno| matches!(errno, Errno::ENOENT | Errno::ENODEV),
        )
    }
}

impl MdbEntry {
    fn request(&self, kind: u16, flags: u16) -> Vec<u8> {
        let protocol = match self.group {
            IpAddr::V4(_) => libc::ETH_P_IP as u16,
            IpAddr::V6(_) => libc::ETH_P_IPV6 as u16,
        };

        // `struct br_mdb_entry`, with no flags and no VLAN. An IPv4 group is padded to 16 bytes.
        let mut entry = [self.device.to_ne_bytes(), [MDB_PERMANENT, 0, 0, 0]].concat();
        entry.extend(octets(self.group));
        entry.resize(PROTOCOL_OFFSET, 0);
        entry.extend(protocol.to_be_bytes());
        entry.resize(ENTRY_LEN, 0);

        let host = Attributes::new().bytes(MDBE_ATTR_DST, &octets(self.host));
        let body = Attributes::new()
            .bytes(MDBA_SET_ENTRY, &entry)
            .nested(MDBA_SET_ENTRY_ATTRS, &host);
        request(kind, flags, self.device, &body)
    }
}

/// Builds a message whose header is a `struct br_port_msg`.
fn request(kind: u16, flags: u16, device: u32, body: &Attributes) -> Vec<u8> {
    let body = [&device.to_ne_bytes()[..], &body.0].concat();
    message(kind, FLAG_REQUEST | flags, libc::AF_BRIDGE as u8, 0, &body)
}

/// Parses one message of a dump, which lists a device's groups and, within each, its hosts.
fn parse_device(body: &[u8]) -> impl Iterator<Item = MdbEntry> {
    let after_header = body.get(PORT_MESSAGE_LEN..).unwrap_or_default();
    let groups = find_attribute(after_header, MDBA_MDB).unwrap_or_default();

    attributes(groups)
        .flat_map(|(_, hosts)| attributes(hosts))
        .filter_map(|(_, entry)| parse(entry))
}

/// Parses a `struct br_mdb_entry` and the attributes after it. A bridge's entries have no host, and
/// are skipped.
fn parse(bytes: &[u8]) -> Option<MdbEntry> {
    let (entry, attributes) = bytes.split_at_checked(ENTRY_LEN)?;
    let is_ipv4 = entry[PROTOCOL_OFFSET..].starts_with(&(libc::ETH_P_IP as u16).to_be_bytes());
    let length = if is_ipv4 { 4 } else { 16 };

    Some(MdbEntry {
        group: address(&entry[GROUP_OFFSET..][..length])?,
        device: u32::from_ne_bytes(*entry.first_chunk()?),
        host: address(find_attribute(attributes, MDBA_MDB_EATTR_DST)?)?,
    })
}
