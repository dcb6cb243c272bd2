//! This host's ends of the VXLAN devices that probes go through.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::time::Duration;

use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::socket::{MsgFlags, recv};

use super::devices::Devices;
use super::{probe_frame, step};
use crate::datapath::DatapathError;
use crate::datapath::vxlan_probe::{LARGEST, Message, PROBE_VNI, Wire};
use crate::linux::fdb::{FdbChange, FdbEntry};
use crate::linux::link::{Family, VxlanSpec};
use crate::linux::netns::NetNs;
use crate::linux::packet::PacketSocket;
use crate::lock::Mutex;
use crate::types::PeerId;

/// The names of the devices that send probes.
const NAMES: [(Family, &str); 2] = [(Family::Ipv4, "vx-probe"), (Family::Ipv6, "vy-probe")];

/// Bytes of the largest frame that may come: a probe that was cut in two may arrive in one piece.
const BUFFER: usize = 2 * LARGEST as usize + 256;

/// The hosts that are probed, and the devices that probe them.
#[derive(Debug, Default)]
pub(super) struct Probed {
    /// The devices that send probes; `None` until they are set for the first time, because an earlier start of the
    /// daemon may have left some.
    devices: Option<BTreeMap<Family, u32>>,
    peers: BTreeMap<PeerId, IpAddr>,
    /// Whether the devices have an entry for each of these peers.
    is_complete: bool,
}

/// The way of probes through the devices.
#[derive(Debug)]
pub struct ProbeWire {
    me: PeerId,
    namespace: NetNs,
    /// The sockets by device.
    sockets: BTreeMap<u32, PacketSocket>,
    probed: Arc<Mutex<Probed>>,
    buffer: Vec<u8>,
    wake: Arc<EventFd>,
}

impl ProbeWire {
    pub(super) fn new(
        me: PeerId,
        namespace: NetNs,
        probed: Arc<Mutex<Probed>>,
    ) -> nix::Result<Self> {
        let wake = EventFd::from_flags(EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_CLOEXEC)?;
        Ok(Self {
            me,
            namespace,
            sockets: BTreeMap::new(),
            probed,
            buffer: vec![0; BUFFER],
            wake: Arc::new(wake),
        })
    }

    /// The device by which a peer is probed.
    fn device_to(&self, peer: PeerId) -> io::Result<u32> {
        let probed = self.probed.lock();
        let family = probed.peers.get(&peer).map(family_of);
        let device = family.and_then(|family| probed.devices.as_ref()?.get(&family).copied());
        device.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    fn socket(&mut self, device: u32) -> io::Result<&PacketSocket> {
        Ok(match self.sockets.entry(device) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(PacketSocket::open_with_offloads(&self.namespace, device)?)
            }
        })
    }
}

impl Wire for ProbeWire {
    fn send(&mut self, to: PeerId, probe: &Message, size: u16, offloads: bool) -> io::Result<()> {
        let device = self.device_to(to)?;
        let frame = probe_frame::encode(to, self.me, probe, size, offloads);
        let sent = self.socket(device)?.send(device, &frame);
        sent.map_err(|error| match error.raw_os_error() {
            Some(libc::EINVAL | libc::EOPNOTSUPP) => io::ErrorKind::Unsupported.into(),
            _ => error,
        })
    }

