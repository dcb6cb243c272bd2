//! Sends commands to the daemon and prints their results.

use std::io;
use std::net::Ipv4Addr;

use serde_json::{Value, json};
use weave_attach::ATTACHMENTS_DOCUMENT;
use weave_common::paths::Paths;
use weave_common::store::{Discard, Document, Store};
use weave_dns::NAMES_DOCUMENT;

use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::outcome::{self, CommandOutcome};
use crate::cli::{containers, terminal};
use crate::control::{AddressCommand, Command, Component, TARGETS_DOCUMENT, TOGGLES_DOCUMENT};

/// Executes `command` on the daemon and prints the response, as JSON if `json` is set.
pub(in crate::cli) async fn run(
    mut command: Command,
    json: bool,
    paths: &Paths,
    client: &Client,
) -> Result<(), CommandError> {
    match &mut command {
        Command::DnsAdd(entry) | Command::DnsRemove(entry) => {
            containers::replace_names_with_ids(&mut entry.what, paths, client).await;
        }
        Command::Prime => terminal::progress("waiting for IPAM to become ready"),
        _ => {}
    }

    if describe(&command).is_some() {
        return outcome::report(json, change(&command, paths, client)).await;
    }

    let response = client.command(&command).await?;
    let text = if json {
        serde_json::to_string(&response).map_err(io::Error::from)? + "\n"
    } else if let (Command::DnsLookup { name }, []) = (&command, &response[..]) {
        // With an empty host name, a client such as `psql` would connect to this host instead.
        return Err(CommandError::Failed(format!(
            "{name} has no address; to list the names, run `weave status dns`"
        )));
    } else {
        format_response(&command, &response)
    };
    Ok(terminal::print(&text)?)
}

/// Executes a command that changes the daemon's state, and prints the response.
pub(in crate::cli) async fn change(
    command: &Command,
    paths: &Paths,
    client: &Client,
) -> Result<CommandOutcome, CommandError> {
    let before = affected_state(command, paths, client).await;
    let response = client.command(command).await?;
    let mut outcome = CommandOutcome::unchanged();

    // These commands respond with the names that have changed their owner.
    if matches!(command, Command::DnsAdd(_) | Command::DnsRemove(_)) && !response.is_empty() {
        response.into_iter().for_each(|change| outcome.add(change));
        return Ok(outcome);
    }

    terminal::print(&format_response(command, &response))?;
    if let Some(change) = describe(command)
        && affected_state(command, paths, client).await != before
    {
        outcome.add(change);
    }
    if matches!(command, Command::Connect { .. }) {
        for host in &response {
            outcome.add(format!("admitted {host}"));
        }
    }
    if matches!(command, Command::Attachments(_) | Command::Ipam(_)) {
        outcome = outcome.with_addresses(response);
    }
    Ok(outcome)
}

/// Returns the change that `command` can make, or `None` if it does not report one.
fn describe(command: &Command) -> Option<&'static str> {
    let change = match command {
        Command::Connect { .. } | Command::Forget { .. } => "updated the list of hosts",
        Command::Attachments(_) => "updated the attached addresses",
        Command::DnsAdd(_) => "added the name",
        Command::DnsRemove(_) => "removed the name",
        Command::Ipam(AddressCommand::Lookup { .. }) => return None,
        Command::Ipam(_) => "updated the container's addresses",
        Command::Toggle { component, on } => match (component, on) {
            (Component::Plugin, Some(false)) => "disabled the drivers",
            (Component::Plugin, _) => "enabled the drivers",
            (Component::Proxy, Some(false)) => "disabled the API proxy",
            (Component::Proxy, _) => "enabled the API proxy",
        },
        _ => return None,
    };
    Some(change)
}

/// Returns the state that `command` can change, or `None` if that is empty or unreadable.
///
/// The daemon stores a change before it responds, so its documents are never behind.
async fn affected_state(command: &Command, paths: &Paths, client: &Client) -> Option<Value> {
    let stored = |name| Document::<Value, Discard>::new(name).load(&Store::at(paths.state()));

    let state = match command {
        Command::Connect { .. } | Command::Forget { .. } => stored(TARGETS_DOCUMENT),
        Command::Attachments(_) => stored(ATTACHMENTS_DOCUMENT),
        Command::DnsAdd(_) | Command::DnsRemove(_) => stored(NAMES_DOCUMENT),
        Command::Toggle { .. } => stored(TOGGLES_DOCUMENT),
        Command::Ipam(
            AddressCommand::Allocate { container, .. }
            | AddressCommand::Claim { container, .. }
            | AddressCommand::Release { container, .. },
        ) => {
            let container = container.clone();
            let lookup = Command::Ipam(AddressCommand::Lookup { container });
            json!(client.command(&lookup).await.ok())
        }
        _ => Value::Null,
    };

    let is_empty = [Value::Null, json!([]), json!({})].contains(&state);
    (!is_empty).then_some(state)
}

