//! The one place where the parts are built, wired, supervised and shut down.

mod addresses;
mod connectivity;
mod control;
mod dns;
mod dns_reachability;
mod firewall;
mod firewall_commands;
mod follow;
mod front;
mod last_answer;
mod namesakes;
mod path_mtus;
mod peers_file;
mod readiness;
mod report;
mod swarm_nodes;
mod switched_parts;
mod tasks;
mod tunnel_status;

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::timeout;

use self::dns_reachability::DnsReachability;
use self::firewall::Firewall;
use self::front::Front;
use crate::attach::{self, Attachments};
use crate::config::{Paths, Rejected, Settings};
use crate::control::{Targets, Warning, Warnings, http, socket};
use crate::datapath::{DatapathConfig, HostDatapath, vxlan_filter};
use crate::dns::Dns;
use crate::docker::plugin::calls::Drivers;
use crate::docker::proxy::Proxy;
use crate::docker::watch::certificate::Certificates;
use crate::ipam::Ipam;
use crate::linux::open_files;
use crate::lock::Mutex;
use crate::mesh::{Key, Kind, Mesh, MeshConfig};
use crate::network::services::Services;
use crate::network::transport::{self, Policy};
use crate::network::{self, Networks, Stores};
use crate::resolver::Resolver;
use crate::store::Store;
use crate::task::{Tasks, blocking};

/// The packet size of Ethernet (RFC 894), where the kernel does not tell that of the underlay.
const USUAL_MTU: u16 = 1500;

/// How long the parts may take to end; Docker kills a plugin after ten seconds.
const END: Duration = Duration::from_secs(6);

/// The daemon's parts, as its tasks and its reports need them.
#[derive(Debug)]
struct Daemon {
    front: Front,
    mesh: Mesh,
    networks: Networks,
    ipam: Ipam,
    services: Services,
    /// The server of weaveDNS, if it is on.
    dns: Option<Dns>,
    proxy: Proxy,
    datapath: Arc<HostDatapath>,
    path_mtus: tokio::sync::Mutex<path_mtus::PathMtus>,
    answers: report::Answers,
    attachments: Attachments,
    /// Held while the targets on disk are changed.
    targets: Mutex<()>,
}

/// Runs the daemon until it is told to stop (SIGTERM, SIGINT).
///
/// What fails on the way is shown in status and tried again. There are two errors: signals cannot be waited for; or
/// another machine has the same identity, and the daemon has to be started again with a new one. `plugin` is the
/// identifier of the managed plugin that Docker has started the daemon as.
pub async fn run(
    settings: Settings,
    rejected: Vec<Rejected>,
    paths: Paths,
    plugin: Option<String>,
) -> io::Result<()> {
    open_files::raise_limit();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (stop, stopped) = watch::channel(());
    let mut tasks = Tasks::default();
    let certificates = Certificates::start(paths.clone(), Store::at(paths.state())).await;
    let membership = certificates.membership();
    let settings = (settings, rejected);
    let front = Front::open(settings, paths, plugin, membership, &stopped, &mut tasks);
    let (daemon, transport) = build(front, certificates, &mut tasks).await;
    serve_status(&daemon, &mut tasks);
    follow::start(&daemon, &mut tasks);
    tasks.spawn(transport::run(
        transport,
        daemon.mesh.clone(),
        daemon.networks.clone(),
        Arc::clone(&daemon.datapath),
        daemon.front.warnings.clone(),
    ));
    tasks.spawn(path_mtus::watch(Arc::clone(&daemon)));

    let outdated = async {
        match daemon.front.plugin {
            Some(_) => daemon.front.scope.outdated().await,
            None => std::future::pending().await,
        }
    };
    let mut ended = Ok(());
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        () = outdated => tracing::warn!(
            "the engine has joined or left a swarm: the plugin ends, so that docker starts it again \
             and asks for its scope"
        ),
        () = daemon.mesh.replaced() => {
            let reason = "another machine has the same identity, as clones do: this one begins anew with another";
            ended = Err(io::Error::other(reason));
        }
    }
    tracing::info!("the daemon is shutting down");
    drop(stop);
    daemon.services.stop();
    let end = async {
        if daemon.datapath.is_available() {
            // It may have been deleted a moment ago.
            let _ = daemon.datapath.pin_namespace().await;
        }
        daemon.mesh.stop().await;
        tasks.shutdown().await;
    };
    if timeout(END, end).await.is_err() {
        tracing::warn!("the kernel or the disk does not answer: the daemon ends without them");
    }
    ended
}

