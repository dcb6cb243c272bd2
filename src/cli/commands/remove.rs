//! `weave remove` and `weave password`: replace the mesh's password, for all or some of its members.
//!
//! `weave rmpeer` only reclaims a host's IP ranges, but resolves its name in the same way.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::{Instant, sleep};
use weave_common::lookup::{self, Ambiguous, Match};
use weave_common::types::{PeerId, Secret};
use weave_mesh::password::PasswordKeys;
use weave_mesh::{Candidate, MeshStatus, PeerStatus, Removal};

use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::outcome::{self, CommandOutcome};
use crate::cli::terminal;
use crate::control::{Command, PasswordCommand};
use crate::password::check_new;
use crate::status::render::{self, Section};

/// How long to wait for the reachable members to store the new password.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How many bytes of a password file or of standard input are read.
const MAX_INPUT: u64 = 64 * 1024;

const WHAT_NEXT: &str = "\
Replace the previous password wherever hosts are provisioned: a host that is built with it cannot
join this mesh, but could join removed hosts. `weave password` prints the new one.
";

#[derive(Debug, Args)]
pub(in crate::cli) struct Remove {
    /// Nicknames or IDs of the hosts, as shown by `weave status hosts`
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    /// Keep only this host and the given ones, and remove all others
    #[arg(long)]
    all_except: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Rmpeer {
    /// Nickname or ID of the host, as shown by `weave status ipam`
    #[arg(value_name = "HOST")]
    peer: String,
}

#[derive(Debug, Args)]
#[command(mut_group("Change", |group| group.requires("change")))]
pub(in crate::cli) struct Password {
    /// Replace the password on all hosts, without a restart
    #[arg(long = "change", id = "change")]
    is_change: bool,
    #[command(flatten)]
    change: Change,
}

/// The flags of a command that replaces the password.
#[derive(Debug, Args)]
struct Change {
    /// Read the new password from the first line of this file, instead of generating one
    #[arg(long, value_name = "FILE", conflicts_with = "stdin")]
    password_file: Option<PathBuf>,
    /// Read the new password from standard input, instead of generating one
    #[arg(long)]
    stdin: bool,
    /// Do not ask for confirmation; required without a terminal
    #[arg(short, long)]
    yes: bool,
}

/// The password that a command is to set.
enum NewPassword {
    Random,
    Chosen(Secret),
    /// The chosen password is the mesh's already, as when a command is repeated.
    Current,
}

/// The hosts that a name can refer to.
struct Hosts {
    candidates: Vec<Candidate>,
    removals: Vec<Removal>,
}

impl Remove {
    pub(in crate::cli) async fn run(self, client: &Client) -> Result<CommandOutcome, CommandError> {
        let password = self.change.read(client).await?;
        let hosts = Hosts::fetch(client).await?;
        let mesh = mesh_status(client).await?;

        let remove = if self.all_except {
            self.all_others(&hosts, &mesh)?
        } else {
            hosts.named(&self.hosts, &mesh, &password)?
        };
        if !mesh.password {
            return self.evict(client, &remove).await;
        }

        // `--all-except` also shuts out the hosts that are not listed, which takes a new password.
        let is_done = match password {
            NewPassword::Current => remove.is_empty(),
            NewPassword::Random => remove.is_empty() && !self.all_except,
            NewPassword::Chosen(_) => false,
        };
        if is_done {
            if self.all_except {
                eprintln!("weave: warning: the password stays, so whoever knows it can still join");
            }
            return report_spread(client).await;
        }

        let outcome = rotate(client, &hosts, &remove, password, self.change.yes).await?;
        reclaim_addresses(client, &remove).await;
        Ok(outcome)
    }

    /// Returns all hosts but this one and those that the arguments name.
    fn all_others<'a>(
        &self,
        hosts: &'a Hosts,
        mesh: &MeshStatus,
    ) -> Result<Vec<&'a PeerStatus>, CommandError> {
        let mut keep = BTreeSet::from([mesh.id]);
        for name in &self.hosts {
            let host = hosts.find(name)?.ok_or_else(|| hosts.no_such_host(name))?;
            keep.insert(host.id);
        }

