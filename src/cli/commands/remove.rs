//! `weave remove` and `weave password`: replace the mesh's password, for all or some of its members.

use std::collections::BTreeSet;
use std::io::{self, BufRead, IsTerminal};
use std::time::Duration;

use clap::Args;
use tokio::time::{Instant, sleep};

use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::terminal;
use crate::common::lookup::{self, Ambiguous, Match};
use crate::common::types::{PeerId, Secret};
use crate::control::{Command, PasswordCommand};
use crate::mesh::{Candidate, MeshStatus, PeerStatus};
use crate::status::render::{self, Section};

/// How long to wait for the reachable members to store the new password.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

const HOW_TO_ADD_HOSTS: &str = "\
The previous password no longer admits new hosts. To add one, run `weave password` on a member,
and pass the result to the new host: WEAVE_PASSWORD=... weave launch MEMBER
";

#[derive(Debug, Args)]
pub(in crate::cli) struct Remove {
    /// Nicknames or IDs of the hosts, as shown by `weave status peers`
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    /// Keep only this host and the given ones, and remove all others
    #[arg(long)]
    all_except: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Password {
    /// Replace the password on all members with a random one, without a restart
    #[arg(long)]
    change: bool,
    /// Read the new password from standard input instead
    #[arg(long, requires = "change")]
    stdin: bool,
    /// Do not ask for confirmation
    #[arg(short, long, requires = "change")]
    yes: bool,
}

impl Remove {
    pub(in crate::cli) async fn run(self, client: &Client) -> Result<(), CommandError> {
        let candidates = candidates(client).await?;
        let mesh = mesh_status(client).await?;

        let mut named = BTreeSet::new();
        for name in &self.hosts {
            match resolve(name, &candidates, &mesh)? {
                Some(host) if host == mesh.id && !self.all_except => {
                    return Err(CommandError::Usage(format!(
                        "cannot remove {name}: it is this host; run the command on another host, \
                         or run `weave reset` to leave the mesh"
                    )));
                }
                Some(host) => {
                    named.insert(host);
                }
                None => eprintln!("weave: {name} has already been removed"),
            }
        }
        if named.is_empty() {
            return Ok(());
        }

        let mut remove: Vec<_> = candidates.iter().map(|candidate| &candidate.peer).collect();
        if self.all_except {
            remove.retain(|host| host.id != mesh.id && !named.contains(&host.id));
        } else {
            remove.retain(|host| named.contains(&host.id));
        }

        rotate(client, &candidates, &remove, None, self.yes).await?;
        reclaim_addresses(client, &remove).await;
        Ok(terminal::print(HOW_TO_ADD_HOSTS)?)
    }
}

impl Password {
    pub(in crate::cli) async fn run(self, client: &Client) -> Result<(), CommandError> {
        if !self.change {
            let password = client
                .command(&Command::Password(PasswordCommand::Show))
                .await?;
            return Ok(terminal::print(&format!("{}\n", password.concat()))?);
        }

        let password = if self.stdin {
            Some(read_password()?)
        } else {
            None
        };
        let candidates = candidates(client).await?;
        rotate(client, &candidates, &[], password, self.yes).await?;
        Ok(terminal::print(HOW_TO_ADD_HOSTS)?)
    }
}

async fn candidates(client: &Client) -> Result<Vec<Candidate>, CommandError> {
    let response = client
        .command(&Command::Password(PasswordCommand::Candidates))
        .await?;
    Ok(serde_json::from_str(&response.concat()).map_err(io::Error::from)?)
}

async fn mesh_status(client: &Client) -> Result<MeshStatus, CommandError> {
    let report = client.report(Section::Peers).await?;
    let starting = || CommandError::Failed("the daemon is still starting; try again".to_owned());
    report.mesh.ok_or_else(starting)
}

/// Returns the host that `name` refers to, or `None` if it is the ID of a host that was removed.
///
/// The host to be removed can choose the nicknames of any number of identities. So unlike in other
/// commands, a nickname takes no precedence over an ID prefix, and never counts as already removed.
fn resolve(
    name: &str,
    candidates: &[Candidate],
    mesh: &MeshStatus,
) -> Result<Option<PeerId>, CommandError> {
    let mut matching = Vec::new();
    for Candidate { peer, .. } in candidates {
        match lookup::compare(name, &peer.id.to_string(), &peer.nickname) {
            Some(Match::Id) => return Ok(Some(peer.id)),
            Some(Match::Name | Match::IdPrefix) => matching.push(peer.id),
            None => {}
        }
    }

    match matching[..] {
        [] => check_removed(name, mesh).map(|()| None),
        [host] => Ok(Some(host)),
        _ => Err(CommandError::Ambiguous(Ambiguous {
            reference: name.to_owned(),
            choices: matching.iter().map(PeerId::to_string).collect(),
        })),
    }
}

/// Checks that `name`, which matches no current host, is the ID of a removed one.
fn check_removed(name: &str, mesh: &MeshStatus) -> Result<(), CommandError> {
    let mut problem = format!("no such host: {name}");
    for host in mesh.rotation.iter().flat_map(|rotation| &rotation.removed) {
        if lookup::compare(name, &host.id.to_string(), "").is_some() {
            return Ok(());
        }
        if host.nickname == name {
            let id = host.id.short();
            problem = format!(
                "no such host: {name}; one of that name ({id}) has already been removed, but hosts \
                 can change their names"
            );
        }
    }

    Err(CommandError::Usage(format!(
        "{problem}\nrun `weave status peers` to list the hosts, or `weave password --change` to \
         shut out all that are not listed"
    )))
}

fn read_password() -> Result<Secret, CommandError> {
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;

    let password = line.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        let text = "the new password is empty; pass it as the first line of standard input";
        return Err(CommandError::Usage(text.to_owned()));
    }
    Ok(Secret::new(password))
}

