//! Tells weaveDNS which of the running containers hold data, so that it claims their names.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;
use weave_dns::{DataHolder, Dns};
use weave_docker::engine::Engine;
use weave_labels::container_files::ContainerFiles;
use weave_network::Networks;
use weave_plugin::name_owners::data_holder;

use crate::locals::Locals;

/// Delay before the files of a container are read again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Keeps weaveDNS up to date, until shutdown.
pub(super) async fn watch(
    mut locals: watch::Receiver<Locals>,
    networks: Networks,
    files: ContainerFiles,
    engine: Engine,
    dns: Dns,
) {
    let mut joined = networks.joined();
    // Mounts and labels never change, so each container is examined once for each of its runs.
    let mut examined = BTreeMap::<String, Option<DataHolder>>::new();

    loop {
        let running = locals.borrow_and_update().clone().unwrap_or_default();
        examined.retain(|id, _| running.contains_key(id));

        let mut has_failed = false;
        for (id, local) in running.iter() {
            let Some(labels) = &local.labels else {
                continue;
            };
            if examined.contains_key(id) || local.endpoints.is_empty() {
                continue;
            }

            match files.read(id).await {
                Ok(stored) => {
                    examined.insert(id.clone(), data_holder(&engine, &stored, labels).await);
                }
                Err(error) => {
                    debug!(%error, id, "failed to read the mounts of a container; retrying");
                    has_failed = true;
                }
            }
        }

        let unresolved = {
            let joined = joined.borrow_and_update();
            let unresolved = joined.values().filter(|one| !one.resolves_names);
            unresolved.map(|one| one.segment.clone()).collect()
        };
        let holders = examined.iter();
        let holders = holders.filter_map(|(id, holder)| Some((id.clone(), holder.clone()?)));
        dns.set_data_holders(holders, unresolved, |id| joined.borrow().contains_key(id));

        tokio::select! {
            Ok(()) = locals.changed() => {}
            Ok(()) = joined.changed() => {}
            () = sleep(RETRY_DELAY), if has_failed => {}
            else => return,
        }
    }
}
