//! Verifies client certificates, accepting the same ones as the Docker daemon.
//!
//! rustls rejects two kinds that Docker accepts: X.509 v1 certificates, which `openssl x509 -req`
//! creates when no extension is requested, and a CA certificate that is itself used as the client
//! certificate. See `tests/findings/version_1_certificates.sh`.

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use webpki::RawPublicKeyEntity;
use x509_cert::certificate::{Certificate, Version};
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::{self, Decode, Encode, Reader, SliceReader};
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, NameConstraints};

/// The extended key usages that permit client authentication (RFC 5280, section 4.2.1.12).
const CLIENT_KEY_USAGES: [ObjectIdentifier; 2] = [
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2"),
    ObjectIdentifier::new_unwrap("2.5.29.37.0"),
];

/// Verifies client certificates against the configured CAs.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    webpki_verifier: Arc<dyn ClientCertVerifier>,
    authorities: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    /// Creates a verifier that trusts the given CAs.
    ///
    /// # Errors
    ///
    /// Fails if `roots` is empty.
    pub(super) fn new(
        roots: RootCertStore,
        authorities: Vec<CertificateDer<'static>>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, VerifierBuilderError> {
        let algorithms = provider.signature_verification_algorithms;
        let webpki_verifier =
            WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build()?;
        Ok(Self {
            webpki_verifier,
            authorities,
            algorithms,
        })
    }

    /// Returns whether Docker accepts a certificate that rustls has rejected.
    fn is_accepted_by_docker(&self, der: &CertificateDer<'_>, now: UnixTime) -> bool {
        let Some(certificate) = parse(der) else {
            return false;
        };
        if !is_valid(&certificate, now) {
            return false;
        }

        if is_version_1(&certificate) {
            self.has_trusted_issuer(&certificate, der, now)
        } else {
            self.authorities.contains(der) && allows_client_auth(&certificate)
        }
    }

    /// Returns whether a trusted CA issued this v1 certificate, which has no extensions to check.
    fn has_trusted_issuer(&self, certificate: &Certificate, der: &[u8], now: UnixTime) -> bool {
        let Ok(signed) = signed_part(der) else {
            return false;
        };
        let signature = certificate.signature().raw_bytes();
        let issuer = certificate.tbs_certificate().issuer();

        // Several CAs can have the same subject, so try them all.
        self.authorities.iter().filter_map(parse).any(|authority| {
            authority.tbs_certificate().subject() == issuer
                && is_valid(&authority, now)
                && may_issue(&authority)
                && self.has_signed(&authority, signed, signature)
        })
    }

    fn has_signed(&self, signer: &Certificate, signed: &[u8], signature: &[u8]) -> bool {
        let Some(key) = public_key(signer) else {
            return false;
        };
        let Ok(key) = RawPublicKeyEntity::try_from(&key) else {
            return false;
        };

        self.algorithms
            .all
            .iter()
            .any(|algorithm| key.verify_signature(*algorithm, signed, signature).is_ok())
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self
            .webpki_verifier
            .verify_client_cert(end_entity, intermediates, now)
        {
            Err(_) if self.is_accepted_by_docker(end_entity, now) => {
                Ok(ClientCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(key) = v1_public_key(certificate) else {
            return self
                .webpki_verifier
                .verify_tls12_signature(message, certificate, signature);
        };
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;

        // rustls has no TLS 1.2 counterpart of `verify_tls13_signature_with_raw_key`. In TLS 1.2, a
        // scheme does not fix the curve, so it can stand for several algorithms.
        let mut mapping = self.algorithms.mapping.iter();
        let Some((_, algorithms)) = mapping.find(|(scheme, _)| *scheme == signature.scheme) else {
            return Err(CertificateError::BadSignature.into());
        };

        for algorithm in *algorithms {
            if key
                .verify_signature(*algorithm, message, signature.signature())
                .is_ok()
            {
                return Ok(HandshakeSignatureValid::assertion());
            }
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match v1_public_key(certificate) {
            Some(key) => {
                verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
            }
            None => self
                .webpki_verifier
                .verify_tls13_signature(message, certificate, signature),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki_verifier.supported_verify_schemes()
    }
}

fn public_key(certificate: &Certificate) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let key = certificate.tbs_certificate().subject_public_key_info();
    key.to_der().ok().map(Into::into)
}

fn parse(der: &CertificateDer<'_>) -> Option<Certificate> {
    Certificate::from_der(der).ok()
}

/// Returns the public key of a v1 certificate, or `None` if `der` is anything else.
pub(super) fn v1_public_key(der: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let certificate = parse(der).filter(is_version_1)?;
    public_key(&certificate)
}

fn is_version_1(certificate: &Certificate) -> bool {
    certificate.tbs_certificate().version() == Version::V1
}

fn is_valid(certificate: &Certificate, now: UnixTime) -> bool {
    let validity = certificate.tbs_certificate().validity();
    let seconds = |time: &x509_cert::time::Time| time.to_unix_duration().as_secs();
    (seconds(&validity.not_before)..=seconds(&validity.not_after)).contains(&now.as_secs())
}

/// Returns whether a CA may issue v1 client certificates. A CA with name constraints may not,
/// because a v1 certificate has none of the names that they apply to.
fn may_issue(authority: &Certificate) -> bool {
    let extensions = authority.tbs_certificate();
    let Ok(constraints) = extensions.get_extension::<BasicConstraints>() else {
        return false;
    };
    let Ok(usage) = extensions.get_extension::<KeyUsage>() else {
        return false;
    };

    let is_authority = match constraints {
        Some((_, constraints)) => constraints.ca,
        // Without basic constraints, only a v1 certificate can be a CA.
        None => is_version_1(authority),
    };
    let may_sign = usage.is_none_or(|(_, usage)| usage.key_cert_sign());
    let is_unconstrained = matches!(extensions.get_extension::<NameConstraints>(), Ok(None));

    is_authority && may_sign && is_unconstrained && allows_client_auth(authority)
}

fn allows_client_auth(certificate: &Certificate) -> bool {
    match certificate
        .tbs_certificate()
        .get_extension::<ExtendedKeyUsage>()
    {
        Ok(Some((_, usages))) => CLIENT_KEY_USAGES
            .iter()
            .any(|usage| usages.0.contains(usage)),
        // Without the extension, a certificate may be used for any purpose.
        Ok(None) => true,
        Err(_) => false,
    }
}

/// Returns the bytes of a certificate that its issuer signed (RFC 5280, section 4.1.1.3).
fn signed_part(certificate: &[u8]) -> der::Result<&[u8]> {
    SliceReader::new(certificate)?.sequence(|parts| {
        let signed = parts.tlv_bytes()?;
        // The reader insists that the whole sequence is consumed.
        let _algorithm = parts.tlv_bytes()?;
        let _signature = parts.tlv_bytes()?;
        Ok(signed)
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::process::Command;

    use tokio_rustls::rustls::crypto::ring;
    use tokio_rustls::rustls::pki_types::pem::PemObject;

    use super::*;

    /// Script that generates the test certificates. The CAs `ca` and `other` have the same subject.
    const CERTIFICATES: &str = r#"
        request() { openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -keyout $1.key; }
        authority() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout $1.key -out $1.pem "${@:2}"; }
        issue() { request $1 | openssl x509 -req -CA $2.pem -CAkey $2.key -set_serial 7 -out $1.pem "${@:3}"; }
        authority ca -subj /CN=ca
        authority other -subj /CN=ca
        authority server -subj /CN=server -addext extendedKeyUsage=serverAuth
        authority named -subj /CN=named -addext 'nameConstraints=critical,permitted;DNS:example.org'
        issue plain ca
        issue extended ca -extfile <(echo extendedKeyUsage=clientAuth)
        issue extended_server ca -extfile <(echo extendedKeyUsage=serverAuth)
        issue forged other
        issue of_server server
        issue of_named named
        issue child plain"#;

    fn read(dir: &Path, name: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_file(dir.join(format!("{name}.pem"))).unwrap()
    }

    #[test]
    fn clients_that_docker_accepts_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let script = format!("set -e\n{CERTIFICATES}");
        let mut bash = Command::new("bash");
        let made = bash.args(["-c", &script]).current_dir(dir.path());
        let made = made.output().unwrap();
        assert!(made.status.success(), "{made:?}");
        let authorities = ["ca", "server", "named", "plain"].map(|name| read(dir.path(), name));
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.iter().cloned());
        let provider = Arc::new(ring::default_provider());
        let verifier = ClientVerifier::new(roots, authorities.to_vec(), provider).unwrap();
        let accepts = |name: &str, days: i64| {
            let now = UnixTime::now()
                .as_secs()
                .saturating_add_signed(days * 24 * 3600);
            let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(now));
            verifier
                .verify_client_cert(&read(dir.path(), name), &[], now)
                .is_ok()
        };
        assert!(is_version_1(&parse(&read(dir.path(), "plain")).unwrap()));
        for name in ["plain", "extended", "ca", "named", "child"] {
            assert!(accepts(name, 0), "{name}");
            assert!(!accepts(name, 40) && !accepts(name, -2), "{name}");
        }
        for name in [
            "extended_server",
            "forged",
            "other",
            "server",
            "of_server",
            "of_named",
        ] {
            assert!(!accepts(name, 0), "{name}");
        }
    }
}
