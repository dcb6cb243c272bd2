//! TLS configuration of the Docker API proxy.

use std::path::PathBuf;

use thiserror::Error;
use weave_common::paths::TlsFiles;

use super::Settings;

/// The source of the TLS configuration for the proxy's TCP listeners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TlsSource {
    /// The proxy does not use TLS.
    Off,
    /// The configuration is inherited from dockerd.
    Docker,
    /// The files are specified in the settings.
    Given(Result<TlsFiles, MissingTlsFile>),
}

/// TLS is enabled, but the flag for one of its files was not given.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{flag} is missing; it is required for TLS")]
pub struct MissingTlsFile {
    flag: &'static str,
}

impl Settings {
    /// Returns the source of the proxy's TLS configuration. Specifying any TLS file enables TLS.
    pub fn proxy_tls(&self) -> TlsSource {
        let names_file =
            self.tlscacert.is_some() || self.tlscert.is_some() || self.tlskey.is_some();
        if self.tls || self.tlsverify || names_file {
            TlsSource::Given(self.tls_files())
        } else if self.no_detect_tls {
            TlsSource::Off
        } else {
            TlsSource::Docker
        }
    }

    fn tls_files(&self) -> Result<TlsFiles, MissingTlsFile> {
        let require = |file: &Option<PathBuf>, flag| file.clone().ok_or(MissingTlsFile { flag });

        // `--tlscacert` implies `--tlsverify`, since the CA has no other purpose.
        let authority = if self.tlsverify || self.tlscacert.is_some() {
            Some(require(&self.tlscacert, "--tlscacert")?)
        } else {
            None
        };
        Ok(TlsFiles {
            authority,
            certificate: require(&self.tlscert, "--tlscert")?,
            key: require(&self.tlskey, "--tlskey")?,
        })
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn source(line: &str) -> TlsSource {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let (settings, rejected) = Settings::load([], &args);
        assert_eq!(rejected, []);
        settings.proxy_tls()
    }

    #[test]
    fn tls_flags_override_the_dockerd_configuration() {
        assert_eq!(source(""), TlsSource::Docker);
        assert_eq!(source("--no-detect-tls"), TlsSource::Off);
        let given = |line: &str| match source(line) {
            TlsSource::Given(files) => files,
            other => panic!("{other:?}"),
        };
        let files = "--tlscacert=/t/ca.pem --tlscert /t/cert.pem --tlskey=/t/key.pem";
        let verified = given(&format!("--tlsverify {files}")).unwrap();
        assert_eq!(verified.authority, Some("/t/ca.pem".into()));
        let named: Vec<_> = verified.named().map(|(flag, _)| flag).collect();
        assert_eq!(named, ["--tlscacert", "--tlscert", "--tlskey"]);
        assert_eq!(given(files).unwrap(), verified);
        let unverified = given("--tls --tlscert=/t/cert.pem --tlskey=/t/key.pem").unwrap();
        assert_eq!(unverified.authority, None);
        let missing = given("--tls --tlscert=/t/cert.pem")
            .unwrap_err()
            .to_string();
        assert!(missing.contains("--tlskey is missing"), "{missing}");
        let missing = given("--tlsverify --tlscert=/t/c --tlskey=/t/k")
            .unwrap_err()
            .to_string();
        assert!(missing.contains("--tlscacert"), "{missing}");
    }
}
