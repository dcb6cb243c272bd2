//! The nftables table of the confined ports. It is also their only record across a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use tracing::{debug, warn};
use weave_linux::ip_version::IpVersion;
use weave_linux::netns::NetNs;
use weave_linux::nftables::table::Table;
use weave_linux::nftables::{self, Batch, Connection, Family, NftError};

use super::rules;

const TABLE: &str = "weave-egress";

/// A confined port.
#[derive(Debug, Clone, Default)]
pub(super) struct Port {
    /// The subnets of its network.
    pub subnets: Vec<IpNet>,
    /// The name of its container, once that is known.
    pub container: Option<Arc<str>>,
    /// Whether its container is known to have outbound policy.
    pub has_egress: bool,
}

/// The table and its desired contents. All methods block.
#[derive(Debug)]
pub(super) struct PortTable {
    namespace: NetNs,
    table: Table,
    ports: BTreeMap<String, Port>,
    /// The subnets of the ports that existed at the start, until the table has been read.
    to_adopt: Option<BTreeMap<String, Vec<IpNet>>>,
    failure: Option<String>,
}

impl PortTable {
    /// Adopts the ports in the kernel's table. One that is not in `subnets` gets none.
    pub(super) fn open(namespace: NetNs, subnets: BTreeMap<String, Vec<IpNet>>) -> Self {
        let mut this = Self {
            table: Table::new(TABLE, &[Family::Netdev]).in_namespace(namespace.clone()),
            namespace,
            ports: BTreeMap::new(),
            to_adopt: Some(subnets),
            failure: None,
        };
        this.rebuild();
        this
    }

    /// Confines a new device, which may have the name of a deleted one.
    pub(super) fn add(&mut self, name: String, port: Port) {
        let add = |batch: &mut Batch| rules::add_port(batch, &name, &port.subnets);
        let is_added = !self.ports.contains_key(&name) && self.table.update(add);

        self.ports.insert(name, port);
        if !is_added {
            self.rebuild();
        }
    }

    /// Confines a device, unless it already is confined or has been deleted.
    pub(super) fn ensure(&mut self, name: String, port: Port) {
        if let Some(known) = self.ports.get_mut(&name)
            && known.subnets == port.subnets
        {
            *known = port;
        } else if self.deleted([&name]).is_empty() {
            self.add(name, port);
        }
    }

    /// Removes the rules of those of the ports that have any.
    pub(super) fn remove(&mut self, names: &[String]) {
        let mut removed = names.to_vec();
        removed.retain(|name| self.ports.remove(name).is_some());
        if removed.is_empty() {
            return;
        }

        let delete = |batch: &mut Batch| {
            for name in &removed {
                rules::delete_port(batch, name);
            }
        };
        if self.ports.is_empty() || !self.table.update(delete) {
            self.rebuild();
        }
    }

    /// Removes the ports that are neither `in_use` nor in the kernel, and repairs the table.
    pub(super) fn maintain(&mut self, in_use: &BTreeSet<String>) {
        let unused = self.ports.keys().filter(|name| !in_use.contains(*name));
        self.remove(&self.deleted(unused));

        if self.failure.is_some() || (!self.ports.is_empty() && !self.table.verify()) {
            self.rebuild();
        }
    }

