#!/usr/bin/env bash
# rustls-webpki 0.103.17 (the verifier in rustls) and OpenSSL: where are X.509 v1 certificates
# accepted?
#
# `openssl x509 -req` in OpenSSL 3.0 creates them when no extensions are requested, as many Docker
# TLS guides do for clients.
#
# Expected: a library that rejects them does so everywhere.
#
# Observed: webpki accepts one as a trust anchor, but rejects it as a client or server certificate
# (`UnsupportedCertVersion`). `openssl verify` does the opposite: it accepts it for a client, but
# not as a CA. Each end of a connection can therefore trust what the other rejects.
#
# Requires Rust, OpenSSL and Rust's package registry.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
openssl version | grep '^OpenSSL 3\.'

request() { openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -keyout "$1.key" 2>/dev/null; }
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=root -keyout root.key -out root.pem 2>/dev/null
request old | openssl x509 -req -CA root.pem -CAkey root.key -set_serial 1 -out old.pem 2>/dev/null
request leaf | openssl x509 -req -CA old.pem -CAkey old.key -set_serial 2 -out leaf.pem 2>/dev/null \
  -extfile <(echo extendedKeyUsage=clientAuth)
openssl x509 -in old.pem -noout -text | grep 'Version: 1 '
for name in old leaf; do openssl x509 -in $name.pem -outform der -out $name.der; done

echo '-- OpenSSL: as a client'
openssl verify -purpose sslclient -CAfile root.pem old.pem | tee verdict
grep -qx 'old.pem: OK' verdict
echo '-- OpenSSL: as an authority'
if openssl verify -purpose sslclient -partial_chain -trusted old.pem leaf.pem >verdict 2>&1; then exit 1; fi
grep 'invalid CA certificate' verdict

mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "finding"
version = "0.0.0"
edition = "2021"

[dependencies]
rustls-pki-types = { version = "1", features = ["std"] }
rustls-webpki = { version = "=0.103.17", default-features = false, features = ["ring", "std"] }
TOML
cat >src/main.rs <<'RUST'
use std::time::SystemTime;
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::{anchor_from_trusted_cert, EndEntityCert, Error, KeyUsage};

fn main() {
    let read = |name: &str| CertificateDer::from(std::fs::read(name).unwrap());
    let (old, leaf) = (read("old.der"), read("leaf.der"));
    let now = UnixTime::since_unix_epoch(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap());
    let as_client = EndEntityCert::try_from(&old).err();
    println!("-- webpki: as a client\n{as_client:?}");
    assert_eq!(as_client, Some(Error::UnsupportedCertVersion));
    let anchors = [anchor_from_trusted_cert(&old).unwrap()];
    let client = EndEntityCert::try_from(&leaf).unwrap();
    let verified = client.verify_for_usage(
        webpki::ALL_VERIFICATION_ALGS, &anchors, &[], now, KeyUsage::client_auth(), None, None,
    );
    println!("-- webpki: as an authority\n{:?}", verified.as_ref().map(|_| "accepted").map_err(|e| e.to_string()));
    assert!(verified.is_ok());
}
RUST
cargo run --quiet