        let mut remove = Vec::new();
        for Candidate { peer, .. } in &hosts.candidates {
            if keep.contains(&peer.id) {
                continue;
            }
            if self.change.yes && hosts.predecessor(&peer.nickname, peer).is_some() {
                return Err(CommandError::Usage(format!(
                    "nothing was changed: {} may be the replacement of a removed host; to remove \
                     it too, run the command on a terminal without --yes",
                    render::rotation::names(&[peer])
                )));
            }
            remove.push(peer);
        }
        Ok(remove)
    }

    /// Drops dead hosts from the mesh of a swarm, and reclaims their IP ranges.
    async fn evict(
        &self,
        client: &Client,
        remove: &[&PeerStatus],
    ) -> Result<CommandOutcome, CommandError> {
        // Nothing would keep a running host out. The daemon's error says what does.
        if self.all_except || remove.iter().any(|host| host.reachable) {
            current_password(client).await?;
        }

        let mut outcome = CommandOutcome::unchanged();
        if remove.is_empty() {
            return Ok(outcome);
        }

        let names = render::rotation::names(remove);
        let question = format!("Reclaim the addresses of {names}?");
        terminal::confirm_destructive(&question, self.change.yes)?;

        let command = PasswordCommand::Evict(remove.iter().map(|host| host.id).collect());
        client.command(&Command::Password(command)).await?;

        eprintln!("weave: a removed host can join again until you run `docker node rm`");
        outcome.add(format!("removed {names}"));
        Ok(outcome)
    }
}

impl Rmpeer {
    pub(in crate::cli) async fn run(self, client: &Client) -> Result<(), CommandError> {
        let hosts = Hosts::fetch(client).await?;
        let mesh = mesh_status(client).await?;

        for host in hosts.named(&[self.peer], &mesh, &NewPassword::Random)? {
            if host.reachable {
                return Err(CommandError::Failed(format!(
                    "cannot remove {}: it is still reachable; stop it first, or run `weave reset` \
                     on it",
                    render::rotation::names(&[host])
                )));
            }

            terminal::progress("reclaiming the host's IP ranges");
            client.command(&Command::Rmpeer { peer: host.id }).await?;
        }
        Ok(())
    }
}

impl Password {
    pub(in crate::cli) async fn run(self, json: bool, client: &Client) -> Result<(), CommandError> {
        if self.is_change {
            return outcome::report(json, self.replace(client)).await;
        }

        let password = current_password(client).await?;
        let text = if json {
            json!({ "password": password.reveal() }).to_string()
        } else {
            password.reveal().to_owned()
        };
        Ok(terminal::print(&format!("{text}\n"))?)
    }

    async fn replace(self, client: &Client) -> Result<CommandOutcome, CommandError> {
        // Fail before asking for confirmation if there is no password to replace.
        current_password(client).await?;

        let password = self.change.read(client).await?;
        if matches!(password, NewPassword::Current) {
            return report_spread(client).await;
        }

        let hosts = Hosts::fetch(client).await?;
        rotate(client, &hosts, &[], password, self.change.yes).await
    }
}

impl Change {
    /// Reads the new password, and compares it with the mesh's.
    async fn read(&self, client: &Client) -> Result<NewPassword, CommandError> {
        let text = if let Some(path) = &self.password_file {
            File::open(path).and_then(read_secret).map_err(|error| {
                let path = path.display();
                CommandError::Usage(format!("cannot read the new password from {path}: {error}"))
            })?
        } else if self.stdin && io::stdin().is_terminal() {
            let mut line = String::new();
            io::stdin().read_line(&mut line)?;
            Secret::new(line)
        } else if self.stdin {
            read_secret(io::stdin())?
        } else {
            return Ok(NewPassword::Random);
        };

        let password = Secret::new(text.reveal().lines().next().unwrap_or_default());
        if is_same_password(&password, &current_password(client).await?)? {
            return Ok(NewPassword::Current);
        }
        check_new(&text).map_err(|reason| {
            CommandError::Usage(format!(
                "cannot use the new password: {reason}; choose another, or omit it to get a \
                 random one"
            ))
        })?;
        Ok(NewPassword::Chosen(password.normalised()))
    }
}

/// Reads a password and the lines below it, as far as they matter.
fn read_secret(source: impl Read) -> io::Result<Secret> {
    io::read_to_string(source.take(MAX_INPUT)).map(Secret::new)
}

impl Hosts {
    async fn fetch(client: &Client) -> Result<Self, CommandError> {
        Ok(Self {
            candidates: query(client, PasswordCommand::Candidates).await?,
            removals: query(client, PasswordCommand::Removals).await?,
        })
    }

