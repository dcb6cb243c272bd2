//! The daemon's composition root: constructs the subsystems, connects them, and shuts them down.
//!
//! The plugin sockets are opened first, so that Docker can always connect. Its requests wait until
//! the drivers exist. The firewall rules and the VXLAN filter are installed before the ports that
//! they protect are opened.

mod adapters;
mod context;
mod dns;
mod drain;
pub(crate) mod failed_start;
mod first_start;
mod held_sockets;
pub(crate) mod ipam;
pub(crate) mod log_file;
mod priority;
pub(crate) mod stand_in;
pub(crate) mod supervisor;
pub(crate) mod supervisor_log;
mod watchdog;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{debug, info, warn};
use weave_attach::Attachments;
use weave_catalog::Catalog;
use weave_common::paths::Paths;
use weave_common::store::Store;
use weave_common::task::{blocking, run_blocking};
use weave_common::warnings::{Code, Warning, Warnings};
use weave_config::LoadedSettings;
use weave_datapath::{DatapathConfig, DatapathError, HostDatapath, namespace_pin};
use weave_dns::Dns;
use weave_firewall::port_filter;
use weave_firewall::reconciler::Firewall;
use weave_gateway::{Egress, Gateways};
use weave_health::Health;
use weave_labels::container_files::ContainerFiles;
use weave_labels::workloads::Workloads;
use weave_linux::fd_store;
use weave_mesh::{Kind, Mesh, MeshConfig};
use weave_network::{EncryptionSettings, Networks, Stores};
use weave_plugin::calls::Drivers;
use weave_plugin::failed_starts::{self, FailedStarts};
use weave_plugin::fixed_owners::FixedOwners;
use weave_plugin::name_owners::NameOwners;
use weave_plugin::repeated_starts::RepeatedStarts;
use weave_policy::Enforcer;
use weave_proxy::{Proxy, bind_mounts};
use weave_resolver::Resolver;
use weave_sandbox::Mounts;
use weave_services::Services;
use weave_transport::vxlan_rules::VxlanRules;
use weave_transport::{path_mtu, vxlan_senders};

use self::context::DaemonContext;
use crate::control::{Departure, Executor, Process, Reloader, Targets, socket};
use crate::password::{Import, Sources, rotation};
use crate::reconcile;
use crate::reconcile::membership::certificate::Certificates;
use crate::status::{Collector, UnlaunchedPlugin, http, scrape};
use crate::subsystems::Subsystems;

/// Underlay MTU to assume if the kernel does not report one: that of Ethernet (RFC 894).
const DEFAULT_MTU: u16 = 1500;

/// Delay before the datapath is opened again, if the host lacks memory or process IDs.
const SHORTAGE_DELAY: Duration = Duration::from_secs(1);

/// Time allowed for a graceful shutdown. Docker kills a plugin after ten seconds.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// How long the sockets of the previous daemon wait for their users, once all subsystems exist.
/// Sockets in containers are taken last, and their queries have timed out by then.
const INHERITANCE_TIMEOUT: Duration = Duration::from_secs(10);

/// The action that follows the daemon's shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The plugin or the service ends.
    Stop,
    /// The supervisor starts the plugin's current executable.
    Restart,
}

