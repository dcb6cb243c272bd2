//! TAP devices, whose frames carry a virtio-net header for checksum and segmentation offload.
//!
//! Devices are persistent. While the daemon is stopped, a device stays in its bridge without
//! carrier, and the daemon reattaches to it on restart.

#![allow(unsafe_code)]

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::libc;
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use socket2::{Domain, Socket, Type};

use super::netns::NetNs;

/// The TUN/TAP clone device (Documentation/networking/tuntap.rst).
const DEVICE: &str = "/dev/net/tun";
/// Major and minor number of [`DEVICE`] (Documentation/admin-guide/devices.txt).
const DEVICE_NUMBER: (u64, u64) = (10, 200);

/// Number of frames that a device holds for its reader. When it is full, all flows lose frames. The
/// default of 1,000 is less than a flood produces while the reader waits one tick for a CPU.
const QUEUE_LEN: libc::c_int = 4096;

/// Length of the header that precedes every frame (`struct virtio_net_hdr`, linux/virtio_net.h).
pub const VNET_HEADER: usize = 10;

const FLAG_NEEDS_CSUM: u8 = 1;

/// `VIRTIO_NET_HDR_GSO_*`. `GSO_ECN` is a flag that combines with the TCP types.
const GSO_NONE: u8 = 0;
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;
const GSO_UDP_L4: u8 = 5;
const GSO_ECN: u8 = 0x80;

/// The segmentation offload type of a frame (`VIRTIO_NET_HDR_GSO_*`, linux/virtio_net.h).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Gso {
    /// An ordinary frame that needs no segmentation.
    #[default]
    None,
    /// A TCP over IPv4 super-frame.
    Tcp4,
    /// A TCP over IPv6 super-frame.
    Tcp6,
    /// A run of equally sized UDP datagrams. The last one may be shorter.
    Udp,
}

/// A decoded virtio-net header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VnetHeader {
    /// Offset of the transport header if the checksum is partial (covers only the pseudo-header).
    /// Zero if the checksum is complete.
    pub csum_start: u16,
    /// Offset of the checksum field, relative to `csum_start`.
    pub csum_offset: u16,
    /// The segmentation type.
    pub gso: Gso,
    /// Whether the TCP CWR flag is set. Only the first TCP segment may keep it.
    pub ecn: bool,
    /// Payload bytes per TCP segment or UDP datagram.
    pub gso_size: u16,
    /// Total length of the headers before the payload, in bytes.
    pub header_len: u16,
}

impl VnetHeader {
    /// Decodes a header. Returns `None` for a GSO type that we never enable.
    pub fn decode(bytes: &[u8; VNET_HEADER]) -> Option<Self> {
        let [flags, gso_type, ..] = *bytes;
        let word = |at: usize| u16::from_ne_bytes([bytes[at], bytes[at + 1]]);

        let gso = match gso_type & !GSO_ECN {
            GSO_NONE => Gso::None,
            GSO_TCPV4 => Gso::Tcp4,
            GSO_TCPV6 => Gso::Tcp6,
            GSO_UDP_L4 => Gso::Udp,
            _ => return None,
        };

        // The checksum's position is undefined unless the checksum is partial.
        let is_partial = flags & FLAG_NEEDS_CSUM != 0;
        Some(Self {
            csum_start: if is_partial { word(6) } else { 0 },
            csum_offset: if is_partial { word(8) } else { 0 },
            gso,
            ecn: gso_type & GSO_ECN != 0,
            gso_size: word(4),
            header_len: word(2),
        })
    }

