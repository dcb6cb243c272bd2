//! The daemon's composition root: constructs the subsystems, connects them, and shuts them down.
//!
//! The plugin sockets are opened first, so that Docker can always connect. Its requests wait until
//! the drivers exist. The firewall rules and the VXLAN filter are installed before the ports that
//! they protect are opened.

mod addresses;
mod connectivity;
mod context;
mod control;
mod dns;
mod dns_reachability;
mod firewall;
mod firewall_commands;
mod path_mtus;
mod peers_file;
mod readiness;
mod report;
mod status_cache;
mod subnet_mismatch;
mod swarm_nodes;
mod tasks;
mod toggles;
mod tunnel_status;
mod watchers;

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::timeout;

use self::context::DaemonContext;
use self::dns_reachability::DnsReachability;
use self::firewall::Firewall;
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

/// Underlay MTU to assume if the kernel does not report one: that of Ethernet (RFC 894).
const DEFAULT_MTU: u16 = 1500;

/// Time allowed for a graceful shutdown. Docker kills a plugin after ten seconds.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(6);

/// Handles to all subsystems, shared by the background tasks and the control interfaces.
#[derive(Debug)]
struct Daemon {
    context: DaemonContext,
    mesh: Mesh,
    networks: Networks,
    ipam: Ipam,
    services: Services,
    /// The weaveDNS server, if enabled.
    dns: Option<Dns>,
    proxy: Proxy,
    datapath: Arc<HostDatapath>,
    path_mtus: tokio::sync::Mutex<path_mtus::PathMtus>,
    status_caches: report::StatusCaches,
    attachments: Attachments,
    /// Serialises updates to the stored targets.
    targets: Mutex<()>,
}

/// Runs the daemon until it receives SIGTERM or SIGINT.
///
/// `plugin` is the ID of the managed plugin, if Docker started the daemon as one. Failures of
/// individual subsystems are reported as warnings and retried.
///
/// # Errors
///
/// Fails if the signal handlers cannot be installed, or if another machine has the same peer
/// identity. In the latter case the daemon must be restarted to use a new identity.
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
    let context = DaemonContext::open(settings, paths, plugin, membership, &stopped, &mut tasks);
    let (daemon, transport) = build(context, certificates, &mut tasks).await;
    serve_status(&daemon, &mut tasks);
    watchers::start(&daemon, &mut tasks);
    tasks.spawn(transport::run(
        transport,
        daemon.mesh.clone(),
        daemon.networks.clone(),
        Arc::clone(&daemon.datapath),
        daemon.context.warnings.clone(),
    ));
    tasks.spawn(path_mtus::watch(Arc::clone(&daemon)));

    let outdated = async {
        match daemon.context.plugin {
            Some(_) => daemon.context.scope.outdated().await,
            None => std::future::pending().await,
        }
    };
    let mut result = Ok(());
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        () = outdated => tracing::warn!(
            "the engine joined or left a swarm; exiting so that Docker restarts the plugin and \
             queries its scope again"
        ),
        () = daemon.mesh.replaced() => {
            let reason = "another machine has the same peer identity, probably a clone; \
                          restarting with a new identity";
            result = Err(io::Error::other(reason));
        }
    }
    tracing::info!("the daemon is shutting down");
    drop(stop);
    daemon.services.stop();
    let end = async {
        if daemon.datapath.is_available() {
            // The namespace may have been deleted since the last periodic check.
            let _ = daemon.datapath.pin_namespace().await;
        }
        daemon.mesh.stop().await;
        tasks.shutdown().await;
    };
    if timeout(SHUTDOWN_TIMEOUT, end).await.is_err() {
        tracing::warn!("shutdown timed out waiting for the kernel or the disk; exiting anyway");
    }
    result
}