    /// Returns why some ports may lack their rules.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref().filter(|_| !self.ports.is_empty())
    }

    /// Returns the ports whose packets were dropped recently, with the offending addresses.
    pub(super) fn blocked(&self) -> Result<Vec<(&Port, BTreeSet<IpAddr>)>, NftError> {
        if self.ports.is_empty() {
            return Ok(Vec::new());
        }

        let connection = Connection::open_in(&self.namespace)?;
        let mut by_name = BTreeMap::<String, BTreeSet<_>>::new();
        for set in IpVersion::BOTH.map(rules::blocked_set) {
            for (key, _) in connection.counters(Family::Netdev, TABLE, &set)? {
                if let Some((name, address)) = key.split_at_checked(libc::IFNAMSIZ) {
                    let name = String::from_utf8_lossy(name).replace('\0', "");
                    by_name
                        .entry(name)
                        .or_default()
                        .extend(nftables::address(address));
                }
            }
        }

        let ports = self.ports.iter();
        Ok(ports
            .filter_map(|(name, port)| Some((port, by_name.remove(name)?)))
            .collect())
    }

    fn rebuild(&mut self) {
        let had_failed = self.failure().is_some();
        self.failure = self.write().err().map(|error| error.to_string());

        if !had_failed && let Some(error) = self.failure() {
            warn!(
                error,
                "failed to confine the containers on internal networks; retrying"
            );
        }
    }

    fn write(&mut self) -> Result<(), NftError> {
        self.adopt()?;
        self.forget_deleted();

        while !self.ports.is_empty() {
            let mut batch = self.table.batch();
            rules::add_table(&mut batch);
            for (name, port) in &self.ports {
                rules::add_port(&mut batch, name, &port.subnets);
            }

            // Older kernels reject the chain of a device that has been deleted in the meantime.
            let result = self.table.replace(&batch);
            if result.is_ok() || !self.forget_deleted() {
                return result;
            }
        }
        self.table.remove()
    }

    fn adopt(&mut self) -> Result<(), NftError> {
        let Some(subnets) = &self.to_adopt else {
            return Ok(());
        };

        for chain in self.table.chains()? {
            if let Some(name) = rules::port_of(&chain) {
                self.ports.entry(name.to_owned()).or_insert_with(|| Port {
                    subnets: subnets.get(name).cloned().unwrap_or_default(),
                    ..Port::default()
                });
            }
        }
        self.to_adopt = None;
        Ok(())
    }

    /// Forgets the ports that the kernel no longer has, and returns whether there were any.
    fn forget_deleted(&mut self) -> bool {
        let deleted = self.deleted(self.ports.keys());
        for name in &deleted {
            self.ports.remove(name);
        }
        !deleted.is_empty()
    }

    /// Returns those of the devices that certainly do not exist.
    fn deleted<'a>(&self, names: impl IntoIterator<Item = &'a String>) -> Vec<String> {
        let mut names = Vec::from_iter(names.into_iter().cloned());
        let is_deleted = |name: &String| if_nametoindex(name.as_str()) == Err(Errno::ENODEV);
        if !names.is_empty()
            && let Err(error) = self.namespace.run(|| names.retain(is_deleted))
        {
            debug!(%error, "failed to look for deleted ports");
            return Vec::new();
        }
        names
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use weave_linux::netlink::Netlink;
    use weave_linux::testing::{eventually, in_namespace, nft, reload_ruleset, sh};

    use super::*;

    /// For each IP version: the container's addresses on and off the link, then its neighbour's.
    const ADDRESSES: [[&str; 4]; 2] = [
        ["10.40.0.1", "192.0.2.1", "10.40.0.2", "192.0.2.2"],
        ["fd40::1", "2001:db8::1", "fd40::2", "2001:db8::2"],
    ];

    fn port() -> Port {
        Port {
            subnets: ["10.40.0.0/24", "fd40::/64"]
                .map(|s| s.parse().unwrap())
                .into(),
            ..Port::default()
        }
    }

    fn open() -> PortTable {
        let subnets = [("vp1".to_owned(), port().subnets)];
        PortTable::open(NetNs::current().unwrap(), subnets.into())
    }

    /// Returns a container behind the port `vp1`. The current namespace plays its neighbour.
    fn container() -> NetNs {
        let container = NetNs::anonymous().unwrap();
        sh("ip link add vp1 address 02:00:00:00:00:02 type veth peer name moving");
        let mut netlink = Netlink::open(&NetNs::current().unwrap()).unwrap();
        netlink.move_link("moving", &container, "eth0").unwrap();

        let configure = |device: &str, end: u8| {
            sh(&format!(
                "ip link set {device} up
                for net in 10.40.0. 192.0.2.; do ip address add ${{net}}{end}/24 dev {device}; done
                for net in fd40:: 2001:db8::; do ip address add ${{net}}{end}/64 dev {device} nodad; done"
            ))
        };
        configure("vp1", 2);
        let in_container = || {
            configure("eth0", 1);
            for address in ADDRESSES.iter().flat_map(|all| &all[2..]) {
                sh(&format!(
                    "ip neighbour add {address} lladdr 02:00:00:00:00:02 dev eth0"
                ));
            }
        };
        container.run(in_container).unwrap();
        container
    }

    /// Asserts whether only the packets with two addresses on the link arrive.
    #[track_caller]
    fn assert_confined(container: &NetNs, is_confined: bool) {
        for [own, foreign, neighbour, beyond] in ADDRESSES {
            let receiver = UdpSocket::bind("[::]:0").unwrap();
            receiver.set_nonblocking(true).unwrap();
            let port = receiver.local_addr().unwrap().port();
            let send = || {
                for (number, from, to) in [
                    (2, own, beyond),
                    (1, foreign, neighbour),
                    (0, own, neighbour),
                ] {
                    let sender = UdpSocket::bind((from, 0)).unwrap();
                    // This fails until the link is ready.
                    let _ = sender.send_to(&[number], (to, port));
                }
            };

            let mut has_arrived = [false; 3];
            eventually(|| {
                container.run(send).unwrap();
                let mut number = [0];
                while receiver.recv(&mut number).is_ok() {
                    has_arrived[usize::from(number[0])] = true;
                }
                has_arrived == [true; 3] || (is_confined && has_arrived[0])
            });
            assert_eq!(has_arrived, [true, !is_confined, !is_confined], "{own}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_port_is_confined_until_the_kernel_has_deleted_it() {
        in_namespace(|| {
            let container = container();
            assert_confined(&container, false);

            let mut table = open();
            table.add("vp1".to_owned(), port());
            assert_confined(&container, true);
            assert_eq!(table.blocked().unwrap()[0].1.len(), 4);

            // Neither a restart, nor the endpoint's removal, nor another program frees the port.
            let mut table = open();
            assert_confined(&container, true);
            reload_ruleset();
            nft(&["flush chain netdev weave-egress vp1"]);
            table.maintain(&BTreeSet::new());
            assert_confined(&container, true);

            let mut without_state = PortTable::open(NetNs::current().unwrap(), BTreeMap::new());
            assert!(without_state.ports["vp1"].subnets.is_empty());

            sh("ip link delete vp1");
            without_state.maintain(&BTreeSet::new());
            assert_eq!(nft(&["list ruleset"]), "");
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn ports_come_and_go_beside_others() {
        in_namespace(|| {
            sh("ip link add vp2 type veth peer name vp3");
            let mut table = open();
            table.add("vp2".to_owned(), port());

            // The second device reuses the name of the first.
            for _ in 0..2 {
                let container = container();
                table.add("vp1".to_owned(), port());
                assert_confined(&container, true);
                sh("ip link delete vp1");
            }
            assert!(table.table.update(|batch| rules::delete_port(batch, "vp1")));
            assert!(!nft(&["list chains"]).contains("vp1"));

            let container = container();
            table.add("vp1".to_owned(), port());
            table.remove(&["vp1".to_owned()]);
            assert_confined(&container, false);
            assert_eq!(table.failure(), None);
        });
    }
}