/// Runs the daemon until it receives SIGTERM or SIGINT, or the command to restart.
///
/// `plugin` is the ID of the managed plugin, if Docker started the daemon as one. Failures of
/// individual subsystems are reported as warnings and retried.
///
/// # Errors
///
/// Fails if the signal handlers cannot be installed, or if another machine has the same peer
/// identity. In the latter case the daemon must be restarted to use a new identity.
pub(crate) async fn run(
    mut loaded: LoadedSettings,
    process: Box<dyn Process>,
    paths: Paths,
    store: Store,
    plugin: Option<String>,
) -> io::Result<Exit> {
    // Install the handlers first, so that a signal during startup leads to a graceful shutdown.
    let terminate = signal(SignalKind::terminate())?;
    let interrupt = signal(SignalKind::interrupt())?;

    // This outlasts the other tasks, because the shutdown can hang too.
    tokio::spawn(watchdog::send_heartbeats(plugin.is_some()));

    let sources = Sources {
        settings: &loaded.settings,
        plugin: plugin.as_deref(),
        store: &store,
        paths: &paths,
    };
    let password = run_blocking(|| sources.import());
    if first_start::must_fail(&password, plugin.as_deref(), &paths).await {
        return Ok(Exit::Stop);
    }
    run_blocking(|| password.apply(&mut loaded.settings, &store));

    let (close_sockets, sockets_closed) = watch::channel(());
    let mut tasks = JoinSet::new();
    if let Some(plugin) = &plugin {
        tasks.spawn(priority::keep_raised(plugin.clone()));
    }
    // Docker restores its networks as soon as the plugin responds.
    let for_gateways = store.clone();
    blocking(move || weave_gateway::resume_forwarding(&for_gateways)).await;
    let certificates = Certificates::start(paths.clone(), store.clone()).await;
    let context = DaemonContext::open(
        loaded,
        paths,
        store,
        plugin,
        certificates.membership(),
        &sockets_closed,
        &mut tasks,
    );

    context.refused_password.replace(password.outage());

    // The control socket comes last, so that nothing misses a reload.
    let (daemon, transport) = build(&context, certificates, &password, &mut tasks).await;
    tasks.spawn(rotation::follow(Arc::clone(&daemon)));
    start_forwarding(&context, &daemon, transport, &mut tasks);
    let service_reporter = reconcile::start(&daemon, &mut tasks);
    serve_status(&context, &daemon, process, &mut tasks);
    tasks.spawn(async {
        sleep(INHERITANCE_TIMEOUT).await;
        blocking(fd_store::close_inherited).await;
    });

    let result = wait_for_exit(&context, &daemon, terminate, interrupt).await;

    info!("the daemon is shutting down");
    let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
    if result.is_ok() {
        drain::run(&daemon).await;
    }
    fd_store::freeze();
    tokio::join!(daemon.catalog.drain(), service_reporter.stop());
    drop(close_sockets);
    daemon.services.stop();
    if let Some(interceptor) = &daemon.interceptor {
        interceptor.renew_leases();
    }
    let stopped = timeout_at(deadline, shut_down(&daemon, &mut tasks)).await;
    if stopped.is_err() {
        warn!("shutdown timed out waiting for the kernel or the disk; exiting anyway");
    }
    result
}

/// Waits for a reason to exit. Returns an error if the supervisor must restart the daemon.
async fn wait_for_exit(
    context: &DaemonContext,
    daemon: &Subsystems,
    mut terminate: Signal,
    mut interrupt: Signal,
) -> io::Result<Exit> {
    // Only a managed plugin can change its scope, because Docker restarts nothing else.
    let is_managed = daemon.plugin.is_some();

    tokio::select! {
        _ = terminate.recv() => debug!("received SIGTERM"),
        _ = interrupt.recv() => debug!("received SIGINT"),
        () = daemon.scope.outdated(), if is_managed => warn!(
            "the engine joined or left a swarm; exiting so that Docker restarts the plugin and \
             queries its scope again"
        ),
        () = context.restart.notified() => return Ok(Exit::Restart),
        () = daemon.mesh.replaced() => {
            return Err(io::Error::other(
                "another machine has the same identity, probably a clone; restarting with a \
                 new identity",
            ));
        }
    }
    Ok(Exit::Stop)
}

/// Prepares the kernel to keep forwarding without the daemon, and stops the mesh and all tasks.
async fn shut_down(daemon: &Subsystems, tasks: &mut JoinSet<()>) {
    if let Some(Err(error)) = daemon.dns.as_ref().map(Dns::save_claims) {
        warn!(%error, "failed to save the owners of names");
    }
    if daemon.datapath.is_available() {
        // The namespace may have been deleted since the last periodic check.
        if let Err(error) = daemon.datapath.pin_namespace().await {
            debug!(%error, "failed to pin the network namespace");
        }
        if let Err(error) = daemon.datapath.stop_pruning().await {
            warn!(%error, "new multicast listeners may be missed until the next start");
        }
    }

    let (own, ports) = (daemon.mesh.id(), daemon.gateways.status());
    let has_open_ports = ports.iter().any(|port| port.open_on.contains(&own));
    daemon.health.set_stopping(has_open_ports);
    daemon.catalog.announce_stop(&daemon.mesh);

    daemon.mesh.stop().await;
    tasks.shutdown().await;

    if let Err(error) = daemon.datapath.close_taps().await {
        debug!(%error, "failed to close the taps");
    }
}

