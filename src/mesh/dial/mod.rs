//! Outbound connections: target resolution, neighbour selection, retries and the session limit.

pub(crate) mod dialer;
pub(crate) mod session_limit;
pub(crate) mod targets;
pub(crate) mod view;
