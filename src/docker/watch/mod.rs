//! Background tasks and views that depend on the Engine's state.
//!
//! - [`names`], [`tasks`] and [`in_use`] derive DNS names, service tasks and addresses in use from
//!   the [mirror](super::mirror).
//! - [`certificate`] reads the node's swarm certificate and key.
//! - [`gc`] removes endpoints and networks that Docker no longer knows.
//! - [`weave_network`] creates and maintains the default `weave` network.
//! - [`allocation`] makes the swarm retry failed network allocations.
//! - [`compatibility`] warns about incompatible Engine versions and settings.
//! - [`sandboxes`] warns about containers whose network namespace cannot be opened.
//! - [`connectivity`] keeps containers connected across swarm changes and network removal.

pub mod allocation;
pub mod certificate;
pub mod compatibility;
pub mod connectivity;
pub mod gc;
pub mod in_use;
pub mod names;
pub mod sandboxes;
pub mod tasks;
pub mod weave_network;
