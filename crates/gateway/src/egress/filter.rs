//! Reads and changes the dynamic sets of one endpoint in its gateway. All methods block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use weave_datapath::port_name;
use weave_linux::ip_version::IpVersion;
use weave_linux::netns::NetNs;
use weave_linux::nftables::{self, Batch, Connection, Counter, Element, Family, NftError};
use weave_policy::{Traffic, Verdict};

use super::answers::{Change, Opening};
use super::traces::{Probe, TRACE_LIFETIME};
use crate::kernel::egress::{self, MAX_COUNTERS, TABLE};
use crate::kernel::namespace_name;
use crate::restriction::RestrictedEndpoint;

/// The nftables sets of one endpoint. The netlink connection keeps the gateway's namespace alive.
#[derive(Debug)]
pub(super) struct Filter {
    pub endpoint: RestrictedEndpoint,
    run_dir: PathBuf,
    /// The endpoint's bridge port, after which its sets are named.
    port: String,
    connection: Option<Connection>,
    /// The last values of the counters in each set.
    readings: BTreeMap<(IpVersion, Verdict), BTreeMap<Vec<u8>, Counter>>,
    /// When the key of each probe expires. A set with timeouts would wake the kernel every second.
    probes: BTreeMap<Vec<u8>, Instant>,
    /// Whether the kernel may have probes, including those of a previous daemon.
    has_probes: bool,
}

/// The increase of each counter since the last reading.
#[derive(Debug, Default)]
pub(super) struct Increases {
    pub flows: BTreeMap<IpAddr, Vec<(Traffic, Verdict, Counter)>>,
    /// Whether the counter set for allowed flows was full, so that a flow may be missing.
    pub was_full: bool,
}

impl Filter {
    pub(super) fn new(run_dir: &Path, endpoint: RestrictedEndpoint) -> Self {
        Self {
            run_dir: run_dir.to_owned(),
            port: port_name(&endpoint.id),
            endpoint,
            connection: None,
            readings: BTreeMap::new(),
            probes: BTreeMap::new(),
            has_probes: true,
        }
    }

    /// Reads the open addresses and their ports from the gateway's sets.
    pub(super) fn openings(&mut self) -> Result<BTreeSet<Opening>, NftError> {
        let mut openings = BTreeSet::new();
        for version in self.versions() {
            for ports in self.endpoint.restriction.allowlist.ports_of_names() {
                for (key, _) in self.read(version, &egress::addresses_set(&self.port, ports))? {
                    openings.extend(nftables::address(&key).map(|address| (address, ports)));
                }
            }
        }
        Ok(openings)
    }

    /// Opens and closes addresses in one transaction.
    pub(super) fn apply(&mut self, change: &Change) -> Result<(), NftError> {
        let mut batch = Batch::new(Family::Ipv4, TABLE);
        for version in self.versions() {
            batch.family = version.family();
            for (set, elements) in self.by_set(version, &change.opened) {
                batch.add_elements(&set, &elements);
            }
            // Adding an element first makes its deletion succeed even if it is missing.
            for (set, elements) in self.by_set(version, &change.closed) {
                batch.add_elements(&set, &elements);
                batch.delete_elements(&set, &elements);
            }
        }
        self.connected(|connection| connection.apply(&batch))
    }

    /// Keeps a probe from being counted. With `passes`, also accepts it at a closed address.
    pub(super) fn add_probe(&mut self, probe: Probe, passes: bool) -> Result<(), NftError> {
        let version = IpVersion::of(probe.address);
        if !self.versions().contains(&version) {
            return Ok(());
        }

        let key = egress::probe_key(probe.address, probe.source_port);
        let mut keys = vec![(egress::probes_set(&self.port), key)];
        if passes {
            let key = egress::pass_key(probe.address, probe.source_port, probe.traffic);
            keys.push((egress::passes_set(&self.port), key));
        }

        let mut batch = Batch::new(version.family(), TABLE);
        for (set, key) in keys {
            self.probes
                .insert(key.clone(), Instant::now() + TRACE_LIFETIME);
            batch.add_elements(&set, &[Element { key, data: None }]);
        }
        self.has_probes = true;
        self.connected(|connection| connection.apply(&batch))
    }

