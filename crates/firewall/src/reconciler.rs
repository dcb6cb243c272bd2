//! Maintains the daemon's nftables rules: blocks containers from the mesh's ports, and restores
//! tables that another program has changed.

use std::time::Duration;

use tokio::time::sleep;
use tracing::debug;
use weave_common::task::blocking;
use weave_common::warnings::{Code, Warning, WarningSource, Warnings};
use weave_linux::nftables::NftError;
use weave_linux::notifications::{self, KernelNotifications};

use super::port_filter::{self, Interfaces, MeshPorts};
use super::tables;

/// Debounce delay for interface and firewall notifications, which arrive in bursts.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(100);

/// Delay before retrying after the kernel has rejected the rules.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The remedy if the kernel supports our rules but rejects them.
const REJECTED_REMEDY: &str = "check with `nft list tables` that no other program owns a table \
                               named `weave-...`; the daemon keeps retrying";

/// Reconciles the firewall rules with the host's current interfaces.
#[derive(Debug)]
pub struct Firewall {
    ports: MeshPorts,
    /// Whether the kernel is believed to support filtering by bridge port.
    by_port: bool,
    /// The interfaces for which the ports have been closed by bridge port.
    closed: Option<Interfaces>,
    open_ports: WarningSource,
    failed_restore: WarningSource,
}

impl Firewall {
    /// Blocks containers from the mesh's `control` port and its `vxlan` port.
    pub async fn start(control: u16, vxlan: u16, warnings: Warnings) -> Self {
        let ports = MeshPorts { control, vxlan };
        let mut firewall = Self {
            ports,
            by_port: true,
            closed: None,
            open_ports: warnings.source("mesh ports firewall"),
            failed_restore: warnings.source("firewall tables"),
        };

        // The warning tells of a failure, and `run` tries again.
        firewall.close_ports().await;
        firewall
    }

    /// Reapplies the rules whenever an interface or the ruleset changes, until shutdown.
    pub async fn run(mut self) {
        let changes = [
            KernelNotifications::of_interfaces(),
            KernelNotifications::of_firewall(),
        ];

        loop {
            let knows_interfaces = self.close_ports().await;

            if let Err(error) = blocking(tables::restore).await {
                self.report_failed_restore(&error);
                sleep(RETRY_DELAY).await;
                continue;
            }
            self.failed_restore.clear();

            tokio::select! {
                () = notifications::wait(&changes) => {}
                () = tables::rejected() => {}
                () = sleep(RETRY_DELAY), if !knows_interfaces => {}
            }
            sleep(DEBOUNCE_DELAY).await;
        }
    }

    fn report_failed_restore(&self, error: &NftError) {
        let message = format!("failed to restore firewall rules: {error}");

        // Each feature has its own warning about a kernel that lacks support for it.
        if error.is_unsupported() {
            debug!("{message}");
        } else {
            let warning = Warning::new(Code::FIREWALL_FAILED, message, REJECTED_REMEDY);
            self.failed_restore.set(warning);
        }
    }

    /// Blocks containers from the ports as precisely as the kernel allows, and warns about any gap.
    ///
    /// Returns false if the interfaces could not be listed. The rules then stay as they are.
    async fn close_ports(&mut self) -> bool {
        let interfaces = match blocking(Interfaces::list).await {
            Ok(interfaces) if self.closed.as_ref() == Some(&interfaces) => return true,
            Ok(interfaces) => interfaces,
            Err(error) => {
                self.closed = None;
                let message =
                    format!("failed to list the host's interfaces for its firewall rules: {error}");
                let remedy = "raise the daemon's limit on open files; the daemon keeps retrying";
                self.open_ports
                    .set(Warning::new(Code::FIREWALL_FAILED, message, remedy));
                return false;
            }
        };

        let mut closed = self
            .try_to_close_ports(interfaces.clone(), self.by_port)
            .await;
        if self.by_port && closed.as_ref().is_err_and(NftError::is_unsupported) {
            debug!("the kernel cannot filter by bridge port; filtering by bridge instead");
            closed = self.try_to_close_ports(interfaces.clone(), false).await;

            // If nftables is missing altogether, bridge support may still appear later.
            self.by_port = closed.is_err();
        }

        self.closed = (closed.is_ok() && self.by_port).then_some(interfaces);
        match closed {
            Ok(()) if self.by_port => self.open_ports.clear(),
            Ok(()) => self.open_ports.set(custom_bridges_warning()),
            Err(error) => self.open_ports.set(open_ports_warning(&error)),
        }
        true
    }

    async fn try_to_close_ports(
        &self,
        interfaces: Interfaces,
        by_port: bool,
    ) -> Result<(), NftError> {
        let ports = self.ports;
        let close = move || {
            tables::update_ingress(|ingress| ingress.interfaces.clone_from(&interfaces.names));
            port_filter::close(ports, &interfaces, by_port)
        };
        blocking(close).await
    }
}

fn custom_bridges_warning() -> Warning {
    let message = "containers on bridges with custom names can reach the mesh's ports: the kernel \
                   cannot filter by bridge port";
    let remedy = "enable NF_TABLES_BRIDGE in the kernel, and restart the daemon";
    Warning::new(Code::FIREWALL_FAILED, message, remedy)
}

fn open_ports_warning(error: &NftError) -> Warning {
    let message = format!("failed to block containers from the mesh's ports: {error}");
    let remedy = if error.is_unsupported() {
        "enable NF_TABLES in the kernel, and restart the daemon"
    } else {
        REJECTED_REMEDY
    };
    Warning::new(Code::FIREWALL_FAILED, message, remedy)
}
