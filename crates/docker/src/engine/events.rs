//! The Engine's event stream, and detection of Engine shutdown.

use std::future::pending;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::Incoming;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep_until};
use weave_common::labels::MAX_LABEL_BYTES;

use super::{Engine, EngineError, Event, JSON, SHUTDOWN_TIMEOUT, ShutdownState, escape, malformed};
use crate::abridge::Abridger;

/// Maximum size of an abridged event in bytes. An event includes all labels of its container.
const MAX_EVENT_BYTES: usize = 2 * MAX_LABEL_BYTES;

/// Interval between pings on the [`IdleConnection`]. Engine 20.10 closes a connection after five
/// minutes without a request (moby, `api/server/server.go`, `ReadHeaderTimeout`).
/// See `tests/findings/engine_closes_a_quiet_connection.sh`.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);

/// A stream of events.
#[derive(Debug)]
pub(crate) struct Events {
    body: Incoming,
    /// The rest of the last frame.
    unread: Bytes,
    /// The start of the next event.
    line: Abridger,
    /// The Engine's start time.
    started: Option<SystemTime>,
    idle: Option<IdleConnection>,
    /// When the Engine closed `idle`.
    idle_closed_at: Option<Instant>,
    shutdown: ShutdownState,
}

impl Engine {
    /// Subscribes to events for the given object types (`container`, `network`, ...) and actions.
    ///
    /// The stream ends when the Engine exits. The caller must then reconnect and resynchronise.
    pub(crate) async fn events(
        &self,
        types: &[&str],
        actions: &[&str],
    ) -> Result<Events, EngineError> {
        // The Engine sends the response headers just before it subscribes to its own events (moby,
        // `getEvents`). Passing `since` makes it replay the events from that gap.
        let path = events_path(types, actions, SystemTime::now());
        let response = self.open(Method::GET, &path, JSON, Bytes::new());
        let response = self.run_with_timeout(&path, response).await?;

        // The Engine has responded, so any earlier shutdown is over.
        *self.shutdown.lock().await = None;

        Ok(Events {
            body: response.into_body(),
            unread: Bytes::new(),
            line: Abridger::default(),
            started: self.started(),
            idle: IdleConnection::open(&self.socket).await.ok(),
            idle_closed_at: None,
            shutdown: Arc::clone(&self.shutdown),
        })
    }

    /// Returns the container events with these actions from the last `period`, oldest first. The
    /// Engine keeps only its latest 256 events of all kinds (moby, `daemon/events/events.go`).
    pub(crate) async fn past_events(
        &self,
        actions: &[&str],
        period: Duration,
    ) -> Result<Vec<Event>, EngineError> {
        let since = SystemTime::now() - period;
        self.events_since("container", actions, since).await
    }

    /// Returns when the plugin with this ID was last disabled, if the Engine still remembers that.
    ///
    /// # Errors
    /// Fails if the Engine does not respond.
    pub async fn last_disabled(&self, plugin: &str) -> Result<Option<SystemTime>, EngineError> {
        let since = UNIX_EPOCH + Duration::from_secs(1);
        let events = self.events_since("plugin", &["disable"], since).await?;
        let last = events.iter().rfind(|event| event.actor.id == plugin);
        Ok(last.map(|event| UNIX_EPOCH + Duration::from_nanos(event.time)))
    }

    async fn events_since(
        &self,
        kind: &str,
        actions: &[&str],
        since: SystemTime,
    ) -> Result<Vec<Event>, EngineError> {
        let path = events_path(&[kind], actions, since);
        let path = format!("{path}&until={}", unix_time(SystemTime::now()));

        let read = async {
            let response = self.open(Method::GET, &path, JSON, Bytes::new()).await?;
            let mut events = Events {
                body: response.into_body(),
                unread: Bytes::new(),
                line: Abridger::default(),
                started: None,
                idle: None,
                idle_closed_at: None,
                // The end of this stream is not a shutdown.
                shutdown: ShutdownState::default(),
            };

            let mut all = Vec::new();
            while let Some(event) = events.next().await? {
                all.push(event);
            }
            Ok(all)
        };
        self.run_with_timeout(&path, read).await
    }
}

