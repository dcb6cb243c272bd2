//! Tests of the allocator through its public handle: call sequences recorded from Docker, restarts,
//! a full disk, and throughput.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use tokio::sync::mpsc;
use weave_common::peer_address::PeerAddress;
use weave_common::types::PeerId;
use weave_ipam::gc::MISSES_TO_COLLECT;
use weave_ipam::{
    AddressRequest, AddressSpace, Config, InUse, Init, Ipam, IpamError, IpamState, MeshCommand,
    Pool, PoolRequest,
};
use weave_mesh::password::PasswordKey;
use weave_mesh::{Kind, Mesh, MeshConfig, MeshEvent};

fn config() -> Config {
    let me = PeerId::from_bytes([1; 16]);
    Config::new(me, "host1", "10.32.0.0/12".parse().unwrap())
}

struct Host {
    ipam: Ipam,
    _events: mpsc::Sender<MeshEvent>,
}

fn start(dir: &Path, config: Config) -> Host {
    let (_events, events) = mpsc::channel(1);
    let ipam = Ipam::start(config, dir, drop, events).unwrap();
    Host { ipam, _events }
}

fn pool(space: AddressSpace, subnet: Option<&str>, name: Option<&str>) -> PoolRequest {
    let name = name.map(|name| ("works.weave.network".to_owned(), name.to_owned()));
    PoolRequest {
        space,
        subnet: subnet.map(|subnet| subnet.parse().unwrap()),
        size: None,
        range: None,
        options: name.into_iter().collect(),
        v6: false,
        continues: false,
    }
}