/// Constructs the subsystems, starting from the datapath. Docker's requests are served as soon as
/// the drivers exist.
async fn build(
    context: &DaemonContext,
    certificates: Certificates,
    password: &Import,
    tasks: &mut JoinSet<()>,
) -> (Arc<Subsystems>, weave_transport::Config) {
    let settings = &context.settings;
    let warnings = &context.warnings;
    let datapath = Arc::new(open_datapath(context).await);

    // Block containers from the mesh's ports before opening them.
    let port = settings.port;
    let firewall = Firewall::start(port.control(), port.vxlan(), warnings.clone()).await;
    tasks.spawn(firewall.run());
    let mesh = start_mesh(context, &certificates, password);

    tasks.spawn(certificates.watch(
        context.docker.swarm.clone(),
        context.engine.clone(),
        mesh.clone(),
    ));

    // Restrict VXLAN senders before any VXLAN device exists.
    let stores = Stores {
        durable: context.store.clone(),
        runtime: context.runtime_store.clone(),
    };
    let transport = prepare_transport(context, &stores).await;
    tasks.spawn(namespace_pin::keep_namespace_pinned(
        Arc::clone(&datapath),
        warnings.clone(),
    ));

    let encryption = transport.encryption.clone();
    let networks = start_networks(context, encryption, stores, &mesh, &datapath).await;
    let egress = Egress::new(context.paths.run(), Resolver::new(context.paths.clone()));
    let policy = start_policy(context, &mesh, &networks, &datapath, egress.clone());
    let gateways = start_gateways(context, &mesh, &networks, &datapath, egress.clone(), tasks);
    let files = ContainerFiles::new(
        context.paths.clone(),
        context.store.clone(),
        context.docker.swarm.clone(),
    );
    let workloads = Workloads::new(
        context.engine.clone(),
        context.docker.is_connected.clone(),
        files.clone(),
        &context.store,
    );
    let policies = workloads.services().clone();
    tasks.spawn(policies.run(context.docker.clone(), mesh.clone()));
    let mounts = Mounts::start(context.paths.run(), networks.joined());
    let services = start_services(&mesh, &networks, mounts.clone());
    let fixed_owners = start_fixed_owners(context, &mesh, tasks);
    let catalog = start_catalog(context, &mesh, &networks, tasks);
    let ipam = ipam::start(context, &mesh, tasks)
        .with_segments(adapters::NetworkSegments(networks.clone()))
        .with_mesh(mesh.clone());
    let dns = dns::start(context, &mesh, &networks, tasks);
    let interceptor = dns
        .as_ref()
        .and_then(|dns| dns::start_interceptor(context, dns, mounts.clone(), egress.clone()));

    let failed_starts = start_failed_starts(context, files.clone(), tasks);
    let repeated_starts = RepeatedStarts::new(&context.paths);
    tasks.spawn(repeated_starts.clone().run(
        context.engine.for_background(),
        context.docker.is_connected.clone(),
        failed_starts.clone(),
    ));

    // Release the requests that Docker has made so far. They need nothing that follows.
    context.drivers.send_replace(Some(Drivers {
        networks: networks.clone(),
        datapath: HostDatapath::clone(&datapath),
        ipam: ipam.clone(),
        engine: context.engine.clone(),
        policy: policy.clone(),
        gateways: gateways.clone(),
        workloads: workloads.clone(),
        interceptor: interceptor.clone(),
        name_owners: dns.clone().map(|dns| NameOwners {
            dns,
            mesh: mesh.clone(),
        }),
        fixed_owners,
        swarm_tasks: Arc::new(services.clone()),
        failed_waits: Arc::default(),
        failed_starts,
        repeated_starts,
        paths: context.paths.clone(),
    }));
    tasks.spawn(context.notify_when_ready());

    let attachments = Attachments::load(
        weave_attach::Dependencies {
            engine: context.engine.clone(),
            ipam: ipam.clone(),
            networks: networks.clone(),
            policy: policy.clone(),
            workloads: workloads.clone(),
            datapath: Arc::clone(&datapath),
            store: context.store.clone(),
            default_subnet: settings.default_subnet(),
            warnings: warnings.clone(),
        },
        &context.paths,
    );
    let proxy = start_proxy(context, tasks);
    let health = Health::new(mesh.clone());
    tasks.spawn(health.clone().run());

    let daemon = Subsystems {
        started: context.started,
        settings: settings.clone(),
        loaded: context.loaded.clone(),
        paths: context.paths.clone(),
        store: context.store.clone(),
        warnings: warnings.clone(),
        engine: context.engine.for_background(),
        docker: context.docker.clone(),
        plugin: context.plugin.clone(),
        legacy_sockets: context.toggles.sockets().to_vec(),
        sockets: Arc::clone(&context.sockets),
        scope: context.scope.clone(),
        wants_network: context.toggles.network(),
        default_name: watch::Sender::default(),
        mesh,
        networks,
        policy,
        gateways,
        egress,
        files,
        workloads,
        health,
        catalog,
        ipam,
        locals: watch::Sender::new(None),
        mounts,
        services,
        dns,
        interceptor,
        proxy,
        datapath,
        path_mtus: Arc::default(),
        attachments,
    };
    (Arc::new(daemon), transport)
}