/// Builds the parts, from the kernel's devices upwards. Docker's calls are answered as soon as the drivers are there.
async fn build(
    front: Front,
    certificates: Certificates,
    tasks: &mut Tasks,
) -> (Arc<Daemon>, transport::Config) {
    let (settings, warnings) = (&front.settings, &front.warnings);
    let datapath = Arc::new(open_datapath(&front).await);
    // Containers are kept away from the mesh's port before it is open.
    let firewall = Firewall::start(settings, warnings.clone()).await;
    tasks.spawn(firewall.keep());
    let mesh = start_mesh(&front, &certificates);
    tasks.spawn(certificates.watch(
        front.docker.swarm.clone(),
        front.engine.clone(),
        mesh.clone(),
        settings.host.is_none(),
    ));
    // With whom VXLAN is exchanged is decided before there is a device that would take it.
    let mut policy = Policy {
        encrypt: settings.password.is_some(),
        trusted: match settings.password {
            Some(_) => settings.trusted_subnets.clone(),
            None => Vec::new(),
        },
    };
    let stores = Stores {
        durable: front.store.clone(),
        runtime: Store::at(front.paths.run().join("weave")),
    };
    let port = settings.port.vxlan();
    let former_senders = filter_vxlan(&mut policy, port, stores.last_addresses(), warnings).await;
    tasks.spawn(tasks::keep_namespace(
        Arc::clone(&datapath),
        warnings.clone(),
    ));
    let transport = transport::Config {
        address: settings.host,
        port: settings.port.control(),
        vxlan_port: settings.port.vxlan(),
        policy: policy.clone(),
        former_senders,
    };
    let networks = start_networks(&front, policy, stores, &mesh, &datapath).await;
    let services = Services::start(
        mesh.id(),
        mesh.instance(),
        front.paths.run(),
        networks.joined(),
        mesh.subscribe_to(&[Kind::PEER, Kind::SERVICE, Kind::BACKEND]),
        publisher(&mesh),
    );
    let ipam = addresses::start(&front, &mesh)
        .beside(networks.clone())
        .with_mesh(mesh.clone());
    front.drivers.send_replace(Some(Drivers {
        networks: networks.clone(),
        ipam: ipam.clone(),
        engine: front.engine.clone(),
    }));
    tasks.spawn(front.tell_ready());

    let attachments = Attachments::load(
        attach::Parts {
            engine: front.engine.clone(),
            ipam: ipam.clone(),
            networks: networks.clone(),
            datapath: Arc::clone(&datapath),
            store: front.store.clone(),
            default_subnet: settings.default_subnet(),
            warnings: warnings.clone(),
        },
        &front.paths,
    );
    let has_dns = settings.dns && !settings.no_dns;
    let dns = has_dns.then(|| dns::start(&front, &mesh, tasks));
    let proxy = Proxy::new(settings.clone(), front.paths.clone(), dns.clone());
    tasks.spawn(proxy.clone().serve(front.parts.proxy()));
    let daemon = Daemon {
        front,
        mesh,
        networks,
        ipam,
        services,
        dns,
        proxy,
        datapath,
        path_mtus: tokio::sync::Mutex::default(),
        answers: report::Answers::default(),
        attachments,
        targets: Mutex::new(()),
    };
    (Arc::new(daemon), transport)
}

/// Answers the `weave` command, monitors and browsers.
fn serve_status(daemon: &Arc<Daemon>, tasks: &mut Tasks) {
    let warnings = || daemon.front.warnings.clone();
    let path = daemon.front.paths.control_socket();
    let control = socket::serve(path, Arc::clone(daemon), warnings());
    let reachability = daemon.dns.clone().map(|dns| DnsReachability {
        dns,
        engine: daemon.front.engine.clone(),
        paths: daemon.front.paths.clone(),
        warnings: warnings(),
    });
    tasks.spawn(async move {
        let Some(reachability) = reachability else {
            return control.await;
        };
        // `weave launch` prints the warnings as soon as the control socket answers.
        reachability.first_check().await;
        tokio::join!(control, reachability.run());
    });
    if let Some(address) = daemon.front.settings.status_addr {
        tasks.spawn(http::serve(address, Arc::clone(daemon), warnings()));
    }
}