    /// Deletes the probes that have expired.
    pub(super) fn expire_probes(&mut self, now: Instant) -> Result<(), NftError> {
        if !self.has_probes {
            return Ok(());
        }
        self.probes.retain(|_, expiry| now < *expiry);

        let mut batch = Batch::new(Family::Ipv4, TABLE);
        for version in self.versions() {
            batch.family = version.family();
            for set in [
                egress::probes_set(&self.port),
                egress::passes_set(&self.port),
            ] {
                let expired: Vec<_> = self
                    .read(version, &set)?
                    .into_keys()
                    .filter(|key| !self.probes.contains_key(key))
                    .map(|key| Element { key, data: None })
                    .collect();
                batch.delete_elements(&set, &expired);
            }
        }

        self.connected(|connection| connection.apply(&batch))?;
        self.has_probes = !self.probes.is_empty();
        Ok(())
    }

    /// Reads the counters. With `deletes_idle`, also deletes the unchanged counters to free space.
    pub(super) fn read_counters(&mut self, deletes_idle: bool) -> Result<Increases, NftError> {
        let mut increases = Increases::default();
        let mut readings = BTreeMap::new();
        let mut deletions = Batch::new(Family::Ipv4, TABLE);

        for version in self.versions() {
            for verdict in [Verdict::Allowed, Verdict::Denied] {
                let set = egress::counters_set(&self.port, verdict);
                let mut counters = self.read(version, &set)?;
                increases.was_full |=
                    verdict == Verdict::Allowed && counters.len() >= MAX_COUNTERS as usize;

                let previous = self.readings.get(&(version, verdict));
                let mut idle = Vec::new();
                counters.retain(|key, counter| {
                    let last = previous.and_then(|previous| previous.get(key));
                    if last != Some(counter) {
                        increases.add(key, verdict, last, *counter);
                    } else if deletes_idle {
                        let key = key.clone();
                        idle.push(Element { key, data: None });
                        return false;
                    }
                    true
                });

                deletions.family = version.family();
                deletions.delete_elements(&set, &idle);
                readings.insert((version, verdict), counters);
            }
        }

        self.connected(|connection| connection.apply(&deletions))?;
        self.readings = readings;
        Ok(increases)
    }

    fn versions(&self) -> BTreeSet<IpVersion> {
        self.endpoint
            .addresses
            .iter()
            .copied()
            .map(IpVersion::of)
            .collect()
    }

    fn by_set(
        &self,
        version: IpVersion,
        openings: &BTreeSet<Opening>,
    ) -> BTreeMap<String, Vec<Element>> {
        let mut sets = BTreeMap::<_, Vec<_>>::new();
        for &(address, ports) in openings.iter().filter(|(address, _)| version.has(*address)) {
            let set = egress::addresses_set(&self.port, ports);
            sets.entry(set).or_default().push(Element::address(address));
        }
        sets
    }

    fn read(
        &mut self,
        version: IpVersion,
        set: &str,
    ) -> Result<BTreeMap<Vec<u8>, Counter>, NftError> {
        // A dump repeats elements if the set grows meanwhile.
        let elements = self.connected(|c| c.counters(version.family(), TABLE, set))?;
        Ok(elements.into_iter().collect())
    }

    fn connected<T>(
        &mut self,
        call: impl FnOnce(&Connection) -> Result<T, NftError>,
    ) -> Result<T, NftError> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open_in(&self.open_gateway().map_err(NftError::Socket)?)?,
        };

        // After an error, the connection may hold further responses and is dropped.
        let result = call(&connection)?;
        self.connection = Some(connection);
        Ok(result)
    }

    fn open_gateway(&self) -> io::Result<NetNs> {
        let name = namespace_name(self.endpoint.gateway);
        let namespace = NetNs::open_persistent(&self.run_dir, &name)?;
        namespace.ok_or_else(|| io::Error::other(format!("namespace {name} does not exist")))
    }
}

impl Increases {
    fn add(&mut self, key: &[u8], verdict: Verdict, last: Option<&Counter>, counter: Counter) {
        let Some((address, traffic)) = egress::decode_flow(key) else {
            return;
        };

        // A lower value means that the element was recreated.
        let last = last.filter(|last| last.packets <= counter.packets);
        let last = last.copied().unwrap_or_default();
        let increase = Counter {
            packets: counter.packets - last.packets,
            bytes: counter.bytes.saturating_sub(last.bytes),
        };
        self.flows
            .entry(address)
            .or_default()
            .push((traffic, verdict, increase));
    }
}
