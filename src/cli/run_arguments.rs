//! What `docker run` needs for a container to use weaveDNS.

use clap::Args;

use super::client::Client;
use super::error::CommandError;
use super::terminal;
use crate::control::Report;
use crate::control::render::Section;
use crate::dns::{SEARCH_FIRST, search_domains};
use crate::resolver::DNS_PORT;
use crate::types::DnsName;

#[derive(Debug, Default, Args)]
pub(super) struct RunArguments {
    /// The container's host name, which is its name in weaveDNS when it lies in the domain
    #[arg(short = 'h', long, value_name = "HOSTNAME")]
    hostname: Option<String>,
    /// The container's name, to make a host name of
    #[arg(long, value_name = "NAME", conflicts_with = "hostname")]
    name: Option<String>,
    /// Domain in which the container looks for short names, in place of the one of weaveDNS
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Print nothing, so that the container does not use weaveDNS
    #[arg(long)]
    without_dns: bool,
}

impl RunArguments {
    pub(super) async fn run(self, client: &Client) -> Result<(), CommandError> {
        if self.without_dns {
            return Ok(());
        }
        // Where names are served is in every report.
        let report = client.report(Section::Settings).await?;
        let words = self.words(&report).map_err(CommandError::Refused)?;
        match words.is_empty() {
            true => Ok(()),
            false => Ok(terminal::print(&format!("{}\n", words.join(" ")))?),
        }
    }

    /// The words for `docker run`; none where no names are served.
    fn words(&self, report: &Report) -> Result<Vec<String>, String> {
        let Some(dns) = &report.dns else {
            return Ok(Vec::new());
        };
        let address = dns.listening.as_ref();
        let address = address.map_err(|reason| format!("names are not served: {reason}"))?;
        if address.port() != DNS_PORT {
            return Err(format!(
                "docker needs port {DNS_PORT}, and {address} is another"
            ));
        }
        let mut words = vec![format!("--dns={}", address.ip())];
        words.extend(dns.fallbacks.iter().map(|server| format!("--dns={server}")));
        let hostname = match (&self.hostname, &self.name) {
            (Some(hostname), _) => Some(hostname.clone()),
            (None, Some(name)) => Some(format!("{name}.{}", dns.domain)),
            (None, None) => None,
        };
        // Docker's own DNS answers a full host name as well, with the containers of its host alone.
        let in_domain = |(_, domain): &(&str, &str)| {
            let parsed = domain.parse::<DnsName>();
            parsed.is_ok_and(|parsed| parsed.is_within(&dns.domain))
        };
        let parts = hostname.as_deref().and_then(|name| name.split_once('.'));
        match parts.filter(in_domain) {
            Some((host, domain)) => {
                words.push(format!("--hostname={host}"));
                words.push(format!("--domainname={domain}"));
            }
            None => words.extend(hostname.iter().map(|name| format!("--hostname={name}"))),
        }
        let mut search = self.dns_search.clone();
        if search.is_empty() {
            search = search_domains(hostname.as_deref(), &dns.domain);
        }
        words.extend(search.iter().map(|domain| format!("--dns-search={domain}")));
        words.push(format!("--dns-option={SEARCH_FIRST}"));
        Ok(words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::report::examples;

    fn words(change: impl FnOnce(&mut RunArguments)) -> String {
        let mut arguments = RunArguments::default();
        change(&mut arguments);
        arguments.words(&examples::report()).unwrap().join(" ")
    }

    #[test]
    fn docker_is_told_server_host_name_and_search_domain() {
        assert_eq!(
            words(|_| ()),
            "--dns=172.17.0.1 --dns=192.0.2.53 --dns-search=weave.local --dns-option=ndots:1"
        );
        assert_eq!(
            words(|a| a.name = Some("foo".to_owned())),
            "--dns=172.17.0.1 --dns=192.0.2.53 --hostname=foo --domainname=weave.local \
             --dns-search=weave.local --dns-option=ndots:1"
        );
        assert_eq!(
            words(|a| a.hostname = Some("foo.sub.weave.local".to_owned())),
            "--dns=172.17.0.1 --dns=192.0.2.53 --hostname=foo --domainname=sub.weave.local \
             --dns-search=sub.weave.local --dns-search=weave.local --dns-option=ndots:1"
        );
        assert_eq!(
            words(|a| a.hostname = Some("foo.x.y".to_owned())),
            "--dns=172.17.0.1 --dns=192.0.2.53 --hostname=foo.x.y --dns-search=weave.local \
             --dns-option=ndots:1"
        );
        assert_eq!(
            words(|a| a.dns_search = vec!["x.y".to_owned()]),
            "--dns=172.17.0.1 --dns=192.0.2.53 --dns-search=x.y --dns-option=ndots:1"
        );
        let mut report = examples::report();
        report.dns = None;
        assert!(RunArguments::default().words(&report).unwrap().is_empty());
    }
}
