//! Tests of `weave reset`.

use super::*;

const RESET: u64 = 9;
const TIMEOUT: Duration = Duration::from_secs(8);

/// Returns two peers of one ring, each with a range and a container.
fn pair() -> (Peer, Peer, Instant) {
    let (mut one, mut two, now) = late_bootstrap(Instant::now());
    exchange(&mut one, &mut two, now);
    assert!(matches!(two.response(1), Some(Ok(_))));
    (one, two, now)
}

fn exchange(one: &mut Peer, two: &mut Peer, now: Instant) {
    for _ in 0..4 {
        one.deliver_to(two, now);
        two.deliver_to(one, now);
    }
}

fn reset(peer: &mut Peer, now: Instant) {
    peer.allocator.at(now).reset(RESET);
    peer.settle();
}

fn cancel(peer: &mut Peer) {
    peer.allocator.cancel_reset();
    peer.settle();
}

fn owned(peer: &Peer) -> u128 {
    peer.allocator.state().owned(&range().into()).len()
}

#[test]
fn a_host_that_is_cut_off_fails_to_leave_and_keeps_its_ranges() {
    for (has_noticed, reason) in [(true, "is reachable"), (false, "host2 does not respond")] {
        let (mut one, _, now) = pair();
        let before = owned(&one);
        if has_noticed {
            one.allocator.handle_unreachable(id(2), now);
        }

        reset(&mut one, now);
        one.wait_until(now + TIMEOUT);

        let error = one.response(RESET).unwrap().clone().unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
        assert_eq!(owned(&one), before);
    }
}

#[test]
fn a_host_that_is_cut_off_during_the_probe_is_not_taken_over() {
    let (mut one, mut two, now) = pair();
    let before = (owned(&one), owned(&two));
    reset(&mut one, now);
    one.deliver_to(&mut two, now);

    two.allocator.handle_unreachable(id(1), now);
    two.settle();
    one.wait_until(now + TIMEOUT);
    two.wait_until(now + TIMEOUT);
    cancel(&mut one);

    assert!(matches!(one.response(RESET), Some(Err(_))));
    assert_eq!((owned(&one), owned(&two)), before);
}

#[test]
fn a_lost_probe_is_repeated() {
    let (mut one, mut two, now) = pair();
    reset(&mut one, now);
    one.actions.clear();

    let later = now + Duration::from_secs(1);
    one.wait_until(later);
    exchange(&mut one, &mut two, later);
    assert_eq!(one.response(RESET), Some(&Ok(None)));
}

#[test]
fn the_last_host_leaves_at_once() {
    for is_reachable in [true, false] {
        let (mut one, mut two, now) = pair();
        reset(&mut one, now);
        exchange(&mut one, &mut two, now);
        assert_eq!(one.response(RESET), Some(&Ok(None)));
        assert_eq!(owned(&two), Range::of_net(&range()).len());

        if !is_reachable {
            two.allocator.handle_unreachable(id(1), now);
        }
        reset(&mut two, now);
        assert_eq!(two.response(RESET), Some(&Ok(None)));
    }
}

#[test]
fn all_hosts_can_leave_together() {
    let (mut one, mut two, now) = pair();
    reset(&mut one, now);
    reset(&mut two, now);
    exchange(&mut one, &mut two, now);

    assert_eq!(one.response(RESET), Some(&Ok(None)));
    assert_eq!(two.response(RESET), Some(&Ok(None)));
}

#[test]
fn a_container_that_starts_after_the_transfer_brings_no_ranges_back() {
    let (mut one, mut two, now) = pair();
    reset(&mut one, now);
    exchange(&mut one, &mut two, now);

    one.allocate(2, now);
    exchange(&mut one, &mut two, now);
    assert!(matches!(one.response(2), Some(Err(_))));
    assert_eq!(owned(&one), 0);

    cancel(&mut one);
    one.allocate(3, now);
    exchange(&mut one, &mut two, now);
    assert!(matches!(one.response(3), Some(Ok(_))));
}

#[test]
fn a_cancelled_reset_transfers_nothing_later() {
    let (mut one, mut two, now) = pair();
    let before = owned(&one);
    reset(&mut one, now);
    cancel(&mut one);
    exchange(&mut one, &mut two, now);

    assert!(matches!(one.response(RESET), Some(Err(_))));
    assert!(!one.allocator.state().leaves);
    assert_eq!(owned(&one), before);
}

#[test]
fn a_host_that_stays_after_the_transfer_reclaims_the_addresses_in_use() {
    for restarts in [false, true] {
        let (mut one, mut two, now) = pair();
        reset(&mut one, now);
        exchange(&mut one, &mut two, now);
        assert_eq!(owned(&one), 0);

        if restarts {
            one = Peer::with(one.allocator.state().clone(), 1, Init::Observer, now);
            one.allocator.handle_reachable(id(2), now);
            one.settle();
        } else {
            cancel(&mut one);
        }
        exchange(&mut one, &mut two, now);
        assert_eq!(owned(&one), 1);
    }
}
