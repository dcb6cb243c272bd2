//! Changes the offloads of a network device, like `ethtool --offload`.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use socket2::{Domain, Socket, Type};

/// The command that switches all transmit checksum offloads (linux/ethtool.h).
const ETHTOOL_STXCSUM: u32 = 0x17;
/// The command that switches generic receive offload (linux/ethtool.h).
const ETHTOOL_SGRO: u32 = 0x2c;
/// The commands that read a set of names, read the features and change them (linux/ethtool.h).
const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GFEATURES: u32 = 0x3a;
const ETHTOOL_SFEATURES: u32 = 0x3b;
/// The set of the features' names. Their numbers differ between kernels.
const ETH_SS_FEATURES: u32 = 4;
/// Length of a name in 32-bit words (`ETH_GSTRING_LEN`).
const NAME_WORDS: usize = 8;
/// The transmit feature whose mention makes the kernel refuse a change.
const UNCHANGEABLE: &str = "tx-lockless";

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

/// Switches off all transmit offloads of the device `name` in the calling thread's namespace, except
/// for those in `kept`. They have the names that `ethtool --show-offload` prints.
///
/// # Errors
/// Fails if the device does not exist.
pub(crate) fn restrict_transmit_offloads(name: &str, kept: &[&str]) -> io::Result<()> {
    // `struct ethtool_gfeatures` without room for any features, which returns their number in
    // blocks of 32.
    let mut size = [ETHTOOL_GFEATURES, 0];
    // SAFETY: the kernel writes no more blocks than the request has room for.
    unsafe { ethtool(name, &mut size)? };
    let blocks = size[1] as usize;

    // `struct ethtool_gstrings`. A length of zero asks for all names.
    let mut names = vec![ETHTOOL_GSTRINGS, ETH_SS_FEATURES, 0];
    names.resize(3 + blocks * 32 * NAME_WORDS, 0);
    // SAFETY: there is room for a name for each bit of each block.
    unsafe { ethtool(name, &mut names)? };

    // `struct ethtool_sfeatures`. Each block has a mask, followed by the new values.
    let mut change = vec![ETHTOOL_SFEATURES, size[1]];
    change.resize(2 + 2 * blocks, 0);
    for (bit, words) in names[3..].chunks(NAME_WORDS).enumerate() {
        let bytes = words.iter().flat_map(|word| word.to_ne_bytes());
        let feature = String::from_iter(bytes.take_while(|byte| *byte != 0).map(char::from));
        if feature.starts_with("tx-") && feature != UNCHANGEABLE && !kept.contains(&&*feature) {
            change[2 + bit / 32 * 2] |= 1 << (bit % 32);
        }
    }
    // SAFETY: the request has the number of blocks that it states.
    unsafe { ethtool(name, &mut change) }
}

fn switch(name: &str, command: u32, is_on: bool) -> io::Result<()> {
    // SAFETY: these commands take a `struct ethtool_value`: the command and its argument.
    unsafe { ethtool(name, &mut [command, u32::from(is_on)]) }
}

/// Sends a request to the device `name`, and lets the kernel overwrite it with the response.
///
/// # Safety
/// `data` must be as long as the command in its first word requires.
unsafe fn ethtool(name: &str, data: &mut [u32]) -> io::Result<()> {
    let socket = Socket::new(Domain::UNIX, Type::DGRAM, None)?;

    // SAFETY: `ifreq` is plain data for which all zeroes is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    request.ifr_ifru.ifru_data = data.as_mut_ptr().cast();

    // SAFETY: the call uses the `ifreq` and the data that it points to, which both outlive it.
    let result =
        unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) };
    Errno::result(result)?;
    Ok(())
}
