//! TLS for the proxy's TCP listeners, compatible with the Docker daemon's.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs};

use parking_lot::Mutex;
use thiserror::Error;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::{Error as PemError, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{self, RootCertStore, ServerConfig};
use weave_common::paths::{Paths, TlsFiles};
use weave_config::read_small;

use super::client_certificate::{ClientVerifier, v1_public_key};

/// Maximum size of a certificate or key file, in bytes.
const MAX_FILE_SIZE: u64 = 1 << 20;

/// The ALPN protocol (RFC 7301), which the Docker daemon also advertises.
const ALPN_PROTOCOL: &[u8] = b"http/1.1";

/// An error from loading the TLS configuration.
#[derive(Debug, Error)]
pub(super) enum TlsError {
    #[error("{flag}={}: {reason}", path.display())]
    File {
        flag: &'static str,
        path: PathBuf,
        reason: String,
    },
    #[error(transparent)]
    Provider(#[from] rustls::Error),
}

/// A TLS server configuration that is reloaded when its files change.
pub(super) struct Tls {
    files: TlsFiles,
    paths: Paths,
    state: Mutex<State>,
}

struct State {
    acceptor: TlsAcceptor,
    /// The files' metadata at the last load.
    seen: Vec<Option<FileStamp>>,
    /// The error from the last reload, if it failed.
    stale: Option<String>,
}

/// A file's inode, size and modification time (seconds and nanoseconds), for detecting changes.
type FileStamp = (u64, u64, i64, i64);

impl Tls {
    /// Loads the files.
    pub(super) fn new(files: TlsFiles, paths: Paths) -> Result<Self, TlsError> {
        // Take the stamps first, so that a change during loading causes a reload.
        let seen = stamps(&files, &paths);
        let state = State {
            acceptor: load(&files, &paths)?,
            seen,
            stale: None,
        };
        Ok(Self {
            files,
            paths,
            state: Mutex::new(state),
        })
    }

    /// Returns whether clients must present a certificate.
    pub(super) fn verifies_clients(&self) -> bool {
        self.files.authority.is_some()
    }

    /// Returns the acceptor for the next client, reloading the files if they have changed.
    ///
    /// If the new files are invalid, for example during a renewal, the previous certificates stay
    /// in use.
    pub(super) fn acceptor(&self) -> TlsAcceptor {
        let mut state = self.state.lock();
        let seen = stamps(&self.files, &self.paths);
        if seen == state.seen {
            return state.acceptor.clone();
        }
        state.seen = seen;

        match load(&self.files, &self.paths) {
            Ok(acceptor) => {
                tracing::info!("reloaded the proxy's TLS certificates");
                state.acceptor = acceptor;
                state.stale = None;
            }
            Err(error) => {
                let error = error.to_string();
                tracing::warn!(error, "failed to reload the proxy's TLS certificates");
                state.stale = Some(error);
            }
        }
        state.acceptor.clone()
    }

    /// Returns the error from the last reload, if it failed.
    pub(super) fn stale(&self) -> Option<String> {
        self.state.lock().stale.clone()
    }
}

fn stamps(files: &TlsFiles, paths: &Paths) -> Vec<Option<FileStamp>> {
    files
        .named()
        .map(|(_, path)| stamp(&paths.resolve(path)))
        .collect()
}

fn stamp(path: &Path) -> Option<FileStamp> {
    let file = fs::metadata(path).ok()?;
    Some((file.ino(), file.size(), file.mtime(), file.mtime_nsec()))
}

fn load(files: &TlsFiles, paths: &Paths) -> Result<TlsAcceptor, TlsError> {
    let provider = Arc::new(ring::default_provider());
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?;

    let builder = match &files.authority {
        Some(path) => {
            let verifier = load_verifier(path, paths, Arc::clone(&provider))?;
            builder.with_client_cert_verifier(Arc::new(verifier))
        }
        None => builder.with_no_client_auth(),
    };

    let identity = SingleCertAndKey::from(load_identity(files, paths, &provider)?);
    let mut config = builder.with_cert_resolver(Arc::new(identity));
    config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];

    // Disable session resumption, which would skip verifying the client's certificate.
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});

    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Loads the CAs that issue client certificates.
fn load_verifier(
    path: &Path,
    paths: &Paths,
    provider: Arc<CryptoProvider>,
) -> Result<ClientVerifier, TlsError> {
    let file = PemFile::new("--tlscacert", path);
    let authorities = file.read_certificates(paths)?;

    let mut roots = RootCertStore::empty();
    for authority in &authorities {
        roots
            .add(authority.clone())
            .map_err(|error| file.error(error))?;
    }
    ClientVerifier::new(roots, authorities, provider).map_err(|error| file.error(error))
}

