//! Tests of the division of an `--ip-range`.

use super::statics::Pair;
use super::*;
use crate::divisions::CAPACITY;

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
fn share_is_refused_until_it_has_been_transferred() {
    let error = request_alone(&mut Pair::new()).unwrap_err().to_string();
    assert!(error.contains("now: 10.90.0.1-10.90.0.127;"), "{error}");
}

#[test]
fn share_arrives_unasked_and_is_stored() {
    let mut pair = Pair::new();
    pair.request(1, pool(), None).unwrap();
    assert_eq!(request_alone(&mut pair).unwrap(), "10.90.0.192");

    let snapshot = Entry::Snapshot(Box::new(pair.allocator(0).state().clone()));
    assert_eq!(
        crate::journal::decode(&wire::encode(&snapshot)),
        Some(snapshot)
    );
}

#[test]
fn too_many_ranges_are_reported() {
    let mut pair = Pair::new();
    let (network, segment) = ("web".parse().unwrap(), SegmentId::of_name("web"));
    for number in 0..CAPACITY {
        let prefix = format!("10.{}.{}", 100 + number / 256, number % 256);
        let pool = format!("weave-local-{prefix}.0/24-{prefix}.0/28#{number}");
        pair.allocator(0)
            .bind_pool(pool.parse().unwrap(), &network, &segment);
    }

    let warnings = pair.allocator(0).status().warnings;
    assert!(warnings[0].message.contains("--ip-range"), "{warnings:?}");
}
