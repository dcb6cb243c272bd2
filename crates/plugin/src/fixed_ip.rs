//! Gives swarm tasks the addresses in their label `works.weave.fixed-ip`.
//!
//! The leader allocates an address for every task, and cannot be told which. The task's node then
//! requests that address from its IPAM driver, and uses whichever it gets (libnetwork,
//! `endpoint.go`, `assignAddressVersion`). The driver responds with the label's address, so that
//! Docker configures, resolves and releases that one.
//!
//! That request names neither the task nor its network, and Docker does not promise to accept
//! another address. `Join` therefore verifies the outcome.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::{Instant, timeout};
use tracing::debug;
use weave_common::swarm::slot_number;
use weave_common::types::{EndpointId, NetworkId, SegmentId};
use weave_docker::engine::found;
use weave_ipam::{AddressRequest, AddressSpace, IpamError};
use weave_labels::fixed_ip::{self, FIXED_IP, FixedIps, InvalidFixedIp};
use weave_labels::unstarted_tasks::UnstartedTask;

use super::calls::Drivers;
use super::error::FixedIpError;
use super::handover::{NEWS_TIMEOUT, Rival, STOP_TIMEOUT};
use crate::fixed_owners::Ownership;

/// Interval between a waiting task's attempts to claim its address.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for listing the containers, which blocks while dockerd is starting.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

impl Drivers {
    /// Claims the fixed address of the task for which Docker makes `request`, if it has one.
    pub(super) async fn claim_fixed_ip(
        &self,
        request: &AddressRequest,
    ) -> Result<Option<IpNet>, FixedIpError> {
        // The leader allocates from the global pool.
        let Some(IpAddr::V4(allocated)) = request.address else {
            return Ok(None);
        };
        if request.gateway || request.pool.space != AddressSpace::Local {
            return Ok(None);
        }

        // If the files are unreadable, `verify_fixed_ip` stops the task.
        let tasks = self.workloads.unstarted_tasks().await.unwrap_or_default();
        for task in tasks.iter().filter(|task| !task.has_failed) {
            let mut networks = task.allocated.iter();
            let Some((network, _)) = networks.find(|(_, address)| **address == allocated) else {
                continue;
            };
            let Ok(network) = network.parse() else {
                continue;
            };

            let claimed = match self.fixed_ip_on(task, &network).await {
                Ok(Some(address)) => self.claim(task, &network, request, address).await,
                Ok(None) => Ok(None),
                Err(error) => Err(error),
            };

            // Swarm may have shut the task down, and given its allocation to another container.
            // `Join` can tell, and it finds these errors again.
            if let Err(error) = &claimed
                && may_concern_another_container(error)
                && self.networks.spec(&network).is_some()
            {
                debug!(task = task.name, %error, "granting the address that swarm has allocated");
                return Ok(None);
            }
            return claimed;
        }
        Ok(None)
    }

    /// Checks that a joining task has its fixed address, and that no other container has got it.
    pub(super) async fn verify_fixed_ip(
        &self,
        network: &NetworkId,
        endpoint: &EndpointId,
    ) -> Result<(), FixedIpError> {
        let Some(actual) = self.networks.swarm_address(endpoint) else {
            return Ok(());
        };
        let actual = actual.addr();
        let mut tasks = match self.workloads.unstarted_tasks().await {
            Ok(tasks) => tasks,
            Err(error) => return self.verify_without_files(error).await,
        };

        tasks.retain(|task| match task.allocated.get(network.as_str()) {
            Some(allocated) => *allocated == actual || is_waiting_for(task, actual),
            None => false,
        });
        if tasks.is_empty() {
            return Ok(());
        }

        let inspected = self.engine.network(network.as_str()).await?;
        let mut endpoints = inspected.containers.values();
        let joining = endpoints.find(|other| other.endpoint_id == endpoint.as_str());
        let is_joining = |task: &&UnstartedTask| joining.is_some_and(|it| it.name == task.name);
        if let Some(task) = tasks.iter().find(is_joining) {
            return self.verify_task(task, network, endpoint, actual).await;
        }

        // The container was mistaken for a task that swarm had shut down before it started, and
        // whose address it has allocated again.
        for task in tasks.iter().filter(|task| is_waiting_for(task, actual)) {
            if self.own_label(task).await?.is_some() {
                return Err(FixedIpError::Reserved {
                    address: actual,
                    task: task.name.clone(),
                });
            }
        }
        Ok(())
    }

