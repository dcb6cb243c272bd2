//! The swarm, as the Engine of one of its nodes knows it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use crate::docker::engine::{Engine, EngineError, Event, Node, SwarmInfo};
use crate::gather::Gather;

/// The swarm that an Engine is in, if any.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Swarm {
    /// The Engine's place in it.
    pub info: SwarmInfo,
    /// All nodes; `None` where they are not known, as only managers with a quorum know.
    pub nodes: Option<Vec<Node>>,
    /// The directory in which the Engine keeps what it has of the swarm, beside all its data.
    pub data_root: PathBuf,
}

impl Swarm {
    /// The addresses of the nodes by their identifiers, those that are down included, where they are known.
    pub fn places(&self) -> Option<BTreeMap<String, BTreeSet<IpAddr>>> {
        let of = |node: &Node| (node.id.clone(), places(node).filter_map(host).gather());
        Some(self.nodes.as_ref()?.iter().map(of).gather())
    }

    /// The identifiers of the nodes that are down, as far as they are known.
    pub fn down(&self) -> BTreeSet<String> {
        let down = self.nodes.iter().flatten().filter(|node| is_down(node));
        down.map(|node| node.id.clone()).gather()
    }

    /// Where other nodes are: the managers that every node knows and, on a manager, all that are not down.
    pub fn others(&self) -> BTreeSet<IpAddr> {
        let own = &self.info.node_id;
        let managers = self.info.remote_managers.iter();
        let managers = managers.filter(|manager| manager.node_id != *own);
        let nodes = self.nodes.iter().flatten();
        let nodes = nodes.filter(|node| node.id != *own && !is_down(node));
        managers
            .map(|manager| manager.addr.as_str())
            .chain(nodes.flat_map(places))
            .filter_map(host)
            .filter(|address| !address.is_unspecified() && !address.is_loopback())
            .filter(|address| address.to_string() != self.info.node_addr)
            .gather()
    }

    /// Whether this node is the manager that leads its swarm: it alone allocates networks and addresses. `None` where
    /// that is not known: the Engine is starting or locked, has no quorum, or did not list the nodes in time.
    pub fn leads(&self) -> Option<bool> {
        if self.has_no_manager_here() {
            return Some(false);
        }
        let leads = |node: &&Node| node.manager_status.as_ref().is_some_and(|m| m.leader);
        let leader = self.nodes.iter().flatten().find(leads)?;
        Some(leader.id == self.info.node_id)
    }

    /// Whether the Engine is certainly no manager: one that is starting, or locked, may be one later.
    pub(super) fn has_no_manager_here(&self) -> bool {
        let state = self.info.local_node_state.as_str();
        matches!(state, "active" | "inactive") && !self.info.control_available
    }
}

/// Asks the Engine about its swarm.
pub(super) async fn find(engine: &Engine) -> Result<Swarm, EngineError> {
    let info = engine.info().await?;
    let nodes = match info.swarm.control_available {
        true => match engine.nodes().await {
            Err(EngineError::Refused { .. } | EngineError::Timeout { .. }) => None,
            nodes => Some(nodes?),
        },
        false => None,
    };
    Ok(Swarm {
        info: info.swarm,
        nodes,
        data_root: info.docker_root_dir.into(),
    })
}

/// Whether an event may mean that the swarm has changed. Only managers are told of nodes; any other engine gets
/// swarm's own networks when it joins, and loses them when it leaves.
pub(super) fn is_told_by(event: &Event) -> bool {
    let name = event.actor.attributes.get("name").map(String::as_str);
    let is_of_swarm = matches!(name, Some("ingress" | "docker_gwbridge"));
    match event.kind.as_str() {
        "network" => is_of_swarm && !["connect", "disconnect"].contains(&event.action.as_str()),
        kind => kind == "node",
    }
}

fn is_down(node: &Node) -> bool {
    node.status.state == "down"
}

/// The addresses of a node. Among those of a manager can be the 0.0.0.0 that it listens on.
fn places(node: &Node) -> impl Iterator<Item = &str> {
    let manager = node.manager_status.as_ref().map(|m| m.addr.as_str());
    manager.into_iter().chain([node.status.addr.as_str()])
}

