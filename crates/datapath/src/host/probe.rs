//! The dedicated VXLAN devices and packet sockets that carry VXLAN probes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::socket::{MsgFlags, recv};
use parking_lot::Mutex;
use tracing::debug;
use weave_common::types::PeerId;
use weave_linux::fdb::{FdbChange, FdbEntry};
use weave_linux::ip_version::IpVersion;
use weave_linux::link::VxlanSpec;
use weave_linux::netns::NetNs;
use weave_linux::packet::PacketSocket;

use super::devices::Devices;
use super::{probe_frame, step};
use crate::DatapathError;
use crate::probe_io::{MAX_PROBE_SIZE, Message, PROBE_VNI, ProbeIo};

/// Name of the probe device for each version of IP.
const DEVICE_NAMES: [(IpVersion, &str); 2] =
    [(IpVersion::V4, "vx-probe"), (IpVersion::V6, "vy-probe")];

/// Receive buffer size in bytes. Both frames of an offloaded probe may arrive as one frame.
const BUFFER_SIZE: usize = 2 * MAX_PROBE_SIZE as usize + 256;

/// The peers being probed and the devices used to reach them.
#[derive(Debug, Clone, Default)]
pub(super) struct ProbeTargets {
    /// Interface indexes of the probe devices. `None` before the first update, when devices from a
    /// previous daemon instance may still exist.
    devices: Option<BTreeMap<IpVersion, u32>>,
    peers: BTreeMap<PeerId, IpAddr>,
    /// Whether every peer is known to have an FDB entry.
    is_complete: bool,
}

/// Sends and receives probes through packet sockets on the probe devices.
#[derive(Debug)]
pub struct ProbeSockets {
    me: PeerId,
    namespace: NetNs,
    /// Sockets keyed by interface index.
    sockets: BTreeMap<u32, PacketSocket>,
    probed: Arc<Mutex<ProbeTargets>>,
    buffer: Vec<u8>,
    wake: Arc<EventFd>,
}

impl ProbeSockets {
    pub(super) fn new(
        me: PeerId,
        namespace: NetNs,
        probed: Arc<Mutex<ProbeTargets>>,
    ) -> nix::Result<Self> {
        let wake = EventFd::from_flags(EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_CLOEXEC)?;
        Ok(Self {
            me,
            namespace,
            sockets: BTreeMap::new(),
            probed,
            buffer: vec![0; BUFFER_SIZE],
            wake: Arc::new(wake),
        })
    }

    /// Returns the interface index of the device used to probe `peer`.
    fn device_to(&self, peer: PeerId) -> io::Result<u32> {
        let probed = self.probed.lock();
        let version = probed.peers.get(&peer).copied().map(IpVersion::of);
        let device = version.and_then(|version| probed.devices.as_ref()?.get(&version).copied());
        device.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    /// Returns the socket on a probe device, opening it on first use.
    fn socket(&mut self, device: u32) -> io::Result<&PacketSocket> {
        match self.sockets.entry(device) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => {
                let socket = PacketSocket::open_with_offloads(&self.namespace, device)?;
                Ok(entry.insert(socket))
            }
        }
    }

    /// Opens and closes sockets so that there is one on each current probe device.
    fn sync_sockets(&mut self) {
        let devices: Vec<u32> = match &self.probed.lock().devices {
            Some(devices) => devices.values().copied().collect(),
            None => Vec::new(),
        };

        self.sockets.retain(|device, _| devices.contains(device));
        for device in devices {
            // Fails if the device is being removed.
            let _ = self.socket(device);
        }
    }

    /// Waits for a socket to become readable. Returns `None` after the timeout or a wakeup.
    fn wait_readable(&self, timeout: Duration) -> io::Result<Option<RawFd>> {
        let sockets = self.sockets.values().map(AsFd::as_fd);
        let mut fds: Vec<_> = sockets
            .chain([self.wake.as_fd()])
            .map(|fd| PollFd::new(fd, PollFlags::POLLIN))
            .collect();

        // Round up, or the caller would spin during the last millisecond.
        let millis = u16::try_from(timeout.as_millis() + 1).unwrap_or(u16::MAX);
        poll(&mut fds, millis)?;

        for (socket, fd) in self.sockets.values().zip(&fds) {
            if fd.any() == Some(true) {
                return Ok(Some(socket.as_fd().as_raw_fd()));
            }
        }

        // The read fails if `poll` timed out without a wakeup, which is fine.
        let _ = self.wake.read();
        Ok(None)
    }
}

impl ProbeIo for ProbeSockets {
    fn send(&mut self, to: PeerId, probe: &Message, size: u16, offloads: bool) -> io::Result<()> {
        let device = self.device_to(to)?;
        let frame = probe_frame::encode(to, self.me, probe, size, offloads);

        let sent = self.socket(device)?.send(device, &frame);
        sent.map_err(|error| match error.raw_os_error() {
            Some(libc::EINVAL | libc::EOPNOTSUPP) => io::ErrorKind::Unsupported.into(),
            _ => error,
        })
    }

