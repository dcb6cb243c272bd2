//! Tests that each named segment has addresses of its own.

use super::statics::Pair;
use super::*;
use crate::gc::MISSES_TO_COLLECT;

const STATIC: &str = "10.90.0.250";

fn subnet() -> IpNet {
    "10.90.0.0/16".parse().unwrap()
}

fn new_pool(pair: &mut Pair, host: usize) -> Pool {
    let request = PoolRequest {
        space: AddressSpace::Local,
        subnet: Some(subnet()),
        size: None,
        range: None,
        options: [].into(),
        v6: false,
        continues: false,
    };
    pair.allocator(host).request_pool(&request).unwrap()
}

/// Finishes the creation of a network, whose ID is the name of its segment.
fn create(pair: &mut Pair, host: usize, name: &str) {
    let allocator = pair.allocator(host);
    for pool in allocator.network_created(&[subnet()]).identified {
        allocator.bind_pool(pool, &name.parse().unwrap(), &SegmentId::of_name(name));
    }
}

fn project(pair: &mut Pair, host: usize, name: &str) -> Pool {
    let pool = new_pool(pair, host);
    create(pair, host, name);
    pool
}

#[test]
fn addresses_are_unique_on_each_segment() {
    let mut pair = Pair::new();
    let [shop, blog] = ["shop", "blog"].map(|name| project(&mut pair, 0, name));
    for pool in [shop, blog] {
        assert_eq!(pair.request(0, pool, None).unwrap(), "10.90.0.1");
        pair.request(0, pool, Some(STATIC)).unwrap();
    }

    pair.release(0, blog, STATIC);
    let [shop, blog] = ["shop", "blog"].map(|name| project(&mut pair, 1, name));
    pair.request(1, blog, Some(STATIC)).unwrap();
    let refused = pair.request(1, shop, Some(STATIC));
    assert!(
        matches!(refused, Err(IpamError::InUse { .. })),
        "{refused:?}"
    );
}

#[test]
fn auxiliary_address_is_reserved_only_on_its_segment() {
    let mut pair = Pair::new();
    let blog = project(&mut pair, 0, "blog");
    let shop = new_pool(&mut pair, 0);
    pair.request(0, shop, Some("10.90.0.1")).unwrap();

    // A request for another network does not become an auxiliary address meanwhile.
    pair.request(0, blog, Some(STATIC)).unwrap();
    pair.request(0, blog, Some(STATIC)).unwrap_err();
    create(&mut pair, 0, "shop");

    assert_eq!(pair.request(0, shop, None).unwrap(), "10.90.0.2");
    assert_eq!(pair.request(0, blog, None).unwrap(), "10.90.0.1");
}

#[test]
fn networks_that_are_created_at_once_are_told_apart_by_their_endpoints() {
    let mut pair = Pair::new();
    let pools = [(); 2].map(|()| new_pool(&mut pair, 0));
    create(&mut pair, 0, "shop");
    let late = new_pool(&mut pair, 0);
    create(&mut pair, 0, "blog");
    create(&mut pair, 0, "wiki");

    for (pool, name) in [(pools[0], "shop"), (pools[1], "blog"), (late, "wiki")] {
        let segment = SegmentId::of_name(name);
        pair.request(0, pool, Some(STATIC)).unwrap();
        let address = format!("{STATIC}/16").parse().unwrap();
        pair.allocator(0)
            .endpoint_created(address, &name.parse().unwrap(), &segment);

        assert_eq!(pair.allocator(0).state().segment_of(&pool), Some(&segment));
        pair.request(0, pool, Some(STATIC)).unwrap_err();
    }
}

#[test]
fn unbound_pool_avoids_the_static_addresses_of_all_segments() {
    let mut pair = Pair::new();
    let shop = project(&mut pair, 1, "shop");
    pair.request(1, shop, Some("10.90.0.1")).unwrap();
    pair.release(1, shop, "10.90.0.1");

    let unbound = "weave-local-10.90.0.0/16#7".parse().unwrap();
    assert_eq!(pair.request(0, unbound, None).unwrap(), "10.90.0.2");
}

#[test]
fn segment_avoids_the_static_addresses_of_unbound_pools() {
    let mut pair = Pair::new();
    let unbound = "weave-local-10.90.0.0/16#7".parse().unwrap();
    pair.request(1, unbound, Some("10.90.0.1")).unwrap();
    pair.release(1, unbound, "10.90.0.1");

    let shop = project(&mut pair, 0, "shop");
    assert_eq!(pair.request(0, shop, None).unwrap(), "10.90.0.2");
}

#[test]
fn adopted_address_is_available_after_its_release_through_an_unbound_pool() {
    let mut pair = Pair::new();
    let unbound = "weave-local-10.90.0.0/16#7".parse().unwrap();
    pair.request(0, unbound, Some(STATIC)).unwrap();

    let address = STATIC.parse().unwrap();
    let usage = SegmentUsage {
        local: [(subnet(), address)].into(),
        reserved: [].into(),
        driver_endpoints: [address].into(),
    };
    pair.allocator(0).reconcile(&InUse {
        segments: [(SegmentId::of_name("shop"), usage)].into(),
        ..InUse::default()
    });
    pair.release(0, unbound, STATIC);

    let shop = project(&mut pair, 0, "shop");
    pair.allocator(0).release_abandoned(shop, address);
    pair.request(0, shop, Some(STATIC)).unwrap();

    // The release does not apply to the new holder.
    pair.allocator(0).release_abandoned(shop, address);
    pair.request(0, shop, Some(STATIC)).unwrap_err();
}

#[test]
fn leaks_are_collected_although_another_segment_has_the_address() {
    let mut pair = Pair::new();
    let [shop, blog] = ["shop", "blog"].map(|name| project(&mut pair, 0, name));
    project(&mut pair, 0, "removed");
    for pool in [shop, blog] {
        pair.request(0, pool, Some(STATIC)).unwrap();
    }

    let address = STATIC.parse().unwrap();
    let usage = SegmentUsage {
        local: [(subnet(), address)].into(),
        reserved: [].into(),
        driver_endpoints: [address].into(),
    };
    let in_use = InUse {
        segments: [(SegmentId::of_name("shop"), usage)].into(),
        driver_endpoints: [address].into(),
        network_ids: ["shop", "blog"].map(str::to_owned).into(),
        ..InUse::default()
    };
    for _ in 0..MISSES_TO_COLLECT {
        pair.allocator(0).reconcile(&in_use);
    }

    assert_eq!(pair.allocator(0).state().bindings.len(), 2);
    pair.request(0, blog, Some(STATIC)).unwrap();
    pair.request(0, shop, Some(STATIC)).unwrap_err();
}

#[test]
fn removed_project_leaves_nothing_in_the_ring() {
    let mut pair = Pair::new();
    let pool = project(&mut pair, 0, "shop");
    let address = pair.request(0, pool, None).unwrap();
    pair.release(0, pool, &address);
    pair.allocator(0).release_pool(pool);
    pair.peers[0].wait_until(pair.now + Duration::from_secs(1));

    let state = pair.allocator(0).state();
    assert!(state.owned_ranges.is_empty() && state.bindings.is_empty());
}
