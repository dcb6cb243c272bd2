//! TLS configuration of the Docker API proxy.

use std::path::PathBuf;

use super::Settings;

/// The source of the TLS configuration for the proxy's TCP listeners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TlsSource {
    /// The proxy does not use TLS.
    Off,
    /// The configuration is inherited from dockerd.
    Docker,
    /// The files are specified in the settings. The error names a required flag that is missing.
    Given(Result<TlsFiles, String>),
}

/// Host paths of a TLS server's PEM files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA certificate for verifying clients. `None` disables client authentication.
    pub authority: Option<PathBuf>,
    /// The server's certificate chain.
    pub certificate: PathBuf,
    /// The server's private key.
    pub key: PathBuf,
}

impl TlsFiles {
    /// Returns each file together with the flag that specifies it.
    pub fn named(&self) -> impl Iterator<Item = (&'static str, &PathBuf)> {
        let authority = self.authority.iter().map(|path| ("--tlscacert", path));
        let own = [("--tlscert", &self.certificate), ("--tlskey", &self.key)];
        authority.chain(own)
    }
}

impl Settings {
    /// Returns the source of the proxy's TLS configuration. Specifying any TLS file enables TLS.
    pub fn proxy_tls(&self) -> TlsSource {
        let is_wanted = self.tls
            || self.tlsverify
            || [&self.tlscacert, &self.tlscert, &self.tlskey]
                .into_iter()
                .any(Option::is_some);
        match (is_wanted, self.no_detect_tls) {
            (true, _) => TlsSource::Given(self.tls_files()),
            (false, true) => TlsSource::Off,
            (false, false) => TlsSource::Docker,
        }
    }

    fn tls_files(&self) -> Result<TlsFiles, String> {
        let needed = |file: &Option<PathBuf>, flag: &str| {
            let file = file.clone();
            file.ok_or_else(|| format!("{flag} is missing; it is required for TLS"))
        };
        // `--tlscacert` implies `--tlsverify`, since the CA has no other purpose.
        let authority = if self.tlsverify || self.tlscacert.is_some() {
            Some(needed(&self.tlscacert, "--tlscacert")?)
        } else {
            None
        };
        Ok(TlsFiles {
            authority,
            certificate: needed(&self.tlscert, "--tlscert")?,
            key: needed(&self.tlskey, "--tlskey")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Paths;

    fn source(line: &str) -> TlsSource {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let (settings, rejected) = Settings::load([], &args, &Paths::of_host());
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
        let missing = given("--tls --tlscert=/t/cert.pem").unwrap_err();
        assert!(missing.contains("--tlskey is missing"), "{missing}");
        let missing = given("--tlsverify --tlscert=/t/c --tlskey=/t/k").unwrap_err();
        assert!(missing.contains("--tlscacert"), "{missing}");
    }
}
