//! Proofs of swarm membership: creating them, verifying them and admitting nodes.
//!
//! Every swarm node has a certificate issued by the swarm's CA, and signs its peer ID with the
//! certificate's key. The handshake proves possession of the key behind that peer ID, so no other
//! peer can reuse the proof.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use rustls_pki_types::{CertificateDer, UnixTime};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use weave_common::types::PeerId;
use webpki::ring::ECDSA_P256_SHA256;
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, KeyUsage};
use x509_cert::Certificate;
use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::asn1::{ObjectIdentifier, SetOfVec};
use x509_cert::der::{Decode, Reader, SliceReader};
use zeroize::Zeroizing;

use super::refusal::Refusal;

/// The X.520 subject attributes in which swarm stores the swarm ID, the role and the node ID.
const ORGANIZATION: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.10");
const ORGANIZATIONAL_UNIT: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.11");
const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");

/// The role in a manager's certificate (swarmkit, `ca.ManagerRole`).
const MANAGER: &str = "swarm-manager";

/// This host's swarm state and credentials.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Swarm {
    /// The host is not in a swarm.
    #[default]
    None,
    /// The host is in a swarm.
    Node(Arc<SwarmNode>),
    /// The host is in a swarm but has no usable credentials. Holds the cause and the remedy.
    Unproven(String),
}

/// A swarm node's certificate chain, private key and trusted roots.
#[derive(Clone, PartialEq, Eq)]
pub struct SwarmNode {
    /// The node's certificate followed by any intermediates, in DER.
    pub chain: Vec<Bytes>,
    /// The private key in PKCS #8, or `None` while a manager is locked.
    pub key: Option<Zeroizing<Vec<u8>>>,
    /// The swarm's CA certificates, in DER. There are two during a CA rotation.
    pub roots: Vec<Bytes>,
}

impl std::fmt::Debug for SwarmNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SwarmNode").finish_non_exhaustive()
    }
}

/// A signature by a swarm node, and the certificate chain that verifies it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    chain: Vec<Bytes>,
    signature: Bytes,
}

/// A swarm node, as identified by its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The swarm's identifier.
    pub swarm: String,
    /// The node's identifier.
    pub node: String,
    /// Whether the node is a manager.
    pub is_manager: bool,
    /// The total validity period of the certificate, or zero if unknown.
    pub lifetime: Duration,
}

/// The nodes that were removed from a swarm.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    /// The swarm's identifier.
    pub(crate) swarm: String,
    /// For each node ID, the Unix time in seconds by which all its certificates will have expired.
    /// The entry is dropped at that time.
    pub(crate) until: BTreeMap<String, u64>,
}

/// An error creating or verifying a membership proof.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ProofError {
    /// The certificate chain is empty.
    #[error("the membership proof contains no certificate")]
    Empty,
    /// The certificate is untrusted or outside its validity period, or the signature is wrong.
    #[error("certificate verification failed: {0}")]
    Certificate(#[from] webpki::Error),
    /// The certificate's subject does not identify a swarm node.
    #[error("the certificate subject does not identify a swarm node")]
    Subject,
    /// The certificate was issued for a swarm other than this host's.
    #[error("the certificate belongs to another swarm")]
    AnotherSwarm,
    /// The private key is invalid or of an unsupported type.
    #[error("cannot sign with the node's private key: {0}")]
    Key(String),
    /// The private key is encrypted, and no earlier proof is stored.
    #[error("this manager is locked: unlock it with `docker swarm unlock`")]
    Locked,
}

/// This host's swarm membership, which determines the nodes that it admits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    swarm: Swarm,
    own: Option<(Member, Proof)>,
    pub(crate) removed: Arc<Removed>,
}

impl Membership {
    /// Creates the membership of `peer` from the host's swarm credentials.
    ///
    /// A locked manager cannot sign, so it reuses the proof `stored` by an earlier instance.
    /// `removed` is discarded if it belongs to a different swarm.
    ///
    /// # Errors
    ///
    /// Fails if no valid proof can be produced.
    pub fn new(
        swarm: Swarm,
        peer: PeerId,
        removed: &Arc<Removed>,
        stored: Option<&Proof>,
        now: UnixTime,
    ) -> Result<Self, ProofError> {
        let mut removed = Arc::clone(removed);
        let Swarm::Node(node) = &swarm else {
            return Ok(Self::without_proof(swarm, removed));
        };

        let statement = peer_statement(peer);
        let proof = match node.sign(&statement) {
            Err(ProofError::Locked) => stored.cloned().ok_or(ProofError::Locked)?,
            signed => signed?,
        };

        // Verify the proof as other peers will. This also yields this host's own node.
        let member = node.check(&proof, &statement, now)?;

        if member.swarm != removed.swarm {
            removed = Arc::new(Removed {
                swarm: member.swarm.clone(),
                until: BTreeMap::new(),
            });
        }
        Ok(Self {
            swarm,
            own: Some((member, proof)),
            removed,
        })
    }

