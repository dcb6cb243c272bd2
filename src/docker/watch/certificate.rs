//! What this host has of its swarm: its node's certificate and key, and the swarm's authority.
//!
//! The Engine keeps them in `swarm/certificates` below its data root, on managers and workers alike. It
//! replaces them one after the other: when a node is promoted or demoted, when its certificate nears its
//! end, and with `docker swarm ca --rotate`. When the node leaves the swarm they are deleted.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use bytes::Bytes;
use pkcs8::EncryptedPrivateKeyInfoRef;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::sleep;
use zeroize::Zeroizing;

use crate::config::{Paths, read_small};
use crate::docker::engine::Engine;
use crate::docker::mirror;
use crate::docker::plugin::scope::Membership;
use crate::linux::dockerd_mounts;
use crate::mesh::{Mesh, Swarm, SwarmNode};
use crate::store::Store;

/// How often the files are read: a node that joins a swarm is to have peers at once.
const INTERVAL: Duration = Duration::from_secs(1);

/// The node's certificate, its key, and the certificate of the swarm's authority, below the data root.
const FILES: [&str; 3] = [
    "swarm/certificates/swarm-node.crt",
    "swarm/certificates/swarm-node.key",
    "swarm/certificates/swarm-root-ca.crt",
];

/// How the node was told to take part in the swarm, below the data root. The Engine itself takes part if this file is there
/// when it starts (moby, `daemon/cluster/utils.go`).
const STATE: &str = "swarm/docker-state.json";

/// The largest file of that kind, in bytes; usual ones have some hundred.
const MAX_FILE: u64 = 64 << 10;

/// Where the data root is unless the Engine was told otherwise.
const USUAL_DATA_ROOT: &str = "/var/lib/docker";

/// How long key and certificate may not fit each other while they are replaced.
const REPLACING: Duration = Duration::from_secs(10);

/// How long a replaced authority is accepted: nodes hear of the new one seconds apart.
const FORMER_ROOT: Duration = Duration::from_secs(600);

/// The document that remembers where the files are.
const DOCUMENT: &str = "swarm";

/// What the key of a swarm's managers begins with that are locked (swarmkit, `encryption`).
const UNLOCK_PREFIX: &str = "SWMKEY-1-";

/// Where the Engine keeps its data, as it told last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Place {
    data_root: PathBuf,
}

/// The contents of the three files.
#[derive(Clone, PartialEq, Eq)]
struct Files {
    certificate: String,
    key: Zeroizing<String>,
    root: String,
}

/// Reads what a host has of its swarm.
pub struct Certificates {
    paths: Paths,
    store: Store,
    /// `None` until the Engine has told it for the first time.
    place: Option<Place>,
    /// What was read last, or why it cannot be, since when, and what was made of it.
    files: Result<Files, String>,
    since: Instant,
    swarm: Swarm,
    roots: Vec<Bytes>,
    former_roots: Option<(Instant, Vec<Bytes>)>,
}

impl Certificates {
    /// Reads them as they are now, before the Engine can be asked anything.
    pub async fn start(paths: Paths, store: Store) -> Self {
        let mut certificates = Self {
            paths,
            place: store.load(DOCUMENT).ok().flatten(),
            store,
            files: Err(String::new()),
            since: Instant::now(),
            swarm: Swarm::None,
            roots: Vec::new(),
            former_roots: None,
        };
        certificates.refresh(None).await;
        certificates
    }

    /// What the host has of its swarm, as it was read last.
    pub fn swarm(&self) -> Swarm {
        self.swarm.clone()
    }

    /// Whether the host is in a swarm, as far as the files tell.
    pub fn membership(&self) -> Membership {
        Membership {
            is_member: self.is_member(),
            // Others may have been left where the Engine's usually are.
            is_certain: self.place.is_some(),
        }
    }

    fn is_member(&self) -> bool {
        // Nobody else may be let in because a disk fails.
        !matches!(self.path(STATE).try_exists(), Ok(false))
    }

