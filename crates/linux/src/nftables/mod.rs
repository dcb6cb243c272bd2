//! A minimal nftables client for packet filtering and NAT.
//!
//! It speaks the kernel's netlink protocol (`linux/netfilter/nf_tables.h`), so the `nft` program is
//! not required. A [`Batch`] is applied atomically and modifies only its own table. The daemon's
//! tables are written through their owner, [`table::Table`]. Rules are built with [`Rule`].

mod commits;
mod constants;
mod contents;
mod diff;
mod expr;
mod field;
mod key;
mod key_type;
pub mod packet;
mod partitioned;
mod rule;
pub mod table;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::ControlFlow;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{NetlinkAddr, getsockname, setsockopt, sockopt};
use thiserror::Error;

pub(crate) use self::commits::Checkpoint;
use self::commits::OwnCommits;
use self::constants::*;
use self::contents::{PLAIN_MARKER, rule_marker};
pub use self::expr::{Family, Verdict};
use self::expr::{milliseconds, value};
pub use self::field::Field;
pub use self::key::Key;
pub use self::key_type::KeyType;
use self::key_type::interface_name;
pub use self::partitioned::{Part, PartitionedTable};
pub use self::rule::{ConntrackStatus, Rule};
use super::netns::NetNs;
use super::nfnetlink::{
    self, Attributes, FLAG_ACK, FLAG_DUMP, FLAG_REQUEST, attributes, find_attribute, message, open,
    request_ack, set_sequence, skip_netfilter_header,
};
pub use super::nfnetlink::{address, octets};

/// An error from an nftables request. A rejected batch has no effect.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum NftError {
    /// The netlink socket could not be opened or used.
    #[error("cannot communicate with nf_tables: {0}")]
    Socket(#[source] io::Error),
    /// The kernel rejected a message.
    #[error("nf_tables rejected {what}: {source}")]
    Refused {
        /// A description of the rejected message.
        what: String,
        /// The kernel's error.
        source: io::Error,
    },
}

impl NftError {
    /// Returns whether the request has named a table or a set that does not exist.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Refused { source, .. } if source.raw_os_error() == Some(libc::ENOENT))
    }

    /// Returns whether the error means that the kernel lacks a required feature.
    pub fn is_unsupported(&self) -> bool {
        let (Self::Socket(error) | Self::Refused { source: error, .. }) = self;
        matches!(
            error.raw_os_error(),
            Some(libc::ENOENT | libc::EOPNOTSUPP | libc::EPROTONOSUPPORT | libc::EAFNOSUPPORT)
        )
    }
}

/// The type of a base chain (`NFTA_CHAIN_TYPE`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainKind {
    /// The chain accepts or drops packets.
    Filter,
    /// The chain translates addresses.
    Nat,
    /// The chain has a local packet routed again if it changes its mark.
    Route,
}

/// The netfilter hook to which a base chain is attached (`enum nf_inet_hooks`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// The chain sees packets before routing.
    Prerouting = 0,
    /// The chain sees packets for this host's sockets.
    Input = 1,
    /// The chain sees packets that this host forwards.
    Forward = 2,
    /// The chain sees packets from this host's sockets.
    Output = 3,
    /// The chain sees packets after routing.
    Postrouting = 4,
}

/// Priority before connection tracking and NAT (`NF_IP_PRI_RAW`, or `NF_BR_PRI_NAT_DST_BRIDGED` on
/// bridges).
pub const PRIORITY_RAW: i32 = -300;
/// Priority of filtering on bridges (`NF_BR_PRI_FILTER_BRIDGED`).
pub const PRIORITY_BRIDGE_FILTER: i32 = -200;
/// Priority between connection tracking and destination NAT (`NF_IP_PRI_MANGLE`).
pub const PRIORITY_MANGLE: i32 = -150;
/// Priority of destination NAT (`NF_IP_PRI_NAT_DST`).
pub const PRIORITY_DESTINATION_NAT: i32 = -100;
/// Priority of filtering (`NF_IP_PRI_FILTER`).
pub const PRIORITY_FILTER: i32 = 0;
/// Priority of source NAT (`NF_IP_PRI_NAT_SRC`).
pub const PRIORITY_SOURCE_NAT: i32 = 100;

