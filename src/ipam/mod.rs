//! Addresses: pools for networks and addresses for their containers, unique across all hosts.
//!
//! # How the same address is never handed out twice
//!
//! Every address of a space (the main range, and every subnet outside it that a user gave) has at
//! most one owner at any time, and only the owner hands it out.
//!
//! * **Bootstrap.** The founders are agreed on once, by Paxos among the expected peers
//!   ([`allocator::bootstrap`]), or are named in the settings. Founder *i* of *n* owns slot *i* of **every** space, those included
//!   that nobody has thought of yet; so a new subnet needs no agreement, and every founder can
//!   allocate from it at once.
//! * **Transfers.** Space changes hands by the owner's will alone: in one durable step the giver stops
//!   owning it and says to whose life it went (`allocator/transfer.rs`); in one durable step the receiver
//!   takes it, in the order of the giver's numbers, so none is taken twice. The giver says so until
//!   the receiver says that it has it; all of that is in their parts.
//! * **Lives.** A peer whose state was lost, or whose space was taken over, begins another life.
//!   Gifts, slots and votes belong to a life, so nothing of the old one is mistaken for the new
//!   one's. What is left of a life that has ended is taken over by the others (`allocator/takeover.rs`).
//! * **Takeover** needs the consent of every member that is not gone itself, each of which stops
//!   all gifts until it is over: so what was on its way is counted once. Automatic takeover also
//!   needs a majority, and a peer that has not seen a majority for three quarters of that time
//!   hands out nothing new. A peer that comes back finds its old life removed, begins another, and
//!   asks for the addresses that its containers still use.
//! * **Durability.** Every step is one entry of the journal, on the disk before anything that
//!   follows from it leaves the host ([`state`], [`journal`]). Who drops its own note of some space
//!   writes down the part of the peer that has it now: that peer's disk may be lost.
//!
//! What this cannot protect against:
//!
//! * An operator removes a peer that is alive, perhaps on both sides of a partition. Then two own the same addresses
//!   until they meet. They are in different epochs ([`ring::Epoch`]), of which the greatest counts: the peers in the
//!   other one begin a new life there, and the status names the addresses that are in use on both sides.
//! * More electors than were expected, in parts of a network that cannot see each other; a peer that loses its state
//!   while nobody who knew it can be reached. Both end in rings or parts that differ, which is seen as soon as they
//!   meet: both go on, nothing is overwritten, and the status says what to do.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use self::allocator::Core;
use self::holder::Holder;
use self::shell::Shared;
use self::state::Entry;
use crate::mesh::Mesh;
use crate::network::Networks;
use crate::types::PeerId;

mod addresses;
pub mod allocator;
pub mod clock;
pub mod gc;
pub mod holder;
pub mod journal;
pub mod network_pools;
pub mod pools;
mod quorum;
pub mod range;
pub mod ring;
pub mod shell;
pub mod state;
mod status;
pub mod table;
#[cfg(test)]
mod tests;
mod unused;
pub mod wire;

pub use allocator::MeshCommand;
pub use gc::{InUse, Reconciled, SwarmUsage};
pub use pools::Pool;
pub use status::{IpamStatus, PeerShare, SpaceStatus};

/// How the first ring is made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Init {
    /// A majority of this many electors agrees, once it can be reached.
    Consensus {
        /// How many electors there are, this one among them.
        expected: u16,
    },
    /// The founders are named, by nickname or identifier, alike on all hosts.
    Seed(Vec<String>),
    /// This peer has no vote; it waits for the others.
    Observer,
}

/// The allocator's settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The identifier of this peer.
    pub me: PeerId,
    /// The nickname of this peer.
    pub nickname: String,
    /// The value of `IPALLOC_RANGE`.
    pub range: IpNet,
    /// `--ipalloc-default-subnet`: the subnet of the network `weave`; within the range.
    pub default_subnet: IpNet,
    /// How the first ring is made.
    pub init: Init,
    /// After how long without contact a majority takes over a peer's space; `None`: never.
    pub takeover_after: Option<Duration>,
}