/// Restores the filter for VXLAN senders, and returns the configuration of the transports.
async fn prepare_transport(context: &DaemonContext, stores: &Stores) -> weave_transport::Config {
    let settings = &context.settings;

    let mut rules = VxlanRules::new(settings.port.vxlan());
    let former_exits = rules.resume().await;

    let mut encryption = encryption_settings(settings);
    let former_senders = vxlan_senders::restore_filter(
        &mut encryption,
        &rules,
        stores.last_addresses(),
        &context.failed_filter,
    )
    .await;

    weave_transport::Config {
        address: settings.host,
        port: settings.port.control(),
        vxlan_port: settings.port.vxlan(),
        encryption,
        former_senders,
        former_exits,
    }
}

fn encryption_settings(settings: &weave_config::Settings) -> EncryptionSettings {
    EncryptionSettings {
        trusted: settings.trusted_subnets.clone(),
    }
}

/// Spawns the tasks that select transports, track multicast listeners and discover path MTUs.
fn start_forwarding(
    context: &DaemonContext,
    daemon: &Subsystems,
    transport: weave_transport::Config,
    tasks: &mut JoinSet<()>,
) {
    let mut loaded = daemon.loaded.subscribe();
    let (sender, encryption) = tokio::sync::watch::channel(transport.encryption.clone());
    tasks.spawn(async move {
        while loaded.changed().await.is_ok() {
            let current = encryption_settings(&loaded.borrow_and_update().settings);
            sender.send_replace(current);
        }
    });

    tasks.spawn(weave_transport::run(
        transport,
        encryption,
        daemon.mesh.clone(),
        daemon.networks.clone(),
        Arc::clone(&daemon.datapath),
        daemon.warnings.clone(),
        context.failed_filter.clone(),
    ));
    tasks.spawn(weave_multicast::run(
        Arc::clone(&daemon.datapath),
        daemon.networks.clone(),
    ));
    tasks.spawn(path_mtu::watch(
        Arc::clone(&daemon.path_mtus),
        daemon.mesh.clone(),
        Arc::clone(&daemon.datapath),
        daemon.networks.clone(),
    ));
}

fn start_services(mesh: &Mesh, networks: &Networks, mounts: Mounts) -> Services {
    Services::start(
        mesh.id(),
        mounts,
        networks.joined(),
        mesh.subscribe_to(&[Kind::SERVICE, Kind::BACKEND]),
        mesh.publisher(),
    )
}

fn start_failed_starts(
    context: &DaemonContext,
    files: ContainerFiles,
    tasks: &mut JoinSet<()>,
) -> FailedStarts {
    let dependencies = failed_starts::Dependencies {
        engine: context.engine.for_background(),
        is_connected: context.docker.is_connected.clone(),
        containers: context.docker.containers.clone(),
        files,
        warnings: context.warnings.clone(),
    };
    let starts = FailedStarts::load(dependencies, &context.runtime_store);
    tasks.spawn(starts.clone().run());
    starts
}

fn start_fixed_owners(
    context: &DaemonContext,
    mesh: &Mesh,
    tasks: &mut JoinSet<()>,
) -> FixedOwners {
    let owners = FixedOwners::default();
    tasks.spawn(owners.clone().run(
        context.docker.clone(),
        mesh.clone(),
        context.store.clone(),
        context.warnings.clone(),
    ));
    owners
}