    /// Returns the hosts that `names` refer to, without those that are gone already.
    fn named(
        &self,
        names: &[String],
        mesh: &MeshStatus,
        password: &NewPassword,
    ) -> Result<Vec<&PeerStatus>, CommandError> {
        let mut remove = Vec::new();
        for name in names {
            let Some(host) = self.find(name)? else {
                if !self.was_removed(name, password) {
                    return Err(self.no_such_host(name));
                }
                eprintln!("weave: {name} has already been removed");
                continue;
            };

            if let Some(earlier) = self.predecessor(name, host) {
                let text = format!(
                    "{name} ({}) has already been removed; to remove the host that has its name \
                     now, run: weave remove {}",
                    earlier.id.short(),
                    host.id.short()
                );
                // Only the password shows that the operator does not mean the replacement.
                if !matches!(password, NewPassword::Current) {
                    return Err(CommandError::Usage(text));
                }
                eprintln!("weave: {text}");
            } else if host.id == mesh.id {
                return Err(CommandError::Usage(format!(
                    "cannot remove {name}: it is this host; run the command on another host, or \
                     run `weave reset` to leave the mesh"
                )));
            } else if !remove.contains(&host) {
                remove.push(host);
            }
        }
        Ok(remove)
    }

    /// Returns the current host that `name` refers to.
    ///
    /// The host to be removed can choose the nicknames of any number of identities. So unlike in
    /// other commands, a nickname takes no precedence over an ID prefix.
    fn find(&self, name: &str) -> Result<Option<&PeerStatus>, CommandError> {
        let mut matching = Vec::new();
        for Candidate { peer, .. } in &self.candidates {
            match lookup::compare(name, &peer.id.to_string(), &peer.nickname) {
                Some(Match::Id) => return Ok(Some(peer)),
                Some(Match::Name | Match::IdPrefix) => matching.push(peer),
                None => {}
            }
        }

        if matching.len() > 1 {
            return Err(CommandError::Ambiguous(Ambiguous {
                reference: name.to_owned(),
                choices: matching.into_iter().map(describe_choice).collect(),
            }));
        }
        Ok(matching.pop())
    }

    /// Returns the removed host that `name` referred to before it came to refer to `host`.
    fn predecessor(&self, name: &str, host: &PeerStatus) -> Option<&Removal> {
        // Otherwise a host could protect itself, by having its ID recorded as a removed host's name.
        if lookup::compare(name, &host.id.to_string(), "").is_some() {
            return None;
        }
        self.removals.iter().rfind(|host| host.nickname == name)
    }

    /// Returns whether `name` is that of a removed host.
    ///
    /// A thief can rename itself, and leave its name to a host that was removed. So a nickname counts
    /// only if no other host can have had it since, or if the command repeats the current password.
    fn was_removed(&self, name: &str, password: &NewPassword) -> bool {
        let is_rerun = matches!(password, NewPassword::Current);
        self.removals.iter().any(|host| {
            lookup::compare(name, &host.id.to_string(), "").is_some()
                || (host.nickname == name && (host.is_name_unused || is_rerun))
        })
    }

    fn no_such_host(&self, name: &str) -> CommandError {
        let mut problem = format!("no such host: {name}");
        if let Some(host) = self.removals.iter().rfind(|host| host.nickname == name) {
            let id = host.id.short();
            problem += &format!(
                "; one of that name ({id}) has already been removed, but hosts can change their \
                 names"
            );
        }

        CommandError::Usage(format!(
            "{problem}\nrun `weave status hosts` to list the hosts, or `weave password --change` \
             to shut out all that are not listed"
        ))
    }
}

/// Returns the ID of a host, and what tells it from others of the same name.
fn describe_choice(host: &PeerStatus) -> String {
    let state = if host.reachable {
        "running"
    } else {
        "unreachable"
    };
    match host.addresses.first() {
        Some(address) => format!("{} ({state} at {})", host.id, address.ip()),
        None => format!("{} ({state})", host.id),
    }
}

async fn query<T: DeserializeOwned>(
    client: &Client,
    command: PasswordCommand,
) -> Result<T, CommandError> {
    let response = client.command(&Command::Password(command)).await?;
    Ok(serde_json::from_str(&response.concat()).map_err(io::Error::from)?)
}

async fn current_password(client: &Client) -> Result<Secret, CommandError> {
    let command = Command::Password(PasswordCommand::Show);
    Ok(Secret::new(client.command(&command).await?.concat()))
}

async fn mesh_status(client: &Client) -> Result<MeshStatus, CommandError> {
    let report = client.report(Section::Peers).await?;
    let starting = || CommandError::Failed("the daemon is still starting; try again".to_owned());
    report.mesh.ok_or_else(starting)
}

/// Returns whether two passwords admit each other. Either may be a key.
fn is_same_password(one: &Secret, other: &Secret) -> Result<bool, CommandError> {
    let derive = |password| {
        PasswordKeys::derive(password).map_err(|error| {
            CommandError::Failed(format!("cannot derive a key from the password: {error}"))
        })
    };
    Ok(derive(one)?.matches(&derive(other)?))
}

