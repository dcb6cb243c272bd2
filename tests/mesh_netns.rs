//! Runs twelve peers, each in its own network namespace attached to a shared bridge.
//!
//! Requires root and the `ip` command.

mod stopwatch;

use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use stopwatch::Stopwatch;
use tokio::runtime;
use tokio::sync::oneshot;
use tokio::time::timeout;
use weave_net::common::types::PeerId;
use weave_net::mesh::{Key, Kind, Mesh, MeshConfig, MeshEvent, MeshEvents};

/// Small enough for the mesh to be fully connected (see `mesh::dial::view`).
const HOSTS: usize = 12;
const LAUNCHES: usize = 10;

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
async fn neighbours(mesh: &Mesh) -> usize {
    let status = mesh.status();
    status
        .peers
        .iter()
        .filter(|peer| peer.id != status.id && peer.via == Some(peer.id))
        .count()
}

async fn fully_connected(meshes: &[Launched], begin: Stopwatch) -> Duration {
    for launched in meshes {
        loop {
            let count = neighbours(&launched.mesh).await;
            if count == HOSTS - 1 {
                break;
            }
            let elapsed = begin.elapsed();
            assert!(
                elapsed < Duration::from_secs(60),
                "{count} neighbours after {elapsed:?}"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    begin.elapsed()
}

async fn lost_by_all(events: Vec<MeshEvents>, peer: PeerId, begin: Stopwatch) -> Duration {
    let lost = MeshEvent::Unreachable { peer };
    for mut events in events {
        let search = async { while events.recv().await.unwrap() != lost {} };
        timeout(Duration::from_secs(60), search).await.unwrap();
    }
    begin.elapsed()
}

#[tokio::test]
#[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
async fn twelve_hosts_form_a_mesh_and_detect_failures() {
    let network = Network::new();
    let star = |number: usize| if number == 0 { 1 } else { 0 };
    let chain = |number: usize| if number == 0 { 1 } else { number - 1 };
    let mut times = Vec::new();
    for launch in 0..LAUNCHES {
        let begin = Stopwatch::start();
        let meshes = if launch % 2 == 0 {
            network.launch(star)
        } else {
            network.launch(chain)
        };
        times.push(fully_connected(&meshes, begin).await);
        if launch + 1 < LAUNCHES {
            meshes.into_iter().for_each(Launched::kill);
            continue;
        }
        let killed = notice_a_killed_peer(meshes).await;
        let meshes = relaunch(&network, star).await;
        let cut = notice_a_cut_link(&network, &meshes).await;
        println!("fully connected: {times:?}; killed: {killed:?}; cut: {cut:?}");
        meshes.into_iter().for_each(Launched::kill);
    }
}

async fn relaunch(network: &Network, target_of: impl Fn(usize) -> usize) -> Vec<Launched> {
    let meshes = network.launch(target_of);
    fully_connected(&meshes, Stopwatch::start()).await;
    meshes
}

async fn notice_a_killed_peer(mut meshes: Vec<Launched>) -> Duration {
    let victim = meshes.pop().unwrap();
    let events = meshes
        .iter()
        .map(|launched| launched.mesh.subscribe())
        .collect();
    let peer = victim.mesh.id();
    let begin = Stopwatch::start();
    victim.kill();
    let time = lost_by_all(events, peer, begin).await;
    meshes.into_iter().for_each(Launched::kill);
    time
}

async fn notice_a_cut_link(network: &Network, meshes: &[Launched]) -> Duration {
    let victim = HOSTS / 2;
    let others = meshes
        .iter()
        .enumerate()
        .filter(|(number, _)| *number != victim);
    let events = others
        .map(|(_, launched)| launched.mesh.subscribe())
        .collect();
    let begin = Stopwatch::start();
    network.switch.ip(&format!("link set v{victim} nomaster"));
    // Put data in flight to the victim, which suspends TCP keepalive probes.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    for (number, launched) in meshes.iter().enumerate() {
        let key = Key::new(Kind::NAME, "published meanwhile");
        let value = Some(number.to_string().into());
        launched.mesh.publish(key, value).unwrap();
    }
    lost_by_all(events, meshes[victim].mesh.id(), begin).await
}
