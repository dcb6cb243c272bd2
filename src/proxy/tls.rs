//! TLS for the proxy's TCP listeners, compatible with the Docker daemon's.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, fs};

use parking_lot::Mutex;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::{Error as PemError, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{RootCertStore, ServerConfig};

use super::client_certificate::{ClientVerifier, v1_public_key};
use crate::config::{Paths, TlsFiles, read_small};

/// Maximum size of a certificate or key file, in bytes.
const MAX_FILE_SIZE: u64 = 1 << 20;

/// The ALPN protocol (RFC 7301), which the Docker daemon also advertises.
const ALPN_PROTOCOL: &[u8] = b"http/1.1";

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
    /// Loads the files. An error names the flag and the file that is at fault.
    pub(super) fn new(files: TlsFiles, paths: Paths) -> Result<Self, String> {
        let seen = stamps(&files, &paths);
        let state = State {
            acceptor: acceptor(&files, &paths)?,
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
    pub(super) fn verifies(&self) -> bool {
        self.files.authority.is_some()
    }

    /// Returns the acceptor for the next client, reloading the files if they have changed.
    ///
    /// If the new files are invalid, for example during a renewal, the previous certificates stay
    /// in use.
    pub(super) fn acceptor(&self) -> TlsAcceptor {
        let mut state = self.state.lock();
        let seen = stamps(&self.files, &self.paths);
        if seen != state.seen {
            state.seen = seen;
            match acceptor(&self.files, &self.paths) {
                Ok(acceptor) => {
                    tracing::info!("reloaded the proxy's TLS certificates");
                    state.acceptor = acceptor;
                    state.stale = None;
                }
                Err(error) => {
                    tracing::warn!(error, "failed to reload the proxy's TLS certificates");
                    state.stale = Some(error);
                }
            }
        }
        state.acceptor.clone()
    }

    /// Returns the error from the last reload, if it failed.
    pub(super) fn stale(&self) -> Option<String> {
        let state = self.state.lock();
        state.stale.clone()
    }
}

fn stamps(files: &TlsFiles, paths: &Paths) -> Vec<Option<FileStamp>> {
    let stamp = |path: &PathBuf| {
        let found = fs::metadata(paths.resolve(path)).ok()?;
        let inode = found.ino();
        Some((inode, found.size(), found.mtime(), found.mtime_nsec()))
    };
    files.named().map(|(_, path)| stamp(path)).collect()
}

fn acceptor(files: &TlsFiles, paths: &Paths) -> Result<TlsAcceptor, String> {
    let file_error = |(flag, path): (&str, &PathBuf), error: &dyn fmt::Display| {
        format!("{flag}={}: {error}", path.display())
    };
    let read = |(flag, path): (&'static str, &PathBuf)| {
        let bytes = read_small(&paths.resolve(path), MAX_FILE_SIZE);
        bytes.map_err(|error| file_error((flag, path), &error))
    };
    let certificates = |file: (&'static str, &PathBuf)| {
        let all = CertificateDer::pem_slice_iter(&read(file)?).collect::<Result<Vec<_>, _>>();
        match all {
            Ok(all) if !all.is_empty() => Ok(all),
            Ok(_) => Err(file_error(file, &"expected a certificate in PEM format")),
            Err(error) => Err(file_error(file, &format_args!("invalid PEM: {error}"))),
        }
    };
    let provider = Arc::new(ring::default_provider());
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = match &files.authority {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let file = ("--tlscacert", path);
            let authorities = certificates(file)?;
            let mut roots = RootCertStore::empty();
            for certificate in &authorities {
                let added = roots.add(certificate.clone());
                added.map_err(|error| file_error(file, &error))?;
            }
            let verifier = ClientVerifier::new(roots, authorities, Arc::clone(&provider));
            builder.with_client_cert_verifier(Arc::new(verifier.map_err(|e| file_error(file, &e))?))
        }
    };
    let chain = certificates(("--tlscert", &files.certificate))?;
    let file = ("--tlskey", &files.key);
    let key = PrivateKeyDer::from_pem_slice(&read(file)?).map_err(|error| match error {
        PemError::NoItemsFound => {
            file_error(file, &"expected an unencrypted private key in PEM format")
        }
        error => file_error(file, &format_args!("invalid PEM: {error}")),
    })?;
    let key = provider
        .key_provider
        .load_private_key(key)
        .map_err(|error| file_error(file, &error))?;
    let certified = CertifiedKey::new(chain, key);
    // rustls can only match the key against a v3 certificate.
    if let Err(error) = certified.keys_match()
        && v1_public_key(&certified.cert[0]) != certified.key.public_key()
    {
        let text = format!(
            "key does not match the certificate {}: {error}",
            files.certificate.display()
        );
        return Err(file_error(file, &text));
    }
    let certified = SingleCertAndKey::from(certified);
    let mut config = builder.with_cert_resolver(Arc::new(certified));
    config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
    // Disable session resumption, which would skip verifying the client's certificate.
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(TlsAcceptor::from(Arc::new(config)))
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;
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
        let file_error = |files: TlsFiles| Tls::new(files, Paths::of_host()).err().unwrap();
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