fn start_catalog(
    context: &DaemonContext,
    mesh: &Mesh,
    networks: &Networks,
    tasks: &mut JoinSet<()>,
) -> Catalog {
    let dependencies = weave_catalog::Dependencies {
        mesh: mesh.clone(),
        ports: networks.ports(),
        docker_started: context.engine.started(),
        stores: Stores {
            durable: context.store.clone(),
            runtime: context.runtime_store.clone(),
        },
        directory: context.paths.catalogs(),
        warnings: context.warnings.clone(),
    };
    Catalog::start(dependencies, tasks)
}

fn start_gateways(
    context: &DaemonContext,
    mesh: &Mesh,
    networks: &Networks,
    datapath: &HostDatapath,
    egress: Egress,
    tasks: &mut JoinSet<()>,
) -> Gateways {
    let settings = &context.settings;
    let config = weave_gateway::Config {
        me: mesh.id(),
        allowed: settings.publish_addresses.clone(),
        accepted: settings.publish_ports.clone(),
        dns_server: None,
        has_ipv6: std::path::Path::new("/proc/sys/net/ipv6").exists(),
    };
    let gateways = Gateways::new(
        config,
        networks.clone(),
        egress.clone(),
        context.runtime_store.clone(),
        context.store.clone(),
    );

    let containers = context.docker.containers.clone();
    let find_container: weave_gateway::FindContainer = Box::new(move |ports| {
        for container in containers.borrow().running() {
            if container
                .host_ports
                .iter()
                .any(|one| ports.contains(&one.host_port))
            {
                return Some(container.name.clone());
            }
        }
        None
    });

    tasks.spawn(egress.run());
    tasks.spawn(gateways.clone().run(weave_gateway::Dependencies {
        namespace: datapath.namespace().ok().cloned(),
        run_dir: context.paths.run(),
        mesh_ports: port_filter::MeshPorts {
            control: settings.port.control(),
            vxlan: settings.port.vxlan(),
        },
        mesh_events: mesh.subscribe_to(&[Kind::GATEWAY]),
        find_container,
        publish: mesh.publisher(),
        warnings: context.warnings.clone(),
    }));
    gateways
}

/// Starts the Docker API proxy, which listens only while it is enabled.
fn start_proxy(context: &DaemonContext, tasks: &mut JoinSet<()>) -> Proxy {
    let proxy = Proxy::new(context.settings.clone(), context.paths.clone());
    tasks.spawn(proxy.clone().serve(context.toggles.proxy()));
    tasks.spawn(bind_mounts::refresh(
        context.settings.proxy_addresses(),
        context.paths.clone(),
        context.engine.clone(),
        context.docker.containers.clone(),
        context.warnings.clone(),
    ));
    proxy
}

/// Starts the control socket and the HTTP status server.
fn serve_status(
    context: &DaemonContext,
    daemon: &Arc<Subsystems>,
    process: Box<dyn Process>,
    tasks: &mut JoinSet<()>,
) {
    let warnings = &context.warnings;
    let status = Arc::new(Collector {
        daemon: Arc::clone(daemon),
        caches: Default::default(),
        unlaunched: UnlaunchedPlugin::start(daemon, tasks),
    });
    tasks.spawn(Arc::clone(&status).share_warnings(context.store.clone()));
    tasks.spawn(scrape::run(Arc::clone(&status)));

    let is_supervised = context.plugin.is_some();
    let executor = Executor {
        daemon: Arc::clone(daemon),
        status: Arc::clone(&status),
        reloader: Reloader {
            daemon: Arc::clone(daemon),
            process,
            refused_password: context.refused_password.clone(),
            lock: Mutex::default(),
        },
        departure: Departure {
            daemon: Arc::clone(daemon),
            toggles: context.toggles.clone(),
            is_plugin: is_supervised,
            task: Default::default(),
        },
        restart: is_supervised.then(|| Arc::clone(&context.restart)),
        toggles: context.toggles.clone(),
        targets: Default::default(),
    };
    let path = context.paths.control_socket();
    tasks.spawn(socket::serve(path, Arc::new(executor), warnings.clone()));

    tasks.spawn(follow_status_address(
        daemon.loaded.subscribe(),
        status,
        warnings.clone(),
    ));
}

