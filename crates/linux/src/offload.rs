//! Changes the offloads of a network device, like `ethtool --offload`.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::AsRawFd;

use socket2::{Domain, Socket, Type};

use super::tap::{check, request_for};

/// The command that switches all transmit checksum offloads (linux/ethtool.h).
const ETHTOOL_STXCSUM: u32 = 0x17;
/// The command that switches generic receive offload (linux/ethtool.h).
const ETHTOOL_SGRO: u32 = 0x2c;

/// Makes the kernel compute checksums, and thus also segment packets, before the device `name` in
/// the calling thread's namespace transmits them. The setting moves with the device.
///
/// # Errors
/// Fails if the device does not exist, or has no such setting.
pub fn disable_transmit_checksums(name: &str) -> io::Result<()> {
    switch(name, ETHTOOL_STXCSUM, false)
}

/// Makes the device `name` in the calling thread's namespace merge the TCP segments that it
/// receives (GRO). A veth device ignores this before Linux 5.13.
///
/// # Errors
/// Fails if the device does not exist.
pub fn enable_receive_offload(name: &str) -> io::Result<()> {
    switch(name, ETHTOOL_SGRO, true)
}

fn switch(name: &str, command: u32, is_on: bool) -> io::Result<()> {
    let socket = Socket::new(Domain::UNIX, Type::DGRAM, None)?;

    // `struct ethtool_value`: the command and its argument.
    let mut value = [command, u32::from(is_on)];
    let mut request = request_for(name);
    request.ifr_ifru.ifru_data = value.as_mut_ptr().cast();

    // SAFETY: The commands of this module use one `ifreq` and the `ethtool_value` that it points
    // to, which both outlive the call.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) })
}
