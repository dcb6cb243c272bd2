//! Turns device errors into messages that name the cause and a remedy.

use nix::errno::Errno;

use super::Devices;
use crate::datapath::DatapathError;
use crate::datapath::host::creation_failure;
use crate::linux::netlink::NetlinkError;
use crate::linux::port;

/// Cached owner of the VXLAN port: the socket and its process, if found. Finding the process means
/// scanning all processes, and device setup is retried every few seconds.
pub(in crate::datapath::host) type PortOwner = Option<(u64, Option<String>)>;

impl Devices {
    /// Builds the error for a VXLAN device that could not be created or brought up.
    pub(in crate::datapath::host) fn vxlan_failed(
        &mut self,
        name: &str,
        error: &NetlinkError,
    ) -> DatapathError {
        let mut reason = creation_failure(error, "vxlan");
        if error.is(Errno::EADDRINUSE) {
            reason = format!("{reason}: {}", self.port_owner());
        }
        DatapathError::Step {
            step: format!("set up VXLAN device {name}"),
            reason,
        }
    }

    /// Describes the process or device that is using the VXLAN port.
    fn port_owner(&mut self) -> String {
        let port = self.vxlan_port;
        let links = self.in_host.links(None).unwrap_or_default();
        if let Some(link) = links.iter().find(|link| link.vxlan_port == Some(port)) {
            let name = &link.name;
            return format!(
                "network device {name} is using UDP port {port}; if it was left behind by Weave \
                 Net 2.x, remove it with `ip link delete {name}`"
            );
        }
        let program = match port::udp_socket(&self.host, port) {
            Ok(Some(socket)) => match &self.port_owner {
                Some((known, program)) if *known == socket => program.clone(),
                _ => {
                    let program = port::process_of(socket);
                    self.port_owner = Some((socket, program.clone()));
                    program
                }
            },
            _ => None,
        };
        match program {
            Some(program) => format!("{program} is using UDP port {port}"),
            None => format!(
                "another program is using UDP port {port}; find it with `ss -ulpn sport = {port}`"
            ),
        }
    }
}
