//! Test peers that each run a mesh and a DNS server on loopback.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use weave_common::paths::Paths;
use weave_common::store::Store;
use weave_dns::{Dns, DnsConfig, LocalChanges, NameRequest};
use weave_mesh::password::PasswordKey;
use weave_mesh::{Mesh, MeshConfig};
use weave_resolver::Resolver;

/// Generous, to tolerate a heavily loaded machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A mesh peer with its own DNS server.
pub(crate) struct Peer {
    pub mesh: Mesh,
    pub dns: Dns,
    pub server: SocketAddr,
    _dir: tempfile::TempDir,
}

impl Peer {
    /// Starts a peer that connects to `target`, if given.
    pub(crate) async fn start(target: Option<SocketAddr>) -> Self {
        let config = MeshConfig {
            bind: Some(Ipv4Addr::LOCALHOST.into()),
            port: 0,
            targets: vec![(
                "settings".to_owned(),
                target
                    .iter()
                    .map(|target| target.to_string().parse().unwrap())
                    .collect(),
            )],
            password: Some(PasswordKey([1; 32]).into()),
            ..MeshConfig::default()
        };
        let mesh = Mesh::start(config, None);
        let dir = tempfile::tempdir().unwrap();
        // Find a free port by binding it briefly.
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let server = server.local_addr().unwrap();
        let config = DnsConfig {
            id: mesh.id(),
            domain: "weave.local".parse().unwrap(),
            ttl: 1,
            has_server: true,
            is_on_demand: false,
            listen: Some(server),
            resolver: Resolver::new(Paths::below(dir.path())),
        };
        let dns = Dns::start(&config, Store::at(dir.path()), mesh.publisher());
        tokio::spawn(dns.clone().follow(mesh.subscribe()));
        tokio::spawn(dns.clone().serve(config));
        dns.update_containers(LocalChanges::new());
        Self {
            mesh,
            dns,
            server,
            _dir: dir,
        }
    }

    /// Returns the mesh's listen address.
    pub(crate) async fn mesh_address(&self) -> SocketAddr {
        let status = self.mesh.status();
        status.listening.unwrap()
    }
}

/// Builds a request that adds `name` for `address`.
pub(crate) fn request(name: &str, address: [u8; 4]) -> NameRequest {
    NameRequest {
        name: Some(name.parse().unwrap()),
        container: None,
        addresses: [IpAddr::from(address)].into(),
    }
}

/// Builds an A query for a name in the domain.
pub(crate) fn query(name: &str) -> Vec<u8> {
    let mut query = Message::new(7, MessageType::Query, OpCode::Query);
    let name = Name::from_ascii(format!("{name}.weave.local.")).unwrap();
    query.add_query(Query::query(name, RecordType::A));
    query.to_vec().unwrap()
}

/// Returns a UDP socket connected to `server`.
pub(crate) fn client_socket(server: SocketAddr) -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(server).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(1)))
        .unwrap();
    socket
}

/// Sends a query and returns the number of answer records, or `None` if there is no response.
pub(crate) fn answers(socket: &UdpSocket, query: &[u8]) -> Option<u8> {
    let mut buffer = [0; 512];
    socket.send(query).ok()?;
    socket.recv(&mut buffer).ok()?;
    Some(buffer[7])
}
