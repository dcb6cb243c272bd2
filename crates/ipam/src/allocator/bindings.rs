//! Binds Docker's pools to named segments, which have addresses of their own.
//!
//! Docker asks for a pool before it tells the network driver about the network, and only the latter
//! gets the segment's name: most versions of Compose drop IPAM options (docker/compose#13785).
//! Later requests carry nothing but the pool's ID. Each local pool therefore gets a serial number,
//! which is bound to the segment when the network is created.
//!
//! Networks with the same subnet are created one at a time, so that their pools can be told apart.
//! That fails if Docker is very slow, and the binding can be lost with the journal. An unbound
//! pool allocates from the shared subnet, where an address is unique on this host. The endpoint that
//! gets the address then reveals the network.

use std::collections::BTreeMap;

use ipnet::IpNet;
use tracing::debug;
use weave_common::types::{NetworkId, SegmentId};

use super::context::Context;
use crate::holder::Holder;
use crate::range::number;
use crate::state::{AddressKey, Binding, Entry};
use crate::{AddressSpace, Granted, Pool, ScopedSubnet};

const ENDPOINT: Holder = Holder::Docker(AddressSpace::Local);
const GATEWAY: Holder = Holder::Gateway(AddressSpace::Local);

/// The addresses that unbound pools have allocated from shared subnets. The bindings are durable
/// state.
#[derive(Debug, Default)]
pub(super) struct Bindings {
    /// The pool of each address that no endpoint has been created with yet.
    unconfirmed: BTreeMap<IpNet, Pool>,
    /// The gateway and auxiliary addresses of each pool.
    reserved: BTreeMap<Pool, Vec<IpNet>>,
}

impl Bindings {
    /// Records that `pool` has reserved a gateway or auxiliary address.
    pub(super) fn address_reserved(&mut self, cx: &Context, pool: Pool, address: IpNet) {
        let is_held = cx
            .state()
            .holders(&shared_key(cx, address))
            .contains(&GATEWAY);
        if is_held && pool.serial.is_some() {
            self.reserved.entry(pool).or_default().push(address);
        }
    }

    /// Records that `pool` has allocated an endpoint's address.
    pub(super) fn address_granted(&mut self, cx: &mut Context, pool: Pool, granted: &Granted) {
        let release = Entry::Release(shared_key(cx, granted.net), ENDPOINT);
        if pool.serial.is_none() || granted.undo != Some(release) {
            return;
        }

        // The pool may have been bound while the request was waiting.
        if let Some(segment) = cx.state().segment_of(&pool).cloned() {
            move_address(cx, granted.net, &segment);
        } else {
            self.unconfirmed.insert(granted.net, pool);
        }
    }

    /// Forgets an address that Docker has released without creating an endpoint.
    pub(super) fn address_released(&mut self, pool: Pool, key: AddressKey) {
        self.unconfirmed
            .retain(|address, other| *other != pool || number(address.addr()) != key.1);
    }

    /// Binds the pool that has allocated a new endpoint's address, if it is unbound.
    pub(super) fn endpoint_created(
        &mut self,
        cx: &mut Context,
        address: IpNet,
        network: &NetworkId,
        segment: &SegmentId,
    ) {
        // The address of a bound pool may equal one in the shared subnet.
        let mut bindings = cx.state().bindings.values();
        if bindings.any(|binding| binding.network == *network && binding.subnet == address.trunc())
        {
            return;
        }

        if let Some(pool) = self.unconfirmed.get(&address).copied() {
            self.bind(cx, pool, network, segment);
        }
    }

    /// Makes `pool` allocate for the segment of its network, if that has a name.
    pub(super) fn bind(
        &mut self,
        cx: &mut Context,
        pool: Pool,
        network: &NetworkId,
        segment: &SegmentId,
    ) {
        let reserved = self.reserved.remove(&pool).unwrap_or_default();
        let granted: Vec<_> = self
            .unconfirmed
            .extract_if(.., |_, other| *other == pool)
            .collect();

        if !segment.is_named() {
            return;
        }
        let Some(serial) = pool.serial else {
            return;
        };

        debug!(%pool, %segment, "bound a pool to its segment");
        let binding = Binding {
            network: network.clone(),
            subnet: pool.subnet,
            segment: segment.clone(),
        };
        cx.ledger.persist(Entry::Bind(serial, binding));

        // The gateway and auxiliary addresses also stay reserved in the shared subnet, in case the
        // binding is lost.
        for address in reserved {
            cx.ledger.hold(segment_key(cx, address, segment), &GATEWAY);
        }
        for (address, _) in granted {
            move_address(cx, address, segment);
        }
    }

    /// Forgets a pool that Docker has released.
    pub(super) fn pool_released(&mut self, cx: &mut Context, pool: Pool) {
        self.reserved.remove(&pool);
        self.unconfirmed.retain(|_, other| *other != pool);

        if let Some(serial) = pool.serial
            && cx.state().bindings.contains_key(&serial)
        {
            cx.ledger.persist(Entry::Unbind(serial));
        }
    }
}

/// Moves an endpoint's address from the shared subnet to a segment. If another peer owns it there,
/// this peer claims it like any other address in use.
fn move_address(cx: &mut Context, address: IpNet, segment: &SegmentId) {
    let from = shared_key(cx, address);
    let to = segment_key(cx, address, segment);

    if cx.state().statics.contains(&from) {
        cx.ledger.persist(Entry::Static(to));
    }
    cx.ledger.hold(to, &ENDPOINT);
    cx.ledger.release_holder(from, &ENDPOINT);
}

fn shared_key(cx: &Context, address: IpNet) -> AddressKey {
    cx.state().address_key(address.trunc(), address.addr())
}

fn segment_key(cx: &Context, address: IpNet, segment: &SegmentId) -> AddressKey {
    let subnet = ScopedSubnet::new(address.trunc(), Some(segment));
    cx.state().address_key(subnet, address.addr())
}