    async fn verify_task(
        &self,
        task: &UnstartedTask,
        network: &NetworkId,
        endpoint: &EndpointId,
        actual: IpAddr,
    ) -> Result<(), FixedIpError> {
        let Some(wanted) = self.fixed_ip_on(task, network).await? else {
            return Ok(());
        };

        // This also matters if the task has the address: while its owner is unreachable, two hosts
        // can borrow it at the same time.
        self.check_available(task, network, wanted, Some(endpoint))?;
        if wanted != actual {
            return Err(FixedIpError::NotApplied { wanted, actual });
        }
        Ok(())
    }

    /// Fails with the `error` from reading Docker's files, unless no task seems to need them.
    async fn verify_without_files(&self, error: io::Error) -> Result<(), FixedIpError> {
        // An Engine that does not respond is restarting its containers, none of which is a task.
        let engine = self.engine.clone().with_timeout(LIST_TIMEOUT);
        let labelled = engine.find_containers("label", FIXED_IP).await;
        if labelled.is_ok_and(|all| all.iter().any(|one| one.state == "created")) {
            return Err(FixedIpError::Files(error));
        }
        Ok(())
    }

    /// Returns the address that a task's label gives it on `network`, after checking all of them.
    async fn fixed_ip_on(
        &self,
        task: &UnstartedTask,
        network: &NetworkId,
    ) -> Result<Option<Ipv4Addr>, FixedIpError> {
        let Some(label) = self.own_label(task).await? else {
            return Ok(None);
        };
        let mut addresses = addresses_of(task, label)?;

        let mut networks = Vec::new();
        for id in task.allocated.keys() {
            networks.extend(found(self.engine.network(id).await)?);
        }

        // Docker has just deleted a network. It will create that again, and repeat the start.
        if networks.len() < task.allocated.len() {
            let subnets = Vec::from_iter(networks.iter().flat_map(|network| network.subnets()));
            addresses.retain(|ip| subnets.iter().any(|net| net.contains(&IpAddr::V4(*ip))));
        }

        let assigned = fixed_ip::assign(&addresses, &networks)?;
        Ok(assigned.get(network.as_str()).copied())
    }

    /// Returns a task's label, unless it is inherited: an image could take a trusted address.
    async fn own_label<'a>(
        &self,
        task: &'a UnstartedTask,
    ) -> Result<Option<&'a str>, FixedIpError> {
        let labels = self.workloads.resolve(&task.labels, &task.image).await?;
        if !labels.is_image_known() {
            return Err(FixedIpError::UnknownImage);
        }
        Ok(labels.own(FIXED_IP).and(task.labels.any(FIXED_IP)))
    }

    /// Claims `address` in place of the one in `request`, once no other container has it. Returns
    /// `None` if the request turns out not to be for `task`.
    async fn claim(
        &self,
        task: &UnstartedTask,
        network: &NetworkId,
        request: &AddressRequest,
        address: Ipv4Addr,
    ) -> Result<Option<IpNet>, FixedIpError> {
        let request = AddressRequest {
            address: Some(address.into()),
            ..request.clone()
        };
        let started = Instant::now();
        let mut time_limit = Duration::ZERO;
        let mut is_idle = pin!(self.confirm_not_starting(task));

        loop {
            // The allocator alone would not do: it grants a borrowed address more than once.
            let error = match self.check_available(task, network, address, None) {
                Err(error) => error,
                Ok(()) => match self.ipam.request_address(request.clone()).await {
                    Ok(granted) => return Ok(Some(granted)),
                    Err(error @ IpamError::InUse { .. }) => FixedIpError::Allocated(error),
                    Err(error) => return Err(FixedIpError::Ipam(error)),
                },
            };

            let (cause, now) = (error.to_string(), Instant::now());
            let limit = self.failed_waits.limit(&cause, wait_limit(&error), now);

            // The limit never shrinks: a task stops being reported before its endpoint does.
            if limit > time_limit {
                time_limit = limit;
                debug!(task = task.name, ?time_limit, %error, "waiting for a fixed address");
            }
            if started.elapsed() >= time_limit {
                self.failed_waits.record(cause, now);
                return Err(error);
            }
            if timeout(RELEASE_POLL_INTERVAL, &mut is_idle).await.is_ok() {
                debug!(task = task.name, "the request is for another container");
                return Ok(None);
            }
        }
    }

    /// Completes only if Docker is not starting `task`. It cannot inspect a container meanwhile.
    async fn confirm_not_starting(&self, task: &UnstartedTask) {
        // The request outlives the wait, because dockerd logs an error if it is cancelled.
        let (engine, name) = (self.engine.for_background(), task.name.clone());
        let inspection = tokio::spawn(async move { found(engine.container(&name).await) });

        if !matches!(inspection.await, Ok(Ok(_))) {
            std::future::pending::<()>().await;
        }
    }

    /// Fails if another service, or an endpoint other than `own`, keeps a task from using `address`.
    fn check_available(
        &self,
        task: &UnstartedTask,
        network: &NetworkId,
        address: Ipv4Addr,
        own: Option<&EndpointId>,
    ) -> Result<(), FixedIpError> {
        let starts_first = match self.fixed_owners.ownership(task.service(), address) {
            Ownership::Own { starts_first } => starts_first,
            Ownership::Unclaimed => false,
            Ownership::Foreign {
                owner,
                is_confirmed,
            } => {
                return Err(FixedIpError::Foreign {
                    address,
                    owner,
                    is_confirmed,
                });
            }
        };

        let segment = SegmentId::of_swarm_network(network);
        for user in self.networks.users(&segment, address.into()) {
            if own.is_some() && user.endpoint.as_ref() == own {
                continue;
            }

            let state = self.swarm_tasks.find(user.peer, network, address);
            if let Some(rival) = Rival::of(&task.name, starts_first, &user, state) {
                let user = Box::new(user);
                return Err(FixedIpError::InUse {
                    address,
                    user,
                    rival,
                });
            }
        }
        Ok(())
    }
}

