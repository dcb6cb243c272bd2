//! Keeps the rules for `docker_gwbridge` in line with the protected containers and the bridge.
//!
//! Network policy reports which containers it protects, and Docker which ones are on the bridge.
//! Both identify a container by the path of its sandbox. Without protected containers, there are no
//! rules.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::watch;
use weave_common::types::Mac;
use weave_linux::fdb::{FdbChange, FdbEntry, FdbWriter, OnMove};
use weave_linux::interfaces::{self, GWBRIDGE};
use weave_linux::netlink::{Netlink, NetlinkError};
use weave_linux::netns::NetNs;
use weave_linux::nftables::NftError;

use super::gwbridge_filter::Layout;
use super::tables::{self, GWBRIDGE_TABLE, Rules};

/// The reason why the bridge is not guarded.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum GwbridgeError {
    /// A network namespace could not be opened.
    #[error("cannot open the network namespace: {0}")]
    Namespace(#[from] io::Error),
    /// The bridge could not be read or configured.
    #[error("cannot access the bridge's ports: {0}")]
    Ports(#[from] NetlinkError),
    /// The kernel rejected the rules.
    #[error(transparent)]
    Rules(#[from] NftError),
}

/// A container's interface on the bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GwbridgeEndpoint {
    /// The path of the container's network namespace.
    pub sandbox: PathBuf,
    /// The interface index of its port.
    pub port: u32,
    /// The MAC address that Docker assigned.
    pub mac: Mac,
    /// The IP addresses that Docker assigned.
    pub addresses: Vec<IpAddr>,
    /// Whether this is the sandbox of swarm's ingress load balancer.
    pub is_ingress: bool,
}

/// A cloneable handle to the rules. Its methods block, and must be called in the host's namespace.
#[derive(Debug, Clone, Default)]
pub struct GwbridgeGuard(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// Held during an update, so that updates reach the kernel in order.
    state: Mutex<State>,
    protected: watch::Sender<BTreeSet<PathBuf>>,
}

#[derive(Debug)]
struct State {
    bridge: String,
    endpoints: Vec<GwbridgeEndpoint>,
    /// Whether this instance of the daemon has replaced the table of the previous one.
    has_started: bool,
    /// The ports for which the kernel has the current rules, unless anything else has changed.
    installed: Option<Ports>,
    /// The input of those rules.
    layout: Option<Layout>,
    pinned: BTreeSet<FdbEntry>,
}

/// The names of a bridge's ports, by their interface index.
pub type Ports = BTreeMap<u32, String>;

impl GwbridgeGuard {
    /// Sets the sandboxes of the protected containers, which need not exist yet.
    ///
    /// # Errors
    /// See [`refresh`](Self::refresh).
    pub fn protect(&self, sandboxes: BTreeSet<PathBuf>) -> Result<(), GwbridgeError> {
        let mut state = self.0.state.lock();
        if state.has_started && *self.0.protected.borrow() == sandboxes {
            return Ok(());
        }

        state.has_started = true;
        state.installed = None;
        self.0.protected.send_replace(sandboxes);
        self.install(&mut state)
    }

    /// Returns the sandboxes of the protected containers.
    pub fn protected(&self) -> watch::Receiver<BTreeSet<PathBuf>> {
        self.0.protected.subscribe()
    }

    /// Sets the name of the bridge's device, and the containers that are known to be on it.
    ///
    /// # Errors
    /// See [`refresh`](Self::refresh).
    pub fn identify(
        &self,
        bridge: String,
        endpoints: Vec<GwbridgeEndpoint>,
    ) -> Result<(), GwbridgeError> {
        let mut state = self.0.state.lock();
        if state.bridge != bridge || state.endpoints != endpoints {
            state.bridge = bridge;
            state.endpoints = endpoints;
            state.installed = None;
        }
        self.install(&mut state)
    }

    /// Updates the rules for the ports that the bridge has now.
    ///
    /// # Errors
    /// Fails if the kernel cannot be queried or rejects the rules.
    pub fn refresh(&self) -> Result<(), GwbridgeError> {
        self.install(&mut self.0.state.lock())
    }

    /// Like [`refresh`](Self::refresh), but also restores the FDB entries that others have deleted.
    ///
    /// # Errors
    /// See [`refresh`](Self::refresh).
    pub fn repair(&self) -> Result<(), GwbridgeError> {
        let mut state = self.0.state.lock();
        if !state.pinned.is_empty() {
            state.pinned.clear();
            state.installed = None;
        }
        self.install(&mut state)
    }

    /// Writes the rules, and pins the MAC addresses of protected containers to their ports.
    fn install(&self, state: &mut State) -> Result<(), GwbridgeError> {
        let protected = self.0.protected.borrow();
        if protected.is_empty() {
            drop(protected);
            state.layout = None;
            state.pinned.clear();
            tables::set(Rules::new(GWBRIDGE_TABLE))?;
            return Ok(());
        }

        let ports = ports(&state.bridge)?;
        if state.installed.as_ref() == Some(&ports) {
            return Ok(());
        }
        let (layout, pinned) = state.plan(&ports, &protected);
        drop(protected);

        state.installed = None;
        if state.layout.take().as_ref() != Some(&layout) {
            tables::set(layout.rules())?;
        }
        state.layout = Some(layout);

        let missing = pinned.difference(&state.pinned).copied();
        let changes: Vec<_> = missing.map(FdbChange::Set).collect();
        if !changes.is_empty() {
            FdbWriter::open(&NetNs::current()?)?.change(&changes)?;
        }
        state.pinned = pinned;
        state.installed = Some(ports);
        Ok(())
    }
}

impl State {
    /// Matches the endpoints with the bridge's ports. Returns the input for the rules, and the FDB
    /// entries of the protected containers.
    fn plan(&self, ports: &Ports, protected: &BTreeSet<PathBuf>) -> (Layout, BTreeSet<FdbEntry>) {
        let mut layout = Layout {
            bridge: self.bridge.clone(),
            ports: ports.values().cloned().collect(),
            ..Layout::default()
        };
        let mut pinned = BTreeSet::new();

        // Ordering paths is slow.
        let protected: BTreeSet<_> = protected.iter().map(|path| path.as_os_str()).collect();
        for endpoint in &self.endpoints {
            // Once the port is gone, Docker can give the addresses to another container.
            let Some(name) = ports.get(&endpoint.port) else {
                continue;
            };
            let addresses = endpoint.all_addresses().into_iter();
            let addresses = addresses.map(|address| (name.clone(), address));

            if protected.contains(endpoint.sandbox.as_os_str()) {
                layout.protected.extend(addresses);
                // A rule would not do. The bridge learns from LLDP frames without consulting any.
                pinned.insert(FdbEntry::Bridge {
                    mac: endpoint.mac,
                    port: endpoint.port,
                    on_move: OnMove::Sticky,
                });
            } else {
                layout.unprotected.extend(addresses);
            }

            if endpoint.is_ingress
                && let Some(IpAddr::V4(address)) = endpoint.addresses.first()
            {
                layout.ingress = Some((name.clone(), *address));
            }
        }

        (layout, pinned)
    }
}

impl Default for State {
    fn default() -> Self {
        Self {
            bridge: GWBRIDGE.to_owned(),
            endpoints: Vec::new(),
            has_started: false,
            installed: None,
            layout: None,
            pinned: BTreeSet::new(),
        }
    }
}

impl GwbridgeEndpoint {
    /// Returns the assigned addresses and, if IPv6 is enabled, the link-local one.
    fn all_addresses(&self) -> Vec<IpAddr> {
        let mut addresses = self.addresses.clone();
        if addresses.iter().any(IpAddr::is_ipv6) {
            addresses.push(self.mac.link_local().into());
        }
        addresses
    }
}

/// Returns the ports of a bridge in the calling thread's namespace. A missing bridge has none.
///
/// # Errors
/// Fails if the kernel cannot be queried.
pub fn ports(bridge: &str) -> Result<Ports, GwbridgeError> {
    let ports = interfaces::with_links(|links| {
        let (&bridge, _) = links.iter().find(|(_, link)| link.name == bridge)?;
        let ports = links.iter().filter(|(_, link)| link.master == Some(bridge));
        Some(
            ports
                .map(|(index, port)| (*index, port.name.clone()))
                .collect(),
        )
    });
    Ok(ports.map_err(NetlinkError::from)?.unwrap_or_default())
}

/// Finds the ports that lead into sandboxes. This relies on nothing that a container can change.
#[derive(Debug)]
pub struct PortFinder {
    netlink: Netlink,
    /// The interface indexes of the ports, by the ID of the namespace with their other end.
    ports: BTreeMap<i32, u32>,
}

impl PortFinder {
    /// Looks up the `candidates`, which are interface indexes in the calling thread's namespace.
    ///
    /// # Errors
    /// Fails if the kernel cannot be queried.
    pub fn new(candidates: impl IntoIterator<Item = u32>) -> Result<Self, GwbridgeError> {
        let mut netlink = Netlink::open(&NetNs::current()?)?;
        let mut ports = BTreeMap::new();
        for index in candidates {
            if let Some(id) = netlink
                .link_by_index(index)?
                .and_then(|link| link.peer_namespace)
            {
                ports.entry(id).or_insert(index);
            }
        }
        Ok(Self { netlink, ports })
    }

    /// Returns the index of the candidate that leads into `sandbox`.
    ///
    /// # Errors
    /// Fails if the kernel cannot be queried.
    pub fn leading_to(&mut self, sandbox: &NetNs) -> Result<Option<u32>, GwbridgeError> {
        let id = self.netlink.namespace_id(sandbox)?;
        Ok(id.and_then(|id| self.ports.get(&id).copied()))
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::time::Duration;

    use weave_linux::packet::PacketSocket;
    use weave_linux::testing::{in_namespace, nft, reload_ruleset, sh};

    use super::*;
    use crate::tables::testing::{restored, serialise_tests};

    /// The networks of `docker_gwbridge` and `docker0`.
    const INNER: u8 = 18;
    const OTHER: u8 = 17;

    /// Container `n` on network `m` has the addresses 172.m.0.n and fd00:m::n, and listens on UDP
    /// port 80.
    struct Container {
        network: u8,
        number: u8,
        namespace: NetNs,
        socket: UdpSocket,
    }

    impl Container {
        fn start(network: u8, number: u8) -> Self {
            let namespace = NetNs::anonymous().unwrap();
            let bridge = if network == INNER {
                GWBRIDGE
            } else {
                "docker0"
            };
            let port = format!("veth{network}-{number}");
            sh(&format!(
                "ip link add {port} type veth peer name inside address {}
                 ip link set {port} master {bridge} up",
                mac(number)
            ));
            let mut netlink = Netlink::open(&NetNs::current().unwrap()).unwrap();
            netlink.move_link("inside", &namespace, "eth0").unwrap();

            let socket = namespace
                .run(|| UdpSocket::bind("[::]:80").unwrap())
                .unwrap();
            let container = Self {
                network,
                number,
                namespace,
                socket,
            };
            container.sh(&format!(
                "ip addr add 172.{network}.0.{number}/16 dev eth0
                 ip addr add fd00:{network}::{number}/64 dev eth0 nodad
                 ip link set eth0 up
                 ip route add default via 172.{network}.0.1
                 ip route add default via fd00:{network}::1"
            ));
            container
        }

        fn sh(&self, script: &str) {
            self.namespace.run(|| sh(script)).unwrap();
        }

        fn addresses(&self) -> [IpAddr; 2] {
            addresses(self.network, self.number)
        }

        fn endpoint(&self) -> GwbridgeEndpoint {
            let mut ports = PortFinder::new(ports(GWBRIDGE).unwrap().into_keys()).unwrap();
            GwbridgeEndpoint {
                sandbox: self.number.to_string().into(),
                port: ports.leading_to(&self.namespace).unwrap().unwrap(),
                mac: mac(self.number),
                addresses: self.addresses().into(),
                is_ingress: false,
            }
        }

        /// Sends frames that are meant for `via` even if the destination is on the same link.
        fn route(&self, to: &Self, via: u8) {
            for (to, via) in to.addresses().iter().zip(addresses(self.network, via)) {
                self.sh(&format!("ip route replace {to} via {via}"));
            }
        }

        /// Asserts whether datagrams from a new socket arrive at `to`, over IPv4 and IPv6.
        #[track_caller]
        fn expect(&self, to: &Self, arrives: bool) {
            for address in to.addresses() {
                let sender = self.namespace.run(|| UdpSocket::bind("[::]:0").unwrap());
                let arrived = delivers(&sender.unwrap(), (address, 80), &to.socket, arrives);
                assert_eq!(arrived, arrives, "from {} to {address}", self.number);
            }
        }
    }

    /// Returns whether a datagram arrives. Tries for longer if that is `expected`.
    fn delivers(from: &UdpSocket, to: (IpAddr, u16), at: &UdpSocket, expected: bool) -> bool {
        let token = rand::random::<u64>().to_be_bytes();
        let mut received = [0; 8];
        at.set_read_timeout(Some(Duration::from_millis(100)))
            .unwrap();

        for _ in 0..if expected { 600 } else { 3 } {
            from.send_to(&token, to).unwrap();
            while at.recv(&mut received).is_ok() {
                if received == token {
                    return true;
                }
            }
        }
        false
    }

    fn addresses(network: u8, number: u8) -> [IpAddr; 2] {
        [
            format!("172.{network}.0.{number}"),
            format!("fd00:{network}::{number}"),
        ]
        .map(|address| address.parse().unwrap())
    }

    fn mac(number: u8) -> Mac {
        Mac::new([2, 0, 0, 0, 0, number])
    }

    /// Runs a test on a host that has lost Docker's rules, and does not use `br_netfilter`.
    fn on_host(test: impl FnOnce(&GwbridgeGuard) + Send) {
        let _running = serialise_tests();
        in_namespace(|| {
            sh("cd /proc/sys/net
                for file in ipv4/ip_forward ipv6/conf/all/forwarding; do echo 1 >$file; done
                for file in ipv4/conf/*/rp_filter ipv4/conf/*/send_redirects \
                    ipv6/conf/default/accept_dad bridge/bridge-nf-call-*; do
                  [ ! -e $file ] || echo 0 >$file
                done
                ip link set lo up");
            for (bridge, network) in [(GWBRIDGE, INNER), ("docker0", OTHER)] {
                sh(&format!(
                    "ip link add {bridge} address {} type bridge mcast_snooping 0
                     ip addr add 172.{network}.0.1/16 dev {bridge}
                     ip addr add fd00:{network}::1/64 dev {bridge} nodad
                     ip link set {bridge} up",
                    mac(1)
                ));
            }
            test(&GwbridgeGuard::default());
        });
    }

    /// Protects container 2.
    fn protect(guard: &GwbridgeGuard, endpoints: Vec<GwbridgeEndpoint>) {
        guard.protect(BTreeSet::from(["2".into()])).unwrap();
        guard.identify(GWBRIDGE.to_owned(), endpoints).unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn protected_container_is_neither_bridged_nor_routed_to_from_its_start() {
        on_host(|guard| {
            let [bridged, routed] = [3, 4].map(|number| Container::start(INNER, number));
            let outsider = Container::start(OTHER, 5);
            guard.protect(BTreeSet::from(["2".into()])).unwrap();

            let db = Container::start(INNER, 2);
            routed.route(&db, 1);
            for address in db.addresses() {
                bridged.sh(&format!(
                    "ip neigh add {address} lladdr {} dev eth0",
                    mac(2)
                ));
            }
            let expect = |arrives| {
                for client in [&bridged, &routed, &outsider] {
                    client.expect(&db, arrives);
                }
            };
            expect(false);

            protect(
                guard,
                [&db, &bridged, &routed].map(Container::endpoint).into(),
            );
            expect(false);
            bridged.expect(&routed, true);
            outsider.expect(&routed, true);

            reload_ruleset();
            assert_eq!(restored(), [GWBRIDGE_TABLE]);
            expect(false);

            guard.protect(BTreeSet::new()).unwrap();
            assert_eq!(nft(&["list tables"]), "");
            expect(true);
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn host_replies_and_published_ports_reach_a_protected_container() {
        on_host(|guard| {
            let db = Container::start(INNER, 2);
            let outsider = Container::start(OTHER, 5);
            protect(guard, vec![db.endpoint()]);
            nft(&["table inet docker {
                chain published {
                    type nat hook prerouting priority -100
                    udp dport 8080 dnat ip to 172.18.0.2:80
                    udp dport 8080 dnat ip6 to [fd00:18::2]:80
                }
            }"]);

            let host = UdpSocket::bind("[::]:0").unwrap();
            for address in db.addresses() {
                assert!(delivers(&host, (address, 80), &db.socket, true));
            }
            for address in addresses(OTHER, 1) {
                let client = outsider
                    .namespace
                    .run(|| UdpSocket::bind("[::]:0").unwrap());
                assert!(delivers(
                    &client.unwrap(),
                    (address, 8080),
                    &db.socket,
                    true
                ));
            }
            for (here, there) in db.addresses().into_iter().zip(outsider.addresses()) {
                assert!(delivers(&db.socket, (there, 80), &outsider.socket, true));
                assert!(delivers(&outsider.socket, (here, 80), &db.socket, true));
            }
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn ingress_sandbox_replies_but_does_not_forward() {
        on_host(|guard| {
            let [db, ingress, intruder] = [2, 3, 4].map(|number| Container::start(INNER, number));
            ingress.sh("cd /proc/sys/net/ipv4
                 echo 1 >ip_forward
                 for file in conf/*/send_redirects; do echo 0 >$file; done");
            intruder.route(&db, 3);
            let to = (db.addresses()[0], 80);
            assert!(delivers(&intruder.socket, to, &db.socket, true));

            let mut endpoints = [&db, &ingress, &intruder].map(Container::endpoint);
            endpoints[1].is_ingress = true;
            protect(guard, endpoints.into());
            ingress.sh("ip neigh flush all");
            assert!(delivers(&ingress.socket, to, &db.socket, true));
            assert!(!delivers(&intruder.socket, to, &db.socket, false));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn addresses_of_a_protected_container_cannot_be_taken() {
        on_host(|guard| {
            let db = Container::start(INNER, 2);
            let thieves = [Container::start(INNER, 3), Container::start(OTHER, 4)];
            protect(guard, vec![db.endpoint(), thieves[0].endpoint()]);
            let host = UdpSocket::bind("[::]:80").unwrap();

            // Wait until the bridge and the owner's port forward.
            let gateway = (addresses(INNER, 1)[0], 80);
            assert!(delivers(&db.socket, gateway, &host, true));

            let mut forged = Vec::new();
            for thief in &thieves {
                for (own, gateway) in db.addresses().into_iter().zip(addresses(thief.network, 1)) {
                    thief.sh(&format!(
                        "ip addr add {own} dev eth0 nodad
                         ip neigh replace {gateway} lladdr {} dev eth0",
                        mac(1)
                    ));
                    let socket = thief.namespace.run(|| UdpSocket::bind((own, 0)).unwrap());
                    forged.push((socket.unwrap(), (gateway, 80)));
                }
            }
            for (socket, to) in &forged {
                assert!(!delivers(socket, *to, &host, false), "{socket:?}");
            }

            // With the owner silent, only the thief answers the host's ARP and solicitations.
            db.sh("ip link set eth0 arp off; ip -6 addr flush dev eth0");
            sh("ip neigh flush all");
            for address in db.addresses() {
                assert!(!delivers(&host, (address, 80), &thieves[0].socket, false));
            }
            assert!(!sh("ip neigh").contains(&format!("2 dev {GWBRIDGE} lladdr {}", mac(3))));

            let lldp = [
                &[1, 0x80, 0xc2, 0, 0, 0x0e][..],
                &mac(2).octets(),
                &[0x88, 0xcc],
                &[0; 46],
            ];
            let mut inside = Netlink::open(&thieves[0].namespace).unwrap();
            let eth0 = inside.link("eth0").unwrap().unwrap().index;
            let socket = PacketSocket::open(&thieves[0].namespace).unwrap();
            socket.send(eth0, &lldp.concat()).unwrap();
            assert!(sh("bridge fdb").contains(&format!("{} dev veth18-2 ", mac(2))));

            guard.protect(BTreeSet::new()).unwrap();
            for (socket, to) in &forged {
                assert!(delivers(socket, *to, &host, true), "{socket:?}");
            }
        });
    }
}
