//! A pool of buffers for super-frames.
//!
//! The backlog swings by megabytes within milliseconds. With plain `malloc`, the heap would shrink
//! and grow each time, at the cost of a page fault per 4 KiB.

use std::mem;

use parking_lot::Mutex;
use weave_linux::{large_frames, memory};

/// Capacity of a buffer in bytes: enough for a GRO message, or for an ordinary super-frame and its
/// virtio-net header.
pub(crate) const BUFFER_SIZE: usize = 64 * 1024 + 256;
/// The same for a large frame.
pub(crate) const LARGE_BUFFER_SIZE: usize = large_frames::MAX_LEN + 256;
/// Number of freed bytes that justifies trimming the heap.
const RELEASE_THRESHOLD: usize = 1 << 20;

/// Spare buffers, shared by all workers.
#[derive(Debug, Default)]
pub(crate) struct BufferPool {
    ordinary: Mutex<Spare<BUFFER_SIZE>>,
    large: Mutex<Spare<LARGE_BUFFER_SIZE>>,
}

#[derive(Debug, Default)]
struct Spare<const SIZE: usize> {
    /// A stack, so that the next buffer is the most likely to be in the CPU's cache.
    buffers: Vec<Vec<u8>>,
    /// Number of buffers that have not been needed since the last trim.
    unused: usize,
}

impl BufferPool {
    /// Returns the contents of a read buffer, and leaves a buffer for the next read in its place.
    ///
    /// Short contents are copied, so that the result occupies at most four times its length.
    pub(crate) fn take(&self, buffer: &mut Vec<u8>) -> Vec<u8> {
        if buffer.len() < BUFFER_SIZE / 2 {
            return buffer.clone();
        }
        if buffer.len() > BUFFER_SIZE {
            return mem::replace(buffer, get(&self.large));
        }

        let mut spare = get(&self.ordinary);
        if buffer.capacity() < LARGE_BUFFER_SIZE {
            return mem::replace(buffer, spare);
        }
        spare.clone_from(buffer);
        spare
    }

    /// Keeps a buffer for reuse if it has one of the full sizes.
    pub(crate) fn put(&self, buffer: Vec<u8>) {
        match buffer.capacity() {
            BUFFER_SIZE => self.ordinary.lock().buffers.push(buffer),
            LARGE_BUFFER_SIZE => self.large.lock().buffers.push(buffer),
            _ => {}
        }
    }

    /// Frees the buffers that have not been needed since the last call.
    pub(crate) fn trim(&self) {
        let ordinary = self.ordinary.lock().trim();
        let large = self.large.lock().trim();
        if ordinary + large >= RELEASE_THRESHOLD {
            memory::release();
        }
    }
}

/// Returns a spare buffer, or else allocates one after releasing the lock.
fn get<const SIZE: usize>(spare: &Mutex<Spare<SIZE>>) -> Vec<u8> {
    let buffer = spare.lock().pop();
    buffer.unwrap_or_else(|| Vec::with_capacity(SIZE))
}

impl<const SIZE: usize> Spare<SIZE> {
    /// Returns the number of bytes freed.
    fn trim(&mut self) -> usize {
        let freed = self.buffers.drain(..self.unused).len();
        self.unused = self.buffers.len();
        freed * SIZE
    }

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
        assert_eq!(pool.ordinary.lock().buffers.len(), 1);
        pool.trim();
        assert_eq!(pool.ordinary.lock().buffers.len(), 0);
    }
}