fn address(pool: Pool, address: Option<&str>) -> AddressRequest {
    AddressRequest {
        pool,
        address: address.map(|address| address.parse().unwrap()),
        gateway: false,
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

#[tokio::test]
async fn a_local_network_with_subnet_gateway_and_aux_address() {
    let dir = tempfile::tempdir().unwrap();
    let host = start(dir.path(), config());
    let ipam = &host.ipam;
    let mut request = pool(AddressSpace::Local, Some("10.6.0.0/16"), None);
    request.range = Some(net("10.6.4.0/24"));
    let pool = ipam.request_pool(request).await.unwrap();
    let mut gateway = address(pool, Some("10.6.0.1"));
    gateway.gateway = true;
    let granted = ipam.request_address(gateway.clone()).await.unwrap();
    assert_eq!(granted, net("10.6.0.1/16"));
    assert_eq!(ipam.request_address(gateway).await.unwrap(), granted);
    // Another host may create a network with the same subnet and auxiliary address.
    for _ in 0..2 {
        let aux = ipam.request_address(address(pool, Some("10.6.0.9"))).await;
        assert_eq!(aux.unwrap(), net("10.6.0.9/16"));
    }
    ipam.network_created(&[pool.subnet]);
    let first = ipam.request_address(address(pool, None)).await.unwrap();
    let second = ipam.request_address(address(pool, None)).await.unwrap();
    assert_eq!((first, second), (net("10.6.4.0/16"), net("10.6.4.1/16")));
    let error = ipam.request_address(address(pool, Some("10.6.0.9"))).await;
    assert!(matches!(error, Err(IpamError::InUse { .. })), "{error:?}");
    let error = ipam.request_address(address(pool, Some("10.6.0.1"))).await;
    assert!(matches!(error, Err(IpamError::InUse { .. })), "{error:?}");
    for _ in 0..2 {
        ipam.release_address(pool, first.addr()).await.unwrap();
        ipam.release_address(pool, ip("0.0.0.0")).await.unwrap();
        ipam.release_address(pool, ip("10.6.0.1")).await.unwrap();
    }
    let third = ipam.request_address(address(pool, None)).await.unwrap();
    assert_eq!(third, first, "the lowest free address comes first");
    ipam.release_pool(pool).await.unwrap();
}

#[tokio::test]
async fn networks_with_one_subnet_are_created_in_turn() {
    let dir = tempfile::tempdir().unwrap();
    let host = start(dir.path(), config());
    let create = async || {
        let request = pool(AddressSpace::Local, Some("10.6.0.0/16"), None);
        let pool = host.ipam.request_pool(request).await.unwrap();
        tokio::task::yield_now().await;
        assert_eq!(host.ipam.network_created(&[pool.subnet]).identified, [pool]);
    };
    tokio::join!(create(), create());
}

#[tokio::test]
async fn ipv6_subnets_are_allocated_from() {
    let dir = tempfile::tempdir().unwrap();
    let host = start(dir.path(), config());
    let request = pool(AddressSpace::Local, Some("fd00:1::/64"), None);
    let pool = host.ipam.request_pool(request).await.unwrap();
    let granted = host.ipam.request_address(address(pool, None)).await;
    assert_eq!(granted.unwrap(), net("fd00:1::1/64"));
}

#[tokio::test]
async fn swarm_manager_and_node_share_addresses_and_release_twice() {
    let dir = tempfile::tempdir().unwrap();
    let host = start(dir.path(), config());
    let ipam = &host.ipam;
    let request = pool(AddressSpace::Global, None, None);
    let global = ipam.request_pool(request).await.unwrap();
    let subnet = global.subnet.to_string();
    let task = ipam.request_address(address(global, None)).await.unwrap();
    let chosen = task.addr().to_string();
    let local = pool(AddressSpace::Local, Some(&subnet), None);
    let local = ipam.request_pool(local).await.unwrap();
    assert_ne!(local, global);
    let mut gateway = address(local, Some("0.0.0.0"));
    gateway.gateway = true;
    ipam.request_address(gateway).await.unwrap();
    ipam.network_created(&[local.subnet]);
    for pool in [local, local, global] {
        let again = ipam.request_address(address(pool, Some(&chosen))).await;
        assert_eq!(again.unwrap(), task, "{pool:?}");
    }
    for _ in 0..2 {
        ipam.release_address(local, task.addr()).await.unwrap();
        ipam.release_pool(local).await.unwrap();
    }
    let next = ipam.request_address(address(global, None)).await.unwrap();
    assert_ne!(next, task, "the manager's own request still holds it");
    ipam.release_address(global, task.addr()).await.unwrap();
    // A restarted manager repeats all of its requests.
    drop(host);
    let host = start(dir.path(), config());
    let again = pool(AddressSpace::Global, Some(&subnet), None);
    assert_eq!(host.ipam.request_pool(again).await.unwrap(), global);
    let chosen = next.addr().to_string();
    let again = host
        .ipam
        .request_address(address(global, Some(&chosen)))
        .await;
    assert_eq!(again.unwrap(), next);
}

#[tokio::test]
async fn repeated_pool_requests_never_return_the_same_pool() {
    let dir = tempfile::tempdir().unwrap();
    let host = start(dir.path(), config());
    let mut seen = BTreeMap::new();
    let exhausted = loop {
        let request = pool(AddressSpace::Local, None, None);
        match host.ipam.request_pool(request).await {
            Ok(pool) => assert!(seen.insert(pool.subnet, pool).is_none()),
            Err(error) => break error,
        }
    };
    assert_eq!(seen.len(), 256);
    assert!(
        matches!(exhausted, IpamError::Exhausted { .. }),
        "{exhausted}"
    );
    for pool in seen.into_values() {
        host.ipam.release_pool(pool).await.unwrap();
    }
    let request = pool(AddressSpace::Local, None, Some("web"));
    let named = host.ipam.request_pool(request.clone()).await.unwrap();
    // On a busy machine, two requests may be too far apart to count as a repetition.
    let mut again = Ok(named);
    for _ in 0..10 {
        again = again.and(host.ipam.request_pool(request.clone()).await);
    }
    assert!(matches!(again, Err(IpamError::Invalid(_))), "{again:?}");
    host.ipam.release_pool(named).await.unwrap();
    let next = host.ipam.request_pool(request).await.unwrap();
    assert_eq!(next.subnet, named.subnet);
}

#[tokio::test]
async fn the_name_of_a_network_decides_its_pool_on_every_host() {
    let mut subnets = BTreeSet::new();
    for _ in 0..2 {
        let dir = tempfile::tempdir().unwrap();
        let host = start(dir.path(), config());
        let request = pool(AddressSpace::Local, None, Some("web"));
        subnets.insert(host.ipam.request_pool(request).await.unwrap().subnet);
        let request = pool(AddressSpace::Local, None, Some("weave"));
        let weave = host.ipam.request_pool(request).await.unwrap();
        assert_eq!(weave.subnet, config().default_subnet);
    }
    assert_eq!(subnets.len(), 1);
}

#[tokio::test]
async fn only_live_containers_and_reservations_keep_addresses_across_a_restart() {
    let [alive_id, dead_id, new_id] = ["a", "d", "e"].map(|digit| digit.repeat(64));
    let dir = tempfile::tempdir().unwrap();
    let host = start(dir.path(), config());
    let alive = host.ipam.allocate(alive_id.clone(), None).await.unwrap();
    let dead = host.ipam.allocate(dead_id.clone(), None).await.unwrap();
    let expose = host
        .ipam
        .allocate("weave:expose".to_owned(), None)
        .await
        .unwrap();
    let reserved = host
        .ipam
        .allocate("printer".to_owned(), None)
        .await
        .unwrap();
    drop(host);
    let host = start(dir.path(), config());
    assert_eq!(
        host.ipam.allocate(alive_id.clone(), None).await.unwrap(),
        alive
    );
    let new = host.ipam.allocate(new_id.clone(), None).await.unwrap();
    let in_use = InUse {
        containers: [alive_id.clone()].into(),
        ..InUse::default()
    };
    for _ in 0..MISSES_TO_COLLECT {
        host.ipam.reconcile(&in_use).unwrap();
    }
    let lookup = |name: &str| host.ipam.lookup(name).unwrap();
    assert_eq!(lookup(&alive_id), [alive]);
    assert_eq!(lookup(&dead_id), []);
    assert_eq!(lookup("printer"), [reserved]);
    assert_eq!(lookup("weave:expose"), [expose]);
    assert_eq!(lookup(&new_id), [new], "allocated after the restart");
    host.ipam
        .claim("other".to_owned(), dead, false)
        .await
        .unwrap();
    let error = host
        .ipam
        .claim("third".to_owned(), alive, true)
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains(&format!("container {alive_id} on this host")),
        "{error}"
    );
}

#[tokio::test]
async fn running_containers_keep_addresses_after_state_loss() {
    let dir = tempfile::tempdir().unwrap();
    let host = start(dir.path(), config());
    let subnet = net("10.6.0.0/16");
    let request = pool(AddressSpace::Local, Some("10.6.0.0/16"), None);
    let pool = host.ipam.request_pool(request).await.unwrap();
    host.ipam.network_created(&[subnet]);
    let stopped = ip("10.6.0.2");
    host.ipam.release_address(pool, stopped).await.unwrap();
    let in_use = InUse {
        local: [(subnet, ip("10.6.0.1")), (subnet, stopped)].into(),
        ..InUse::default()
    };
    host.ipam.reconcile(&in_use).unwrap();
    let next = host.ipam.request_address(address(pool, None)).await;
    assert_eq!(next.unwrap(), net("10.6.0.2/16"), "10.6.0.1 is in use");
    let taken = address(pool, Some("10.6.0.1"));
    let error = host.ipam.request_address(taken).await.unwrap_err();
    assert!(matches!(error, IpamError::InUse { .. }), "{error}");
}

/// A slow disk or peer can delay a response beyond Docker's timeout.
#[tokio::test]
async fn cancelled_request_frees_its_address() {
    let dir = tempfile::tempdir().unwrap();
    let host = start(dir.path(), config());
    let ipam = &host.ipam;
    let request = pool(AddressSpace::Local, Some("10.6.0.0/30"), None);
    let pool = ipam.request_pool(request).await.unwrap();
    ipam.network_created(&[pool.subnet]);
    for is_answered in [false, true] {
        let requests = [Some("10.6.0.2"), None];
        let mut requests =
            requests.map(|wanted| Box::pin(ipam.request_address(address(pool, wanted))));
        for request in &mut requests {
            let response = request
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()));
            if let Poll::Ready(granted) = response {
                // The write completed before the first poll returned.
                let granted = granted.unwrap().addr();
                ipam.release_address(pool, granted).await.unwrap();
            }
        }
        // Requests complete in order, so both addresses are allocated once this one returns.
        if is_answered {
            ipam.prime().await.unwrap();
        }
        drop(requests);
        ipam.prime().await.unwrap();
        for wanted in ["10.6.0.1", "10.6.0.2"] {
            let granted = ipam.request_address(address(pool, Some(wanted))).await;
            assert!(granted.is_ok(), "answered: {is_answered}, {granted:?}");
            let granted = granted.unwrap().addr();
            ipam.release_address(pool, granted).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_changed_range_is_refused_while_addresses_are_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let other = Config::new(config().me, "host1", net("10.64.0.0/16"));
    let host = start(dir.path(), config());
    let address = host.ipam.allocate("web".to_owned(), None).await.unwrap();
    drop(host);
    let host = start(dir.path(), other.clone());
    let status = host.ipam.status().unwrap();
    assert_eq!(status.range, net("10.32.0.0/12"));
    assert!(status.conflicts[0].contains("IPALLOC_RANGE"), "{status:?}");
    host.ipam.release("web", None).await.unwrap();
    assert!(config().range.contains(&address));
    drop(host);
    let host = start(dir.path(), other);
    let address = host.ipam.allocate("web".to_owned(), None).await.unwrap();
    assert!(net("10.64.0.0/16").contains(&address.addr()));
}

/// A small tmpfs, visible to the calling thread and the threads that it spawns.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (none, tmpfs) = (None::<&str>, Some("tmpfs"));
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(tmpfs, dir.path(), tmpfs, MsFlags::empty(), Some("size=8m")).unwrap();
        Self(dir)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = umount2(self.0.path(), MntFlags::MNT_DETACH);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn full_disk_uses_up_a_reserve_and_then_serves_only_lookups() {
    let disk = SmallDisk::mount();
    let dir = disk.0.path();
    let host = start(dir, config());
    let first = host.ipam.allocate("first".to_owned(), None).await.unwrap();
    let filler = dir.join("filler");
    let _ = std::fs::write(&filler, vec![0; 64 << 20]);
    let mut granted = Vec::new();
    let error = loop {
        let name = format!("{:0>200}", granted.len());
        match host.ipam.allocate(name, None).await {
            Ok(address) => granted.push(address),
            Err(error) => break error,
        }
    };
    assert!(granted.len() > 10_000, "{} addresses", granted.len());
    assert!(matches!(error, IpamError::Store(_)), "{error}");
    assert_eq!(host.ipam.lookup("first").unwrap(), [first]);
    assert_eq!(host.ipam.status().unwrap().state, IpamState::DiskFull);
    std::fs::remove_file(filler).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    let after = loop {
        match host.ipam.allocate("after".to_owned(), None).await {
            Ok(address) => break address,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    };
    assert!(!granted.contains(&after) && after != first);
}

/// Starts an allocator with a real mesh, which connects to `target` if given.
async fn start_in_mesh(
    dir: &Path,
    name: &str,
    init: Init,
    target: Option<PeerAddress>,
) -> (Ipam, Mesh) {
    let mesh = Mesh::start(
        MeshConfig {
            nickname: name.to_owned(),
            bind: Some(Ipv4Addr::LOCALHOST.into()),
            port: 0,
            targets: vec![("settings".to_owned(), target.into_iter().collect())],
            password: Some(PasswordKey([1; 32]).into()),
            ..MeshConfig::default()
        },
        None,
    );
    let config = Config {
        init,
        ..Config::new(mesh.id(), name, net("10.32.0.0/12"))
    };
    let carrier = mesh.clone();
    let send_command = move |command| match command {
        MeshCommand::Publish(records) => carrier.set_records(Kind::RING, &records),
        MeshCommand::Forget(peer) => carrier.forget(peer),
        MeshCommand::Send { to, payload } => carrier.send(to, Kind::RING, payload).unwrap(),
    };
    let ipam = Ipam::start(config, dir, send_command, mesh.subscribe()).unwrap();
    (ipam, mesh)
}

/// A ring state this large spans several mesh records.
#[tokio::test]
async fn large_ring_state_reaches_other_peers() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let alone = Init::Consensus { expected: 1 };
    let (one, mesh) = start_in_mesh(dirs[0].path(), "host1", alone, None).await;
    let address = mesh.status().listening.unwrap().to_string();
    let address = address.parse().unwrap();
    let (two, _mesh) = start_in_mesh(dirs[1].path(), "host2", Init::Observer, Some(address)).await;
    for network in 0..250 {
        let name = format!("{network:0>400}");
        let request = pool(AddressSpace::Local, None, Some(&name));
        one.request_pool(request).await.unwrap();
    }
    for container in ["c1", "c2", "c3"] {
        one.allocate(container.to_owned(), None).await.unwrap();
    }
    let begin = Instant::now();
    loop {
        let status = two.status().unwrap();
        let mut peers = status.subnets.iter().flat_map(|subnet| &subnet.peers);
        if peers.any(|peer| peer.nickname == "host1" && peer.active == 3) {
            return;
        }
        assert!(begin.elapsed() < Duration::from_secs(60), "{status:#?}");
        // Status changes have no notification, so poll.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