/// The distance that our NAT chains keep from the standard priorities. The first translation wins,
/// and the order of chains with equal priority depends on which was registered last.
pub const NAT_PRIORITY_STEP: i32 = 5;

/// The value of an element in a map.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    /// The value is a verdict.
    Verdict(Verdict),
    /// The value is an address.
    Address(IpAddr),
    /// The value is of another type, in the kernel's encoding.
    Bytes(Vec<u8>),
}

/// An element of a set or map.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    /// The key. Addresses are in network byte order, and integers in host byte order.
    pub key: Vec<u8>,
    /// The value in a map, or `None` in a set.
    pub data: Option<Data>,
}

/// The packets and bytes that [`Rule::count`] has counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counter {
    /// The number of packets. A GSO super-packet counts as one.
    pub packets: u64,
    /// The packets' total length in bytes, without the Ethernet header.
    pub bytes: u64,
}

/// A transaction: changes to one table that are applied atomically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// The address family of subsequently added changes.
    pub family: Family,
    table: &'static str,
    messages: Vec<Message>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Message {
    family: Family,
    /// One of `NFT_MSG_*`.
    kind: u16,
    flags: u16,
    body: Attributes,
    /// A description for errors.
    what: String,
}

/// A connection for frequent transactions. Closing one after a deletion waits for an RCU grace
/// period.
#[derive(Debug)]
pub struct Connection {
    socket: OwnedFd,
    /// The socket's port ID, which the notifications about its transactions carry.
    port: u32,
    own_commits: OwnCommits,
}

/// Maximum number of elements per message. They share one attribute, whose length has 16 bits.
const ELEMENTS_PER_MESSAGE: usize = 500;

/// The garbage collection interval of [`Batch::add_lease_set`].
const LEASE_GC_INTERVAL_MILLIS: u32 = 600_000;

/// The size of such a set, which includes expired elements. See [`Batch::add_dynamic_set`].
const LEASE_SET_SIZE: u32 = 65_536;

/// The ingress hook of a device (`enum nf_dev_hooks`).
const NF_NETDEV_INGRESS: u32 = 0;

const FLAG_CREATE: u16 = libc::NLM_F_CREATE as u16;
const FLAG_APPEND: u16 = libc::NLM_F_APPEND as u16;

/// Returns the keys of a set in the calling thread's network namespace.
///
/// # Errors
/// Fails if the set does not exist.
pub fn keys(family: Family, table: &str, set: &str) -> Result<Vec<Vec<u8>>, NftError> {
    let elements = Connection::open()?.counters(family, table, set)?;
    Ok(elements.into_iter().map(|(key, _)| key).collect())
}

/// Sends a query and calls `handle` with the attributes of each response message.
fn query(
    socket: &OwnedFd,
    kind: u16,
    flags: u16,
    family: Family,
    body: &Attributes,
    mut handle: impl FnMut(&[u8]),
) -> io::Result<()> {
    let kind = (NFNL_SUBSYS_NFTABLES << 8) | kind;
    let request = message(kind, FLAG_REQUEST | flags, family as u8, 0, &body.0);
    nfnetlink::query(socket, &request, |_, body| {
        handle(skip_netfilter_header(body))
    })
}