/// Docker's two kinds of address space: of this host's networks, and of the swarm's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AddressSpace {
    /// `weavelocal`: networks that this host's engine defines.
    Local,
    /// `weaveglobal`: networks that swarm's managers define.
    Global,
}

/// Docker's request for a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolRequest {
    /// The address space of the pool's network.
    pub space: AddressSpace,
    /// The subnet the user gave (`--subnet`).
    pub subnet: Option<IpNet>,
    /// The prefix length of the subnet that is wanted where the user gave none.
    pub size: Option<u8>,
    /// The part of it to allocate from (`--ip-range`).
    pub range: Option<IpNet>,
    /// The values of `--ipam-opt`.
    pub options: BTreeMap<String, String>,
    /// Whether an IPv6 pool is wanted. Swarm managers never set it; a given subnet decides.
    pub v6: bool,
    /// Whether the pool is another one of the network whose pool was requested last. Only swarm managers say so.
    pub continues: bool,
}

/// Docker's request for an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressRequest {
    /// The pool that the address is from.
    pub pool: Pool,
    /// The address that was chosen already (`--ip`, a gateway, a swarm manager's choice).
    pub address: Option<IpAddr>,
    /// Whether the address is for the network's gateway.
    pub gateway: bool,
}

/// Why no pool or address was allocated.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum IpamError {
    /// The handle is not one of ours.
    #[error("pool {0:?} is not one that this plugin handed out")]
    UnknownPool(String),
    /// The request contradicts itself or the configuration.
    #[error("{0}")]
    Invalid(String),
    /// The address is in use.
    #[error("address {address} is already used by {holder}")]
    InUse {
        /// The address.
        address: IpAddr,
        /// The container and the host that have the address.
        holder: String,
    },
    /// No address is left, here or with the peers that could be asked.
    #[error("no address is left in {pool}: {reason}")]
    Exhausted {
        /// The pool that has no free address.
        pool: String,
        /// The peers that were asked, and their answers.
        reason: String,
    },
    /// The allocator waits for something, which the text names.
    #[error("{0}")]
    Waiting(String),
    /// Too few peers are connected to bootstrap the ring, or to allocate from it safely.
    #[error("IPAM has no quorum: {0}")]
    NoQuorum(String),
    /// The state could not be made durable; nothing was handed out.
    #[error("the state cannot be stored: {0}")]
    Store(String),
    /// The daemon is shutting down.
    #[error("the daemon is shutting down")]
    Stopped,
}

/// An address that was granted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Granted {
    /// The address, with the subnet's prefix length.
    pub net: IpNet,
    /// What frees the address, if nobody had it before: that is done when nobody hears the answer.
    pub undo: Option<Entry>,
}

impl Granted {
    /// Whether a container has got the address by its name.
    fn is_of_container(&self) -> bool {
        matches!(&self.undo, Some(Entry::Release(_, Holder::Container(..))))
    }
}

/// The answer to a request that may have to wait for other peers: the address, if one was asked for.
pub type Answer = Result<Option<Granted>, IpamError>;

/// The way to the allocator from the layers above; cloning gives another handle.
#[derive(Debug, Clone)]
pub struct Ipam {
    /// The allocator, or why there is none.
    shared: Result<Arc<Shared>, IpamError>,
    /// Who knows which addresses the containers of other hosts have.
    networks: Option<Networks>,
    /// Explains which peers are missing when there is no quorum.
    mesh: Option<Mesh>,
}

impl Ipam {
    /// An allocator that refuses everything, for this reason: the daemon goes on without one.
    pub fn unavailable(reason: String) -> Self {
        Self {
            shared: Err(IpamError::Store(reason)),
            networks: None,
            mesh: None,
        }
    }

    /// Whether there is an allocator, which may still refuse what the disk does not take.
    pub fn is_available(&self) -> bool {
        self.shared.is_ok()
    }

    /// Allocates a pool.
    pub async fn request_pool(&self, request: PoolRequest) -> Result<Pool, IpamError> {
        self.change(|core| core.request_pool(&request)).await?
    }

    /// Gives a pool back; one that is not known is as good as given back.
    pub async fn release_pool(&self, pool: Pool) -> Result<(), IpamError> {
        self.give_back(|core| core.release_pool(pool)).await
    }

