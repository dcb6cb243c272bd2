//! Configuration of the mesh and of its state machine.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use weave_common::paths::Paths;
use weave_common::peer_address::PeerAddress;
use weave_common::types::PeerId;
use weave_resolver::Resolver;

use super::dial::KnownPeer;
use super::lapsed::Lapse;
use super::password::PasswordKeys;
use super::session::membership::Swarm;
use super::signature::Signer;

/// Default TCP port of the mesh, the same as the control port of the original Weave Net.
const DEFAULT_PORT: u16 = 6783;

/// Configuration for [`Mesh::start`](crate::Mesh::start).
#[derive(Debug, Clone)]
pub struct MeshConfig {
    /// The nickname of this peer.
    pub nickname: String,
    /// The version of the daemon.
    pub version: String,
    /// The only address to listen on and to connect from, or `None` for all addresses.
    pub bind: Option<IpAddr>,
    /// The address that the swarm uses for this host's containers. `bind` takes precedence.
    pub data_path: Option<IpAddr>,
    /// The subnets in which this host allows plaintext.
    pub trusted: Vec<IpNet>,
    /// The TCP port to listen on, and the default port of targets. 0 selects an ephemeral port.
    pub port: u16,
    /// The keys of the password with which peers authenticate each other, unless it has been rotated.
    /// Without one, a standalone host [pairs](crate::password::pairing).
    pub password: Option<PasswordKeys>,
    /// Whether the operator has given a password that was refused. The host then pairs only on request.
    pub is_password_refused: bool,
    /// This host's swarm credentials, which authenticate peers if no password is set.
    pub swarm: Swarm,
    /// Whether to dial peers that are discovered through gossip.
    pub discovery: bool,
    /// Maximum number of concurrent sessions.
    pub conn_limit: usize,
    /// The initial targets, grouped by source (`settings`, ...).
    pub targets: Vec<(String, Vec<PeerAddress>)>,
    /// Resolves the host names of targets.
    pub resolver: Resolver,
    /// The directory in which other peers' records are cached until the host reboots. `None`
    /// disables the cache.
    pub cache: Option<PathBuf>,
}

impl MeshConfig {
    /// Returns the address to which this host is restricted, unless other hosts cannot use it.
    pub(crate) fn only_address(&self) -> Option<IpAddr> {
        self.bind
            .filter(|ip| !ip.is_unspecified() && !ip.is_loopback())
    }

    /// Returns the address that the operator gave this host, if any.
    pub(crate) fn explicit_address(&self) -> Option<IpAddr> {
        self.only_address().or(self.data_path)
    }
}

impl Default for MeshConfig {
    fn default() -> Self {
        Self {
            nickname: String::new(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            bind: None,
            data_path: None,
            trusted: Vec::new(),
            port: DEFAULT_PORT,
            password: None,
            is_password_refused: false,
            swarm: Swarm::None,
            discovery: true,
            conn_limit: 200,
            targets: Vec::new(),
            resolver: Resolver::new(Paths::of_host()),
            cache: None,
        }
    }
}

/// Initial configuration of a [`MeshState`](crate::state::MeshState).
#[derive(Debug, Clone)]
pub struct MeshStateConfig {
    /// The identifier of this peer.
    pub id: PeerId,
    /// The start counter of this identity. Must increase with every start and stay below 2^31.
    pub epoch: u64,
    /// The instance number, which increases with every start. Of two hosts with the same key, the
    /// one with the higher number must regenerate its identity.
    pub instance: u64,
    /// The nickname of this peer.
    pub nickname: String,
    /// The version of its daemon.
    pub version: String,
    /// The addresses to advertise, in order of preference.
    pub addresses: Vec<SocketAddr>,
    /// Whether to dial peers that are discovered through gossip.
    pub discovery: bool,
    /// Maximum number of concurrent sessions.
    pub conn_limit: usize,
    /// How long a peer may be unreachable before it is forgotten, unless it may own addresses.
    pub forget_after: Duration,
    /// The peers persisted by the previous instance.
    pub known: Vec<KnownPeer>,
    /// The lapsed peers persisted by the previous instance.
    pub lapsed: BTreeMap<PeerId, Lapse>,
    /// When the identity was regenerated to resolve a duplicate, if it was.
    pub renewed: Option<Instant>,
    /// Signs this peer's records and messages. `None` disables both signing and verification, which
    /// speeds up simulations of large meshes without a password.
    pub signer: Option<Arc<Signer>>,
}
