//! Reads the node's swarm certificate and key, and the swarm's root CA certificate.
//!
//! Managers and workers keep these files in `swarm/certificates` under Docker's data root. The
//! Engine replaces them one at a time when the node is promoted or demoted, when the certificate is
//! about to expire, and on `docker swarm ca --rotate`. It deletes them when the node leaves.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use bytes::Bytes;
use pkcs8::EncryptedPrivateKeyInfoRef;
use serde_json::Value;
use thiserror::Error;
use tokio::sync::watch;
use weave_common::paths::Paths;
use weave_common::store::Store;
use weave_common::tick;
use weave_config::read_small;
use weave_docker::data_root::DataRoot;
use weave_docker::engine::Engine;
use weave_docker::mirror;
use weave_mesh::{Mesh, Swarm, SwarmNode, swarm_id};
use weave_plugin::scope::Membership;
use zeroize::Zeroizing;

/// Interval at which the files are read. Short, so that a joining node gets peers quickly.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The node certificate, the node key and the root CA certificate, relative to the data root.
const FILES: [&str; 3] = [
    "swarm/certificates/swarm-node.crt",
    "swarm/certificates/swarm-node.key",
    "swarm/certificates/swarm-root-ca.crt",
];

/// The node's swarm configuration, relative to the data root. The Engine rejoins its swarm at
/// startup if this file exists (moby, `daemon/cluster/utils.go`).
const STATE_FILE: &str = "swarm/docker-state.json";

/// Maximum size of each file in bytes. Typical files are a few hundred bytes long.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// How long the key and certificate may mismatch while the Engine replaces them.
const ROTATION_GRACE: Duration = Duration::from_secs(10);

/// How long the previous root CA stays trusted after a rotation, which reaches nodes seconds apart.
const PREVIOUS_ROOT_LIFETIME: Duration = Duration::from_secs(600);

/// Prefix of a swarm unlock key (swarmkit, `encryption`).
const UNLOCK_PREFIX: &str = "SWMKEY-1-";

/// The contents of the three files.
#[derive(Clone, PartialEq, Eq)]
struct Files {
    certificate: String,
    key: Zeroizing<String>,
    root: String,
}

/// A file that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "{path}: {reason}; make it readable for root, or set the same WEAVE_PASSWORD on all hosts",
    path = path.display()
)]
struct Unreadable {
    path: PathBuf,
    reason: String,
}

/// The reason why this host cannot prove that it is a node of its swarm.
#[derive(Debug, Error)]
enum CredentialError {
    #[error(transparent)]
    Unreadable(Unreadable),
    #[error("invalid PEM certificate: {0}")]
    InvalidCertificate(pem::PemError),
    #[error("the PEM file contains no certificate")]
    NoCertificate,
    #[error("invalid PEM key: {0}")]
    InvalidKey(pem::PemError),
    #[error("invalid swarm unlock key: {0}")]
    InvalidUnlockKey(base64::DecodeError),
    #[error("cannot decrypt the node's key: {0}")]
    Undecryptable(pkcs8::Error),
    /// The mesh does not accept the files, as when the key belongs to another certificate.
    #[error("{0}")]
    Rejected(String),
}

/// Tracks this host's swarm credentials.
pub(crate) struct Certificates {
    paths: Paths,
    store: Store,
    /// `None` until the Engine has reported its data root for the first time.
    location: Option<DataRoot>,
    /// The result of the last read, which has been unchanged since `since`.
    files: Option<Result<Files, Unreadable>>,
    since: Instant,
    swarm: Swarm,
    roots: Roots,
}

/// The root CA certificates of one swarm.
#[derive(Default)]
struct Roots {
    /// The swarm's ID.
    swarm: Option<String>,
    current: Vec<Bytes>,
    /// The roots from before a rotation, with the time until which they are trusted.
    previous: Option<(Instant, Vec<Bytes>)>,
}

impl Certificates {
    /// Reads the current credentials. Does not need the Engine API, which may not be available yet.
    pub(crate) async fn start(paths: Paths, store: Store) -> Self {
        let mut certificates = Self {
            paths,
            location: DataRoot::load(&store),
            store,
            files: None,
            since: Instant::now(),
            swarm: Swarm::None,
            roots: Roots::default(),
        };
        certificates.refresh(None).await;
        certificates
    }

    /// Returns the swarm credentials from the last read.
    pub(crate) fn swarm(&self) -> Swarm {
        self.swarm.clone()
    }

    /// Returns the host's swarm membership according to the files.
    pub(crate) fn membership(&self) -> Membership {
        Membership {
            is_member: self.is_member(),
            // Files under the default data root may be left over from an earlier configuration.
            is_certain: self.location.is_some(),
        }
    }

