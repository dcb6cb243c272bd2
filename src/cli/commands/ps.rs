//! `weave ps`: lists the containers on this host and their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use clap::Args;
use ipnet::IpNet;
use serde::Serialize;
use weave_common::lookup::{self, Ambiguous};
use weave_common::paths::Paths;
use weave_common::types::HOST;
use weave_gateway::is_transit_endpoint;
use weave_network::EndpointStatus;

use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::{containers, terminal};
use crate::status::Report;
use crate::status::render::Section;

#[derive(Debug, Args)]
pub(in crate::cli) struct Ps {
    /// Format output as JSON
    #[arg(long)]
    json: bool,
    /// Show only these containers, by name or ID prefix; `weave:expose` selects this host
    containers: Vec<String>,
}

/// The addresses of one container, or of this host.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Row {
    /// The container's ID, or `name` if Docker has not reported it yet.
    #[serde(skip)]
    id: String,
    container: String,
    name: String,
    mac: String,
    addresses: Vec<IpNet>,
}

impl Ps {
    pub(in crate::cli) async fn run(
        mut self,
        paths: &Paths,
        client: &Client,
    ) -> Result<(), CommandError> {
        containers::replace_names_with_ids(&mut self.containers, paths, client).await;

        let mut rows = rows(&client.report(Section::Networks).await?);
        if !self.containers.is_empty() {
            rows = select(rows, &self.containers)?;
        }

        if self.json {
            let text = serde_json::to_string_pretty(&rows).map_err(io::Error::from)?;
            return Ok(terminal::print(&(text + "\n"))?);
        }

        let text: String = rows.iter().map(Row::line).collect();
        Ok(terminal::print(&text)?)
    }
}

impl Row {
    fn has_docker_id(&self) -> bool {
        self.id != self.name && self.id != HOST
    }

    /// Formats the row as Weave Net 2.x did, using the container's name if its ID is unknown.
    fn line(&self) -> String {
        let container = match self.container.as_str() {
            "" => &self.name,
            id if id.len() == 64 => &id[..12],
            id => id,
        };
        let addresses: String = self.addresses.iter().map(|a| format!(" {a}")).collect();
        format!("{container} {}{addresses}\n", self.mac)
    }
}

/// Keeps the rows of the containers that `references` select.
fn select(mut rows: Vec<Row>, references: &[String]) -> Result<Vec<Row>, Ambiguous> {
    let mut ids = BTreeSet::new();
    for reference in references {
        // Only a real ID can be abbreviated.
        let candidates = rows
            .iter()
            .filter(|row| row.has_docker_id() || row.id == *reference)
            .map(|row| (row.id.as_str(), row.name.as_str()));
        if let Some(id) = lookup::resolve(reference, candidates)? {
            ids.insert(id.to_owned());
        }
    }

    rows.retain(|row| ids.contains(&row.id));
    Ok(rows)
}

/// Returns one row for each container on this host, starting with those from `weave attach`.
fn rows(report: &Report) -> Vec<Row> {
    let mut rows = Vec::new();

    let attached: BTreeMap<_, _> = report
        .attachments
        .iter()
        .map(|attachment| (attachment.endpoint.short(), attachment))
        .collect();
    for attachment in attached.values() {
        let row = Row {
            id: attachment.container.clone(),
            container: attachment.container.clone(),
            name: attachment.name.clone(),
            mac: attachment.mac.to_string(),
            addresses: vec![attachment.address],
        };
        merge(&mut rows, row);
    }

    for endpoint in &report.endpoints {
        // An attachment is an endpoint too, and must not be listed twice.
        let short_id = endpoint.endpoint.short();
        if !endpoint.local
            || attached.contains_key(short_id)
            || is_transit_endpoint(&endpoint.endpoint)
        {
            continue;
        }

        let name = endpoint.container.as_deref().unwrap_or(short_id);
        let row = Row {
            id: endpoint.container_id.as_deref().unwrap_or(name).to_owned(),
            container: String::new(),
            name: name.to_owned(),
            mac: endpoint.mac.to_string(),
            addresses: with_prefix(report, endpoint),
        };
        merge(&mut rows, row);
    }

    rows
}

/// Appends `new`, or only its addresses if the container already has a row.
fn merge(rows: &mut Vec<Row>, new: Row) {
    let existing = rows
        .iter_mut()
        .find(|row| row.id == new.id && row.container == new.container);
    match existing {
        Some(row) => row.addresses.extend(new.addresses),
        None => rows.push(new),
    }
}

/// Returns the endpoint's addresses, each with the prefix length of its subnet.
fn with_prefix(report: &Report, endpoint: &EndpointStatus) -> Vec<IpNet> {
    let segments = report.segments.iter().filter(|s| s.id == endpoint.segment);
    let networks = segments.flat_map(|segment| &segment.networks);
    let subnets: Vec<IpNet> = networks.flat_map(|n| n.subnets.clone()).collect();

    let to_cidr = |&address: &IpAddr| match subnets.iter().find(|subnet| subnet.contains(&address))
    {
        Some(subnet) => IpNet::new(address, subnet.prefix_len()).ok(),
        None => Some(IpNet::from(address)),
    };
    endpoint.addresses.iter().filter_map(to_cidr).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::report::examples;

    #[test]
    fn attachments_are_listed_once_and_endpoints_have_a_prefix() {
        let mut report = examples::report();
        let lines: String = rows(&report).iter().map(Row::line).collect();
        assert_eq!(lines, "weave:expose 02:77:0a:20:00:01 10.32.0.1/12\n");
        report.attachments.clear();
        let rows = rows(&report);
        assert_eq!(rows[0].line(), "shop 02:77:0a:01:00:02 10.1.0.2/16\n");
    }

    #[test]
    fn containers_are_selected_by_name_or_id() {
        let selected = |reference: &str| {
            let mut report = examples::report();
            report.endpoints[0].endpoint = "e1".parse().unwrap();
            report.endpoints[0].container_id = Some("db12ab".to_owned());
            let rows = select(rows(&report), &[reference.to_owned()]).unwrap();
            rows.into_iter().map(|row| row.id).collect::<String>()
        };

        assert_eq!(selected("shop"), "db12ab");
        assert_eq!(selected("db12"), "db12ab");
        assert_eq!(selected("weave:expose"), "weave:expose");
        for reference in ["db", "shopping", "weave"] {
            assert_eq!(selected(reference), "", "{reference}");
        }
    }
}
