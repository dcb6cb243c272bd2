//! A pool of buffers for super-frames.
//!
//! The backlog swings by megabytes within milliseconds. With plain `malloc`, the heap would shrink
//! and grow each time, at the cost of a page fault per 4 KiB.

use std::mem;

use parking_lot::Mutex;
use weave_linux::memory;

/// Capacity of a buffer in bytes: enough for a GRO message, or for a frame and its virtio-net
/// header (tun's `gso_max_size` is 64 KiB).
pub(crate) const BUFFER_SIZE: usize = 64 * 1024 + 256;
/// Number of freed buffers (1 MiB) that justifies trimming the heap.
const RELEASE_THRESHOLD: usize = 16;

/// Spare buffers, shared by all workers.
#[derive(Debug, Default)]
pub(crate) struct BufferPool(Mutex<Spare>);

#[derive(Debug, Default)]
struct Spare {
    /// A stack, so that the next buffer is the most likely to be in the CPU's cache.
    buffers: Vec<Vec<u8>>,
    /// Number of buffers that have not been needed since the last trim.
    unused: usize,
}

impl BufferPool {
    /// Returns the contents of a read buffer, and leaves a buffer for the next read in its place.
    ///
    /// Short contents are copied, so that the result occupies at most twice its length.
    pub(crate) fn take(&self, buffer: &mut Vec<u8>) -> Vec<u8> {
        if buffer.len() < BUFFER_SIZE / 2 {
            return buffer.clone();
        }

        // If there is no spare buffer, allocate one after releasing the lock.
        let spare = self.0.lock().pop();
        let next = spare.unwrap_or_else(|| Vec::with_capacity(BUFFER_SIZE));
        mem::replace(buffer, next)
    }

    /// Keeps a buffer for reuse if it has the full size.
    pub(crate) fn put(&self, buffer: Vec<u8>) {
        if buffer.capacity() >= BUFFER_SIZE {
            self.0.lock().buffers.push(buffer);
        }
    }

    /// Frees the buffers that have not been needed since the last call.
    pub(crate) fn trim(&self) {
        let mut spare = self.0.lock();
        let unused = spare.unused;
        spare.buffers.drain(..unused);
        spare.unused = spare.buffers.len();
        drop(spare);

        if unused >= RELEASE_THRESHOLD {
            memory::release();
        }
    }
}

impl Spare {
    fn pop(&mut self) -> Option<Vec<u8>> {
        let buffer = self.buffers.pop();
        self.unused = self.unused.min(self.buffers.len());
        buffer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_buffers_in_use_survive_trimming() {
        let pool = BufferPool::default();
        (0..10).for_each(|_| pool.put(Vec::with_capacity(BUFFER_SIZE)));
        pool.trim();
        pool.put(pool.take(&mut vec![0; BUFFER_SIZE]));
        pool.trim();
        assert_eq!(pool.0.lock().buffers.len(), 1);
        pool.trim();
        assert_eq!(pool.0.lock().buffers.len(), 0);
    }
}
