//! The swarm state as seen by the local Engine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use crate::engine::{Engine, EngineError, Event, Node, SwarmInfo};

/// The Engine's view of its swarm, if it is in one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Swarm {
    /// The local node's swarm state.
    pub info: SwarmInfo,
    /// All nodes; `None` unless the Engine is a manager with a quorum.
    pub nodes: Option<Vec<Node>>,
    /// Docker's data root directory, which also holds the swarm state.
    pub data_root: PathBuf,
}

impl Swarm {
    /// Returns the addresses of all nodes by node ID, including nodes that are down. Returns `None`
    /// if the node list is unavailable.
    pub fn node_addresses(&self) -> Option<BTreeMap<String, BTreeSet<IpAddr>>> {
        let mut by_node = BTreeMap::new();
        for node in self.nodes.as_ref()? {
            let addresses = node_addresses(node).filter_map(parse_host).collect();
            by_node.insert(node.id.clone(), addresses);
        }
        Some(by_node)
    }

    /// Returns the IDs of the nodes that are known to be down.
    pub fn down(&self) -> BTreeSet<String> {
        let down = self.nodes.iter().flatten().filter(|node| is_down(node));
        down.map(|node| node.id.clone()).collect()
    }

    /// Returns the addresses of other nodes. A worker knows only the managers; a manager also knows
    /// every node that is not down.
    pub fn others(&self) -> BTreeSet<IpAddr> {
        let own = &self.info.node_id;

        let mut reported = Vec::new();
        for manager in &self.info.remote_managers {
            if manager.node_id != *own {
                reported.push(manager.addr.as_str());
            }
        }
        for node in self.nodes.iter().flatten() {
            if node.id != *own && !is_down(node) {
                reported.extend(node_addresses(node));
            }
        }

        // Skip the addresses that would lead back to this host.
        reported
            .into_iter()
            .filter_map(parse_host)
            .filter(|address| !address.is_unspecified() && !address.is_loopback())
            .filter(|address| address.to_string() != self.info.node_addr)
            .collect()
    }

    /// Returns whether this node is the swarm leader, which alone allocates networks and addresses.
    ///
    /// Returns `None` if the Engine is starting or locked, has no quorum, or timed out listing the
    /// nodes.
    pub fn leads(&self) -> Option<bool> {
        if self.is_known_non_manager() {
            return Some(false);
        }

        let leads = |node: &&Node| node.manager_status.as_ref().is_some_and(|m| m.leader);
        let leader = self.nodes.iter().flatten().find(leads)?;
        Some(leader.id == self.info.node_id)
    }

    /// Returns whether the Engine is known not to be a manager. An Engine that is starting or
    /// locked may still turn out to be one.
    pub fn is_known_non_manager(&self) -> bool {
        let state = self.info.local_node_state.as_str();
        matches!(state, "active" | "inactive") && !self.info.control_available
    }
}

/// Fetches the swarm state from the Engine.
pub(super) async fn find(engine: &Engine) -> Result<Swarm, EngineError> {
    let info = engine.info().await?;
    let nodes = if info.swarm.control_available {
        match engine.nodes().await {
            Ok(nodes) => Some(nodes),
            // A manager without a quorum cannot list the nodes.
            Err(EngineError::Refused { .. } | EngineError::Timeout { .. }) => None,
            Err(error) => return Err(error),
        }
    } else {
        None
    };

    Ok(Swarm {
        info: info.swarm,
        nodes,
        data_root: info.docker_root_dir.into(),
    })
}

/// Returns whether an event may indicate a change in the swarm.
///
/// Only managers receive node events. On other Engines, joining or leaving shows up as the creation
/// or removal of the swarm's built-in networks.
pub(super) fn is_affected_by(event: &Event) -> bool {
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

/// Returns the addresses of a node. For a manager, these may include the listen address 0.0.0.0.
fn node_addresses(node: &Node) -> impl Iterator<Item = &str> {
    let manager = node.manager_status.as_ref().map(|m| m.addr.as_str());
    manager.into_iter().chain([node.status.addr.as_str()])
}

/// Parses the IP address from `ADDRESS` or `ADDRESS:PORT`.
fn parse_host(text: &str) -> Option<IpAddr> {
    text.parse()
        .or_else(|_| text.parse::<SocketAddr>().map(|address| address.ip()))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Actor, Info};
    use crate::testing::FakeEngine;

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
    fn only_node_and_swarm_network_events_trigger_a_refresh() {
        let affects = |kind: &str, action: &str, name: &str| {
            let mut actor = Actor::default();
            actor.attributes.insert("name".to_owned(), name.to_owned());
            is_affected_by(&Event {
                kind: kind.to_owned(),
                action: action.to_owned(),
                actor,
                time: 0,
            })
        };
        assert!(affects("node", "update", "a") && affects("network", "create", "ingress"));
        assert!(affects("network", "create", "docker_gwbridge"));
        assert!(!affects("network", "create", "shop") && !affects("network", "connect", "ingress"));
    }

    #[tokio::test]
    async fn node_list_includes_nodes_that_are_down() {
        let fake = FakeEngine::start(Some("1.41"), [("/info", MANAGER), ("/nodes", NODES)]);
        let swarm = find(&fake.engine()).await.unwrap();
        assert_eq!(swarm.down(), ["d".to_owned()].into());
        let node_addresses = swarm.node_addresses().unwrap();
        assert_eq!(node_addresses.len(), 4);
        assert!(node_addresses["d"].contains(&"192.0.2.4".parse().unwrap()));
        // Without a quorum, listing the nodes fails.
        let alone = FakeEngine::start(Some("1.41"), [("/info", MANAGER)]);
        let swarm = find(&alone.engine()).await.unwrap();
        assert!(swarm.info.control_available && swarm.node_addresses().is_none());
    }

    #[test]
    fn leader_is_taken_from_the_node_list() {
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
