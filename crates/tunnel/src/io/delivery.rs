//! Opens and coalesces received packets, and writes the frames to the taps.

use std::io::IoSlice;

use weave_common::types::Mac;
use weave_linux::tap;

use super::job::{Job, Packets};
use crate::packet::gro::{Coalescer, FrameSink};
use crate::packet::wire::{BodyHeader, HEADER, body_range};
use crate::path::table::{Segment, Table};
use crate::stats::{DropReason, Drops};

/// Delivers the received packets among `jobs`, in order.
pub(super) fn deliver(table: &Table, drops: &Drops, jobs: &mut [Job]) {
    let mut sink = TapSink { table, drops };
    // One coalescer serves the whole turn, because a super-frame may span several jobs.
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
    let sealed: Vec<_> = job
        .packets
        .iter_mut()
        .filter(|packet| packet.header.is_none())
        .collect();
    if sealed.is_empty() {
        return;
    }

    // The key may have been retired while the job was queued.
    let Some(entry) = table.receive.get(&job.receiver) else {
        drops.add(DropReason::UnknownKey, sealed.len() as u64);
        return;
    };
    let counters = &table.peers[entry.slot].counters;

    let ranges = sealed.iter().map(|packet| packet.range.clone());
    let results = entry.key.open_all(&mut job.buffer, ranges);

    let mut opened = 0;
    let mut bytes = 0;
    for (packet, result) in sealed.into_iter().zip(results) {
        if let Err(error) = result {
            counters.drops.count(error.into());
            continue;
        }
        opened += 1;
        bytes += packet.range.len() as u64;

        packet.header = BodyHeader::decode(&job.buffer[packet.range.start + HEADER..]);
        packet.range = body_range(&packet.range);
        if packet.header.is_none() {
            counters.drops.count(DropReason::Malformed);
        }
    }
    counters.received.count(opened, bytes);
}

/// Delivers frames to the tap of their segment.
struct TapSink<'a> {
    table: &'a Table,
    drops: &'a Drops,
}

impl TapSink<'_> {
    fn segment(&self, vni: u32) -> Option<&Segment> {
        Some(&self.table.segments[*self.table.vnis.get(&vni)?])
    }
}

impl FrameSink for TapSink<'_> {
    fn supports_udp_gso(&self) -> bool {
        tap::supports_udp_gso()
    }

    fn accepts_large_frames(&self, vni: u32, destination: Mac) -> bool {
        let segment = self.segment(vni);
        segment.is_some_and(|segment| segment.large_receivers.contains(&destination))
    }

    fn deliver(&mut self, vni: u32, pieces: &[IoSlice<'_>]) -> bool {
        let segment = self.segment(vni);
        segment.is_some_and(|segment| segment.tap.write(pieces).is_ok())
    }

    fn undelivered(&mut self, vni: u32) {
        self.drops.count(match self.segment(vni) {
            Some(_) => DropReason::DeviceFailed,
            None => DropReason::NoSegment,
        });
    }

    fn malformed(&mut self) {
        self.drops.count(DropReason::Malformed);
    }
}
