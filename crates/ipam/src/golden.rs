//! Pins the formats of the IPAM records and messages (`docs/development/protocol.md`).

use std::fmt::Debug;
use std::time::Duration;

use ipnet::IpNet;
use serde::Serialize;
use serde::de::DeserializeOwned;
use weave_common::golden::{assert_bytes, assert_format};
use weave_common::types::{PeerId, SegmentId};

use super::electorate::{Absence, Electorate};
use super::paxos::{Ballot, PaxosRecord};
use super::range::Range;
use super::ring::{
    Epoch, Extension, Held, Incarnation, PeerRingState, Recollection, RingId, Run,
    TakeoverProposal, Transfer,
};
use super::stake::STAKES;
use super::wire::{
    self, Confirmation, Consent, Envelope, Message, RangeRequest, Refusal, ReserveRequest,
};
use super::{AddressSpace, ScopedSubnet};

fn assert_value<T: Serialize + DeserializeOwned + PartialEq + Debug>(name: &str, value: &T) {
    assert_format(name, value, wire::encode, wire::decode);
}

fn subnet() -> IpNet {
    "10.32.0.0/12".parse().unwrap()
}

fn ring_subnet() -> ScopedSubnet {
    subnet().into()
}

fn incarnation(number: u8) -> Incarnation {
    Incarnation {
        peer: PeerId::from_bytes([number; 16]),
        generation: number.into(),
    }
}

fn epoch(weight: u64) -> Epoch {
    Epoch {
        weight,
        taker: Some((incarnation(1), 2)),
        series: 3,
        absent_by: 4,
    }
}

fn proposal() -> TakeoverProposal {
    TakeoverProposal {
        incarnation: incarnation(2),
        taker: incarnation(3),
        number: 4,
        known_gone: true,
        epoch: epoch(5),
        next: epoch(6),
    }
}

#[test]
fn paxos_record() {
    let ballot = |round| Ballot {
        round,
        proposer: [1; 16],
    };
    let record = PaxosRecord {
        generation: 1,
        range: subnet(),
        is_voter: true,
        expected: 3,
        wanted: false,
        promised: ballot(5),
        accepted: Some((ballot(4), vec![incarnation(2)])),
    };
    assert_bytes("record/ring-paxos-key", wire::PAXOS_KEY);
    assert_value("record/ring-paxos", &record);
}

#[test]
fn ring_state_record() {
    let transfer = Transfer {
        to: incarnation(2),
        number: 7,
        ring_subnet: ring_subnet(),
        range: Range::new(30, 40),
        in_use: true,
    };
    let held = Held {
        ring_subnet: ring_subnet(),
        address: 50,
        global: true,
    };
    let ranges: Box<[Range]> = [Range::new(0x0a20_0000, 0x0a27_ffff)].into();
    let on_segment = ScopedSubnet::new(subnet(), Some(&SegmentId::of_name("web")));
    let absence = Absence {
        since: 10,
        duration: Duration::from_secs(12),
    };
    let electorate = Electorate {
        number: 11,
        voters: [incarnation(1)].into(),
        absent: [(incarnation(5), absence)].into(),
    };
    let record = PeerRingState {
        generation: 1,
        revision: 2,
        sequence: 3,
        nickname: "host1".into(),
        takeover_after: Some(weave_common::types::TAKEOVER_AFTER),
        ring_id: RingId(4),
        epoch: epoch(5),
        range: subnet(),
        slots_total: 6,
        slots: [0, 1].into(),
        owned_ranges: [(ring_subnet(), ranges)].into_iter().collect(),
        transfers: [transfer].into(),
        next_transfer: 8,
        taken: [(incarnation(3), 9)].into_iter().collect(),
        removed: [incarnation(4)].into(),
        takeover: Some(Box::new(proposal())),
        leaves: true,
        held: [held].into(),
        gateways: [(ring_subnet(), 60)].into(),
        borrowed: [(ring_subnet(), 70)].into(),
        swarm_pools: [subnet()].into(),
        subnets: [("web".to_owned(), subnet())].into(),
        used: [(ring_subnet(), 10)].into_iter().collect(),
        statics: [(ring_subnet(), 80), (on_segment, 90)].into(),
        divided: [((on_segment, Range::new(100, 110)), true)].into(),
        joined: 9,
        accepted_in: Some(10),
        electorate: 11,
        electorates: [electorate].into(),
        extension: None,
    };
    assert_bytes("record/ring-state-key", wire::RING_STATE_KEY);
    let (encode, decode) = (wire::encode_ring_state, wire::decode_ring_state);
    assert_format(
        "record/ring-state",
        &record,
        encode,
        wire::decode_stored_ring_state,
    );

    let extension = Extension {
        run: Run { id: 12, loaded: 13 },
        excepted: [(7, [on_segment].into())].into_iter().collect(),
    };
    let extended = PeerRingState {
        extension: Some(extension),
        ..record.clone()
    };
    assert_format("record/ring-state-extended", &extended, encode, decode);
    assert_bytes("record/ring-stakes", wire::encode(&STAKES));

    let published = |state| {
        [(wire::RING_STATE_KEY, encode(state))]
            .into_iter()
            .collect()
    };
    assert!(wire::can_read_records(&published(&extended)));
    assert!(!wire::can_read_records(&published(&record)));
}

#[test]
fn messages() {
    let request = RangeRequest {
        id: 1,
        ring: (RingId(2), epoch(3)),
        need: (ring_subnet(), Range::new(4, 5), AddressSpace::Global),
        taken: Some(6),
    };
    let consent = Consent {
        agreement: proposal(),
        revision: 7,
        known: 8,
    };
    let confirmation = Confirmation {
        incarnation: incarnation(2),
        id: 9,
        revision: 10,
    };
    let reserve = ReserveRequest {
        request: request.clone(),
        free: 11,
        due: 12,
    };
    let recollection = Recollection {
        generation: 13,
        revision: 14,
        run: Some(15),
    };
    let refusal = |reason| Message::Refusal { id: 1, reason };
    for (name, message) in [
        ("request", Message::RangeRequest(request)),
        ("in-use", refusal(Refusal::InUse("c1".to_owned()))),
        ("swarm-owned", refusal(Refusal::SwarmOwned)),
        (
            "unavailable",
            refusal(Refusal::Unavailable("no".to_owned())),
        ),
        ("eviction-check", Message::EvictionCheck(9)),
        ("not-evicted", Message::NotEvicted(confirmation)),
        ("agreed", Message::Agreed(consent)),
        ("consent-request", Message::ConsentRequest(proposal())),
        ("reserve-request", Message::ReserveRequest(reserve)),
        ("reminder", Message::Reminder(recollection)),
        ("unwritable", Message::Unwritable(16)),
    ] {
        assert_value::<Envelope>(&format!("ipam/{name}"), &(300, message));
    }
}