    /// Creates the membership of a host that is not in a swarm, or cannot prove that it is.
    pub(crate) fn without_proof(swarm: Swarm, removed: Arc<Removed>) -> Self {
        debug_assert!(!matches!(swarm, Swarm::Node(_)));
        Self {
            swarm,
            own: None,
            removed,
        }
    }

    /// Returns the membership proof that this host publishes.
    pub(crate) fn proof(&self) -> Option<&Proof> {
        self.own.as_ref().map(|(_, proof)| proof)
    }

    /// Returns this host's own node.
    pub fn own(&self) -> Option<&Member> {
        self.own.as_ref().map(|(member, _)| member)
    }

    /// Returns the reason if this host is in a swarm but cannot prove it.
    pub(crate) fn unproven(&self) -> Option<&str> {
        match &self.swarm {
            Swarm::Unproven(reason) => Some(reason),
            Swarm::None | Swarm::Node(_) => None,
        }
    }

    /// Returns whether this host is in a swarm.
    pub(crate) fn is_in_swarm(&self) -> bool {
        self.swarm != Swarm::None
    }

    /// Verifies a peer's proof and checks that its node is admitted. Returns the node.
    ///
    /// # Errors
    ///
    /// Fails if the peer must be refused.
    pub(crate) fn authorise(
        &self,
        peer: PeerId,
        proof: Option<&Proof>,
        now: UnixTime,
    ) -> Result<Member, Refusal> {
        let member = self.identify(peer, proof, now)?;
        self.admit(&member)?;
        Ok(member)
    }

    /// Verifies a peer's proof. Returns its node.
    ///
    /// # Errors
    ///
    /// Fails if the two hosts cannot be shown to be in the same swarm.
    pub(crate) fn identify(
        &self,
        peer: PeerId,
        proof: Option<&Proof>,
        now: UnixTime,
    ) -> Result<Member, Refusal> {
        match (&self.swarm, proof) {
            (Swarm::None, _) => Err(Refusal::OutsideSwarmHere),
            (Swarm::Unproven(reason), _) => Err(Refusal::SwarmUnproven(reason.clone())),
            (Swarm::Node(_), None) => Err(Refusal::OutsideSwarmThere),
            (Swarm::Node(node), Some(proof)) => node
                .check(proof, &peer_statement(peer), now)
                .map_err(|error| Refusal::SwarmProof(error.to_string())),
        }
    }

    /// Checks that a verified node may participate in the mesh.
    ///
    /// # Errors
    ///
    /// Fails if the node was removed, or if this host is not a proven member of the node's swarm.
    pub(crate) fn admit(&self, member: &Member) -> Result<(), Refusal> {
        match &self.swarm {
            Swarm::None => Err(Refusal::OutsideSwarmHere),
            Swarm::Unproven(reason) => Err(Refusal::SwarmUnproven(reason.clone())),
            // This host may have moved to another swarm since it verified the node.
            Swarm::Node(_) if member.swarm != self.removed.swarm => Err(Refusal::AnotherSwarm),
            Swarm::Node(_) if self.removed.until.contains_key(&member.node) => {
                Err(Refusal::RemovedThere)
            }
            Swarm::Node(_) => Ok(()),
        }
    }
}

/// Returns the ID of the swarm for which the first certificate of `chain` was issued. Does not
/// verify the certificate.
pub fn swarm_id(chain: &[Bytes]) -> Option<String> {
    let leaf = CertificateDer::from(chain.first()?.as_ref());
    let certificate = EndEntityCert::try_from(&leaf).ok()?;
    Some(Member::from_subject(certificate.subject())?.swarm)
}

/// Returns the bytes that a node signs to vouch for `peer`.
fn peer_statement(peer: PeerId) -> Vec<u8> {
    [b"weave member 1".as_slice(), peer.as_bytes()].concat()
}

impl SwarmNode {
    /// Checks that the key matches the certificate and that the certificate chains to a root.
    /// Docker replaces the three files one at a time, so they can be inconsistent briefly.
    ///
    /// # Errors
    ///
    /// Fails if they do not match.
    pub fn validate(&self) -> Result<(), ProofError> {
        let statement = b"weave test 1";
        match self.sign(statement) {
            Err(ProofError::Locked) => Ok(()),
            proof => self.check(&proof?, statement, UnixTime::now()).map(|_| ()),
        }
    }

    fn sign(&self, statement: &[u8]) -> Result<Proof, ProofError> {
        let random = SystemRandom::new();
        let key = self.key.as_ref().ok_or(ProofError::Locked)?;
        let key_pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, key, &random)
            .map_err(|error| ProofError::Key(error.to_string()))?;