/// Lists the members that remain, asks for confirmation, and gives them a new password.
async fn rotate(
    client: &Client,
    candidates: &[Candidate],
    remove: &[&PeerStatus],
    password: Option<Secret>,
    is_confirmed: bool,
) -> Result<(), CommandError> {
    let removed: BTreeSet<PeerId> = remove.iter().map(|host| host.id).collect();
    let mut keep = Vec::new();
    for Candidate { peer, is_member } in candidates {
        if *is_member && !removed.contains(&peer.id) {
            keep.push(peer);
        }
    }

    terminal::print(&render::rotation::plan(&keep, remove, terminal::style()))?;
    if !is_confirmed && io::stdin().is_terminal() && !terminal::confirm("Continue?")? {
        return Err(CommandError::Failed(
            "cancelled; nothing was changed".to_owned(),
        ));
    }

    // The daemon gets the list that was shown, so a host that joins meanwhile is not a member.
    let command = PasswordCommand::Rotate {
        keep: keep.iter().map(|host| host.id).collect(),
        remove: removed,
        password,
    };
    client.command(&Command::Password(command)).await?;

    let mesh = wait_for_members(client).await?;
    terminal::print(&render::rotation::outcome(&mesh, remove, terminal::style()))?;

    let has_split = mesh
        .rotation
        .as_ref()
        .is_some_and(|rotation| !rotation.diverged.is_empty());
    if has_split || is_spreading(&mesh) {
        return Err(CommandError::Failed(
            "some members are running, but have not stored the new password; run `weave status` \
             here and on them"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Waits until all reachable members have the new password, or until the timeout.
async fn wait_for_members(client: &Client) -> Result<MeshStatus, CommandError> {
    let deadline = Instant::now() + SPREAD_TIMEOUT;
    loop {
        let mesh = mesh_status(client).await?;
        if !is_spreading(&mesh) || Instant::now() > deadline {
            return Ok(mesh);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether a reachable member has yet to store the new password.
fn is_spreading(mesh: &MeshStatus) -> bool {
    let Some(rotation) = &mesh.rotation else {
        return false;
    };
    let mut peers = mesh.peers.iter();
    peers.any(|peer| peer.reachable && rotation.pending.contains(&peer.id))
}

/// Takes over the hosts' IP ranges. The daemons keep trying if that has to wait.
async fn reclaim_addresses(client: &Client, hosts: &[&PeerStatus]) {
    terminal::progress("reclaiming the IP ranges");

    let hosts = hosts.iter().map(|host| host.id).collect();
    if let Err(error) = client
        .command(&Command::Password(PasswordCommand::Reclaim(hosts)))
        .await
    {
        eprintln!(
            "weave: the IP ranges are not reclaimed yet; that completes once every other host in \
             `weave status ipam` is reachable or removed: {error}"
        );
    }
}
