//! Finds the container from which a trace starts.

use std::collections::BTreeMap;
use std::{fs, io};

use weave_common::lookup::Ambiguous;
use weave_docker::engine::{ContainerDetail, Engine, found};
use weave_network::EndpointStatus;
use weave_policy::Identity;

use crate::cli::error::CommandError;

/// How many containers in a row may share the namespace of the next. Renaming containers can turn
/// such a chain into a cycle.
const MAX_NAMESPACE_DEPTH: usize = 8;

/// The states of the containers that `docker ps` lists.
const RUNNING_STATES: [&str; 3] = ["running", "paused", "restarting"];

/// Finds a running container by its name, its service, or its ID, in that order.
///
/// `members` yields the IDs and identities of the local containers of the services with that name.
/// `endpoints` are those of all hosts. The name of a remote container is never an ID prefix.
pub(super) async fn find(
    engine: &Engine,
    reference: &str,
    members: impl Future<Output = Result<Vec<(String, Identity)>, CommandError>>,
    endpoints: &[EndpointStatus],
) -> Result<ContainerDetail, CommandError> {
    // The filter is a regular expression, so it can match other names as well.
    let pattern = format!("^/?{reference}$");
    let mut named = engine.find_containers("name", &pattern).await?;
    named.retain(|one| one.name() == reference && RUNNING_STATES.contains(&one.state.as_str()));
    let id = match named.pop() {
        Some(container) => Some(container.id),
        None => first_member(&members.await?, reference)?.map(str::to_owned),
    };

    let is_remote = endpoints
        .iter()
        .any(|endpoint| !endpoint.local && endpoint.container.as_deref() == Some(reference));

    let detail = match id {
        Some(id) => found(engine.container(&id).await)?,
        None if is_remote => None,
        None => engine.resolve_container(reference).await?,
    };

    match detail {
        Some(detail) if detail.state.restarting => Err(CommandError::Unreachable(format!(
            "{reference} has exited and is waiting for its restart; see `docker logs {}`",
            detail.name.trim_start_matches('/')
        ))),
        Some(detail) if detail.state.running => Ok(detail),
        _ => Err(CommandError::Usage(format!(
            "no container or service named {reference} is running on this host; run `weave trace` \
             on the host of the source"
        ))),
    }
}

/// Returns the container that owns the network namespace of `container`, if that is another one,
/// as with `network_mode: service:vpn`.
pub(super) async fn namespace_owner(
    engine: &Engine,
    container: &ContainerDetail,
) -> Result<Option<ContainerDetail>, CommandError> {
    let mut owner: Option<ContainerDetail> = None;
    for _ in 0..MAX_NAMESPACE_DEPTH {
        let mode = &owner.as_ref().unwrap_or(container).host_config.network_mode;
        let Some(reference) = mode.strip_prefix("container:") else {
            break;
        };

        let Some(next) = found(engine.container(reference).await)? else {
            return Err(CommandError::Unreachable(format!(
                "{} has no network: it shared that of a container which has been removed; \
                 recreate it",
                container.name.trim_start_matches('/')
            )));
        };
        owner = Some(next);
    }
    Ok(owner)
}

/// Returns whether two running containers are in the same network namespace.
pub(super) fn is_same_namespace(
    one: &ContainerDetail,
    other: &ContainerDetail,
) -> io::Result<bool> {
    let namespace = |pid: u32| fs::read_link(format!("/proc/{pid}/ns/net"));
    Ok(namespace(one.state.pid)? == namespace(other.state.pid)?)
}

/// Returns the ID of the first container of the service with this name.
fn first_member<'a>(
    members: &'a [(String, Identity)],
    name: &str,
) -> Result<Option<&'a str>, Ambiguous> {
    let mut services = BTreeMap::new();
    for (id, identity) in members {
        services.entry(identity.to_string()).or_insert(id.as_str());
    }

    // A service outside any project has no longer name by which it could be selected.
    if let Some(id) = services.get(name) {
        return Ok(Some(id));
    }
    if services.len() > 1 {
        return Err(Ambiguous {
            reference: name.to_owned(),
            choices: services.into_keys().collect(),
        });
    }
    Ok(services.into_values().next())
}

#[cfg(test)]
mod tests {
    use weave_docker::testing::FakeEngine;

    use super::*;

    #[tokio::test]
    async fn a_short_name_does_not_select_a_container_by_its_id() {
        let list = r#"[{"Id":"db12ab","Names":["/other"]}]"#;
        let other = r#"{"Id":"db12ab","Name":"/other","State":{"Running":true}}"#;
        let responses = [
            ("/containers/json", list),
            ("/containers/db/json", other),
            ("/containers/db12/json", other),
            ("/containers/db12ab/json", other),
        ];
        let fake = FakeEngine::start(Some("1.41"), responses);

        let none = || async { Ok(Vec::new()) };
        let error = find(&fake.engine(), "db", none(), &[]).await.unwrap_err();
        assert!(matches!(error, CommandError::Usage(_)), "{error}");
        assert!(find(&fake.engine(), "db12", none(), &[]).await.is_ok());
    }

    #[tokio::test]
    async fn a_service_is_looked_up_only_if_no_running_container_has_the_name() {
        for (state, expected) in [("running", "1"), ("exited", "2")] {
            let list = format!(r#"[{{"Id":"1","Names":["/db"],"State":"{state}"}}]"#);
            let responses = [
                ("/containers/json", list.as_str()),
                (
                    "/containers/1/json",
                    r#"{"Id":"1","State":{"Running":true}}"#,
                ),
                (
                    "/containers/2/json",
                    r#"{"Id":"2","State":{"Running":true}}"#,
                ),
            ];
            let fake = FakeEngine::start(Some("1.41"), responses);
            let members = async {
                assert_eq!(state, "exited");
                let identity = Identity::new("db-1", &Default::default());
                Ok(vec![("2".to_owned(), identity)])
            };

            let found = find(&fake.engine(), "db", members, &[]).await;
            assert_eq!(found.unwrap().id, expected);
        }
    }

    #[test]
    fn a_service_in_two_projects_is_ambiguous() {
        let member = |id: &str, project: &str| {
            let identity = Identity {
                name: id.into(),
                project: Some(project.into()),
                service: Some("db".into()),
            };
            (id.to_owned(), identity)
        };
        let members = [
            member("1", "shop"),
            member("2", "shop"),
            member("3", "blog"),
        ];

        assert_eq!(first_member(&members[..2], "db").unwrap(), Some("1"));
        assert_eq!(first_member(&members[2..], "blog/db").unwrap(), Some("3"));
        let error = first_member(&members, "db").unwrap_err();
        assert_eq!(error.choices, ["blog/db", "shop/db"]);
    }
}
