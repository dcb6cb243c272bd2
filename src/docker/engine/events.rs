//! The Engine's stream of events, which also shows when the Engine stops.

use std::future::pending;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::Incoming;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep_until};

use super::{Ended, Engine, EngineError, Event, JSON, filters, malformed};

/// The longest event read: one carries the labels of its container.
const MAX_EVENT: usize = 1 << 20;

/// How often something is asked on the [idle connection](Idle). A running Engine 20.10 closes one on which nothing was asked
/// for five minutes (moby, `api/server/server.go`, `ReadHeaderTimeout`).
const KEEP_ALIVE: Duration = Duration::from_secs(60);

/// A stream of events.
#[derive(Debug)]
pub struct Events {
    body: Incoming,
    buffer: Vec<u8>,
    /// When the Engine has started.
    started: Option<SystemTime>,
    idle: Option<Idle>,
    ended: Ended,
}

impl Engine {
    /// What happens from now on to objects of these types (`container`, `network`, ...).
    ///
    /// The stream ends with the Engine; reconnecting, and asking for what was missed, is up to
    /// the caller.
    pub async fn events(&self, types: &[&str]) -> Result<Events, EngineError> {
        // The Engine begins its answer a moment before it listens to itself (moby, `getEvents`). It remembers what happened
        // in between, and tells it to those who say since when they want to know.
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let since = since.unwrap_or_default();
        let path = format!(
            "/events?since={}.{:09}&filters={}",
            since.as_secs(),
            since.subsec_nanos(),
            filters("type", types)
        );
        let response = self.open(Method::GET, &path, JSON, Bytes::new());
        let response = self.within(&path, response).await?;
        *self.ended.lock().await = None;
        let started = self.started();
        let idle = match started {
            Some(_) => Idle::open(&self.socket).await.ok(),
            None => None,
        };
        Ok(Events {
            body: response.into_body(),
            buffer: Vec::new(),
            started,
            idle,
            ended: Arc::clone(&self.ended),
        })
    }
}

impl Events {
    /// The next event; `None` when the Engine has ended the stream.
    ///
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Result<Option<Event>, EngineError> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                if line.trim_ascii().is_empty() {
                    continue;
                }
                return serde_json::from_slice(&line)
                    .map(Some)
                    .map_err(|error| malformed("/events", error));
            }
            if self.buffer.len() > MAX_EVENT {
                let error = format!("an event of more than {MAX_EVENT} bytes");
                return Err(malformed("/events", error));
            }
            let frame = tokio::select! {
                frame = self.body.frame() => frame,
                () = closed(&mut self.idle) => {
                    self.note_end().await;
                    self.idle = None;
                    continue;
                }
            };
            let Some(Ok(frame)) = frame else {
                self.note_end().await;
                return match frame {
                    Some(Err(error)) => Err(malformed("/events", error)),
                    _ => Ok(None),
                };
            };
            if let Some(data) = frame.data_ref() {
                self.buffer.extend_from_slice(data);
            }
        }
    }

    async fn note_end(&self) {
        *self.ended.lock().await = self.started.map(|started| (started, Instant::now()));
    }
}

/// A connection that is only kept open. The Engine closes it as soon as it begins to stop, and takes no calls from then on
/// (moby, `daemon/command/daemon.go`, `httpServer.Shutdown`); its events end only with itself.
#[derive(Debug)]
struct Idle {
    stream: UnixStream,
    next_ping: Instant,
}

impl Idle {
    async fn open(socket: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(socket).await?;
        let next_ping = Instant::now();
        Ok(Self { stream, next_ping })
    }
}

/// Keeps a connection open, if there is one, until the Engine has closed it. Dropping the future loses nothing.
async fn closed(connection: &mut Option<Idle>) {
    let Some(Idle { stream, next_ping }) = connection else {
        return pending().await;
    };
    let mut answer = [0; 512];
    loop {
        tokio::select! {
            read = stream.read(&mut answer) => if !matches!(read, Ok(1..)) {
                return;
            },
            () = sleep_until(*next_ping) => {
                // So few bytes are written whole or not at all. That the connection is over shows when it is read.
                let _ = stream.try_write(b"GET /_ping HTTP/1.1\r\nHost: localhost\r\n\r\n");
                *next_ping = Instant::now() + KEEP_ALIVE;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::docker::engine::RETRY;
    use crate::docker::engine::tests::FakeEngine;

    #[tokio::test]
    async fn events_come_one_by_one_until_the_stream_ends() {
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
        let mut events = fake.engine().events(&["container"]).await.unwrap();
        let first = events.next().await.unwrap().unwrap();
        assert_eq!(first.action, "start");
        assert_eq!(first.actor.attributes["name"], "web");
        assert_eq!(events.next().await.unwrap().unwrap().kind, "network");
        assert!(events.next().await.unwrap().is_none());
    }

    /// A socket of systemd's, which starts the Engine for whoever connects, and what the Engine has written beside it.
    #[tokio::test(start_paused = true)]
    async fn an_engine_that_was_stopped_is_not_started_again() {
        let hour = Duration::from_secs(3600);
        let dir = tempfile::tempdir().unwrap();
        let [socket, process] = ["d.sock", "d.pid"].map(|name| dir.path().join(name));
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        // Whether the Engine writes a file, leaves it when it ends, and is tried again all the same.
        for (writes, leaves, is_tried) in [
            (false, false, true),
            (true, true, true),
            (true, false, false),
        ] {
            if writes {
                std::fs::write(&process, "7").unwrap();
            }
            let engine = Engine::new(&socket);
            let asking = engine.clone();
            let following = tokio::spawn(async move {
                let mut events = asking.events(&[]).await.unwrap();
                events.next().await
            });
            let mut connections = Vec::new();
            for _ in 0..2 + usize::from(writes) {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _ = stream.read(&mut [0; 4096]).await.unwrap();
                let answer = b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n";
                stream.write_all(answer).await.unwrap();
                connections.push(stream);
            }
            if writes {
                // It takes no calls any more, ends its containers, and tells of that.
                connections.pop();
                sleep(RETRY).await;
                engine.version().await.unwrap_err();
                let stopping = timeout(Duration::from_secs(60), listener.accept());
                assert!(stopping.await.is_err(), "{leaves}");
            }
            drop(connections);
            assert!(following.await.unwrap().unwrap().is_none());
            let waiting = engine.clone();
            let back = tokio::spawn(async move { waiting.back().await });
            if writes && !leaves {
                std::fs::remove_file(&process).unwrap();
            }
            let asked = engine.version().await;
            let tried = timeout(hour, listener.accept()).await;
            assert_eq!(tried.is_ok(), is_tried, "{leaves}: {asked:?}");
            std::fs::write(&process, "8").unwrap();
            back.await.unwrap();
            while timeout(hour, listener.accept()).await.is_ok() {}
            std::fs::remove_file(&process).unwrap();
        }
    }
}