/// Returns the text for standard output. Notes for the user go to standard error at once.
fn format_response(command: &Command, response: &[String]) -> String {
    match command {
        Command::Connect { .. } => "to check progress, run: weave status hosts\n".to_owned(),
        Command::Forget { .. } => {
            // The response lists the peers that the daemon did not know.
            for peer in response {
                eprintln!(
                    "weave: {peer} is not a configured host; to list those, run `weave status hosts`"
                );
            }
            String::new()
        }
        Command::Toggle { .. } => String::new(),
        Command::Attachments(_) if !response.is_empty() => {
            // Print the addresses on one line, without prefix lengths.
            let addresses = response.iter().filter_map(|net| net.split('/').next());
            addresses.collect::<Vec<_>>().join(" ") + "\n"
        }
        Command::DnsLookup { .. } => {
            // A container on a dual-stack network must yield one address, so that `$(...)` works.
            let is_ipv4 = |address: &String| address.parse::<Ipv4Addr>().is_ok();
            let mut addresses = response.to_vec();
            if addresses.iter().any(is_ipv4) {
                addresses.retain(is_ipv4);
            }
            addresses.iter().map(|text| format!("{text}\n")).collect()
        }
        _ => response.iter().map(|text| format!("{text}\n")).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weave_attach::AttachCommand;
    use weave_common::peer_address::PeerAddress;
    use weave_common::warnings::Warnings;

    use super::*;
    use crate::control::socket;
    use crate::control::socket::tests::Fake;

    #[tokio::test]
    async fn commands_reach_the_daemon() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::below(dir.path());
        let fake = Arc::new(Fake::default());
        tokio::spawn(socket::serve(
            paths.control_socket(),
            fake.clone(),
            Warnings::default(),
        ));
        let client = Client::new(&paths);
        let peers: Vec<PeerAddress> = vec!["h1".parse().unwrap(), "[fd00::1]:7".parse().unwrap()];
        while let Err(error) = client.get("/healthz").await {
            assert!(matches!(error, CommandError::NotRunning { .. }), "{error}");
            tokio::task::yield_now().await;
        }
        let connect = Command::Connect {
            replace: true,
            peers: peers.clone(),
        };
        run(connect, false, &paths, &client).await.unwrap();
        let forget = Command::Forget { peers };
        run(forget, false, &paths, &client).await.unwrap();
        let expected = [
            r#"{"connect":{"replace":true,"peers":["h1","[fd00::1]:7"]}}"#,
            r#"{"forget":{"peers":["h1","[fd00::1]:7"]}}"#,
        ];
        assert_eq!(*fake.commands.lock().unwrap(), expected);
        let error = client.get("/nonsense").await.unwrap_err().to_string();
        assert!(error.contains("404 Not Found: this daemon"), "{error}");
    }

    #[test]
    fn addresses_are_printed_as_scripts_expect_them() {
        let response = ["10.32.0.5/12", "10.2.0.1/16"].map(str::to_owned);
        let addresses = Vec::new();
        let hide = Command::Attachments(AttachCommand::Hide { addresses });
        assert_eq!(format_response(&hide, &response), "10.32.0.5 10.2.0.1\n");
        assert_eq!(format_response(&hide, &[]), "");
        assert_eq!(
            format_response(&Command::Prime, &response),
            "10.32.0.5/12\n10.2.0.1/16\n"
        );
    }

    #[test]
    fn a_lookup_prints_ipv6_addresses_only_if_there_are_no_others() {
        let name = "db".parse().unwrap();
        let lookup = Command::DnsLookup { name };
        let response = ["fd00::5", "10.32.0.5"].map(str::to_owned);

        assert_eq!(format_response(&lookup, &response), "10.32.0.5\n");
        assert_eq!(format_response(&lookup, &response[..1]), "fd00::5\n");
    }
}
