//! Tests of when a peer may use its share of an `--ip-range` ahead of the transfer.

use super::statics::Pair;
use super::*;

/// A range in the second peer's half of its subnet.
fn pool() -> Pool {
    "weave-local-10.90.0.0/24-10.90.0.192/28".parse().unwrap()
}

/// Requests an address on the first peer, while nothing reaches the second.
fn request_alone(pair: &mut Pair) -> Result<String, IpamError> {
    let request = AddressRequest {
        pool: pool(),
        address: None,
        gateway: false,
    };
    let [peer, _] = &mut pair.peers;
    peer.allocator.handle_unreachable(id(2), pair.now);
    peer.allocator.request_address(100, &request);
    peer.settle();
    peer.wait_until(pair.now + Duration::from_secs(2));

    let granted = peer.response(100).cloned().unwrap()?;
    Ok(granted.unwrap().net.addr().to_string())
}

#[test]
fn share_of_an_unused_subnet_is_anticipated_and_stored() {
    let mut pair = Pair::new();
    assert_eq!(request_alone(&mut pair).unwrap(), "10.90.0.199");

    let snapshot = Entry::Snapshot(Box::new(pair.allocator(0).state().clone()));
    assert_eq!(wire::decode_exact(&wire::encode(&snapshot)), Some(snapshot));
}

#[test]
fn share_is_not_anticipated_if_the_owner_uses_the_subnet_without_the_range() {
    let mut pair = Pair::new();
    let whole = "weave-local-10.90.0.0/24".parse().unwrap();
    pair.request(1, whole, None).unwrap();

    let error = request_alone(&mut pair).unwrap_err().to_string();
    assert!(error.contains("now: 10.90.0.1-10.90.0.127;"), "{error}");
}

#[test]
fn share_is_not_anticipated_if_a_peer_runs_an_older_version() {
    let mut pair = Pair::new();
    let mut older = pair.allocator(1).state().to_peer_state("host2").unwrap();
    older.revision += 1;
    older.divided = None;

    let (record, now) = (wire::encode(&older), pair.now);
    pair.allocator(0)
        .handle_record(id(2), wire::RING_STATE_KEY, Some(&record), now);
    request_alone(&mut pair).unwrap_err();
}
