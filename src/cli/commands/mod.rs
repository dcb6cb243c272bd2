//! The commands that query or control a running daemon, and those that only print text.

pub(super) mod dns_args;
pub(super) mod docker_env;
pub(super) mod flows;
pub(super) mod logs;
pub(super) mod manual;
pub(super) mod ps;
pub(super) mod remote;
pub(super) mod remove;
pub(super) mod retired;
pub(super) mod status;
mod template;
