//! `weave dns-args`: prints the `docker run` flags that make a container query the weaveDNS server.
//!
//! Only containers whose queries cannot be intercepted need them.

use clap::Args;
use weave_common::types::DnsName;
use weave_dns::{SEARCH_FIRST, search_domains};
use weave_resolver::DNS_PORT;

use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::terminal;
use crate::control::Command;
use crate::status::Report;
use crate::status::render::Section;

#[derive(Debug, Default, Args)]
pub(in crate::cli) struct DnsArgs {
    /// Container hostname; registered in weaveDNS if it is within the weaveDNS domain
    #[arg(short = 'h', long, value_name = "HOSTNAME")]
    hostname: Option<String>,
    /// Container name to derive the hostname from
    #[arg(long, value_name = "NAME", conflicts_with = "hostname")]
    name: Option<String>,
    /// DNS search domain to use instead of the weaveDNS domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Print nothing, so that the container does not use weaveDNS
    #[arg(long)]
    without_dns: bool,
}

impl DnsArgs {
    pub(in crate::cli) async fn run(self, client: &Client) -> Result<(), CommandError> {
        if self.without_dns {
            return Ok(());
        }

        client.command(&Command::DnsServe).await?;

        // Every report includes the DNS listen address, so request a small one.
        let report = client.report(Section::Settings).await?;
        let flags = self.flags(&report)?;
        if !flags.is_empty() {
            terminal::print(&format!("{}\n", flags.join(" ")))?;
        }
        Ok(())
    }

    /// Returns the flags for `docker run`, or none if weaveDNS is disabled.
    fn flags(&self, report: &Report) -> Result<Vec<String>, CommandError> {
        let Some(dns) = &report.dns else {
            return Ok(Vec::new());
        };

        let address = dns.listening.as_ref().map_err(|reason| {
            CommandError::Failed(format!("weaveDNS is not listening: {reason}"))
        })?;
        if address.port() != DNS_PORT {
            return Err(CommandError::Failed(format!(
                "weaveDNS listens on {address}, but Docker requires port {DNS_PORT}; \
                 change --dns-listen-address"
            )));
        }

        let mut flags = vec![format!("--dns={}", address.ip())];
        flags.extend(dns.fallbacks.iter().map(|server| format!("--dns={server}")));

        let hostname = match (&self.hostname, &self.name) {
            (Some(hostname), _) => Some(hostname.clone()),
            (None, Some(name)) => Some(format!("{name}.{}", dns.domain)),
            (None, None) => None,
        };
        if let Some(hostname) = &hostname {
            flags.extend(hostname_flags(hostname, &dns.domain));
        }

        let search = if self.dns_search.is_empty() {
            search_domains(hostname.as_deref(), &dns.domain)
        } else {
            self.dns_search.clone()
        };
        flags.extend(search.iter().map(|domain| format!("--dns-search={domain}")));
        flags.push(format!("--dns-option={SEARCH_FIRST}"));

        Ok(flags)
    }
}

/// Returns the flags that give a container this hostname.
///
/// A domain within that of weaveDNS is passed separately. Docker's embedded DNS server would
/// otherwise answer for the fully qualified name itself, with only the containers on its own host.
fn hostname_flags(hostname: &str, weave_domain: &DnsName) -> Vec<String> {
    if let Some((host, domain)) = hostname.split_once('.')
        && let Ok(parsed) = domain.parse::<DnsName>()
        && parsed.is_within(weave_domain)
    {
        return vec![
            format!("--hostname={host}"),
            format!("--domainname={domain}"),
        ];
    }

    vec![format!("--hostname={hostname}")]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::report::examples;

    fn flags(change: impl FnOnce(&mut DnsArgs)) -> String {
        let mut arguments = DnsArgs::default();
        change(&mut arguments);
        arguments.flags(&examples::report()).unwrap().join(" ")
    }

    #[test]
    fn flags_set_the_server_hostname_and_search_domain() {
        assert_eq!(
            flags(|_| ()),
            "--dns=172.17.0.1 --dns=192.0.2.53 --dns-search=weave.local --dns-option=ndots:1"
        );
        assert_eq!(
            flags(|a| a.name = Some("foo".to_owned())),
            "--dns=172.17.0.1 --dns=192.0.2.53 --hostname=foo --domainname=weave.local \
             --dns-search=weave.local --dns-option=ndots:1"
        );
        assert_eq!(
            flags(|a| a.hostname = Some("foo.sub.weave.local".to_owned())),
            "--dns=172.17.0.1 --dns=192.0.2.53 --hostname=foo --domainname=sub.weave.local \
             --dns-search=sub.weave.local --dns-search=weave.local --dns-option=ndots:1"
        );
        assert_eq!(
            flags(|a| a.hostname = Some("foo.x.y".to_owned())),
            "--dns=172.17.0.1 --dns=192.0.2.53 --hostname=foo.x.y --dns-search=weave.local \
             --dns-option=ndots:1"
        );
        assert_eq!(
            flags(|a| a.dns_search = vec!["x.y".to_owned()]),
            "--dns=172.17.0.1 --dns=192.0.2.53 --dns-search=x.y --dns-option=ndots:1"
        );
        let mut report = examples::report();
        report.dns = None;
        assert!(DnsArgs::default().flags(&report).unwrap().is_empty());
    }
}
