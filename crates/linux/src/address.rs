//! Configures a device's namespace, name, addresses and routes.

use std::net::IpAddr;
use std::os::fd::AsRawFd;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use nix::errno::Errno;
use weave_common::types::Mac;

use super::link::Link;
use super::netlink::{Message, Netlink, NetlinkError, Result};
use super::netns::NetNs;

impl Netlink {
    /// Moves a device to another namespace and renames it.
    ///
    /// # Errors
    /// Returns `ENODEV` if the device does not exist, or `EEXIST` if the new name is in use.
    pub fn move_link(&mut self, name: &str, to: &NetNs, new_name: &str) -> Result<()> {
        let link = self.existing_link(name)?;

        let mut message = LinkMessage::default();
        message.header.index = link.index;
        message.attributes = vec![
            LinkAttribute::NetNsFd(to.as_raw_fd()),
            LinkAttribute::IfName(new_name.to_owned()),
        ];
        self.request((Message::SetLink(message), 0)).map(drop)
    }

    /// Sets the MAC address of the device with this index.
    ///
    /// # Errors
    /// Returns `ENODEV` if the device does not exist.
    pub fn set_mac(&mut self, index: u32, mac: Mac) -> Result<()> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.attributes = vec![LinkAttribute::Address(mac.octets().into())];
        self.request((Message::SetLink(message), 0)).map(drop)
    }

    /// Assigns an address, brings the device up, and adds on-link routes.
    ///
    /// This is idempotent. Returns whether anything had to be changed.
    ///
    /// # Errors
    /// Returns `ENODEV` if the device does not exist.
    pub fn bring_up(&mut self, name: &str, address: IpNet, routes: &[IpNet]) -> Result<bool> {
        let link = self.existing_link(name)?;

        let address = Message::NewAddress(address_message(link.index, address));
        let mut was_missing = self.add_missing(address)?;

        if !link.up {
            let mut up = LinkMessage::default();
            up.header.index = link.index;
            up.header.flags = LinkFlags::Up;
            up.header.change_mask = LinkFlags::Up;
            self.request((Message::SetLink(up), 0))?;
            was_missing = true;
        }

        for route in routes {
            // The route may already exist through another device.
            let route = Message::NewRoute(route_message(link.index, *route));
            was_missing |= self.add_missing(route)?;
        }
        Ok(was_missing)
    }

    /// Replaces the link-scope route to an IPv4 subnet on a device with one of global scope.
    /// Packets take the same path, but no other route can have its next hop in the subnet.
    ///
    /// # Errors
    /// Returns `ENODEV` if the device does not exist.
    pub fn widen_route_scope(&mut self, name: &str, subnet: IpNet) -> Result<()> {
        let mut narrow = route_message(self.existing_link(name)?.index, subnet);
        let mut wide = narrow.clone();
        wide.header.scope = RouteScope::Universe;
        if let Err(error) = self.request((Message::NewRoute(wide), NLM_F_CREATE | NLM_F_APPEND))
            && !error.is(Errno::EEXIST)
        {
            return Err(error);
        }

        // This matches the kernel's route as well as ours.
        narrow.header.protocol = RouteProtocol::Unspec;
        match self.request((Message::DelRoute(narrow), 0)) {
            Err(error) if error.is(Errno::ESRCH) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Removes an address from the device with this index, if it has it.
    ///
    /// # Errors
    /// Returns `ENODEV` if the device does not exist.
    pub fn remove_address(&mut self, index: u32, address: IpNet) -> Result<()> {
        match self.request((Message::DelAddress(address_message(index, address)), 0)) {
            Err(error) if error.is(Errno::EADDRNOTAVAIL) => Ok(()),
            result => result.map(drop),
        }
    }

    fn existing_link(&mut self, name: &str) -> Result<Link> {
        let missing = || NetlinkError::Refused {
            errno: Errno::ENODEV,
            message: name.to_owned(),
        };
        self.link(name)?.ok_or_else(missing)
    }

    /// Creates an object unless it exists, and returns whether it was created.
    fn add_missing(&mut self, message: Message) -> Result<bool> {
        match self.request((message, NLM_F_CREATE | NLM_F_EXCL)) {
            Ok(_) => Ok(true),
            Err(error) if error.is(Errno::EEXIST) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

fn address_message(index: u32, address: IpNet) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.index = index;
    message.header.prefix_len = address.prefix_len();
    message.header.family = family(address.addr());

    // Skip duplicate address detection, since IPAM guarantees uniqueness. DAD would take a second,
    // mistake our own announcement of the address for a conflict, and leave the address unusable.
    message.header.flags = AddressHeaderFlags::Nodad;
    message.attributes = vec![
        AddressAttribute::Local(address.addr()),
        AddressAttribute::Address(address.addr()),
    ];

    // A /31 has no broadcast address (RFC 3021), and neither has a /32.
    if let IpNet::V4(net) = address
        && net.prefix_len() < 31
    {
        let broadcast = AddressAttribute::Broadcast(net.broadcast());
        message.attributes.push(broadcast);
    }
    message
}

fn route_message(index: u32, destination: IpNet) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family(destination.addr());
    message.header.destination_prefix_length = destination.prefix_len();
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    message.header.protocol = RouteProtocol::Static;
    message.header.scope = RouteScope::Link;
    message.header.kind = RouteType::Unicast;
    message.attributes = vec![
        RouteAttribute::Destination(destination.addr().into()),
        RouteAttribute::Oif(index),
    ];
    message
}

pub(super) fn family(address: IpAddr) -> AddressFamily {
    match address {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use netlink_packet_route::link::InfoKind;

    use super::*;

    fn ip(namespace: &NetNs, arguments: &str) -> String {
        let words = arguments.split(' ');
        let run = || Command::new("ip").args(words).output();
        let output = namespace.run(run).unwrap().unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    #[ignore = "needs root"]
    fn a_device_is_moved_renamed_and_has_its_address_and_routes() {
        let [host, container] = [(); 2].map(|()| NetNs::anonymous().unwrap());
        let mut in_host = Netlink::open(&host).unwrap();
        in_host.probe(InfoKind::Veth).unwrap();
        ip(&host, "link add vw1 type veth peer name vp1");
        ip(&host, "link set vp1 up");
        in_host.move_link("vw1", &container, "ethwe").unwrap();
        assert!(in_host.link("vw1").unwrap().is_none());
        let again = in_host.move_link("vw1", &container, "ethwe").unwrap_err();
        assert!(again.is(Errno::ENODEV), "{again}");

        let mut inside = Netlink::open(&container).unwrap();
        let address = "10.9.1.2/16".parse().unwrap();
        let route = "224.0.0.0/4".parse().unwrap();
        for was_missing in [true, false] {
            let brought_up = inside.bring_up("ethwe", address, &[route]);
            assert_eq!(brought_up.unwrap(), was_missing);
        }
        let shown = ip(&container, "-4 addr show ethwe");
        assert!(
            shown.contains("inet 10.9.1.2/16 brd 10.9.255.255"),
            "{shown}"
        );
        let shown = ip(&container, "route");
        assert!(shown.contains("224.0.0.0/4 dev ethwe"), "{shown}");
        assert!(shown.contains("10.9.0.0/16 dev ethwe"), "{shown}");

        // Without duplicate address detection, the address is usable immediately.
        let second = "fd00:9::2/64".parse().unwrap();
        inside.bring_up("ethwe", second, &[]).unwrap();
        let shown = ip(&container, "-6 addr show ethwe");
        let line = shown.lines().find(|line| line.contains("fd00:9::2/64"));
        assert!(line.is_some_and(|l| !l.contains("tentative")), "{shown}");

        // External changes are detected and repaired. The connected route satisfies the requested
        // one.
        let routes = [address.trunc()];
        assert!(!inside.bring_up("ethwe", address, &routes).unwrap());
        for taken in [
            "addr flush dev ethwe",
            "link set ethwe down",
            "route flush dev ethwe",
        ] {
            ip(&container, taken);
            assert!(
                inside.bring_up("ethwe", address, &routes).unwrap(),
                "{taken}"
            );
            assert!(
                !inside.bring_up("ethwe", address, &routes).unwrap(),
                "{taken}"
            );
            let shown = ip(&container, "route");
            assert!(shown.contains("10.9.0.0/16 dev ethwe"), "{taken}: {shown}");
        }
    }
}