        let signature = key_pair
            .sign(&random, statement)
            .map_err(|error| ProofError::Key(error.to_string()))?;
        Ok(Proof {
            chain: self.chain.clone(),
            signature: Bytes::copy_from_slice(signature.as_ref()),
        })
    }

    /// Verifies that a node of this swarm signed `statement`, and returns it. Takes about 0.5 ms.
    fn check(&self, proof: &Proof, statement: &[u8], now: UnixTime) -> Result<Member, ProofError> {
        let (leaf, intermediates) = proof.chain.split_first().ok_or(ProofError::Empty)?;
        let leaf = CertificateDer::from(leaf.as_ref());
        let certificate = EndEntityCert::try_from(&leaf)?;

        self.verify_chain(&certificate, intermediates, now)?;
        certificate.verify_signature(ECDSA_P256_SHA256, statement, &proof.signature)?;

        let mut member = Member::from_subject(certificate.subject()).ok_or(ProofError::Subject)?;

        // Two swarms can have the same CA, for example an external one.
        if swarm_id(&self.chain).as_ref() != Some(&member.swarm) {
            return Err(ProofError::AnotherSwarm);
        }

        member.lifetime = lifetime(&leaf).unwrap_or_default();
        Ok(member)
    }

    /// Verifies that `certificate` is valid at `now` and leads to one of the swarm's roots.
    fn verify_chain(
        &self,
        certificate: &EndEntityCert<'_>,
        intermediates: &[Bytes],
        now: UnixTime,
    ) -> Result<(), webpki::Error> {
        let intermediates = certificates(intermediates);
        let roots = certificates(&self.roots);
        let anchors = roots
            .iter()
            .map(webpki::anchor_from_trusted_cert)
            .collect::<Result<Vec<_>, _>>()?;

        // Swarm has no revocation lists. Removed nodes are refused by `Membership::admit`.
        let usage = KeyUsage::client_auth();
        certificate.verify_for_usage(
            ALL_VERIFICATION_ALGS,
            &anchors,
            &intermediates,
            now,
            usage,
            None,
            None,
        )?;
        Ok(())
    }
}

fn certificates(ders: &[Bytes]) -> Vec<CertificateDer<'_>> {
    ders.iter()
        .map(|der| CertificateDer::from(der.as_ref()))
        .collect()
}

/// Returns the validity period of a certificate, which webpki does not expose.
fn lifetime(der: &[u8]) -> Option<Duration> {
    let certificate = Certificate::from_der(der).ok()?;
    let validity = certificate.tbs_certificate().validity();
    let not_before = validity.not_before.to_unix_duration();
    let not_after = validity.not_after.to_unix_duration();
    Some(not_after.saturating_sub(not_before))
}

