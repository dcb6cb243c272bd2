//! The daemon's nftables tables in the host's network namespace.
//!
//! - [`tables`] installs the tables and remembers their contents.
//! - [`ingress`] decides which interfaces lead to containers.
//! - [`source_filter`] keeps containers from forging the clients of published ports.
//! - [`port_filter`] blocks containers from the mesh's ports.
//! - [`vxlan_filter`] limits VXLAN traffic to known peers.
//! - [`vxlan_egress`] keeps it on the network that the operator chose.
//! - [`gwbridge_guard`] shields protected containers on `docker_gwbridge`, with the rules in
//!   `gwbridge_filter`.
//! - [`reconciler`] reapplies the rules when interfaces change or another program changes them.
//!
//! Start reading at [`tables`], which the filters build on.

mod gwbridge_filter;
pub mod gwbridge_guard;
pub mod ingress;
pub mod lost_backends;
pub mod port_filter;
pub mod reconciler;
pub mod source_filter;
pub mod spoofing;
pub mod tables;
pub mod vxlan_egress;
pub mod vxlan_filter;
