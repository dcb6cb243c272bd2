//! Dead host detection based on TCP acknowledgements.
//!
//! The remote kernel sends the acknowledgements, so a host whose daemon is merely busy is never
//! declared dead.
//!
//! The kernel's own timeouts are not sufficient. Keepalive probes are at least a second apart, so
//! with a short timeout, losing a few would close the session. They are also suspended while data
//! is in flight, and retransmission gives up much later. This module therefore polls how long each
//! connection has been silent and applies its own timeout.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::sleep_until;
use weave_common::tick;
use weave_linux::tcp;

/// Idle time before the first keepalive probe, and the interval between probes. The kernel accepts
/// only whole seconds (tcp(7), `TCP_KEEPIDLE` and `TCP_KEEPINTVL`).
const KEEPALIVE_IDLE: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Granularity of the polling timer. All connections share one schedule to minimise wakeups.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Silence after which a keepalive reply is overdue. Data is then sent, which the kernel
/// retransmits several times per second until it is acknowledged.
const PROBE_AFTER: Duration = Duration::from_millis(2400);

/// Silence after which the remote host is declared dead.
const DEAD_AFTER: Duration = Duration::from_millis(3600);

/// Enables TCP keepalives on a connection.
pub(super) fn enable(stream: &TcpStream) -> io::Result<()> {
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Waits until the remote host is dead, and returns the reason for closing the session.
///
/// Calls `send_probe`, which must write to the connection, whenever a keepalive reply is overdue.
pub(super) async fn wait_until_dead(connection: OwnedFd, send_probe: impl Fn()) -> io::Error {
    // There is nothing to check until the silence can have reached the next threshold.
    let mut remaining = PROBE_AFTER;
    loop {
        sleep_until(tick::after(remaining, POLL_INTERVAL)).await;
        let silence = match tcp::silence(connection.as_fd()) {
            Ok(silence) => silence,
            Err(error) => return error,
        };

        if silence >= DEAD_AFTER {
            let seconds = silence.as_secs_f32();
            let message = format!("TCP keepalive timed out after {seconds:.1} s");
            return io::Error::new(io::ErrorKind::TimedOut, message);
        }

        if silence >= PROBE_AFTER {
            tracing::debug!(?silence, "keepalive reply is overdue; sending a probe");
            send_probe();
            remaining = DEAD_AFTER - silence;
        } else {
            remaining = PROBE_AFTER - silence;
        }
    }
}