    /// Grants an address, with the subnet's prefix length.
    pub async fn request_address(&self, request: AddressRequest) -> Result<IpNet, IpamError> {
        if let Some(address) = request.address
            && request.pool.space == AddressSpace::Local
            && let Ok(net) = IpNet::new(address, request.pool.subnet.prefix_len())
            && !self.networks.as_ref().is_some_and(|n| n.is_used(net))
        {
            self.with(|core| core.release_abandoned(request.pool, address))?;
        }
        let ask = |core: &mut Core, id| core.request_address(id, &request);
        if request.address.is_some() || request.gateway {
            return Ok(self.ask_address(ask).await?.net);
        }
        self.ask_unused(ask).await
    }

    /// Gives an address back; one that is not in use is as good as given back.
    pub async fn release_address(&self, pool: Pool, address: IpAddr) -> Result<(), IpamError> {
        self.give_back(|core| core.release_address(pool, address))
            .await
    }

    /// Grants a container an address of a subnet (the default one if none is named); the one it
    /// has, if it has one there.
    pub async fn allocate(
        &self,
        container: String,
        subnet: Option<IpNet>,
    ) -> Result<IpNet, IpamError> {
        self.ask_unused(|core, id| core.allocate(id, container.clone(), subnet))
            .await
    }

    /// Notes that a container has this address, or is to have it. Addresses outside of all spaces
    /// are nobody's business and always granted.
    ///
    /// For one that is `running` with it already, an owner that does not answer is no reason to
    /// refuse; the address is asked for until it is this host's.
    pub async fn claim(
        &self,
        container: String,
        address: IpNet,
        running: bool,
    ) -> Result<(), IpamError> {
        let claim = |core: &mut Core, id| core.claim(id, container, address, running);
        self.ask(claim).await.map(drop)
    }

    /// The addresses of a container.
    pub fn lookup(&self, container: &str) -> Result<Vec<IpNet>, IpamError> {
        self.with(|core| core.lookup(container))
    }

    /// Gives back one address of a container, or all.
    pub async fn release(&self, container: &str, address: Option<IpAddr>) -> Result<(), IpamError> {
        self.give_back(|core| core.release(container, address))
            .await
    }

    /// Applies a snapshot of Docker's state; see [`gc`].
    ///
    /// The snapshot must have been started at least [`gc::SNAPSHOT_INTERVAL`] after the previous
    /// call. This also works while the disk is full: the changes are written once there is space.
    pub fn reconcile(&self, in_use: &InUse) -> Result<Reconciled, IpamError> {
        self.with(|core| core.reconcile(in_use))
    }

    /// Waits until all earlier changes are on disk.
    pub async fn flush(&self) -> Result<(), IpamError> {
        self.change(|_| ()).await
    }

    /// Takes note that Docker has made a network of these subnets: until then it asks for the
    /// network's auxiliary addresses, in the same words as for containers' addresses after that.
    pub fn network_made(&self, subnets: &[IpNet]) {
        // Without an allocator there is nothing to note.
        let _ = self.with(|core| core.network_made(subnets));
    }

    /// Changes how the first ring is made, unless there is one already.
    pub fn init(&self, init: Init) -> Result<(), IpamError> {
        self.with(|core| core.init(init))
    }

    /// Takes over the space of a peer that is gone for good.
    pub async fn remove_peer(&self, peer: PeerId) -> Result<(), IpamError> {
        let remove = |core: &mut Core, id| core.remove_peer(id, peer);
        self.ask(remove).await.map(drop)
    }

    /// Gives all of this host's space to another peer: it leaves.
    pub async fn reset(&self) -> Result<(), IpamError> {
        self.ask(Core::reset).await.map(drop)
    }

    /// Waits until there is a ring, for at most eight seconds; says what is missing otherwise.
    pub async fn prime(&self) -> Result<(), IpamError> {
        self.ask(Core::prime).await.map(drop)
    }

    /// Returns the allocator's state.
    pub fn status(&self) -> Result<IpamStatus, IpamError> {
        self.with(|core| core.status())
    }
}