/// The address in `ADDRESS` or `ADDRESS:PORT`.
fn host(text: &str) -> Option<IpAddr> {
    text.parse()
        .or_else(|_| text.parse::<SocketAddr>().map(|address| address.ip()))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::engine::tests::FakeEngine;
    use crate::docker::engine::{Actor, Info};

    const WORKER: &str = r#"{"Swarm":{"NodeID":"w","NodeAddr":"192.0.2.2","LocalNodeState":"active",
        "RemoteManagers":[{"NodeID":"m","Addr":"192.0.2.1:2377"},{"NodeID":"w","Addr":"x"}]}}"#;
    const MANAGER: &str = r#"{"Swarm":{"NodeID":"m","NodeAddr":"192.0.2.1","ControlAvailable":true,
        "LocalNodeState":"active","RemoteManagers":[{"NodeID":"m","Addr":"192.0.2.1:2377"}]}}"#;
    const NODES: &str = r#"[
        {"ID":"m","Status":{"State":"ready","Addr":"0.0.0.0"},"ManagerStatus":{"Addr":"192.0.2.1:2377"}},
        {"ID":"w","Status":{"State":"ready","Addr":"192.0.2.2"}},
        {"ID":"n","Status":{"State":"ready","Addr":"0.0.0.0"},"ManagerStatus":{"Addr":"192.0.2.3:2377"}},
        {"ID":"d","Status":{"State":"down","Addr":"192.0.2.4"}}]"#;
    const LONE: &str = r#"{"Swarm":{"NodeID":"","NodeAddr":"","LocalNodeState":"inactive",
        "ControlAvailable":false,"RemoteManagers":null}}"#;

    fn swarm(info: &str, nodes: &str) -> Swarm {
        let info: Info = serde_json::from_str(info).unwrap();
        Swarm {
            info: info.swarm,
            nodes: serde_json::from_str(nodes).unwrap(),
            data_root: PathBuf::new(),
        }
    }

    fn of(info: &str, nodes: &str) -> Vec<String> {
        let others = swarm(info, nodes).others();
        others.iter().map(IpAddr::to_string).collect()
    }

    #[test]
    fn a_worker_knows_the_managers_and_a_manager_all_nodes() {
        assert_eq!(of(WORKER, "[]"), ["192.0.2.1"]);
        assert_eq!(of(MANAGER, NODES), ["192.0.2.2", "192.0.2.3"]);
        assert!(of(LONE, "[]").is_empty());
    }

    #[test]
    fn of_networks_only_those_that_come_with_a_swarm_tell_of_it() {
        let tells = |kind: &str, action: &str, name: &str| {
            let mut actor = Actor::default();
            actor.attributes.insert("name".to_owned(), name.to_owned());
            is_told_by(&Event {
                kind: kind.to_owned(),
                action: action.to_owned(),
                actor,
            })
        };
        assert!(tells("node", "update", "a") && tells("network", "create", "ingress"));
        assert!(tells("network", "create", "docker_gwbridge"));
        assert!(!tells("network", "create", "shop") && !tells("network", "connect", "ingress"));
    }

    #[tokio::test]
    async fn a_manager_knows_its_nodes_that_are_down_as_well() {
        let fake = FakeEngine::start(Some("1.41"), [("/info", MANAGER), ("/nodes", NODES)]);
        let swarm = find(&fake.engine()).await.unwrap();
        assert_eq!(swarm.down(), ["d".to_owned()].into());
        let places = swarm.places().unwrap();
        assert_eq!(places.len(), 4);
        assert!(places["d"].contains(&"192.0.2.4".parse().unwrap()));
        // Without a quorum they cannot be asked for.
        let alone = FakeEngine::start(Some("1.41"), [("/info", MANAGER)]);
        let swarm = find(&alone.engine()).await.unwrap();
        assert!(swarm.info.control_available && swarm.places().is_none());
    }

    #[test]
    fn the_leader_is_the_manager_that_the_nodes_name() {
        let leading = NODES.replacen(
            r#""ManagerStatus":{"#,
            r#""ManagerStatus":{"Leader":true,"#,
            1,
        );
        let follower = MANAGER.replacen(r#""NodeID":"m""#, r#""NodeID":"n""#, 1);
        for (info, nodes, expected) in [
            (MANAGER, leading.as_str(), Some(true)),
            (follower.as_str(), &leading, Some(false)),
            (WORKER, &leading, Some(false)),
            (WORKER, "null", Some(false)),
            (LONE, "null", Some(false)),
            (MANAGER, NODES, None),
            (MANAGER, "null", None),
        ] {
            assert_eq!(swarm(info, nodes).leads(), expected, "{info} {nodes}");
        }
    }
}
