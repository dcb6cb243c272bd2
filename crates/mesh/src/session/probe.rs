//! Finds out whether a running host has a password, without starting a session with it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::UnixTime;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::credentials::Credentials;
use super::handshake::{Handshake, Role};
use super::identity::Identity;
use crate::password::{PasswordKeys, Passwords};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether the host at `address` proves that it has the password of `keys`.
pub async fn has_password(address: SocketAddr, keys: PasswordKeys) -> bool {
    let passwords = Passwords {
        alias: keys.verbatim,
        ..Passwords::new(keys.normalised)
    };
    let credentials = Credentials::new(Identity::generate(), passwords, "", 0);
    let handshake = Handshake::new(Role::Initiator, Arc::new(credentials), UnixTime::now());

    let confirmed = timeout(TIMEOUT, confirm(address, handshake)).await;
    matches!(confirmed, Ok(Ok(true)))
}

/// Runs the handshake up to the other side's confirmation, and never sends this side's details.
async fn confirm(address: SocketAddr, mut handshake: Handshake) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    let mut buffer = [0; 2048];
    while !handshake.is_confirmed() {
        if let Some(bytes) = handshake.poll_transmit() {
            stream.write_all(&bytes).await?;
        }

        let len = stream.read(&mut buffer).await?;
        if len == 0 || handshake.handle_bytes(&buffer[..len]).is_err() {
            break;
        }
    }
    Ok(handshake.is_confirmed())
}