/// Constructs the subsystems, starting from the datapath. Docker's requests are served as soon as
/// the drivers exist.
async fn build(
    context: DaemonContext,
    certificates: Certificates,
    tasks: &mut Tasks,
) -> (Arc<Daemon>, transport::Config) {
    let (settings, warnings) = (&context.settings, &context.warnings);
    let datapath = Arc::new(open_datapath(&context).await);
    // Block containers from the mesh's ports before opening them.
    let firewall = Firewall::start(settings, warnings.clone()).await;
    tasks.spawn(firewall.run());
    let mesh = start_mesh(&context, &certificates);
    tasks.spawn(certificates.watch(
        context.docker.swarm.clone(),
        context.engine.clone(),
        mesh.clone(),
        settings.host.is_none(),
    ));
    // Restrict VXLAN senders before any VXLAN device exists.
    let mut policy = Policy {
        encrypt: settings.password.is_some(),
        trusted: match settings.password {
            Some(_) => settings.trusted_subnets.clone(),
            None => Vec::new(),
        },
    };
    let stores = Stores {
        durable: context.store.clone(),
        runtime: Store::at(context.paths.run().join("weave")),
    };
    let port = settings.port.vxlan();
    let former_senders = filter_vxlan(&mut policy, port, stores.last_addresses(), warnings).await;
    tasks.spawn(tasks::keep_namespace_pinned(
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
    let networks = start_networks(&context, policy, stores, &mesh, &datapath).await;
    let services = Services::start(
        mesh.id(),
        mesh.instance(),
        context.paths.run(),
        networks.joined(),
        mesh.subscribe_to(&[Kind::PEER, Kind::SERVICE, Kind::BACKEND]),
        publisher(&mesh),
    );
    let ipam = addresses::start(&context, &mesh)
        .with_networks(networks.clone())
        .with_mesh(mesh.clone());
    context.drivers.send_replace(Some(Drivers {
        networks: networks.clone(),
        ipam: ipam.clone(),
        engine: context.engine.clone(),
    }));
    tasks.spawn(context.notify_when_ready());

    let attachments = Attachments::load(
        attach::Dependencies {
            engine: context.engine.clone(),
            ipam: ipam.clone(),
            networks: networks.clone(),
            datapath: Arc::clone(&datapath),
            store: context.store.clone(),
            default_subnet: settings.default_subnet(),
            warnings: warnings.clone(),
        },
        &context.paths,
    );
    let has_dns = settings.dns && !settings.no_dns;
    let dns = has_dns.then(|| dns::start(&context, &mesh, tasks));
    let proxy = Proxy::new(settings.clone(), context.paths.clone(), dns.clone());
    tasks.spawn(proxy.clone().serve(context.toggles.proxy()));
    let daemon = Daemon {
        context,
        mesh,
        networks,
        ipam,
        services,
        dns,
        proxy,
        datapath,
        path_mtus: tokio::sync::Mutex::default(),
        status_caches: report::StatusCaches::default(),
        attachments,
        targets: Mutex::new(()),
    };
    (Arc::new(daemon), transport)
}

/// Starts the control socket and the HTTP status server.
fn serve_status(daemon: &Arc<Daemon>, tasks: &mut Tasks) {
    let warnings = || daemon.context.warnings.clone();
    let path = daemon.context.paths.control_socket();
    let control = socket::serve(path, Arc::clone(daemon), warnings());
    let reachability = daemon.dns.clone().map(|dns| DnsReachability {
        dns,
        engine: daemon.context.engine.clone(),
        paths: daemon.context.paths.clone(),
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
    if let Some(address) = daemon.context.settings.status_addr {
        tasks.spawn(http::serve(address, Arc::clone(daemon), warnings()));
    }
}

async fn open_datapath(context: &DaemonContext) -> HostDatapath {
    let config = DatapathConfig {
        run_dir: context.paths.run(),
        vxlan_port: context.settings.port.vxlan(),
    };
    let opened = blocking(move || HostDatapath::open(&config)).await;
    opened.unwrap_or_else(|error| {
        tracing::error!(%error, "failed to open the datapath; containers cannot be attached");
        HostDatapath::unavailable(error.to_string())
    })
}

fn start_mesh(context: &DaemonContext, certificates: &Certificates) -> Mesh {
    let (settings, paths) = (&context.settings, &context.paths);
    let overrides = Targets::load(&context.store).unwrap_or_else(|error| {
        let remedy = "repair or remove the file, then repeat `weave connect` and `weave forget`";
        let warning = Warning::new(error.to_string(), remedy);
        context.warnings.set("targets", warning);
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
        targets: control::targets(&overrides, &settings.peers),
        resolver: Resolver::new(paths.clone()),
        cache: Some(paths.run().join("weave/peers")),
        ..MeshConfig::default()
    };
    Mesh::start(config, Some(context.store.clone()))
}

/// Restores the VXLAN sender filter of the previous run, which applies until the current peers are
/// known. Returns the allowed senders.
///
/// If the filter cannot be installed, removes all trusted subnets from `policy`.
async fn filter_vxlan(
    policy: &mut Policy,
    port: u16,
    known: BTreeSet<IpAddr>,
    warnings: &Warnings,
) -> BTreeSet<IpAddr> {
    let allowed = policy.clone();
    let is_allowed = move |sender| allowed.allows_vxlan_to(sender);
    let filter = move || vxlan_filter::resume(port, known, is_allowed);
    let error = match blocking(filter).await {
        Ok(senders) => return senders,
        Err(error) => error,
    };
    let (message, remedy) = if policy.encrypt {
        (
            format!("ignoring WEAVE_TRUSTED_SUBNETS: failed to filter VXLAN senders: {error}"),
            "enable NF_TABLES in the kernel; until then all traffic is encrypted",
        )
    } else {
        (
            format!("failed to filter VXLAN senders, so any host can inject frames: {error}"),
            "enable NF_TABLES in the kernel, or set a password",
        )
    };
    if policy.allows_vxlan() {
        warnings.set("vxlan filter", Warning::new(message, remedy));
    }
    policy.trusted.clear();
    BTreeSet::new()
}

async fn start_networks(
    context: &DaemonContext,
    policy: Policy,
    stores: Stores,
    mesh: &Mesh,
    datapath: &Arc<HostDatapath>,
) -> Networks {
    let settings = &context.settings;
    let config = network::Config {
        id: mesh.id(),
        nickname: settings.nickname.clone(),
        policy,
        mtu: settings.mtu,
        multicast: settings.multicast,
    };
    let mtu = path_mtus::underlay_mtu(datapath, Vec::new()).await;
    Networks::start(
        config,
        mtu.unwrap_or(DEFAULT_MTU),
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
            tracing::error!(%error, "failed to publish a record to the mesh");
        }
    }
}
