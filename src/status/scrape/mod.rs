//! Serves the metrics of all hosts to a monitoring system that has asked a catalog for them.
//!
//! # Invariant
//!
//! Only a network namespace in which a process has opened a catalog's socket and asked for the metrics
//! can read them. The daemon listens on that namespace's loopback interface and nowhere else, and
//! fetches each host's page through the authenticated [mesh](relay).

mod relay;

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use warp::Filter;
use warp::http::StatusCode;
use weave_catalog::MetricsTarget;
use weave_common::http_server::ClientProcess;
use weave_common::throttle::Throttle;
use weave_common::tick;
use weave_common::types::PeerId;
use weave_linux::netns::NetNs;

use self::relay::Relay;
use super::Collector;
use super::serve::{self, HttpResponse, Routes};

/// How long a listener stays open after its client has last asked the catalog. Prometheus does so
/// every minute by default. The listener keeps the namespace of a removed container alive until then.
const LEASE: Duration = Duration::from_secs(600);

/// Interval for closing the listeners whose lease has expired.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of listeners. A further one replaces the one that was asked for least recently.
const MAX_LISTENERS: usize = 16;

/// The listeners, by the ID of their namespace.
struct Scrapers {
    relay: Arc<Relay>,
    runtime: Handle,
    listeners: Mutex<BTreeMap<(u64, u64), Listener>>,
}

struct Listener {
    port: u16,
    renewed: Instant,
    _server: JoinSet<()>,
}

/// Offers the metrics in this host's catalogs, and answers the other hosts, until shutdown.
pub(crate) async fn run(collector: Arc<Collector>) {
    let scrapers = Arc::new(Scrapers {
        relay: Arc::new(Relay::new(Arc::clone(&collector))),
        runtime: Handle::current(),
        listeners: Mutex::default(),
    });

    // The catalog must not keep the listeners open after this task has ended.
    let weak = Arc::downgrade(&scrapers);
    collector
        .daemon
        .catalog
        .offer_metrics(Box::new(move |client| {
            let scrapers = weak.upgrade();
            let scrapers = scrapers.ok_or_else(|| io::Error::other("the daemon is stopping"))?;
            scrapers.targets(client)
        }));

    let expire = async {
        loop {
            tick::sleep(EXPIRY_INTERVAL).await;
            let mut listeners = scrapers.listeners.lock();
            listeners.retain(|_, listener| listener.renewed.elapsed() < LEASE);
        }
    };
    tokio::select! {
        () = scrapers.relay.run() => {}
        () = expire => {}
    }
}

impl Scrapers {
    /// Returns a target for every member of the mesh. One that is down stays, so that an alert fires.
    fn targets(&self, client: ClientProcess) -> io::Result<Vec<MetricsTarget>> {
        let namespace = NetNs::open(format!("/proc/{}/ns/net", client.0))?;
        let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, self.listen_in(&namespace)?);

        let mut targets = Vec::new();
        for (host, name) in self.relay.hosts() {
            targets.push(MetricsTarget {
                host,
                name,
                address,
                path: format!("/metrics/{host}"),
            });
        }
        Ok(targets)
    }

    /// Opens or renews the listener in a namespace, and returns its port.
    fn listen_in(&self, namespace: &NetNs) -> io::Result<u16> {
        let id = namespace.id()?;
        let mut listeners = self.listeners.lock();
        if let Some(listener) = listeners.get_mut(&id) {
            listener.renewed = Instant::now();
            return Ok(listener.port);
        }

        let socket = namespace.run(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))??;
        socket.set_nonblocking(true)?;
        let port = socket.local_addr()?.port();

        let _context = self.runtime.enter();
        let socket = tokio::net::TcpListener::from_std(socket)?;
        let routes = routes(Arc::clone(&self.relay));
        let throttle = Throttle::new("the metrics of a catalog");
        let mut server = JoinSet::new();
        server.spawn(async move { serve::serve_many(socket, routes, throttle).await });

        if listeners.len() >= MAX_LISTENERS
            && let Some((&oldest, _)) = listeners.iter().min_by_key(|(_, one)| one.renewed)
        {
            listeners.remove(&oldest);
        }
        let listener = Listener {
            port,
            renewed: Instant::now(),
            _server: server,
        };
        listeners.insert(id, listener);
        Ok(port)
    }
}

fn routes(relay: Arc<Relay>) -> Routes {
    let page = move |host: PeerId| {
        let relay = Arc::clone(&relay);
        async move {
            match relay.page(host).await {
                Ok(page) => HttpResponse::metrics(page),
                Err(error) => HttpResponse::text(StatusCode::BAD_GATEWAY, format!("{error}\n")),
            }
        }
    };
    let elsewhere = warp::any().map(|| {
        let text = "not found; the path is in the label works.weave.metrics of each target\n";
        HttpResponse::text(StatusCode::NOT_FOUND, text)
    });

    let metrics = warp::get().and(warp::path!("metrics" / PeerId)).then(page);
    metrics.or(elsewhere).unify().boxed()
}