    /// Encodes the header in the kernel's format.
    pub fn encode(&self) -> [u8; VNET_HEADER] {
        let mut bytes = [0; VNET_HEADER];
        if self.csum_start != 0 {
            bytes[0] = FLAG_NEEDS_CSUM;
            bytes[6..8].copy_from_slice(&self.csum_start.to_ne_bytes());
            bytes[8..10].copy_from_slice(&self.csum_offset.to_ne_bytes());
        }

        // The remaining fields apply only to super-frames.
        bytes[1] = match self.gso {
            Gso::None => return bytes,
            Gso::Tcp4 => GSO_TCPV4,
            Gso::Tcp6 => GSO_TCPV6,
            Gso::Udp => GSO_UDP_L4,
        };
        if self.ecn {
            bytes[1] |= GSO_ECN;
        }
        bytes[2..4].copy_from_slice(&self.header_len.to_ne_bytes());
        bytes[4..6].copy_from_slice(&self.gso_size.to_ne_bytes());
        bytes
    }
}

/// The offloads that are enabled on a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TapOffloads {
    /// Frames may have partial checksums.
    pub checksum: bool,
    /// Frames may be TCP super-frames (TSO).
    pub tcp: bool,
    /// Frames in both directions may be UDP super-frames (USO, since Linux 6.2).
    pub udp: bool,
}

/// An open TAP device. It can be used from any thread, regardless of its network namespace.
#[derive(Debug)]
pub struct Tap {
    file: File,
    name: String,
    offloads: TapOffloads,
}

impl Tap {
    /// Opens a device in non-blocking mode, creating it in `namespace` if necessary.
    ///
    /// # Errors
    /// Fails if the kernel lacks TAP support, permission is denied, or the device is already open.
    pub fn open(name: &str, namespace: &NetNs) -> io::Result<Self> {
        // The device is created in the namespace of the thread that opens the file.
        let opened = namespace.run(|| Self::open_here(name))?;
        opened.map_err(|error| io::Error::other(format!("TAP device {name}: {error}")))
    }

