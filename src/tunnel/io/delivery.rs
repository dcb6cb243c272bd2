//! Opens and coalesces received packets, and writes the frames to the TAP devices.

use std::io::IoSlice;

use super::job::{Job, Packets};
use crate::tunnel::packet::gro::{Coalescer, FrameSink};
use crate::tunnel::packet::wire::{BodyHeader, HEADER, body_range};
use crate::tunnel::path::table::Table;
use crate::tunnel::stats::{DropReason, Drops};

/// Delivers the received packets among `jobs`, in order.
pub(super) fn deliver(table: &Table, drops: &Drops, jobs: &mut [Job]) {
    let mut sink = TapSink { table, drops };
    let mut coalescer = Coalescer::new();
    for job in jobs {
        let Job::Deliver(job) = job else {
            continue;
        };
        open_sealed(table, drops, job);
        for packet in &job.packets {
            if let Some(header) = &packet.header {
                let body = &job.buffer[packet.range.clone()];
                coalescer.push(job.receiver, packet.counter, header, body, &mut sink);
            }
        }
    }
    coalescer.flush(&mut sink);
}

/// Opens the packets that are still sealed. Those that are rejected remain without a header.
pub(super) fn open_sealed(table: &Table, drops: &Drops, job: &mut Packets) {
    let packets = job.packets.iter_mut();
    let sealed: Vec<_> = packets.filter(|packet| packet.header.is_none()).collect();
    if sealed.is_empty() {
        return;
    }
    let Some(entry) = table.receive.get(&job.receiver) else {
        return drops.add(DropReason::UnknownKey, sealed.len() as u64);
    };
    let counters = &table.peers[entry.slot].counters;
    let ranges = sealed.iter().map(|packet| packet.range.clone());
    let results = entry.key.open_all(&mut job.buffer, ranges);
    let (mut count, mut bytes) = (0, 0);
    for (packet, result) in sealed.into_iter().zip(results) {
        if let Err(error) = result {
            counters.drops.count(error.into());
            continue;
        }
        count += 1;
        bytes += packet.range.len() as u64;
        packet.header = BodyHeader::decode(&job.buffer[packet.range.start + HEADER..]);
        packet.range = body_range(&packet.range);
        if packet.header.is_none() {
            counters.drops.count(DropReason::Malformed);
        }
    }
    counters.received.count(count, bytes);
}

/// Delivers frames to the TAP device of their segment.
struct TapSink<'a> {
    table: &'a Table,
    drops: &'a Drops,
}

impl FrameSink for TapSink<'_> {
    fn supports_udp_gso(&self) -> bool {
        self.table
            .segments
            .first()
            .is_some_and(|segment| segment.tap.offloads().udp)
    }

    fn deliver(&mut self, vni: u32, pieces: &[IoSlice<'_>]) {
        let Some(&index) = self.table.vnis.get(&vni) else {
            return self.drops.count(DropReason::NoSegment);
        };
        let tap = &self.table.segments[index].tap;
        if tap.write(pieces).is_err() {
            self.drops.count(DropReason::DeviceFailed);
        }
    }

    fn malformed(&mut self) {
        self.drops.count(DropReason::Malformed);
    }
}
