//! Turns device errors into messages that name the cause and a remedy.

use netlink_packet_route::link::InfoKind;
use nix::errno::Errno;
use weave_linux::netlink::NetlinkError;
use weave_linux::port;

use super::Devices;
use crate::DatapathError;

/// The errors of independent steps, all of which are attempted.
#[derive(Debug, Default)]
pub(in crate::host) struct Errors(Vec<DatapathError>);

impl Errors {
    pub(in crate::host) fn record(&mut self, result: Result<(), DatapathError>) {
        if let Err(error) = result {
            self.push(error);
        }
    }

    pub(super) fn push(&mut self, error: DatapathError) {
        self.0.push(error);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(in crate::host) fn into_result(mut self) -> Result<(), DatapathError> {
        match self.0.len() {
            0 => Ok(()),
            1 => Err(self.0.remove(0)),
            _ => Err(DatapathError::Multiple(self.0)),
        }
    }
}

/// The socket that was last found to use the VXLAN port, and its process.
#[derive(Debug)]
pub(super) struct PortOwner {
    socket: u64,
    program: Option<String>,
}

impl Devices {
    /// Returns an error for each required device type that the kernel does not support.
    pub(in crate::host) fn missing_device_types(&mut self) -> Vec<DatapathError> {
        let required = [
            (InfoKind::Bridge, "bridges"),
            (InfoKind::Veth, "veth pairs"),
            (InfoKind::Vxlan, "VXLAN"),
        ];

        let mut missing = Vec::new();
        for (kind, what) in required {
            let module = kind.to_string();
            if let Err(error) = self.in_weave.probe(kind) {
                let reason = creation_failure(&error, &module);
                missing.push(DatapathError::Unsupported { what, reason });
            }
        }
        missing
    }

    /// Builds the error for a VXLAN device that could not be created or brought up.
    pub(in crate::host) fn vxlan_failed(
        &mut self,
        name: &str,
        error: &NetlinkError,
    ) -> DatapathError {
        let mut reason = creation_failure(error, "vxlan");
        if error.is(Errno::EADDRINUSE) {
            reason = format!("{reason}: {}", self.describe_port_owner());
        }

        DatapathError::Step {
            step: format!("set up VXLAN device {name}"),
            reason,
        }
    }

    /// Describes the process or device that is using the VXLAN port.
    fn describe_port_owner(&mut self) -> String {
        let port = self.vxlan_port;

        // The socket of a VXLAN device belongs to the kernel, so no process would be found for it.
        let links = self.in_host.links(None).unwrap_or_default();
        if let Some(link) = links.iter().find(|link| link.vxlan_port == Some(port)) {
            let name = &link.name;
            return format!(
                "network device {name} is using UDP port {port}; if it was left behind by Weave \
                 Net 2.x, remove it with `ip link delete {name}`"
            );
        }

        match self.program_using_port() {
            Some(program) => format!("{program} is using UDP port {port}"),
            None => format!(
                "another program is using UDP port {port}; find it with `ss -ulpn sport = {port}`"
            ),
        }
    }

    fn program_using_port(&mut self) -> Option<String> {
        let Ok(Some(socket)) = port::udp_socket(&self.host, self.vxlan_port) else {
            return None;
        };

        // Finding the process means scanning all processes, and setup is retried every few seconds.
        if let Some(owner) = &self.port_owner
            && owner.socket == socket
        {
            return owner.program.clone();
        }

        let program = port::process_of(socket);
        self.port_owner = Some(PortOwner {
            socket,
            program: program.clone(),
        });
        program
    }
}

/// Describes a failure to create a device of the type that the kernel module `module` provides.
fn creation_failure(error: &NetlinkError, module: &str) -> String {
    if error.is(Errno::EOPNOTSUPP) {
        format!("{error}: kernel module {module} is not loaded; try `modprobe {module}`")
    } else {
        error.to_string()
    }
}
