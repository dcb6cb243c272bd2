//! What follows from what Docker has.
//!
//! [`names`], [`tasks`] and [`in_use`] make names, tasks of services and addresses in use of what the
//! [mirror](super::mirror) tells. [`certificate`] reads what the Engine keeps of its swarm. [`leftovers`] asks the Engine before an endpoint is removed whose end nobody told, and
//! [`weave_network`] keeps the network that users need not make themselves. [`allocation`] lets a swarm
//! allocate the networks that it could not. [`compatibility`] warns of an Engine that does not fit this program.
//! [`sandboxes`] warns about containers whose network namespace cannot be opened.
//! [`connectivity`] keeps containers connected across swarm changes and network removal.

pub mod allocation;
pub mod certificate;
pub mod compatibility;
pub mod connectivity;
pub mod in_use;
pub mod leftovers;
pub mod names;
pub mod sandboxes;
pub mod tasks;
pub mod weave_network;
