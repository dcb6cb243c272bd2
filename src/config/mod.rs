//! The settings: from the environment, `EXTRA_ARGS` and flags to one validated [`Settings`].
//!
//! `settings.rs` has the table of all settings. A text is read where it is met. One that cannot be used does not stop
//! the daemon: it is [`Rejected`] with the reason, and the value that holds without it stays in force. The password is
//! an exception: if one is set and cannot be read, a random one that nobody knows takes its place, never none.
//!
//! Commands are stricter than the plugin: [`SettingArgs`] rejects invalid input before anything
//! changes.

mod args;
mod docker_socket;
mod file;
mod ipalloc;
mod load;
mod password;
mod paths;
mod peers;
mod ports;
mod proxy;
mod retired;
mod settings;
mod tls;
mod told;
mod values;
mod words;

pub use self::args::{InvalidSetting, SettingArgs};
pub use self::docker_socket::DockerSocket;
pub use self::file::read_small;
pub use self::ipalloc::AllocationInit;
pub use self::load::{Rejected, Source};
pub use self::password::PasswordState;
pub use self::paths::{HOST_ROOT_VARIABLE, Paths};
pub use self::peers::{Host, PeerAddress};
pub use self::ports::Port;
pub use self::proxy::{DEDICATED_PROXY_SOCKET, ProxyAddress};
pub use self::settings::{InForce, ON_AFTER_LAUNCH, Settings};
pub use self::tls::{TlsFiles, TlsSource};
pub use self::told::Told;
pub use self::values::{LegacySocket, LogLevel, Scope, TAKEOVER_AFTER, USUAL_RANGE};

#[cfg(test)]
mod tests;