/// Loads the server's certificate chain and key, and checks that they belong together.
fn load_identity(
    files: &TlsFiles,
    paths: &Paths,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, TlsError> {
    let chain = PemFile::new("--tlscert", &files.certificate).read_certificates(paths)?;

    let key_file = PemFile::new("--tlskey", &files.key);
    let key = provider
        .key_provider
        .load_private_key(key_file.read_key(paths)?)
        .map_err(|error| key_file.error(error))?;
    let identity = CertifiedKey::new(chain, key);

    // rustls can only match the key against a v3 certificate.
    if let Err(error) = identity.keys_match()
        && v1_public_key(&identity.cert[0]) != identity.key.public_key()
    {
        let certificate = files.certificate.display();
        let reason = format!("key does not match the certificate {certificate}: {error}");
        return Err(key_file.error(reason));
    }
    Ok(identity)
}

/// A PEM file, with the flag that names it in errors.
struct PemFile<'a> {
    flag: &'static str,
    path: &'a Path,
}

impl<'a> PemFile<'a> {
    fn new(flag: &'static str, path: &'a Path) -> Self {
        Self { flag, path }
    }

    /// Reads at least one certificate.
    fn read_certificates(&self, paths: &Paths) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let pem = self.read(paths)?;
        let certificates = CertificateDer::pem_slice_iter(&pem)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| self.error(format!("invalid PEM: {error}")))?;
        if certificates.is_empty() {
            return Err(self.error("expected a certificate in PEM format"));
        }
        Ok(certificates)
    }

    fn read_key(&self, paths: &Paths) -> Result<PrivateKeyDer<'static>, TlsError> {
        PrivateKeyDer::from_pem_slice(&self.read(paths)?).map_err(|error| match error {
            PemError::NoItemsFound => {
                self.error("expected an unencrypted private key in PEM format")
            }
            error => self.error(format!("invalid PEM: {error}")),
        })
    }

    fn read(&self, paths: &Paths) -> Result<Vec<u8>, TlsError> {
        read_small(&paths.resolve(self.path), MAX_FILE_SIZE).map_err(|error| self.error(error))
    }

    fn error(&self, reason: impl fmt::Display) -> TlsError {
        TlsError::File {
            flag: self.flag,
            path: self.path.to_owned(),
            reason: reason.to_string(),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::process::Command;

    use super::*;

    /// Generates a certificate `NAME.pem` and its key `NAME.key`.
    fn make(dir: &Path, name: &str) {
        let made = Command::new("openssl")
            .args(["req", "-x509", "-newkey", "ec", "-nodes", "-subj", "/CN=x"])
            .args(["-pkeyopt", "ec_paramgen_curve:P-256"])
            .arg("-out")
            .arg(dir.join(format!("{name}.pem")))
            .arg("-keyout")
            .arg(dir.join(format!("{name}.key")))
            .output()
            .unwrap();
        assert!(made.status.success(), "{made:?}");
    }

    /// Generates a server's TLS files in `dir`. Its certificate doubles as the client CA.
    pub(in super::super) fn files(dir: &Path) -> TlsFiles {
        make(dir, "own");
        TlsFiles {
            authority: Some(dir.join("own.pem")),
            certificate: dir.join("own.pem"),
            key: dir.join("own.key"),
        }
    }

    #[test]
    fn errors_name_the_flag_and_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        let good = files(dir.path());
        make(dir.path(), "other");
        let file_error =
            |files: TlsFiles| Tls::new(files, Paths::of_host()).err().unwrap().to_string();
        let mut files = good.clone();
        files.key = dir.path().join("other.key");
        let error = file_error(files);
        assert!(
            error.starts_with("--tlskey=") && error.contains("own.pem"),
            "{error}"
        );
        for (content, expected) in [
            ("", "expected a certificate"),
            ("-----BEGIN CERTIFICATE-----\n", "PEM"),
        ] {
            let mut files = good.clone();
            files.authority = Some(dir.path().join("bad.pem"));
            fs::write(dir.path().join("bad.pem"), content).unwrap();
            let error = file_error(files);
            assert!(
                error.starts_with("--tlscacert=") && error.contains(expected),
                "{error}"
            );
        }
        let mut files = good.clone();
        files.certificate = "/nonexistent/cert.pem".into();
        let error = file_error(files);
        assert!(
            error.starts_with("--tlscert=/nonexistent/cert.pem: "),
            "{error}"
        );
        let mut files = good;
        files.key = dir.path().to_owned();
        assert!(file_error(files).contains("not a regular file"));
    }

    #[test]
    fn changed_files_are_reloaded_once_they_are_valid() {
        let dir = tempfile::tempdir().unwrap();
        let tls = Tls::new(files(dir.path()), Paths::of_host()).unwrap();
        tls.acceptor();
        assert_eq!(tls.stale(), None);
        make(dir.path(), "next");
        let renew = |name: &str| {
            let (from, to) = (format!("next.{name}"), format!("own.{name}"));
            fs::rename(dir.path().join(from), dir.path().join(to)).unwrap();
        };
        renew("pem");
        tls.acceptor();
        assert!(
            tls.stale()
                .is_some_and(|error| error.starts_with("--tlskey="))
        );
        renew("key");
        tls.acceptor();
        assert_eq!(tls.stale(), None);
    }
}
