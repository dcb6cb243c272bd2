//! TCP super-frames of more than 64 KiB (BIG TCP).
//!
//! The kernel splits a frame that exceeds a device's limit into single packets. That is correct but
//! slow, so only a sender whose frames rarely meet such a device should get a higher limit.
//!
//! IPv6 keeps the usual limit, because its large frames need an extension header on some kernels.

use super::kernel_version;

/// Maximum length of a large frame in bytes, including its Ethernet header.
pub const MAX_LEN: usize = 256 * 1024;

/// A device passes the frames that are shorter than this.
pub(crate) const DEVICE_LIMIT: u32 = MAX_LEN as u32 + 1;

/// Returns whether the kernel can use large frames. Linux 6.3 has introduced them, but only since
/// 6.12 does it reliably split them for a device that has the usual limit.
pub fn are_supported() -> bool {
    kernel_version::is_at_least(6, 12)
}
