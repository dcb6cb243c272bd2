//! Looks up the image of every container that has labels, as soon as it is created.
//!
//! The image can be gone by the time that the container starts, or is connected to one of our
//! networks. Any label may matter then, because a catalog can select any.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;
use tracing::debug;
use weave_common::labels::ContainerLabels;
use weave_docker::engine::{ContainerImage, EngineError};

use crate::subsystems::Subsystems;

/// Delay before all containers are looked up again, after Docker has failed to respond.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Looks up the images until shutdown.
pub(super) async fn read_early(daemon: Arc<Subsystems>) {
    let mut creations = daemon.docker.creations();
    let mut is_connected = daemon.docker.is_connected.clone();

    // Each round begins with the containers whose creation may have been missed.
    while is_connected.wait_for(|is_up| *is_up).await.is_ok() {
        let mut result = read_all(&daemon).await;
        while result.is_ok() {
            tokio::select! {
                creation = creations.recv() => match creation {
                    Ok(id) => result = read_new(&daemon, &id).await,
                    Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => return,
                },
                _ = is_connected.changed() => break,
            }
        }

        if let Err(error) = result {
            debug!(%error, "failed to look up the images of containers; retrying");
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn read_all(daemon: &Subsystems) -> Result<(), EngineError> {
    for container in daemon.engine.all_containers().await? {
        read(daemon, &container.labels, &container.source_image()).await?;
    }
    Ok(())
}

async fn read_new(daemon: &Subsystems, id: &str) -> Result<(), EngineError> {
    // This runs for every container on the host, and its file is much cheaper than the API.
    if let Ok(stored) = daemon.files.read(id).await {
        return read(daemon, &stored.labels, &stored.image).await;
    }

    for container in daemon.engine.find_containers("id", id).await? {
        read(daemon, &container.labels, &container.source_image()).await?;
    }
    Ok(())
}

async fn read(
    daemon: &Subsystems,
    labels: &ContainerLabels,
    image: &ContainerImage,
) -> Result<(), EngineError> {
    if labels.keys().next().is_some() {
        daemon.workloads.resolve_all(labels, image).await?;
    }
    Ok(())
}