fn events_path(types: &[&str], actions: &[&str], since: SystemTime) -> String {
    let filters = escape(&json!({"type": types, "event": actions}).to_string());
    format!("/events?since={}&filters={filters}", unix_time(since))
}

fn unix_time(time: SystemTime) -> String {
    let elapsed = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{}.{:09}", elapsed.as_secs(), elapsed.subsec_nanos())
}

impl Events {
    /// Returns the next event, or `None` once the Engine has closed the stream.
    ///
    /// This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Event>, EngineError> {
        loop {
            if let Some(event) = self.take_buffered()? {
                return Ok(Some(event));
            }

            let frame = tokio::select! {
                // The Engine keeps sending events while it shuts down, and those must come second.
                biased;
                () = closed(&mut self.idle) => {
                    tracing::debug!("Docker has begun to shut down");
                    self.record_shutdown().await;
                    self.idle = None;
                    self.idle_closed_at = Some(Instant::now());
                    continue;
                }
                frame = self.body.frame() => frame,
            };

            match frame {
                Some(Ok(frame)) => self.unread = frame.into_data().unwrap_or_default(),
                Some(Err(error)) => {
                    self.record_shutdown().await;
                    return Err(malformed("/events", error));
                }
                None => {
                    self.record_shutdown().await;
                    return Ok(None);
                }
            }
        }
    }

    /// Returns whether the Engine had begun to shut down before the latest event arrived.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.idle_closed_at
            .is_some_and(|at| at.elapsed() < SHUTDOWN_TIMEOUT)
    }

    /// Parses the next complete event that has been received. Each event is one line of JSON.
    fn take_buffered(&mut self) -> Result<Option<Event>, EngineError> {
        while !self.unread.is_empty() {
            let end = self.unread.iter().position(|byte| *byte == b'\n');
            let part = self
                .unread
                .split_to(end.map_or(self.unread.len(), |end| end + 1));
            if self.line.len() <= MAX_EVENT_BYTES {
                self.line.push(&part);
            }
            if end.is_none() {
                break;
            }

            // Only labels are abridged, and other fields have no limit either.
            let line = std::mem::take(&mut self.line).finish();
            if line.len() > MAX_EVENT_BYTES {
                tracing::debug!("skipping an oversized event");
            } else if !line.trim_ascii().is_empty() {
                let event = serde_json::from_slice(&line);
                return event.map(Some).map_err(|error| malformed("/events", error));
            }
        }
        Ok(None)
    }

    /// Stops further requests, provided that a PID file tells this Engine from its successor.
    async fn record_shutdown(&self) {
        *self.shutdown.lock().await = self.started.map(|started| (started, Instant::now()));
    }
}

/// A connection that is held open only to detect Engine shutdown.
///
/// The Engine closes idle connections and stops accepting requests as soon as shutdown begins
/// (moby, `daemon/command/daemon.go`, `httpServer.Shutdown`), whereas the event stream stays open
/// until the process exits.
#[derive(Debug)]
struct IdleConnection {
    stream: UnixStream,
    next_ping: Instant,
}

impl IdleConnection {
    async fn open(socket: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(socket).await?;
        let next_ping = Instant::now();
        Ok(Self { stream, next_ping })
    }
}