async fn open_datapath(front: &Front) -> HostDatapath {
    let config = DatapathConfig {
        run_dir: front.paths.run(),
        vxlan_port: front.settings.port.vxlan(),
    };
    let opened = blocking(move || HostDatapath::open(&config)).await;
    opened.unwrap_or_else(|error| {
        tracing::error!(%error, "containers cannot be attached");
        HostDatapath::unavailable(error.to_string())
    })
}

fn start_mesh(front: &Front, certificates: &Certificates) -> Mesh {
    let (settings, paths) = (&front.settings, &front.paths);
    let of_commands = Targets::load(&front.store).unwrap_or_else(|error| {
        let remedy = "repair or remove the file, then repeat `weave connect` and `weave forget`";
        let warning = Warning::new(error.to_string(), remedy);
        front.warnings.set("targets", warning);
        Targets::default()
    });
    let config = MeshConfig {
        nickname: settings.nickname.clone(),
        bind: settings.host,
        advertise: settings.host.into_iter().collect(),
        data_path: certificates.data_path().filter(|_| settings.host.is_none()),
        port: settings.port.control(),
        password: settings.password.clone(),
        old_password: settings.password_old.clone(),
        swarm: certificates.swarm(),
        discovery: !settings.no_discovery,
        conn_limit: settings.conn_limit.unwrap_or(usize::MAX),
        targets: control::targets(&of_commands, &settings.peers),
        resolver: Resolver::new(paths.clone()),
        cache: Some(paths.run().join("weave/peers")),
        ..MeshConfig::default()
    };
    Mesh::start(config, Some(front.store.clone()))
}

/// Allows VXLAN with those hosts alone with which it was allowed when the daemon ended, until it is known
/// who the peers are now; returns which hosts these are. Where nobody can be kept out, no subnet is trusted.
async fn filter_vxlan(
    policy: &mut Policy,
    port: u16,
    known: BTreeSet<IpAddr>,
    warnings: &Warnings,
) -> BTreeSet<IpAddr> {
    let allowed = policy.clone();
    let may_be = move |sender| allowed.allows_vxlan_to(sender);
    let filter = move || vxlan_filter::resume(port, known, may_be);
    let error = match blocking(filter).await {
        Ok(senders) => return senders,
        Err(error) => error,
    };
    let (what, remedy) = match policy.encrypt {
        true => (
            format!("WEAVE_TRUSTED_SUBNETS cannot be obeyed: {error}"),
            "enable NF_TABLES in the kernel; everything is encrypted until then",
        ),
        false => (
            format!("VXLAN is taken from every host, not from peers alone: {error}"),
            "enable NF_TABLES in the kernel, or set a password",
        ),
    };
    if policy.allows_vxlan() {
        warnings.set("vxlan filter", Warning::new(what, remedy));
    }
    policy.trusted.clear();
    BTreeSet::new()
}

async fn start_networks(
    front: &Front,
    policy: Policy,
    stores: Stores,
    mesh: &Mesh,
    datapath: &Arc<HostDatapath>,
) -> Networks {
    let settings = &front.settings;
    let config = network::Config {
        id: mesh.id(),
        nickname: settings.nickname.clone(),
        policy,
        mtu: settings.mtu,
        multicast: settings.multicast,
    };
    let mtu = path_mtus::largest_packet(datapath, Vec::new()).await;
    Networks::start(
        config,
        mtu.unwrap_or(USUAL_MTU),
        Arc::clone(datapath),
        stores,
        mesh.subscribe_to(&[Kind::SEGMENT, Kind::ENDPOINT, Kind::LEARNED]),
        publisher(mesh),
    )
    .await
}

/// Returns a function that publishes a record of this peer in the mesh, or removes it with `None`.
fn publisher(mesh: &Mesh) -> impl Fn(Key, Option<Bytes>) + Send + Sync + 'static {
    let mesh = mesh.clone();
    move |key, value| {
        if let Err(error) = mesh.publish(key, value) {
            tracing::error!(%error, "the other peers are not told of a change");
        }
    }
}