    /// The address at which this host gets frames, where `docker swarm init` or `join` were told one with
    /// `--data-path-addr`. The Engine tells it to no client, and to plugins only when it joins.
    pub fn data_path(&self) -> Option<IpAddr> {
        let state: Value = serde_json::from_str(&self.read(STATE).ok()?).ok()?;
        let address: IpAddr = state.get("DataPathAddr")?.as_str()?.parse().ok()?;
        Some(address).filter(|address| !address.is_unspecified())
    }

    /// Tells the mesh of every change, for ever. Frames come where the Engine was told, unless this host listens at
    /// one address alone.
    pub async fn watch(
        mut self,
        docker: watch::Receiver<Option<mirror::Swarm>>,
        engine: Engine,
        mesh: Mesh,
        listens_everywhere: bool,
    ) {
        loop {
            let told = docker.borrow().as_ref().map(|swarm| Place {
                data_root: swarm.data_root.clone(),
            });
            if told.is_some() && told != self.place {
                if let Err(error) = self.store.save(DOCUMENT, &told) {
                    tracing::warn!(%error, "where Docker keeps the swarm's certificate will not be remembered");
                }
                self.place = told;
            }
            self.refresh(Some(&engine)).await;
            mesh.set_swarm(self.swarm.clone());
            mesh.set_data_path(self.data_path().filter(|_| listens_everywhere));
            sleep(INTERVAL).await;
        }
    }

    /// Reads the files again, and makes of them what has changed.
    async fn refresh(&mut self, engine: Option<&Engine>) {
        if !self.is_member() {
            self.swarm = Swarm::None;
            return;
        }
        let now = Instant::now();
        let files = self.read_all();
        let is_former = |(until, _): &mut (Instant, _)| *until <= now;
        let is_over = self.former_roots.take_if(is_former).is_some();
        if files != self.files {
            self.since = now;
            self.files = files;
        } else if !is_over
            && self.files.is_ok()
            && matches!(&self.swarm, Swarm::Node(node) if node.key.is_some())
        {
            return;
        }
        let made = match self.files.clone() {
            Ok(files) => self.make(engine, &files).await,
            Err(reason) => Err(reason),
        };
        match made {
            Ok(node) => self.swarm = Swarm::Node(Arc::new(node)),
            Err(reason) if self.since.elapsed() > REPLACING || self.swarm == Swarm::None => {
                self.swarm = Swarm::Unproven(reason);
            }
            // The next look finds all replaced, or what is missing.
            Err(_) => {}
        }
    }

    async fn make(&mut self, engine: Option<&Engine>, files: &Files) -> Result<SwarmNode, String> {
        let chain = certificates_in(&files.certificate)?;
        let roots = certificates_in(&files.root)?;
        if !self.roots.is_empty() && self.roots != roots {
            self.former_roots = Some((Instant::now() + FORMER_ROOT, self.roots.clone()));
        }
        self.roots.clone_from(&roots);
        let former = self
            .former_roots
            .iter()
            .flat_map(|(_, roots)| roots)
            .cloned();
        let node = SwarmNode {
            chain,
            key: key_in(&files.key, engine).await?,
            roots: roots.into_iter().chain(former).collect(),
        };
        node.validate().map_err(|error| error.to_string())?;
        Ok(node)
    }

