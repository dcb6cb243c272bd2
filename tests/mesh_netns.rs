//! Runs twelve peers, each in its own network namespace attached to a shared bridge.
//!
//! Requires root and the `ip` command.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use nix::sched::{CloneFlags, unshare};
use tempfile::NamedTempFile;
use tokio::runtime;
use tokio::sync::oneshot;
use tokio::time::timeout;
use weave_common::types::PeerId;
use weave_mesh::password::PasswordKey;
use weave_mesh::{Kind, Mesh, MeshConfig, MeshEvent, MeshEvents};

/// Small enough for the mesh to be fully connected (see `mesh::dial::view`).
const HOSTS: usize = 12;
const LAUNCHES: usize = 10;

/// Ends a test that would otherwise hang. Nothing here checks how fast the mesh is.
const HANG_TIMEOUT: Duration = Duration::from_secs(300);

/// A closure to run on a host's thread.
type Job = Box<dyn FnOnce() + Send>;

/// A thread in its own network namespace. The namespace is destroyed when the thread exits.
struct Host {
    jobs: mpsc::Sender<Job>,
    thread_id: i32,
}

impl Host {
    fn new() -> Self {
        let (jobs, queue) = mpsc::channel::<Job>();
        let (ready, thread_id) = mpsc::channel();
        thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            ready.send(nix::unistd::gettid().as_raw()).unwrap();
            queue.iter().for_each(|job| job());
        });
        let thread_id = thread_id.recv().unwrap();
        Self { jobs, thread_id }
    }

    fn ip(&self, command: &str) {
        let words: Vec<_> = command.split(' ').map(str::to_owned).collect();
        let (done, result) = mpsc::channel();
        let job = move || {
            done.send(Command::new("ip").args(words).status().unwrap())
                .unwrap()
        };
        self.jobs.send(Box::new(job)).unwrap();
        assert!(result.recv().unwrap().success(), "ip {command}");
    }

    /// Starts a mesh on this host, which runs until it is killed.
    fn launch(&self, config: MeshConfig) -> mpsc::Receiver<Launched> {
        let (launched, handle) = mpsc::channel();
        let job = move || {
            let daemon = runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            let (kill, killed) = oneshot::channel();
            let (dead, death) = mpsc::channel();
            daemon.block_on(async {
                let mesh = Mesh::start(config, None);
                launched.send(Launched { mesh, kill, death }).unwrap();
                let _ = killed.await;
            });
            // Simulate a killed process: close all sockets without a goodbye message.
            daemon.shutdown_timeout(Duration::from_secs(1));
            let _ = dead.send(());
        };
        self.jobs.send(Box::new(job)).unwrap();
        handle
    }
}

struct Launched {
    mesh: Mesh,
    kill: oneshot::Sender<()>,
    death: mpsc::Receiver<()>,
}

impl Launched {
    fn kill(self) {
        self.kill.send(()).unwrap();
        self.death.recv().unwrap();
    }
}

struct Network {
    switch: Host,
    hosts: Vec<Host>,
}

impl Network {
    fn new() -> Self {
        let switch = Host::new();
        switch.ip("link add br0 type bridge");
        switch.ip("link set br0 up");
        let host = |number| {
            let host = Host::new();
            let pid = host.thread_id;
            switch.ip(&format!(
                "link add v{number} type veth peer name eth0 netns {pid}"
            ));
            switch.ip(&format!("link set v{number} master br0 up"));
            host.ip("link set lo up");
            host.ip(&format!("address add {}/24 dev eth0", address(number)));
            host.ip("link set eth0 up");
            host
        };
        let hosts = (0..HOSTS).map(host).collect();
        Self { switch, hosts }
    }

    /// Starts a mesh on each host, with the single target that `target_of` selects.
    fn launch(&self, target_of: impl Fn(usize) -> usize) -> Vec<Launched> {
        let config = |number: usize| MeshConfig {
            nickname: format!("host{number}"),
            targets: vec![(
                "settings".to_owned(),
                vec![IpAddr::from(address(target_of(number))).into()],
            )],
            password: Some(PasswordKey([1; 32]).into()),
            ..MeshConfig::default()
        };
        let launches: Vec<_> = self
            .hosts
            .iter()
            .enumerate()
            .map(|(n, host)| host.launch(config(n)))
            .collect();
        launches
            .into_iter()
            .map(|launch| launch.recv().unwrap())
            .collect()
    }
}

fn address(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 99, 0, number as u8 + 1)
}

/// Returns the number of peers with which `mesh` has a session.
fn neighbours(mesh: &Mesh) -> usize {
    let status = mesh.status();
    status
        .peers
        .iter()
        .filter(|peer| peer.id != status.id && peer.via == Some(peer.id))
        .count()
}

async fn wait_until_fully_connected(meshes: &[Launched]) {
    for launched in meshes {
        let connected = async {
            while neighbours(&launched.mesh) < HOSTS - 1 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let result = timeout(HANG_TIMEOUT, connected).await;
        assert!(result.is_ok(), "{} neighbours", neighbours(&launched.mesh));
    }
}

async fn wait_until_lost_by_all(subscriptions: Vec<MeshEvents>, peer: PeerId) {
    let lost = MeshEvent::Unreachable { peer };
    for mut events in subscriptions {
        let search = async { while events.recv().await.unwrap() != lost {} };
        timeout(HANG_TIMEOUT, search).await.unwrap();
    }
}

fn star(number: usize) -> usize {
    if number == 0 { 1 } else { 0 }
}

fn chain(number: usize) -> usize {
    if number == 0 { 1 } else { number - 1 }
}

#[tokio::test]
#[ignore = "needs root"]
async fn twelve_hosts_form_a_full_mesh_and_notice_a_killed_peer() {
    let network = Network::new();
    for target_of in [star, chain].into_iter().cycle().take(LAUNCHES) {
        let mut meshes = network.launch(target_of);
        wait_until_fully_connected(&meshes).await;

        let victim = meshes.pop().unwrap();
        let peer = victim.mesh.id();
        let subscriptions = meshes.iter().map(|other| other.mesh.subscribe()).collect();
        victim.kill();
        wait_until_lost_by_all(subscriptions, peer).await;

        meshes.into_iter().for_each(Launched::kill);
    }
}

/// The heartbeat would notice too, but takes eight times as long. The log tells the two apart.
#[tokio::test]
#[ignore = "needs root"]
async fn a_cut_link_is_detected_by_keepalives_before_the_heartbeat_times_out() {
    let log = NamedTempFile::new().unwrap();
    tracing_subscriber::fmt()
        .with_writer(log.reopen().unwrap())
        .init();

    let network = Network::new();
    let mut meshes = network.launch(star);
    wait_until_fully_connected(&meshes).await;

    let victim = meshes.pop().unwrap();
    let subscriptions = meshes.iter().map(|other| other.mesh.subscribe()).collect();
    network
        .switch
        .ip(&format!("link set v{} nomaster", HOSTS - 1));

    // Put data in flight in both directions, which suspends the kernel's keepalive probes.
    for launched in meshes.iter().chain([&victim]) {
        let records = [("published meanwhile", "value")].into_iter().collect();
        launched.mesh.set_records(Kind::NAME, &records);
    }
    wait_until_lost_by_all(subscriptions, victim.mesh.id()).await;

    let log = fs::read_to_string(log.path()).unwrap();
    assert!(log.contains("TCP keepalive timed out"), "{log}");

    victim.kill();
    meshes.into_iter().for_each(Launched::kill);
}