fn addresses_of(task: &UnstartedTask, label: &str) -> Result<Vec<Ipv4Addr>, InvalidFixedIp> {
    label.parse::<FixedIps>()?.of_slot(slot_number(&task.name))
}

/// Returns whether a task may yet start, and has `address` in its label.
fn is_waiting_for(task: &UnstartedTask, address: IpAddr) -> bool {
    let label = task.labels.any(FIXED_IP).unwrap_or_default();
    let addresses = addresses_of(task, label).unwrap_or_default();
    !task.has_failed && addresses.iter().any(|own| *own == address)
}

/// Returns how long a task waits for the cause of `error` to go away.
fn wait_limit(error: &FixedIpError) -> Duration {
    match error {
        FixedIpError::InUse { rival, .. } => rival.timeout(),
        FixedIpError::Allocated(_) => STOP_TIMEOUT,
        FixedIpError::Foreign { is_confirmed, .. } if !is_confirmed => NEWS_TIMEOUT,
        _ => Duration::ZERO,
    }
}

/// Returns whether `error` is a refusal without a wait, which would have shown that the task starts.
fn may_concern_another_container(error: &FixedIpError) -> bool {
    let is_refusal = matches!(
        error,
        FixedIpError::Invalid(_) | FixedIpError::InUse { .. } | FixedIpError::Foreign { .. }
    );
    is_refusal && wait_limit(error).is_zero()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::{Value, json};
    use weave_docker::testing::{FakeEngine, classic_image};
    use weave_network::VNI_OPTION;

    use super::*;
    use crate::tests::doubles::{IpamGuard, NetworksGuard, drivers};
    use crate::wire;

    /// A node of a swarm, with one network. Endpoint `eN` belongs to the task `dns.1.N`.
    struct Node {
        drivers: Drivers,
        engine: FakeEngine,
        guards: (NetworksGuard, IpamGuard),
    }

    fn parse<T: serde::de::DeserializeOwned + Default>(json: Value) -> T {
        wire::parse(json.to_string().as_bytes()).unwrap()
    }

    impl Node {
        async fn start() -> Self {
            let config = json!({"Subnet": "10.90.0.0/24", "IPRange": "10.90.0.128/25"});
            let options = json!({VNI_OPTION: "4097"});
            let network = json!({
                "Id": "n1", "Name": "net", "Options": options,
                "IPAM": {"Driver": "weave", "Config": [config]},
                "Containers": {
                    "ep-e1": {"Name": "dns.1.1", "EndpointID": "e1"},
                    "ep-e2": {"Name": "dns.1.2", "EndpointID": "e2"},
                },
            });
            let responses = [
                ("/networks/n1", network.to_string()),
                ("/images/plain/json", classic_image(&[])),
                (
                    "/images/labelled/json",
                    classic_image(&[(FIXED_IP, "10.90.0.53")]),
                ),
            ];
            let engine = FakeEngine::start(Some("1.41"), responses);

            let (drivers, guards) = drivers(engine.engine());
            let request = parse(json!({
                "NetworkID": "n1", "IPv4Data": [{"Pool": "10.90.0.0/24"}],
                "Options": {"com.docker.network.generic": options},
            }));
            drivers.create_network(request).await.unwrap();
            Self {
                drivers,
                engine,
                guards,
            }
        }

        /// Creates the container of task `dns.1.N`, for which swarm has allocated `10.90.0.20N`.
        fn create_task(&self, number: u8, image: &str, error: &str) {
            let address = json!({"IPv4Address": format!("10.90.0.20{number}")});
            let endpoint = json!({"NetworkID": "n1", "IPAMConfig": address});
            let config = json!({
                "Name": format!("/dns.1.{number}"), "Image": image, "Managed": true,
                "Config": {"Labels": {FIXED_IP: "10.90.0.53"}},
                "State": {"StartedAt": "0001-01-01T00:00:00Z", "Error": error},
                "NetworkSettings": {"Networks": {"net": endpoint}},
            });

            let directory = format!("var/lib/docker/containers/{number}");
            let directory = self.guards.0.dir.path().join(directory);
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("config.v2.json"), config.to_string()).unwrap();
        }

        /// Returns the address that the IPAM driver grants for `address`, or its error.
        async fn request(&self, address: &str) -> String {
            let pool = "weave-local-10.90.0.0/24-10.90.0.128/25";
            let request = parse(json!({"PoolID": pool, "Address": address}));
            match self.drivers.request_address(request).await {
                Ok(response) => response["Address"].as_str().unwrap().to_owned(),
                Err(error) => error.to_string(),
            }
        }

        /// Creates an endpoint, and returns the verdict on its joining.
        async fn verify(&self, endpoint: &str, address: &str) -> Result<(), FixedIpError> {
            let request = parse(json!({
                "NetworkID": "n1", "EndpointID": endpoint, "Interface": {"Address": address},
            }));
            self.drivers.create_endpoint(request).await.unwrap();

            let network = "n1".parse().unwrap();
            let endpoint = endpoint.parse().unwrap();
            self.drivers.verify_fixed_ip(&network, &endpoint).await
        }
    }

    #[tokio::test]
    async fn a_task_gets_its_address_unless_another_container_has_it() {
        let node = Node::start().await;
        node.create_task(1, "plain", "");
        assert_eq!(node.request("10.90.0.201").await, "10.90.0.53/24");
        node.verify("e1", "10.90.0.53/24").await.unwrap();

        let names = [("e1".parse().unwrap(), "other.1.1".to_owned())];
        let networks = &node.drivers.networks;
        networks.set_container_names(names.into()).await;
        node.create_task(2, "plain", "");
        let granted = node.request("10.90.0.202").await;
        let error = node.verify("e2", &granted).await.unwrap_err().to_string();
        assert!(error.contains("used by container other.1.1"), "{error}");
    }

    #[tokio::test]
    async fn a_task_that_was_shut_down_does_not_pass_its_error_on_to_another_container() {
        let node = Node::start().await;
        node.create_task(1, "plain", "");
        let granted = node.request("10.90.0.201").await;
        node.verify("e1", &granted).await.unwrap();

        node.create_task(3, "plain", "");
        assert_eq!(node.request("10.90.0.203").await, "10.90.0.203/24");
        node.verify("e2", "10.90.0.203/24").await.unwrap();
    }

    #[tokio::test]
    async fn other_containers_cost_no_request_to_the_engine() {
        let node = Node::start().await;
        node.create_task(1, "plain", "");

        assert_eq!(node.request("10.90.0.202").await, "10.90.0.202/24");
        node.verify("e2", "10.90.0.202/24").await.unwrap();
        assert_eq!(node.engine.requests(), [""; 0]);
    }

    #[tokio::test]
    async fn a_label_from_the_image_has_no_effect() {
        let node = Node::start().await;
        node.create_task(1, "labelled", "");

        assert_eq!(node.request("10.90.0.201").await, "10.90.0.201/24");
        node.verify("e1", "10.90.0.201/24").await.unwrap();
    }

    #[tokio::test]
    async fn a_task_with_another_address_cannot_join() {
        let node = Node::start().await;
        node.create_task(1, "plain", "");

        let verdict = node.verify("e1", "10.90.0.201/24").await;
        assert!(matches!(verdict, Err(FixedIpError::NotApplied { .. })));
    }

    #[tokio::test]
    async fn a_container_that_inherits_the_allocation_of_a_task_does_not_get_its_fixed_address() {
        let node = Node::start().await;
        node.create_task(1, "plain", "weave: the address is already used");
        assert_eq!(node.request("10.90.0.201").await, "10.90.0.201/24");
        node.verify("e2", "10.90.0.201/24").await.unwrap();

        // This task was shut down before it started, which leaves no trace.
        node.create_task(3, "plain", "");
        let granted = node.request("10.90.0.203").await;
        let verdict = node.verify("e2", &granted).await;
        assert!(matches!(verdict, Err(FixedIpError::Reserved { .. })));
    }
}