    fn is_member(&self) -> bool {
        // Fail closed: a disk error must not turn off swarm authentication.
        !matches!(self.path(STATE_FILE).try_exists(), Ok(false))
    }

    /// Returns the `--data-path-addr` given to `docker swarm init` or `docker swarm join`, or else
    /// the `--advertise-addr`, like Docker's overlay driver.
    ///
    /// It is read from disk because the API does not expose it, and plugins receive it only when
    /// the node joins.
    pub(crate) fn data_path(&self) -> Option<IpAddr> {
        let state: Value = serde_json::from_str(&self.read(STATE_FILE).ok()?).ok()?;
        let address = |field: &str| {
            let text = state.get(field)?.as_str()?;
            let with_port = || text.parse().ok().as_ref().map(SocketAddr::ip);
            let address: IpAddr = text.parse().ok().or_else(with_port)?;
            (!address.is_unspecified() && !address.is_loopback()).then_some(address)
        };
        address("DataPathAddr").or_else(|| address("AdvertiseAddr"))
    }

    /// Keeps the mesh's swarm credentials up to date until shutdown.
    pub(crate) async fn watch(
        mut self,
        docker: watch::Receiver<Option<mirror::Swarm>>,
        engine: Engine,
        mesh: Mesh,
    ) {
        loop {
            let reported = docker.borrow().as_ref().map(|swarm| DataRoot {
                data_root: swarm.data_root.clone(),
            });
            if let Some(reported) = reported
                && self.location.as_ref() != Some(&reported)
            {
                if let Err(error) = reported.save(&self.store) {
                    tracing::warn!(%error, "failed to save the location of Docker's data root");
                }
                self.location = Some(reported);
            }

            self.refresh(Some(&engine)).await;
            mesh.set_swarm(self.swarm.clone());
            mesh.set_data_path(self.data_path());

            tick::sleep(POLL_INTERVAL).await;
        }
    }

    /// Rereads the files and updates the credentials if they have changed.
    async fn refresh(&mut self, engine: Option<&Engine>) {
        if !self.is_member() {
            self.swarm = Swarm::None;
            self.roots = Roots::default();
            return;
        }

        let now = Instant::now();
        let files = self.read_all();
        let has_changed = self.files.as_ref() != Some(&files);
        if has_changed {
            self.since = now;
            self.files = Some(files.clone());
        }

        // Unchanged files are parsed again to drop expired roots, or if they have not yielded a key
        // yet: an autolocked manager's key can be decrypted only once the Engine responds.
        let roots_expired = self
            .roots
            .previous
            .take_if(|(until, _)| *until <= now)
            .is_some();
        let has_key = matches!(&self.swarm, Swarm::Node(node) if node.key.is_some());
        if !has_changed && !roots_expired && files.is_ok() && has_key {
            return;
        }

        let parsed = match files {
            Ok(files) => self.parse_node(engine, &files).await,
            Err(error) => Err(CredentialError::Unreadable(error)),
        };
        match parsed {
            Ok(node) => self.swarm = Swarm::Node(Arc::new(node)),
            Err(error) if self.since.elapsed() > ROTATION_GRACE || self.swarm == Swarm::None => {
                self.swarm = Swarm::Unproven(error.to_string());
            }
            Err(error) => {
                tracing::debug!(%error, "keeping the old swarm credentials in case of a rotation");
            }
        }
    }

    async fn parse_node(
        &mut self,
        engine: Option<&Engine>,
        files: &Files,
    ) -> Result<SwarmNode, CredentialError> {
        let chain = parse_certificates(&files.certificate)?;
        let roots = self
            .roots
            .update(swarm_id(&chain), parse_certificates(&files.root)?);
        let key = parse_key(&files.key, engine).await?;

        let node = SwarmNode { chain, key, roots };
        node.validate()
            .map_err(|error| CredentialError::Rejected(error.to_string()))?;
        Ok(node)
    }