    fn read_all(&self) -> Result<Files, String> {
        let [certificate, key, root] = FILES;
        Ok(Files {
            certificate: self.read(certificate)?,
            key: Zeroizing::new(self.read(key)?),
            root: self.read(root)?,
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        let place = self.place.as_ref().map(|place| place.data_root.as_path());
        let data_root = place.unwrap_or(Path::new(USUAL_DATA_ROOT));
        dockerd_mounts::resolve(&self.paths.of_operator(data_root)).join(name)
    }

    /// Reads a file of the Engine's, which the system has in memory.
    fn read(&self, name: &str) -> Result<String, String> {
        let path = self.path(name);
        let text = read_small(&path, MAX_FILE);
        let text = text.and_then(|text| String::from_utf8(text).map_err(|e| e.to_string()));
        text.map_err(|error| {
            format!(
                "{}: {error}; make it readable for root, or set the same WEAVE_PASSWORD on all hosts",
                path.display()
            )
        })
    }
}

fn certificates_in(text: &str) -> Result<Vec<Bytes>, String> {
    let sections = pem::parse_many(text).map_err(|error| format!("no certificate: {error}"))?;
    let certificates = sections.into_iter().filter(|s| s.tag() == "CERTIFICATE");
    let certificates: Vec<_> = certificates
        .map(|s| Bytes::from(s.into_contents()))
        .collect();
    match certificates.is_empty() {
        true => Err("expected a certificate, got none".to_owned()),
        false => Ok(certificates),
    }
}

/// The key in PKCS #8; `None` where only somebody who unlocks the manager can open it.
async fn key_in(text: &str, engine: Option<&Engine>) -> Result<Option<Zeroizing<Vec<u8>>>, String> {
    let section = pem::parse(text).map_err(|error| format!("no key: {error}"))?;
    let encrypted = section.tag().starts_with("ENCRYPTED");
    let key = Zeroizing::new(section.into_contents());
    if !encrypted {
        return Ok(Some(key));
    }
    let unlock = match engine {
        Some(engine) => engine.unlock_key().await.ok(),
        None => None,
    };
    let unlock = unlock
        .as_deref()
        .and_then(|key| key.strip_prefix(UNLOCK_PREFIX));
    let Some(unlock) = unlock else {
        return Ok(None);
    };
    let unlock = BASE64_STANDARD_NO_PAD.decode(unlock).map(Zeroizing::new);
    let unlock = unlock.map_err(|error| format!("the swarm's unlock key: {error}"))?;
    let opened = EncryptedPrivateKeyInfoRef::try_from(key.as_slice());
    let opened = opened.and_then(|key| key.decrypt(unlock.as_slice()));
    match opened {
        Ok(key) => Ok(Some(Zeroizing::new(key.as_bytes().to_vec()))),
        Err(error) => Err(format!("the node's key cannot be decrypted: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::docker::engine::tests::FakeEngine;

    /// What a manager answers that is not locked.
    const UNLOCKED: &str =
        r#"{"UnlockKey": "SWMKEY-1-MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY"}"#;

    /// A file of the swarm that was made for tests.
    fn file(name: &str) -> Vec<u8> {
        fs::read(format!("{}/tests/swarm/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
    }

    /// A host whose Engine has these files of a swarm that was made for tests.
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
            // As swarmkit writes it, with a header.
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
    async fn the_certificate_is_followed_from_joining_to_leaving() {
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
        // A promotion replaces certificate and key, one after the other.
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

    #[tokio::test]
    async fn the_data_path_is_what_the_engine_was_told() {
        let host = Host::new();
        let certificates = host.start().await;
        assert_eq!(certificates.data_path(), None);
        let state = host.directory().join("../docker-state.json");
        for (told, expected) in [
            // As Docker 20.10 and 28.5 write it.
            (
                r#"{"LocalAddr":"","RemoteAddr":"","ListenAddr":"0.0.0.0:2377","AdvertiseAddr":"192.0.2.1:2377",
                "DataPathAddr":"198.51.100.1","DefaultAddressPool":null,"SubnetSize":0,"DataPathPort":0}"#,
                Some([198, 51, 100, 1].into()),
            ),
            (
                r#"{"AdvertiseAddr":"192.0.2.1:2377","DataPathAddr":""}"#,
                None,
            ),
            ("{", None),
        ] {
            fs::write(&state, told).unwrap();
            assert_eq!(certificates.data_path(), expected, "{told}");
        }
    }

    #[tokio::test]
    async fn a_manager_that_can_be_locked_proves_itself_once_its_engine_answers() {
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
    async fn the_key_of_a_manager_that_can_be_locked_is_opened_with_swarms_unlock_key() {
        let text = String::from_utf8(file("one-manager-locked.pem")).unwrap();
        let engine = FakeEngine::start(Some("1.41"), [("/swarm/unlockkey", UNLOCKED)]);
        let key = key_in(&text, Some(&engine.engine())).await.unwrap();
        assert_eq!(key.unwrap().as_slice(), file("one-manager.key"));
        let locked = FakeEngine::start(Some("1.41"), [("/none", "")]);
        assert_eq!(key_in(&text, Some(&locked.engine())).await, Ok(None));
    }
}