impl Member {
    /// Parses a certificate subject without its outer tag (RFC 5280, section 4.1.2.4).
    fn from_subject(subject: &[u8]) -> Option<Self> {
        let mut reader = SliceReader::new(subject).ok()?;
        let mut swarm = None;
        let mut node = None;
        let mut role = None;

        // A subject is a sequence of sets of attributes.
        while !reader.is_finished() {
            let names = SetOfVec::<AttributeTypeAndValue>::decode(&mut reader).ok()?;
            for name in names.iter() {
                let field = match name.oid {
                    ORGANIZATION => &mut swarm,
                    COMMON_NAME => &mut node,
                    ORGANIZATIONAL_UNIT => &mut role,
                    _ => continue,
                };
                *field = Some(String::from_utf8(name.value.value().to_vec()).ok()?);
            }
        }

        Some(Self {
            swarm: swarm?,
            node: node?,
            is_manager: role? == MANAGER,
            lifetime: Duration::ZERO,
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const DAY: u64 = 24 * 3600;

    /// Loads test credentials, generated with `openssl` on 18 December 2026. The fixtures are a
    /// root, a manager, a worker, and a worker of another swarm.
    pub(crate) fn node(name: &str) -> Swarm {
        let read = |file: &str| {
            let path = format!(
                "{}/../../tests/fixtures/swarm/{file}",
                env!("CARGO_MANIFEST_DIR")
            );
            Bytes::from(std::fs::read(path).unwrap())
        };
        let swarm = name.split('-').next().unwrap();
        Swarm::Node(Arc::new(SwarmNode {
            chain: vec![read(&format!("{name}.der"))],
            key: Some(Zeroizing::new(read(&format!("{name}.key")).to_vec())),
            roots: vec![read(&format!("{swarm}-root.der"))],
        }))
    }

    pub(crate) fn at() -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(1_797_600_000))
    }

    pub(crate) fn member(swarm: Swarm, peer: u8, removed: &[&str]) -> Membership {
        let peer = PeerId::from_bytes([peer; 16]);
        Membership::new(swarm, peer, &removed_from_one(removed), None, at()).unwrap()
    }

    /// Returns a list of nodes removed from the first test swarm.
    pub(crate) fn removed_from_one(nodes: &[&str]) -> Arc<Removed> {
        let until = nodes.iter().map(|node| ((*node).to_owned(), u64::MAX));
        Arc::new(Removed {
            swarm: "swarm-one".to_owned(),
            until: until.collect(),
        })
    }

    fn authorise(here: &Membership, there: &Membership) -> Result<Member, Refusal> {
        here.authorise(PeerId::from_bytes([2; 16]), there.proof(), at())
    }

    #[test]
    fn only_nodes_of_the_same_swarm_are_admitted() {
        let manager = member(node("one-manager"), 1, &[]);
        let worker = member(node("one-worker"), 2, &[]);
        let seen = authorise(&manager, &worker).unwrap();
        assert_eq!(
            (seen.node.as_str(), seen.is_manager),
            ("worker-node", false)
        );
        assert_eq!(seen.swarm, "swarm-one");
        assert!(manager.own().unwrap().is_manager);
        let stranger = member(node("two-worker"), 2, &[]);
        assert!(matches!(
            authorise(&manager, &stranger),
            Err(Refusal::SwarmProof(_))
        ));
        let standalone = Membership::default();
        assert_eq!(
            authorise(&manager, &standalone),
            Err(Refusal::OutsideSwarmThere)
        );
        assert_eq!(
            authorise(&standalone, &worker),
            Err(Refusal::OutsideSwarmHere)
        );
        assert_eq!(
            authorise(&standalone, &standalone),
            Err(Refusal::OutsideSwarmHere)
        );
        // A proof cannot be reused by another peer.
        let other = PeerId::from_bytes([3; 16]);
        let used = manager.authorise(other, worker.proof(), at());
        assert!(matches!(used, Err(Refusal::SwarmProof(_))));
    }

    #[test]
    fn a_trusted_root_does_not_admit_the_nodes_of_another_swarm() {
        let (Swarm::Node(one), Swarm::Node(two)) = (node("one-manager"), node("two-worker")) else {
            panic!("both are nodes");
        };
        let mut trusting = SwarmNode::clone(&one);
        trusting.roots.extend_from_slice(&two.roots);

        let manager = member(Swarm::Node(Arc::new(trusting)), 1, &[]);
        let refusal = authorise(&manager, &member(node("two-worker"), 2, &[])).unwrap_err();
        assert!(refusal.to_string().contains("another swarm"), "{refusal}");
    }

    #[test]
    fn an_expired_certificate_is_rejected() {
        let manager = member(node("one-manager"), 1, &[]);
        let worker = member(node("one-worker"), 2, &[]);
        let late = UnixTime::since_unix_epoch(Duration::from_secs(at().as_secs() + 40_000 * DAY));
        let late = manager.authorise(PeerId::from_bytes([2; 16]), worker.proof(), late);
        assert!(matches!(late, Err(Refusal::SwarmProof(_))));
    }

    #[test]
    fn a_removal_applies_only_within_its_swarm() {
        let worker = member(node("one-worker"), 2, &[]);
        let manager = member(node("one-manager"), 1, &["worker-node"]);
        assert_eq!(authorise(&manager, &worker), Err(Refusal::RemovedThere));
        let (of_one, peer) = (manager.removed, PeerId::from_bytes([1; 16]));
        let moved = Membership::new(node("two-worker"), peer, &of_one, None, at()).unwrap();
        assert!(moved.removed.until.is_empty());
    }

    #[test]
    fn a_key_that_does_not_belong_to_the_certificate_is_noticed() {
        let (Swarm::Node(one), Swarm::Node(two)) = (node("one-worker"), node("one-manager")) else {
            panic!("both are nodes");
        };
        let mixed = SwarmNode {
            key: two.key.clone(),
            ..SwarmNode::clone(&one)
        };
        let peer = PeerId::from_bytes([1; 16]);
        let of = |node, stored: Option<&Proof>| {
            let (swarm, removed) = (Swarm::Node(Arc::new(node)), Arc::default());
            Membership::new(swarm, peer, &removed, stored, at())
        };
        assert!(matches!(of(mixed, None), Err(ProofError::Certificate(_))));

        // A locked manager reuses its earlier proof.
        let before = of(SwarmNode::clone(&two), None).unwrap();
        let locked = || SwarmNode {
            key: None,
            ..SwarmNode::clone(&two)
        };
        assert!(matches!(of(locked(), None), Err(ProofError::Locked)));
        let later = of(locked(), before.proof()).unwrap();
        assert_eq!(later.proof(), before.proof());
    }
}