/// Lists the members that remain, asks for confirmation, and gives them a new password.
async fn rotate(
    client: &Client,
    hosts: &Hosts,
    remove: &[&PeerStatus],
    password: NewPassword,
    is_confirmed: bool,
) -> Result<CommandOutcome, CommandError> {
    let password = match password {
        NewPassword::Random => None,
        NewPassword::Chosen(password) => Some(password),
        NewPassword::Current => {
            let text = "the new password is the current one, which the removed hosts know; choose \
                        another";
            return Err(CommandError::Usage(text.to_owned()));
        }
    };

    let removed: BTreeSet<PeerId> = remove.iter().map(|host| host.id).collect();
    let mut keep = Vec::new();
    for Candidate { peer, is_member } in &hosts.candidates {
        if *is_member && !removed.contains(&peer.id) {
            keep.push(peer);
        }
    }

    terminal::print(&render::rotation::plan(&keep, remove, terminal::style()))?;
    terminal::confirm_destructive("Continue?", is_confirmed)?;

    // The daemon gets the list that was shown, so a host that joins meanwhile is not a member.
    let command = PasswordCommand::Rotate {
        keep: keep.iter().map(|host| host.id).collect(),
        remove: removed,
        password,
    };
    client.command(&Command::Password(command)).await?;

    // Paired hosts have no password in their settings.
    if mesh_status(client).await?.generated {
        terminal::print(
            "If you provision hosts with the key, `weave password` prints the new one.\n",
        )?;
    } else {
        terminal::print(WHAT_NEXT)?;
    }
    let mut outcome = report_spread(client).await?;

    outcome.add("replaced the password");
    if !remove.is_empty() {
        outcome.add(format!("removed {}", render::rotation::names(remove)));
    }
    Ok(outcome)
}

/// Says which members lack the current password, also in the returned outcome, which has no change.
/// Fails if a running one does not get it.
async fn report_spread(client: &Client) -> Result<CommandOutcome, CommandError> {
    let mesh = wait_for_members(client).await?;
    terminal::print(&render::rotation::spread(&mesh, terminal::style()))?;

    let has_split = mesh
        .rotation
        .as_ref()
        .is_some_and(|rotation| !rotation.diverged.is_empty());
    if has_split || is_spreading(&mesh) {
        return Err(CommandError::Failed(
            "the change is in effect here, but some running hosts have not stored it; run \
             `weave status` here and on them"
                .to_owned(),
        ));
    }

    let mut outcome = CommandOutcome::unchanged();
    outcome.pending_hosts = Some(render::rotation::pending(&mesh));
    Ok(outcome)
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

#[cfg(test)]
mod tests {
    use super::*;

    fn id(byte: u8) -> PeerId {
        PeerId::from_bytes([byte; 16])
    }

    fn removal(byte: u8, nickname: &str, is_name_unused: bool) -> Removal {
        Removal {
            id: id(byte),
            nickname: nickname.to_owned(),
            is_name_unused,
        }
    }

    #[test]
    fn a_name_counts_as_removed_only_if_no_other_host_can_have_had_it() {
        let hosts = Hosts {
            candidates: Vec::new(),
            removals: vec![removal(1, "web", true), removal(2, "laptop", false)],
        };

        assert!(hosts.was_removed("web", &NewPassword::Random));
        assert!(!hosts.was_removed("laptop", &NewPassword::Random));
        assert!(hosts.was_removed("laptop", &NewPassword::Current));
        assert!(hosts.was_removed(&id(2).short(), &NewPassword::Random));
    }

    #[test]
    fn an_ambiguous_name_says_which_host_is_dead() {
        let dead = Candidate::without_records(id(1), "web".to_owned());
        let mut running = Candidate::without_records(id(2), "web".to_owned());
        running.peer.reachable = true;
        running.peer.addresses.push(([192, 0, 2, 1], 6783).into());
        let hosts = Hosts {
            candidates: vec![dead, running],
            removals: Vec::new(),
        };

        let error = hosts.find("web").unwrap_err().to_string();
        let choices = format!("{} (unreachable), {} (running at 192.0.2.1)", id(1), id(2));
        assert!(error.ends_with(&choices), "{error}");
    }

    #[test]
    fn a_replacement_can_always_be_named_by_its_id() {
        let replacement = Candidate::without_records(id(3), "web".to_owned());
        let hosts = Hosts {
            candidates: vec![replacement.clone()],
            removals: vec![removal(1, "web", true), removal(2, &id(3).short(), false)],
        };

        assert!(hosts.predecessor("web", &replacement.peer).is_some());
        assert!(
            hosts
                .predecessor(&id(3).short(), &replacement.peer)
                .is_none()
        );
    }
}