/// Keeps the connection alive until the Engine closes it. Never completes if there is no
/// connection. Cancel safe.
async fn closed(connection: &mut Option<IdleConnection>) {
    let Some(IdleConnection { stream, next_ping }) = connection else {
        return pending().await;
    };

    let mut response = [0; 512];
    loop {
        tokio::select! {
            read = stream.read(&mut response) => if !matches!(read, Ok(1..)) {
                return;
            },
            () = sleep_until(*next_ping) => {
                // A write this small is never partial. The read above detects a closed connection.
                let _ = stream.try_write(b"GET /_ping HTTP/1.1\r\nHost: localhost\r\n\r\n");
                *next_ping = Instant::now() + KEEPALIVE_INTERVAL;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::AsyncWriteExt;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::engine::RETRY_DELAY;
    use crate::testing::FakeEngine;

    #[tokio::test]
    async fn yields_events_until_the_stream_ends() {
        let fake = FakeEngine::start(
            Some("1.41"),
            [(
                "/events",
                concat!(
                    r#"{"Type":"container","Action":"start","Actor":{"ID":"c1","#,
                    r#""Attributes":{"name":"web"}},"timeNano":7}"#,
                    "\n\n",
                    r#"{"Type":"network","Action":"connect"}"#,
                    "\n"
                ),
            )],
        );
        let mut events = fake.engine().events(&["container"], &[]).await.unwrap();
        let first = events.next().await.unwrap().unwrap();
        assert_eq!(first.action, "start");
        assert_eq!(first.actor.attributes["name"], "web");
        assert_eq!(events.next().await.unwrap().unwrap().kind, "network");
        assert!(events.next().await.unwrap().is_none());
    }

    #[tokio::test]
    async fn an_enormous_event_does_not_end_the_stream() {
        let enormous = "x".repeat(MAX_EVENT_BYTES);
        let stream = [
            json!({"Action": "start", "Actor": {"ID": "c1", "Attributes": {"k": enormous}}}),
            json!({"Action": enormous}),
            json!({"Action": "die"}),
        ];
        let stream = stream.map(|event| format!("{event}\n")).concat();
        let fake = FakeEngine::start(Some("1.41"), [("/events", stream)]);

        let mut events = fake.engine().events(&["container"], &[]).await.unwrap();
        assert_eq!(events.next().await.unwrap().unwrap().actor.id, "c1");
        assert_eq!(events.next().await.unwrap().unwrap().action, "die");
    }

    /// Simulates systemd socket activation, where any connection would start the Engine.
    #[tokio::test(start_paused = true)]
    async fn a_stopped_engine_is_not_socket_activated() {
        let hour = Duration::from_secs(3600);
        let dir = tempfile::tempdir().unwrap();
        let [socket, process] = ["d.sock", "d.pid"].map(|name| dir.path().join(name));
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        // Whether the Engine writes a PID file, whether it leaves the file behind on exit, and
        // whether the client is expected to reconnect.
        for (writes, leaves, is_tried) in [
            (false, false, true),
            (true, true, true),
            (true, false, false),
        ] {
            if writes {
                std::fs::write(&process, "7").unwrap();
            }
            let engine = Engine::new(&socket);
            let client = engine.clone();
            let subscriber = tokio::spawn(async move {
                let mut events = client.events(&[], &[]).await.unwrap();
                events.next().await
            });
            let mut connections = Vec::new();
            for _ in 0..2 + usize::from(writes) {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _ = stream.read(&mut [0; 4096]).await.unwrap();
                let response = b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n";
                stream.write_all(response).await.unwrap();
                connections.push(stream);
            }
            if writes {
                // Shutdown begins: the Engine rejects requests but still sends events.
                connections.pop();
                sleep(RETRY_DELAY).await;
                engine.version().await.unwrap_err();
                let stopping = timeout(Duration::from_secs(60), listener.accept());
                assert!(stopping.await.is_err(), "{leaves}");
            }
            drop(connections);
            assert!(subscriber.await.unwrap().unwrap().is_none());
            let waiting = engine.clone();
            let reachable = tokio::spawn(async move { waiting.wait_until_reachable().await });
            if writes && !leaves {
                std::fs::remove_file(&process).unwrap();
            }
            let result = engine.version().await;
            let tried = timeout(hour, listener.accept()).await;
            assert_eq!(tried.is_ok(), is_tried, "{leaves}: {result:?}");
            std::fs::write(&process, "8").unwrap();
            reachable.await.unwrap();
            while timeout(hour, listener.accept()).await.is_ok() {}
            std::fs::remove_file(&process).unwrap();
        }
    }
}