    fn receive(&mut self, time_limit: Duration) -> io::Result<(Message, PeerId)> {
        let devices: Vec<u32> = {
            let probed = self.probed.lock();
            let devices = probed.devices.iter().flat_map(BTreeMap::values);
            devices.copied().collect()
        };
        self.sockets.retain(|device, _| devices.contains(device));
        for device in devices {
            // One that is just being removed has none.
            let _ = self.socket(device);
        }
        let sockets = self.sockets.values().map(AsFd::as_fd);
        let mut ready: Vec<_> = sockets
            .chain([self.wake.as_fd()])
            .map(|fd| PollFd::new(fd, PollFlags::POLLIN))
            .collect();
        let time_limit = u16::try_from(time_limit.as_millis() + 1).unwrap_or(u16::MAX);
        poll(&mut ready, time_limit)?;
        let came = ready.iter().position(|fd| fd.any() == Some(true));
        let Some(socket) = came.and_then(|at| self.sockets.values().nth(at)) else {
            // It fails where the time is over and nobody has woken the thread.
            let _ = self.wake.read();
            return Err(io::ErrorKind::WouldBlock.into());
        };
        let socket = socket.as_fd().as_raw_fd();
        let length = recv(socket, &mut self.buffer, MsgFlags::MSG_DONTWAIT)?;
        let probe = probe_frame::decode(&self.buffer[..length]);
        probe.ok_or_else(|| io::ErrorKind::WouldBlock.into())
    }

    fn waker(&self) -> Box<dyn Fn() + Send + Sync> {
        let wake = Arc::clone(&self.wake);
        Box::new(move || {
            // It fails only after 2^64 times that the thread has not noticed.
            let _ = wake.write(1);
        })
    }
}

impl Devices {
    /// Makes what leads to exactly these peers.
    pub(super) fn set_probed(
        &mut self,
        probed: &Mutex<Probed>,
        peers: BTreeMap<PeerId, IpAddr>,
    ) -> Result<(), DatapathError> {
        let (known, before, was_complete) = {
            let mut probed = probed.lock();
            let was_complete = std::mem::take(&mut probed.is_complete);
            (probed.devices.clone(), probed.peers.clone(), was_complete)
        };
        let mut devices = known.unwrap_or_default();
        for (family, name) in NAMES {
            let wanted = peers.values().any(|address| family_of(address) == family);
            let known = devices.contains_key(&family);
            if wanted && !known {
                devices.insert(family, self.make_probe_device(name, family)?);
            } else if !wanted && (known || probed.lock().devices.is_none()) {
                self.remove_probe_device(name)?;
                devices.remove(&family);
            }
        }
        let entry = |(peer, address): (&PeerId, &IpAddr)| {
            Some(FdbEntry::Vxlan {
                mac: probe_frame::mac_of(*peer),
                device: *devices.get(&family_of(address))?,
                host: *address,
            })
        };
        let gone = before.iter().filter(|(peer, address)| {
            let now = peers.get(*peer);
            now.is_none_or(|now| family_of(now) != family_of(address))
        });
        let removed = gone.filter_map(entry).map(FdbChange::Remove);
        // After a failure it is not known which entries the kernel has.
        let is_new = |(peer, address): &(&PeerId, &IpAddr)| {
            !was_complete || before.get(*peer) != Some(*address)
        };
        let added = peers
            .iter()
            .filter(is_new)
            .filter_map(entry)
            .map(FdbChange::Set);
        let changes: Vec<_> = removed.chain(added).collect();
        let changed = self.fdb.change(&changes);
        let mut probed = probed.lock();
        probed.devices = Some(devices);
        changed.map_err(step(|| "set up probes through VXLAN".to_owned()))?;
        probed.peers = peers;
        probed.is_complete = true;
        Ok(())
    }

    fn make_probe_device(&mut self, name: &str, family: Family) -> Result<u32, DatapathError> {
        let spec = VxlanSpec {
            vni: PROBE_VNI,
            port: self.vxlan_port,
        };
        let link = self.make_vxlan(name, &spec, family)?;
        // Switched on, it takes its UDP port.
        let on = self.in_weave.set_link_up(name, "weave probes");
        on.map_err(|error| self.vxlan_failed(name, &error))?;
        Ok(link.index)
    }

    fn remove_probe_device(&mut self, name: &str) -> Result<(), DatapathError> {
        let removed = self.in_weave.delete_link(name);
        removed.map_err(step(|| format!("remove {name}")))
    }
}

fn family_of(address: &IpAddr) -> Family {
    match address {
        IpAddr::V4(_) => Family::Ipv4,
        IpAddr::V6(_) => Family::Ipv6,
    }
}