/// Returns the key of a dumped element, and its counter if it has one.
fn parse_element(element: &[u8]) -> Option<(Vec<u8>, Counter)> {
    let key = find_attribute(find_attribute(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
    Some((key.to_vec(), parse_counter(element).unwrap_or_default()))
}

fn parse_counter(element: &[u8]) -> Option<Counter> {
    let counter = find_attribute(find_attribute(element, NFTA_SET_ELEM_EXPR)?, NFTA_EXPR_DATA)?;
    let number = |kind| -> Option<u64> {
        let bytes = find_attribute(counter, kind)?.try_into().ok()?;
        Some(u64::from_be_bytes(bytes))
    };

    Some(Counter {
        packets: number(NFTA_COUNTER_PACKETS)?,
        bytes: number(NFTA_COUNTER_BYTES)?,
    })
}

impl Batch {
    /// Creates an empty batch for a table.
    pub fn new(family: Family, table: &'static str) -> Self {
        Self {
            family,
            table,
            messages: Vec::new(),
        }
    }

    /// Returns the size of the batch in bytes.
    #[cfg(any(test, feature = "test-utils"))]
    pub fn size(&self) -> usize {
        self.messages
            .iter()
            .map(|message| message.encode().len())
            .sum()
    }

    /// Creates the table unless it exists.
    pub fn add_table(&mut self) {
        let what = format!("table {}", self.table);
        self.push(NFT_MSG_NEWTABLE, FLAG_CREATE, self.table_attribute(), what);
    }

    /// Deletes the table and its contents. The table must exist.
    fn delete_table(&mut self) {
        let what = format!("the removal of table {}", self.table);
        self.push(NFT_MSG_DELTABLE, 0, self.table_attribute(), what);
    }

    /// Clears the table's flags, such as `dormant`.
    fn clear_table_flags(&mut self) {
        let body = self.table_attribute().number(NFTA_TABLE_FLAGS, 0);
        let what = format!("the flags of table {}", self.table);
        self.push(NFT_MSG_NEWTABLE, 0, body, what);
    }

    /// Creates a regular chain unless it exists.
    pub fn add_chain(&mut self, chain: &str) {
        let body = self.table_attribute().text(NFTA_CHAIN_NAME, chain);
        let what = format!("chain {chain}");
        self.push(NFT_MSG_NEWCHAIN, FLAG_CREATE, body, what);
    }

    /// Creates a base chain with the `accept` policy.
    pub fn add_base_chain(&mut self, chain: &str, kind: ChainKind, hook: Hook, priority: i32) {
        let hook = Attributes::new().number(NFTA_HOOK_HOOKNUM, hook as u32);
        self.add_hooked_chain(chain, kind, hook, priority);
    }

    /// Creates a base chain of [`Family::Netdev`] for the frames that `device` receives, and names
    /// it after the device. Older kernels need the device to exist, and delete the chain with it.
    pub fn add_ingress_chain(&mut self, device: &str, priority: i32) {
        let hook = Attributes::new()
            .number(NFTA_HOOK_HOOKNUM, NF_NETDEV_INGRESS)
            .text(NFTA_HOOK_DEV, device);
        self.add_hooked_chain(device, ChainKind::Filter, hook, priority);
    }

    fn add_hooked_chain(&mut self, chain: &str, kind: ChainKind, hook: Attributes, priority: i32) {
        let kind = match kind {
            ChainKind::Filter => "filter",
            ChainKind::Nat => "nat",
            ChainKind::Route => "route",
        };
        let hook_attributes = hook.number(NFTA_HOOK_PRIORITY, priority as u32);

        let body = self
            .table_attribute()
            .text(NFTA_CHAIN_NAME, chain)
            .nested(NFTA_CHAIN_HOOK, &hook_attributes)
            .number(NFTA_CHAIN_POLICY, NF_ACCEPT as u32)
            .text(NFTA_CHAIN_TYPE, kind);
        let what = format!("chain {chain}");
        self.push(NFT_MSG_NEWCHAIN, FLAG_CREATE, body, what);
    }

    /// Deletes a chain and its rules. The chain must no longer be referenced.
    pub fn delete_chain(&mut self, chain: &str) {
        self.flush_chain(chain);
        let body = self.table_attribute().text(NFTA_CHAIN_NAME, chain);
        let what = format!("the removal of chain {chain}");
        self.push(NFT_MSG_DELCHAIN, 0, body, what);
    }

    /// Deletes all rules in a chain.
    pub fn flush_chain(&mut self, chain: &str) {
        let body = self.table_attribute().text(NFTA_RULE_CHAIN, chain);
        let what = format!("the flush of chain {chain}");
        self.push(NFT_MSG_DELRULE, 0, body, what);
    }

    /// Appends a rule to a chain.
    pub fn add_rule(&mut self, chain: &str, rule: &Rule) {
        let list = rule.encode();
        let body = self
            .table_attribute()
            .text(NFTA_RULE_CHAIN, chain)
            .nested(NFTA_RULE_EXPRESSIONS, &list)
            .bytes(NFTA_RULE_USERDATA, &rule_marker(&list.0));
        let what = format!("a rule of chain {chain}");
        self.push(NFT_MSG_NEWRULE, FLAG_CREATE | FLAG_APPEND, body, what);
    }

    /// Appends rules to a chain.
    pub fn add_rules(&mut self, chain: &str, rules: impl IntoIterator<Item = Rule>) {
        for rule in rules {
            self.add_rule(chain, &rule);
        }
    }

    /// Creates a set unless it exists.
    pub fn add_set(&mut self, set: &str, key: impl Into<Key>) {
        let body = self.set(set, key, None).number(NFTA_SET_FLAGS, 0);
        self.push(NFT_MSG_NEWSET, FLAG_CREATE, body, format!("set {set}"));
    }

    /// Creates a dynamic set unless it exists. Rules add its elements, which expire after
    /// `timeout` unless the rule sets another. Zero means never.
    ///
    /// The set holds up to `size` elements, or 65,535 by default. The kernel preallocates buckets
    /// for the low 16 bits of `size` (`nft_rhash_init`), so a multiple of 65,536 starts with a
    /// small table.
    pub fn add_dynamic_set(
        &mut self,
        set: &str,
        key: impl Into<Key>,
        timeout: Duration,
        size: Option<u32>,
    ) {
        let mut body = self
            .set(set, key, None)
            .number(NFTA_SET_FLAGS, NFT_SET_TIMEOUT | NFT_SET_EVAL)
            .bytes(NFTA_SET_TIMEOUT, &milliseconds(timeout));
        if let Some(size) = size {
            let description = Attributes::new().number(NFTA_SET_DESC_SIZE, size);
            body = body.nested(NFTA_SET_DESC, &description);
        }
        self.push(NFT_MSG_NEWSET, FLAG_CREATE, body, format!("set {set}"));
    }

    /// Creates a dynamic set unless it exists, for a few elements that [`Rule::update`] keeps from
    /// expiring. The kernel collects its garbage every ten minutes, instead of every second.
    pub fn add_lease_set(&mut self, set: &str, key: impl Into<Key>, timeout: Duration) {
        let body = self
            .set(set, key, None)
            .number(NFTA_SET_FLAGS, NFT_SET_TIMEOUT | NFT_SET_EVAL)
            .bytes(NFTA_SET_TIMEOUT, &milliseconds(timeout))
            .number(NFTA_SET_GC_INTERVAL, LEASE_GC_INTERVAL_MILLIS)
            .nested(
                NFTA_SET_DESC,
                &Attributes::new().number(NFTA_SET_DESC_SIZE, LEASE_SET_SIZE),
            );
        self.push(NFT_MSG_NEWSET, FLAG_CREATE, body, format!("set {set}"));
    }

    /// Creates a set for [`Rule::count`] or [`Rule::connections_over`] unless it exists. It holds
    /// up to 65,535 elements, which do not expire.
    pub fn add_counter_set(&mut self, set: &str, key: impl Into<Key>) {
        let body = self
            .set(set, key, None)
            .number(NFTA_SET_FLAGS, NFT_SET_EVAL);
        self.push(NFT_MSG_NEWSET, FLAG_CREATE, body, format!("set {set}"));
    }

    /// Like [`add_counter_set`](Self::add_counter_set), for up to `size` elements.
    pub fn add_small_counter_set(&mut self, set: &str, key: impl Into<Key>, size: u32) {
        let body = self
            .set(set, key, None)
            .number(NFTA_SET_FLAGS, NFT_SET_EVAL)
            .nested(
                NFTA_SET_DESC,
                &Attributes::new().number(NFTA_SET_DESC_SIZE, size),
            );
        self.push(NFT_MSG_NEWSET, FLAG_CREATE, body, format!("set {set}"));
    }

    /// Creates a verdict map unless it exists.
    pub fn add_verdict_map(&mut self, map: &str, key: impl Into<Key>) {
        let body = self
            .set(map, key, None)
            .number(NFTA_SET_FLAGS, NFT_SET_MAP)
            .number(NFTA_SET_DATA_TYPE, NFT_DATA_VERDICT)
            .number(NFTA_SET_DATA_LEN, NFT_REG_SIZE);
        self.push(NFT_MSG_NEWSET, FLAG_CREATE, body, format!("map {map}"));
    }

    /// Creates a map from integers to IPv4 addresses unless it exists.
    pub fn add_address_map(&mut self, map: &str) {
        // The modulus is irrelevant to the type.
        self.add_map(map, Key::of(&[Field::random(1)]), KeyType::Ipv4);
    }

    /// Creates a map unless it exists.
    pub fn add_map(&mut self, map: &str, key: impl Into<Key>, value: KeyType) {
        let (kind, length) = value.encode();
        let body = self
            .set(map, key, Some(value))
            .number(NFTA_SET_FLAGS, NFT_SET_MAP)
            .number(NFTA_SET_DATA_TYPE, kind)
            .number(NFTA_SET_DATA_LEN, length);
        self.push(NFT_MSG_NEWSET, FLAG_CREATE, body, format!("map {map}"));
    }

    /// Deletes a set or map. It must no longer be referenced by any rule.
    pub fn delete_set(&mut self, set: &str) {
        let body = self.table_attribute().text(NFTA_SET_NAME, set);
        self.push(NFT_MSG_DELSET, 0, body, format!("the removal of {set}"));
    }

    /// Deletes all elements of a set or map.
    pub(crate) fn flush_set(&mut self, set: &str) {
        let body = self.table_attribute().text(NFTA_SET_ELEM_LIST_SET, set);
        self.push(NFT_MSG_DELSETELEM, 0, body, format!("the flush of {set}"));
    }

    /// Adds elements to a set or map.
    pub fn add_elements(&mut self, set: &str, elements: &[Element]) {
        self.elements(NFT_MSG_NEWSETELEM, set, &encode_elements(elements));
    }

    /// Adds keys to a dynamic set, as its rules would. They expire after `timeout`.
    pub fn add_expiring(&mut self, set: &str, keys: &[Vec<u8>], timeout: Duration) {
        let mut elements = Vec::new();
        for key in keys {
            let element = Attributes::new()
                .nested(NFTA_SET_ELEM_KEY, &value(key))
                .bytes(NFTA_SET_ELEM_TIMEOUT, &milliseconds(timeout));
            elements.push(element.0);
        }
        self.elements(NFT_MSG_NEWSETELEM, set, &elements);
    }

    /// Deletes elements from a set or map. All of them must exist.
    pub fn delete_elements(&mut self, set: &str, elements: &[Element]) {
        self.elements(NFT_MSG_DELSETELEM, set, &encode_elements(elements));
    }

    /// Turns the elements `before` of a set or map into `after`, and leaves all others alone.
    pub fn change_elements(
        &mut self,
        set: &str,
        before: &BTreeSet<Element>,
        after: &BTreeSet<Element>,
    ) {
        // Delete first, because a map element whose value changes keeps its key.
        let gone: Vec<_> = before.difference(after).cloned().collect();
        self.delete_elements(set, &gone);

        let new: Vec<_> = after.difference(before).cloned().collect();
        self.add_elements(set, &new);
    }

    /// Commits the batch in the calling thread's network namespace.
    ///
    /// # Errors
    /// If the kernel rejects a change, the error identifies it and nothing is modified.
    #[cfg(test)]
    pub(crate) fn apply(&self) -> Result<(), NftError> {
        if self.messages.is_empty() {
            return Ok(());
        }
        Connection::open()?.apply(self)
    }

    /// Returns the attribute that names the table. It has the same type in all messages
    /// (`NFTA_CHAIN_TABLE`, `NFTA_SET_TABLE` and so on).
    fn table_attribute(&self) -> Attributes {
        Attributes::new().text(NFTA_TABLE_NAME, self.table)
    }

    fn set(&self, set: &str, key: impl Into<Key>, value: Option<KeyType>) -> Attributes {
        let key = key.into();
        let (kind, length) = key.data_type.encode();
        let user_data = [&PLAIN_MARKER[..], &key.user_data(value)].concat();

        self.table_attribute()
            .text(NFTA_SET_NAME, set)
            .number(NFTA_SET_KEY_TYPE, kind)
            .number(NFTA_SET_KEY_LEN, length)
            // The kernel requires an ID, but uses it only for rules that do not name their set.
            .number(NFTA_SET_ID, 1)
            .bytes(NFTA_SET_USERDATA, &user_data)
    }

    /// Adds or deletes encoded elements, depending on the type of the `message`.
    fn elements(&mut self, message: u16, set: &str, elements: &[impl AsRef<[u8]>]) {
        let flags = match message {
            NFT_MSG_NEWSETELEM => FLAG_CREATE,
            _ => 0,
        };

        for chunk in elements.chunks(ELEMENTS_PER_MESSAGE) {
            let mut list = Attributes::new();
            for element in chunk {
                list = list.bytes(libc::NLA_F_NESTED as u16 | NFTA_LIST_ELEM, element.as_ref());
            }

            let body = self
                .table_attribute()
                .text(NFTA_SET_ELEM_LIST_SET, set)
                .nested(NFTA_SET_ELEM_LIST_ELEMENTS, &list);
            self.push(message, flags, body, format!("elements of {set}"));
        }
    }

    fn push(&mut self, kind: u16, flags: u16, body: Attributes, what: String) {
        self.messages.push(Message {
            family: self.family,
            kind,
            flags,
            body,
            what,
        });
    }
}

impl Message {
    fn encode(&self) -> Vec<u8> {
        let kind = (NFNL_SUBSYS_NFTABLES << 8) | self.kind;
        let flags = FLAG_REQUEST | self.flags;
        message(kind, flags, self.family as u8, 0, &self.body.0)
    }
}

impl Connection {
    /// Opens a connection in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if the kernel has no netfilter sockets.
    pub fn open() -> Result<Self, NftError> {
        let failed = |error: Errno| NftError::Socket(error.into());
        let socket = open().map_err(failed)?;
        let address: NetlinkAddr = getsockname(socket.as_raw_fd()).map_err(failed)?;
        Ok(Self {
            socket,
            port: address.pid(),
            own_commits: OwnCommits::current().map_err(NftError::Socket)?,
        })
    }

    /// Opens a connection in `namespace`, and keeps that alive.
    ///
    /// # Errors
    /// See [`Connection::open`].
    pub fn open_in(namespace: &NetNs) -> Result<Self, NftError> {
        namespace.run(Self::open).map_err(NftError::Socket)?
    }

    /// Returns the current point in the history of the namespace's ruleset.
    ///
    /// # Errors
    /// Fails if the kernel cannot be queried.
    pub(crate) fn checkpoint(&self) -> Result<Checkpoint, NftError> {
        let checkpoint = self.own_commits.checkpoint(&self.socket);
        checkpoint.map_err(NftError::Socket)
    }

    /// Returns the keys of a set with their counters.
    ///
    /// # Errors
    /// Fails if the set does not exist.
    pub fn counters(
        &self,
        family: Family,
        table: &str,
        set: &str,
    ) -> Result<Vec<(Vec<u8>, Counter)>, NftError> {
        let mut elements = Vec::new();
        self.elements(family, table, set, |message| {
            let list = find_attribute(message, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
            elements.extend(attributes(list).filter_map(|(_, element)| parse_element(element)));
        })?;
        Ok(elements)
    }

    /// Returns the attributes of a table, or `None` if it does not exist.
    fn table(&self, family: Family, table: &str) -> Result<Option<Vec<u8>>, NftError> {
        let name = Attributes::new().text(NFTA_TABLE_NAME, table);
        let mut found = None;
        let keep = |attributes: &[u8]| found = Some(attributes.to_vec());

        let result = query(
            &self.socket,
            NFT_MSG_GETTABLE,
            FLAG_ACK,
            family,
            &name,
            keep,
        );
        let Err(source) = result else {
            return Ok(found);
        };

        match source.raw_os_error() {
            // A kernel without nf_tables responds with `EINVAL`.
            Some(libc::ENOENT | libc::EAFNOSUPPORT | libc::EINVAL) => Ok(None),
            _ => {
                let what = format!("the lookup of table {table}");
                Err(NftError::Refused { what, source })
            }
        }
    }

    /// Lists a set's elements, and calls `handle` with the attributes of each message.
    fn elements(
        &self,
        family: Family,
        table: &str,
        set: &str,
        handle: impl FnMut(&[u8]),
    ) -> Result<(), NftError> {
        let body = Attributes::new()
            .text(NFTA_SET_ELEM_LIST_TABLE, table)
            .text(NFTA_SET_ELEM_LIST_SET, set);
        let what = format!("set {set}");
        self.dump(NFT_MSG_GETSETELEM, family, &body, &what, handle)
    }

    /// Requests a dump, and calls `handle` with the attributes of each message.
    fn dump(
        &self,
        kind: u16,
        family: Family,
        body: &Attributes,
        what: &str,
        handle: impl FnMut(&[u8]),
    ) -> Result<(), NftError> {
        query(&self.socket, kind, FLAG_DUMP, family, body, handle).map_err(|source| {
            let what = format!("the listing of {what}");
            NftError::Refused { what, source }
        })
    }

    /// Commits a batch.
    ///
    /// # Errors
    /// If the kernel rejects a change, the error identifies it and nothing is modified.
    /// The connection may then hold further errors, and must be dropped.
    pub fn apply(&self, batch: &Batch) -> Result<(), NftError> {
        self.apply_all(&[batch])
    }

    /// Commits several batches as one transaction.
    fn apply_all(&self, batches: &[&Batch]) -> Result<(), NftError> {
        let messages: Vec<_> = batches.iter().flat_map(|batch| &batch.messages).collect();
        if messages.is_empty() {
            return Ok(());
        }
        self.own_commits
            .count(&self.socket, || self.commit(&messages))
    }

    fn commit(&self, messages: &[&Message]) -> Result<(), NftError> {
        let bytes = encode_transaction(messages);

        // The whole transaction must fit in one datagram.
        let buffer_size = 2 * bytes.len();
        if setsockopt(&self.socket, sockopt::SndBufForce, &buffer_size).is_err() {
            // Forcing requires privileges. The normal limit is enough for all but large batches.
            let _ = setsockopt(&self.socket, sockopt::SndBuf, &buffer_size);
        }

        // The first error aborts the whole transaction.
        let mut refusal = None;
        let last = messages.len() as u32;
        nfnetlink::send_all(&self.socket, &bytes, last, |sequence, errno| {
            refusal = Some((sequence, errno));
            ControlFlow::Break(())
        })
        .map_err(NftError::Socket)?;
        let Some((sequence, errno)) = refusal else {
            return Ok(());
        };

        // An error about the transaction as a whole has the sequence number of a delimiter.
        let what = match messages.get((sequence as usize).wrapping_sub(1)) {
            Some(message) => message.what.clone(),
            None => "the batch".to_owned(),
        };
        let source = io::Error::from_raw_os_error(errno);
        Err(NftError::Refused { what, source })
    }
}

impl Element {
    /// Creates an element of an IPv4 address set.
    pub fn ipv4(address: Ipv4Addr) -> Self {
        Self::address(address.into())
    }

    /// Creates an element of an IPv4 or IPv6 address set.
    pub fn address(address: IpAddr) -> Self {
        let key = octets(address);
        Self { key, data: None }
    }

    /// Creates an element of an interface name set.
    pub fn interface(name: &str) -> Self {
        let key = interface_name(name);
        Self { key, data: None }
    }

    /// Creates a map element with an integer key, for use with [`Field::random`].
    pub fn number(number: u32, data: Data) -> Self {
        Self {
            key: number.to_ne_bytes().to_vec(),
            data: Some(data),
        }
    }

    /// Turns a set element into a map element with this value.
    pub fn to(mut self, data: Data) -> Self {
        self.data = Some(data);
        self
    }

    fn encode(&self) -> Attributes {
        let element = Attributes::new()
            .nested(NFTA_SET_ELEM_KEY, &value(&self.key))
            .bytes(NFTA_SET_ELEM_USERDATA, &PLAIN_MARKER);
        match &self.data {
            None => element,
            Some(Data::Verdict(verdict)) => element.nested(NFTA_SET_ELEM_DATA, &verdict.encode()),
            Some(Data::Address(ip)) => element.nested(NFTA_SET_ELEM_DATA, &value(&octets(*ip))),
            Some(Data::Bytes(bytes)) => element.nested(NFTA_SET_ELEM_DATA, &value(bytes)),
        }
    }
}

fn encode_elements(elements: &[Element]) -> Vec<Vec<u8>> {
    elements.iter().map(|element| element.encode().0).collect()
}

/// Encodes messages between the delimiters of a batch. They are numbered from 1, so that an error
/// can be traced to its message, and only the last one requests an ACK.
fn encode_transaction(messages: &[&Message]) -> Vec<u8> {
    debug_assert!(!messages.is_empty(), "nothing would be acknowledged");
    let last = messages.len() as u32;

    let mut bytes = batch_delimiter(NFNL_MSG_BATCH_BEGIN, 0);
    for (sequence, message) in (1..).zip(messages) {
        let mut encoded = message.encode();
        set_sequence(&mut encoded, sequence);
        if sequence == last {
            request_ack(&mut encoded);
        }
        bytes.extend(encoded);
    }

    bytes.extend(batch_delimiter(NFNL_MSG_BATCH_END, last + 1));
    bytes
}

/// Builds the message that begins or ends a batch. Both carry the subsystem ID.
fn batch_delimiter(kind: u16, sequence: u32) -> Vec<u8> {
    let mut bytes = message(kind, FLAG_REQUEST, 0, NFNL_SUBSYS_NFTABLES, &[]);
    set_sequence(&mut bytes, sequence);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{in_namespace, nft, reload_ruleset};

    #[test]
    #[ignore = "needs root"]
    fn load_balancer_rules_appear_in_nft_list() {
        in_namespace(|| {
            let mut batch = Batch::new(Family::Ipv4, "weave");
            batch.add_table();
            batch.add_verdict_map("services", KeyType::Ipv4);
            batch.add_chain("web");
            batch.add_address_map("tasks");
            let task = |n, last| Element::number(n, Data::Address([10, 0, 0, last].into()));
            batch.add_elements("tasks", &[task(0, 3), task(1, 4)]);
            let balance = Rule::new().dnat_from(&[Field::random(2)], "tasks");
            batch.add_rule("web", &balance);
            let vip = Element::ipv4([10, 0, 0, 2].into());
            let web = Data::Verdict(Verdict::Goto("web".to_owned()));
            batch.add_elements("services", &[vip.to(web)]);
            batch.add_base_chain(
                "out",
                ChainKind::Nat,
                Hook::Output,
                PRIORITY_DESTINATION_NAT,
            );
            let dispatch = Rule::new().dispatch(&[Field::IPV4_DESTINATION], "services");
            batch.add_rule("out", &dispatch);
            batch.apply().unwrap();

            let shown = nft(&["list ruleset"]);
            for text in [
                "10.0.0.2 : goto web",
                "0 : 10.0.0.3",
                "dnat to numgen random mod 2 map @tasks",
                "type nat hook output",
            ] {
                assert!(shown.contains(text), "{shown}");
            }
            reload_ruleset();
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn rejected_batch_names_the_cause_and_has_no_effect() {
        in_namespace(|| {
            let mut batch = Batch::new(Family::Ipv4, "weave");
            batch.add_table();
            batch.delete_chain("missing");
            let error = batch.apply().unwrap_err();
            assert!(error.to_string().contains("missing"), "{error}");
            assert!(!nft(&["list ruleset"]).contains("weave"));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn many_elements_fit() {
        in_namespace(|| {
            let mut batch = Batch::new(Family::Ipv4, "weave");
            batch.add_table();
            batch.add_set("peers", KeyType::Ipv4);
            let elements: Vec<_> = (0..2000_u32)
                .map(|n| Element::ipv4((0x0a00_0000 + n).into()))
                .collect();
            batch.add_elements("peers", &elements);
            batch.apply().unwrap();
            let mut batch = Batch::new(Family::Ipv4, "weave");
            batch.delete_elements("peers", &elements);
            batch.delete_table();
            batch.apply().unwrap();
        });
    }
}