    fn open_here(name: &str) -> io::Result<Self> {
        let file = open_clone_device()?;
        attach(&file, name)?;
        set_queue_len(name)?;
        let offloads = probe_offloads(&file)?;

        // SAFETY: TUNSETPERSIST takes an integer, no pointer.
        check(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETPERSIST, 1) })?;
        Ok(Self {
            file,
            name: name.to_owned(),
            offloads,
        })
    }

    /// Returns the device name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the file descriptor, which identifies the device for as long as it is open.
    pub fn descriptor(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    /// Returns the enabled offloads.
    pub fn offloads(&self) -> TapOffloads {
        self.offloads
    }

    /// Returns whether the device still exists. A privileged process can delete it while the file
    /// remains open.
    pub fn is_attached(&self) -> bool {
        let mut request = empty_request();
        // SAFETY: TUNGETIFF writes one `ifreq`, which outlives the call.
        let got = unsafe { libc::ioctl(self.file.as_raw_fd(), libc::TUNGETIFF, &raw mut request) };
        check(got).is_ok()
    }

    /// Replaces the contents of `buffer` with one frame, preceded by its virtio-net header. A frame
    /// that exceeds the buffer's capacity is truncated.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no frame is queued. After any other error, either one frame was
    /// dropped or the device is no longer [attached](Self::is_attached).
    pub fn read(&self, buffer: &mut Vec<u8>) -> io::Result<()> {
        buffer.clear();
        let capacity = buffer.capacity();

        // SAFETY: the kernel writes at most `capacity` bytes to the vector's allocation.
        let len = unsafe { libc::read(self.descriptor(), buffer.as_mut_ptr().cast(), capacity) };
        let len = usize::try_from(len).map_err(|_| io::Error::last_os_error())?;

        // SAFETY: the kernel has initialised this many bytes.
        unsafe { buffer.set_len(len.min(capacity)) };
        Ok(())
    }

    /// Writes one frame from several buffers. The first must start with the virtio-net header.
    ///
    /// # Errors
    /// Returns the OS error, such as `EIO` while the device is down. The frame is dropped.
    pub fn write(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        (&self.file).write_vectored(pieces)
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Checks that TAP devices can be created.
///
/// # Errors
/// Fails if the kernel lacks TAP support or permission is denied.
pub fn check_support() -> io::Result<()> {
    open_clone_device().map(drop)
}

fn open_clone_device() -> io::Result<File> {
    open_device(Path::new(DEVICE)).map_err(|error| {
        // The device cgroup is the only check that fails with this error.
        let remedy = if error.raw_os_error() == Some(libc::EPERM) {
            "the container runtime denies it, as crun and runc 1.2.0 to 1.2.3 do; install runc \
             1.2.4 or later, make it Docker's default runtime, and restart Docker"
        } else {
            "load the tun module"
        };
        io::Error::other(format!("cannot open {DEVICE}: {error}; {remedy}"))
    })
}

/// Opens the clone device, creating the device node if it is missing.
fn open_device(path: &Path) -> io::Result<File> {
    ensure_device_file(path)?;
    OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC)
        .open(path)
}

fn ensure_device_file(path: &Path) -> io::Result<()> {
    if path.exists() {
        return Ok(());
    }
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }

    let (major, minor) = DEVICE_NUMBER;
    let mode = Mode::S_IRUSR | Mode::S_IWUSR;
    match mknod(path, SFlag::S_IFCHR, mode, makedev(major, minor)) {
        Ok(()) | Err(nix::Error::EEXIST) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Binds the open clone device to the TAP device `name`, which the kernel creates if necessary.
fn attach(file: &File, name: &str) -> io::Result<()> {
    let mut request = request_for(name);

    #[expect(clippy::cast_possible_truncation, reason = "16-bit flags")]
    let flags = (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    request.ifr_ifru.ifru_flags = flags;

    // SAFETY: TUNSETIFF reads and writes one `ifreq`, which outlives the call.
    check(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })
}

fn set_queue_len(name: &str) -> io::Result<()> {
    // Any socket in the device's namespace will do. `ifr_qlen` is an alias of the field used here.
    let socket = Socket::new(Domain::UNIX, Type::DGRAM, None)?;
    let mut request = request_for(name);
    request.ifr_ifru.ifru_metric = QUEUE_LEN;

    // SAFETY: SIOCSIFTXQLEN reads one `ifreq`, which outlives the call.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFTXQLEN, &raw mut request) })
}

pub(crate) fn request_for(name: &str) -> libc::ifreq {
    let mut request = empty_request();
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    request
}

fn empty_request() -> libc::ifreq {
    // SAFETY: `ifreq` is plain data for which all zeroes is a valid value.
    unsafe { std::mem::zeroed() }
}

/// Enables as many offloads as the kernel supports.
fn probe_offloads(file: &File) -> io::Result<TapOffloads> {
    let checksum = libc::TUN_F_CSUM;
    let tcp = checksum | libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_TSO_ECN;
    let udp = tcp | libc::TUN_F_USO4 | libc::TUN_F_USO6;

    // The kernel rejects the whole request with `EINVAL` if it does not know one of the flags.
    for flags in [udp, tcp, checksum, 0] {
        // SAFETY: TUNSETOFFLOAD takes an integer, no pointer.
        let set = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, flags) };
        match check(set) {
            Ok(()) => {
                return Ok(TapOffloads {
                    checksum: flags & checksum == checksum,
                    tcp: flags & tcp == tcp,
                    udp: flags & udp == udp,
                });
            }
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(TapOffloads::default())
}

pub(crate) fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn headers_round_trip(
            csum_start in 1u16.., csum_offset: u16, kind in 1u8..4, ecn: bool,
            gso_size: u16, header_len: u16,
        ) {
            let gso = [Gso::None, Gso::Tcp4, Gso::Tcp6, Gso::Udp][usize::from(kind)];
            let header = VnetHeader { csum_start, csum_offset, gso, ecn, gso_size, header_len };
            prop_assert_eq!(VnetHeader::decode(&header.encode()), Some(header));
        }

        #[test]
        fn decoding_does_not_panic(bytes: [u8; VNET_HEADER]) {
            let _ = VnetHeader::decode(&bytes);
        }
    }
}