    fn read_all(&self) -> Result<Files, Unreadable> {
        let [certificate, key, root] = FILES;
        Ok(Files {
            certificate: self.read(certificate)?,
            key: Zeroizing::new(self.read(key)?),
            root: self.read(root)?,
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        let data_root = self.location.clone().unwrap_or_default();
        data_root.resolve(&self.paths).join(name)
    }

    /// Reads a file under the data root. Blocking is acceptable, as the file is in the page cache.
    fn read(&self, name: &str) -> Result<String, Unreadable> {
        let path = self.path(name);
        let unreadable = |reason: &dyn Display| Unreadable {
            path: path.clone(),
            reason: reason.to_string(),
        };

        let bytes = read_small(&path, MAX_FILE_BYTES).map_err(|error| unreadable(&error))?;
        String::from_utf8(bytes).map_err(|error| unreadable(&error))
    }
}

impl Roots {
    /// Records the current root certificates of `swarm`. Returns them together with the previous
    /// ones, if those are still trusted.
    fn update(&mut self, swarm: Option<String>, current: Vec<Bytes>) -> Vec<Bytes> {
        // The host can leave a swarm and join another between two reads.
        if swarm != self.swarm {
            *self = Self {
                swarm,
                ..Self::default()
            };
        }

        let old = std::mem::replace(&mut self.current, current);
        if !old.is_empty() && old != self.current {
            tracing::debug!("the swarm's root CA was rotated");
            self.previous = Some((Instant::now() + PREVIOUS_ROOT_LIFETIME, old));
        }

        let mut trusted = self.current.clone();
        if let Some((_, previous)) = &self.previous {
            trusted.extend_from_slice(previous);
        }
        trusted
    }
}

fn parse_certificates(text: &str) -> Result<Vec<Bytes>, CredentialError> {
    let mut certificates = Vec::new();
    for section in pem::parse_many(text).map_err(CredentialError::InvalidCertificate)? {
        if section.tag() == "CERTIFICATE" {
            certificates.push(Bytes::from(section.into_contents()));
        }
    }

    if certificates.is_empty() {
        return Err(CredentialError::NoCertificate);
    }
    Ok(certificates)
}

/// Parses a PKCS #8 key, decrypting it if necessary. Returns `None` while the unlock key is
/// unavailable.
async fn parse_key(
    text: &str,
    engine: Option<&Engine>,
) -> Result<Option<Zeroizing<Vec<u8>>>, CredentialError> {
    let section = pem::parse(text).map_err(CredentialError::InvalidKey)?;
    let is_encrypted = section.tag().starts_with("ENCRYPTED");
    let key = Zeroizing::new(section.into_contents());
    if !is_encrypted {
        return Ok(Some(key));
    }

    // With autolock, a manager encrypts its key with the swarm's unlock key. The Engine reveals
    // that only after the operator has unlocked it.
    let Some(engine) = engine else {
        return Ok(None);
    };
    let Ok(unlock_key) = engine.unlock_key().await else {
        return Ok(None);
    };
    let Some(encoded) = unlock_key.strip_prefix(UNLOCK_PREFIX) else {
        return Ok(None);
    };

    let password = BASE64_STANDARD_NO_PAD
        .decode(encoded)
        .map(Zeroizing::new)
        .map_err(CredentialError::InvalidUnlockKey)?;
    let decrypted = EncryptedPrivateKeyInfoRef::try_from(key.as_slice())
        .and_then(|key| key.decrypt(password.as_slice()))
        .map_err(CredentialError::Undecryptable)?;
    Ok(Some(Zeroizing::new(decrypted.as_bytes().to_vec())))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use weave_docker::testing::FakeEngine;

    use super::*;

    /// The response of an unlocked manager.
    const UNLOCKED: &str =
        r#"{"UnlockKey": "SWMKEY-1-MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY"}"#;

    /// Reads a fixture of the test swarm.
    fn file(name: &str) -> Vec<u8> {
        fs::read(format!(
            "{}/tests/fixtures/swarm/{name}",
            env!("CARGO_MANIFEST_DIR")
        ))
        .unwrap()
    }

    /// A host with a temporary Docker data root.
    struct Host {
        root: tempfile::TempDir,
    }

    impl Host {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            fs::create_dir_all(root.path().join("var/lib/docker/swarm/certificates")).unwrap();
            fs::create_dir_all(root.path().join("var/lib/weave")).unwrap();
            Self { root }
        }

        fn directory(&self) -> PathBuf {
            self.root.path().join("var/lib/docker/swarm/certificates")
        }

        fn begin_to_join(&self) {
            fs::write(self.directory().join("../docker-state.json"), "{}").unwrap();
        }

        fn join(&self, node: &str) {
            self.begin_to_join();
            let write = |file: &str, text: String| {
                fs::write(self.directory().join(file), text).unwrap();
            };
            let pem = |tag: &str, bytes| pem::encode(&pem::Pem::new(tag, bytes));
            let certificate = file(&format!("{node}.der"));
            write("swarm-node.crt", pem("CERTIFICATE", certificate));
            write(
                "swarm-root-ca.crt",
                pem("CERTIFICATE", file("one-root.der")),
            );
            // swarmkit adds a PEM header.
            let key = pem("PRIVATE KEY", file(&format!("{node}.key")));
            let header = "PRIVATE KEY-----\nkek-version: 0\n\n";
            let key = key
                .replace("\r\n", "\n")
                .replacen("PRIVATE KEY-----\n", header, 1);
            write("swarm-node.key", key);
        }

        async fn start(&self) -> Certificates {
            let paths = Paths::below(self.root.path());
            let store = Store::at(paths.state());
            Certificates::start(paths, store).await
        }
    }

    #[tokio::test]
    async fn credentials_are_tracked_from_join_to_leave() {
        let host = Host::new();
        let mut certificates = host.start().await;
        assert_eq!(certificates.swarm(), Swarm::None);
        assert!(!certificates.is_member() && !certificates.membership().is_certain);
        host.begin_to_join();
        certificates.refresh(None).await;
        assert!(matches!(certificates.swarm(), Swarm::Unproven(_)));
        host.join("one-worker");
        certificates.refresh(None).await;
        let Swarm::Node(worker) = certificates.swarm() else {
            panic!("the files are there: {:?}", certificates.swarm());
        };
        // A promotion replaces the certificate and the key one at a time.
        let key = host.directory().join("swarm-node.key");
        let before = fs::read(&key).unwrap();
        host.join("one-manager");
        let after = fs::read(&key).unwrap();
        fs::write(&key, before).unwrap();
        certificates.refresh(None).await;
        assert_eq!(certificates.swarm(), Swarm::Node(worker.clone()));
        fs::write(&key, after).unwrap();
        certificates.refresh(None).await;
        assert_ne!(certificates.swarm(), Swarm::Node(worker));
        let again = host.start().await;
        assert!(matches!(again.swarm(), Swarm::Node(_)));
        assert!(again.is_member());

        fs::remove_dir_all(host.directory().parent().unwrap()).unwrap();
        certificates.refresh(None).await;
        assert_eq!(certificates.swarm(), Swarm::None);
    }

    #[test]
    fn only_a_root_of_the_same_swarm_stays_trusted() {
        let root = |name: &'static str| Bytes::from(name);
        let mut roots = Roots::default();
        let mut update = |swarm: &str, name| roots.update(Some(swarm.to_owned()), vec![root(name)]);

        assert_eq!(update("one", "first"), ["first"]);
        assert_eq!(update("one", "rotated"), ["rotated", "first"]);
        assert_eq!(update("two", "other"), ["other"]);
    }

    #[tokio::test]
    async fn data_path_address_is_read_from_the_state_file() {
        let host = Host::new();
        let certificates = host.start().await;
        assert_eq!(certificates.data_path(), None);
        let state = host.directory().join("../docker-state.json");
        for (reported, expected) in [
            // The format of Docker 20.10 and 28.5.
            (
                r#"{"LocalAddr":"","RemoteAddr":"","ListenAddr":"0.0.0.0:2377","AdvertiseAddr":"192.0.2.1:2377",
                "DataPathAddr":"198.51.100.1","DefaultAddressPool":null,"SubnetSize":0,"DataPathPort":0}"#,
                Some([198, 51, 100, 1].into()),
            ),
            (
                r#"{"AdvertiseAddr":"192.0.2.1:2377","DataPathAddr":""}"#,
                Some([192, 0, 2, 1].into()),
            ),
            (r#"{"AdvertiseAddr":"","DataPathAddr":""}"#, None),
            ("{", None),
        ] {
            fs::write(&state, reported).unwrap();
            assert_eq!(certificates.data_path(), expected, "{reported}");
        }
    }

    #[tokio::test]
    async fn an_autolocked_manager_gets_its_key_once_the_engine_responds() {
        let host = Host::new();
        host.join("one-manager");
        let key = host.directory().join("swarm-node.key");
        fs::write(key, file("one-manager-locked.pem")).unwrap();
        let mut certificates = host.start().await;
        let has_key = |certificates: &Certificates| match certificates.swarm() {
            Swarm::Node(node) => node.key.is_some(),
            other => panic!("expected a node, got {other:?}"),
        };
        assert!(!has_key(&certificates));
        let engine = FakeEngine::start(Some("1.41"), [("/swarm/unlockkey", UNLOCKED)]);
        certificates.refresh(Some(&engine.engine())).await;
        assert!(has_key(&certificates));
    }

    #[tokio::test]
    async fn an_encrypted_key_is_decrypted_with_the_unlock_key() {
        let text = String::from_utf8(file("one-manager-locked.pem")).unwrap();
        let engine = FakeEngine::start(Some("1.41"), [("/swarm/unlockkey", UNLOCKED)]);
        let key = parse_key(&text, Some(&engine.engine())).await.unwrap();
        assert_eq!(key.unwrap().as_slice(), file("one-manager.key"));
        let locked = FakeEngine::start(Some("1.41"), [("/none", "")]);
        assert_eq!(
            parse_key(&text, Some(&locked.engine())).await.unwrap(),
            None
        );
    }
}