    fn receive(&mut self, timeout: Duration) -> io::Result<(Message, PeerId)> {
        self.sync_sockets();
        let Some(socket) = self.wait_readable(timeout)? else {
            return Err(io::ErrorKind::WouldBlock.into());
        };

        let length = recv(socket, &mut self.buffer, MsgFlags::MSG_DONTWAIT)?;
        let probe = probe_frame::decode(&self.buffer[..length]);
        probe.ok_or_else(|| io::ErrorKind::WouldBlock.into())
    }

    fn waker(&self) -> Box<dyn Fn() + Send + Sync> {
        let wake = Arc::clone(&self.wake);
        Box::new(move || {
            // Fails only if 2^64 wakeups are pending.
            let _ = wake.write(1);
        })
    }
}

impl Devices {
    /// Reconciles the probe devices and their FDB entries with `peers`.
    pub(super) fn set_probed(
        &mut self,
        probed: &Mutex<ProbeTargets>,
        peers: BTreeMap<PeerId, IpAddr>,
    ) -> Result<(), DatapathError> {
        // Work on a copy, so that the prober does not wait for the kernel. The targets count as
        // incomplete until this call has succeeded.
        let previous = {
            let mut probed = probed.lock();
            let previous = probed.clone();
            probed.is_complete = false;
            previous
        };

        let devices = self.ensure_probe_devices(previous.devices.as_ref(), &peers)?;
        let result = self.fdb.change(&fdb_changes(&previous, &peers, &devices));

        // The devices exist even if their entries could not be written.
        let mut probed = probed.lock();
        probed.devices = Some(devices);
        result.map_err(step(|| "set up VXLAN probes".to_owned()))?;

        probed.peers = peers;
        probed.is_complete = true;
        Ok(())
    }

    /// Keeps a probe device for each version of IP among `peers`, and returns their indexes.
    fn ensure_probe_devices(
        &mut self,
        known: Option<&BTreeMap<IpVersion, u32>>,
        peers: &BTreeMap<PeerId, IpAddr>,
    ) -> Result<BTreeMap<IpVersion, u32>, DatapathError> {
        let mut devices = known.cloned().unwrap_or_default();
        for (version, name) in DEVICE_NAMES {
            let is_wanted = peers.values().any(|address| version.has(*address));
            let exists = devices.contains_key(&version);
            // Before the first update, the previous daemon's device may still be there.
            let may_exist = exists || known.is_none();

            if is_wanted && !exists {
                devices.insert(version, self.create_probe_device(name, version)?);
            } else if !is_wanted && may_exist {
                debug!(name, "no peer needs this probe device");
                self.remove_probe_device(name)?;
                devices.remove(&version);
            }
        }
        Ok(devices)
    }

    fn create_probe_device(
        &mut self,
        name: &str,
        version: IpVersion,
    ) -> Result<u32, DatapathError> {
        let spec = VxlanSpec {
            vni: PROBE_VNI,
            port: self.vxlan_port,
        };
        let link = self.create_vxlan(name, &spec, version)?;

        // Bringing the device up binds its UDP port, which may be in use.
        self.in_weave
            .set_link_up(name, "weave probes")
            .map_err(|error| self.vxlan_failed(name, &error))?;
        Ok(link.index)
    }

    fn remove_probe_device(&mut self, name: &str) -> Result<(), DatapathError> {
        self.in_weave
            .delete_link(name)
            .map_err(step(|| format!("remove {name}")))
    }
}

/// Returns the changes after which the probe devices have an FDB entry for each of `peers`.
fn fdb_changes(
    previous: &ProbeTargets,
    peers: &BTreeMap<PeerId, IpAddr>,
    devices: &BTreeMap<IpVersion, u32>,
) -> Vec<FdbChange> {
    // A device that has been removed took its entries with it.
    let entry = |peer: &PeerId, address: &IpAddr| {
        Some(FdbEntry::Vxlan {
            mac: probe_frame::mac_of(*peer),
            device: *devices.get(&IpVersion::of(*address))?,
            host: *address,
        })
    };
    let mut changes = Vec::new();

    // A new address of the same version is on the same device, and replaces the old entry.
    for (peer, old) in &previous.peers {
        let is_replaced = peers
            .get(peer)
            .is_some_and(|new| IpVersion::of(*old).has(*new));
        if !is_replaced && let Some(entry) = entry(peer, old) {
            changes.push(FdbChange::Remove(entry));
        }
    }

    // After a failure the kernel's entries are unknown, so set all of them again.
    for (peer, address) in peers {
        let is_installed = previous.is_complete && previous.peers.get(peer) == Some(address);
        if !is_installed && let Some(entry) = entry(peer, address) {
            changes.push(FdbChange::Set(entry));
        }
    }
    changes
}