/// Runs the status server at the address in the current settings.
async fn follow_status_address(
    mut loaded: watch::Receiver<LoadedSettings>,
    status: Arc<Collector>,
    warnings: Warnings,
) {
    let failure = warnings.source("status address");
    loop {
        let (address, names) = {
            let settings = &loaded.borrow_and_update().settings;
            (settings.status_addr, settings.status_names.clone())
        };
        let serve = async {
            failure.clear();
            match address {
                Some(address) => {
                    http::serve(address, names, Arc::clone(&status), failure.clone()).await
                }
                None => std::future::pending().await,
            }
        };

        let changed = loaded.wait_for(|now| now.settings.status_addr != address);
        tokio::select! {
            () = serve => {}
            is_open = changed.map(|result| result.is_ok()) => if !is_open {
                return;
            },
        }
    }
}

/// Opens the datapath. On failure, sets a warning and returns one that rejects all changes.
async fn open_datapath(context: &DaemonContext) -> HostDatapath {
    let opened = loop {
        let config = DatapathConfig {
            run_dir: context.paths.run(),
            vxlan_port: context.settings.port.vxlan(),
        };
        match blocking(move || HostDatapath::open(&config)).await {
            Err(error @ DatapathError::Shortage { .. }) => warn!("{error}"),
            opened => break opened,
        }
        sleep(SHORTAGE_DELAY).await;
    };

    match opened {
        Ok(datapath) => datapath,
        Err(error) => {
            let message = format!("the datapath is unavailable: {error}");
            let remedy = "use a kernel with network namespaces and packet sockets, and if Docker \
                          runs in a container, make that container privileged";
            let warning = Warning::new(Code::DATAPATH_FAILED, message, remedy).outage();
            context.warnings.add_permanent(warning.about("datapath"));
            HostDatapath::unavailable(error)
        }
    }
}

fn start_mesh(context: &DaemonContext, certificates: &Certificates, password: &Import) -> Mesh {
    let settings = &context.settings;
    let paths = &context.paths;

    let overrides = Targets::load(&context.store);

    let config = MeshConfig {
        nickname: settings.nickname.clone(),
        version: crate::VERSION.to_owned(),
        bind: settings.host,
        data_path: certificates.data_path(),
        trusted: settings.trusted_subnets.clone(),
        port: settings.port.control(),
        password: password.state.current().cloned(),
        is_password_refused: password.refusal.is_some(),
        swarm: certificates.swarm(),
        discovery: !settings.no_discovery,
        conn_limit: settings.conn_limit.unwrap_or(usize::MAX),
        targets: overrides.by_source(&settings.peers),
        resolver: Resolver::new(paths.clone()),
        cache: Some(paths.peer_cache()),
    };
    Mesh::start(config, Some(context.store.clone()))
}

async fn start_networks(
    context: &DaemonContext,
    encryption: EncryptionSettings,
    stores: Stores,
    mesh: &Mesh,
    datapath: &Arc<HostDatapath>,
) -> Networks {
    let settings = &context.settings;
    let config = weave_network::Config {
        id: mesh.id(),
        nickname: settings.nickname.clone(),
        encryption,
        mtu: settings.mtu,
        multicast: settings.multicast,
    };
    let underlay_mtu = path_mtu::default_mtu(datapath).await;

    Networks::start(
        config,
        underlay_mtu.unwrap_or(DEFAULT_MTU),
        Arc::clone(datapath),
        stores,
        mesh.subscribe_to(&[
            Kind::SEGMENT,
            Kind::ENDPOINT,
            Kind::LEARNED,
            Kind::LISTENERS,
        ]),
        mesh.publisher(),
    )
    .await
}

fn start_policy(
    context: &DaemonContext,
    mesh: &Mesh,
    networks: &Networks,
    datapath: &HostDatapath,
    egress: Egress,
) -> Enforcer {
    let sender = mesh.clone();
    let containers = context.docker.containers.clone();
    let images = move || {
        let mut images = BTreeMap::new();
        for container in containers.borrow().running() {
            let image = container.image.clone();
            images.insert(container.name.clone(), [image.id, image.name]);
        }
        images
    };

    Enforcer::start(weave_policy::Dependencies {
        me: mesh.id(),
        networks: networks.clone(),
        namespace: datapath.namespace().ok().cloned(),
        run_dir: context.paths.run(),
        store: context.runtime_store.clone(),
        usage: Box::new(move || egress.usage()),
        images: Box::new(images),
        mesh_events: mesh.subscribe_to(&[Kind::POLICY, Kind::PARTY]),
        publish: mesh.publisher(),
        send: move |to, payload| {
            if let Err(error) = sender.send(to, Kind::POLICY, payload) {
                warn!(%error, "failed to send a message about network policy");
            }
        },
    })
}
