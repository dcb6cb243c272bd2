//! Decides which containers use [large frames](weave_linux::large_frames), which make the tunnel
//! faster.

use tracing::debug;
use weave_common::types::EndpointId;
use weave_labels::container_files::StoredContainer;
use weave_linux::large_frames;

use super::calls::Drivers;

impl Drivers {
    /// Lets a joining container use large frames if it can. Otherwise it works with smaller ones.
    pub(super) async fn offer_large_frames(
        &self,
        endpoint: &EndpointId,
        container: &StoredContainer,
        has_gateway: bool,
    ) {
        if !large_frames::are_supported() || !uses_kernel_stack(container) {
            return;
        }

        // A gateway passes frames on to a network card, which would need them split.
        let may_send = !has_gateway;
        let allowed = self.datapath.allow_large_frames(endpoint, may_send);
        if let Err(error) = allowed.await {
            debug!(%error, "the container gets small frames");
        }
    }
}

/// Returns whether only the kernel's TCP receives the container's frames. gVisor and the virtual
/// machines of a privileged container read them into buffers of 64 KiB.
fn uses_kernel_stack(container: &StoredContainer) -> bool {
    let runtime = &container.runtime;
    !container.is_privileged && (runtime.contains("runc") || runtime.contains("crun"))
}
