//! Configuration: merges environment variables, `EXTRA_ARGS` and flags into validated [`Settings`].
//!
//! All settings are defined in one table, in `settings.rs`. Each [`Source`] is a figment provider,
//! and figment merges them and tracks where each value came from.
//!
//! An invalid value does not stop the daemon: it is recorded as [`Rejected`], and the setting falls
//! back to a lower-precedence source or its default. The password fails closed: if one is
//! configured but unavailable, a random password is used, so that the host neither pairs
//! nor falls back to its swarm by accident.
//!
//! Commands are stricter than the plugin: [`SettingArgs`] rejects invalid input before anything
//! changes.
//!
//! Start reading at the table in `settings.rs`, and then at [`Settings::load`].

mod cli_flags;
mod daemon_flags;
mod file;
mod ipalloc;
mod layer;
mod load;
mod log_filter;
mod password;
mod ports;
mod proxy;
mod quoting;
mod raw;
mod retired;
mod settings;
mod source;
mod tls;
mod values;

pub use self::cli_flags::{InvalidSetting, SettingArgs};
pub use self::file::read_small;
pub use self::ipalloc::AllocationInit;
pub use self::load::{LoadedSettings, Rejected};
pub use self::log_filter::LogFilter;
pub use self::password::{MAX_PASSWORD_LEN, PasswordFileError, read_password_file};
pub use self::ports::ControlPort;
pub use self::proxy::{DEDICATED_PROXY_SOCKET, ProxyAddress};
pub use self::raw::RawSettings;
pub use self::settings::{EffectiveSetting, LAUNCH_DEFAULTS, RELOADABLE, Settings};
pub use self::source::Source;
pub use self::tls::{MissingTlsFile, TlsSource};
pub use self::values::{DnsMode, LegacySocket, Scope};

#[cfg(test)]
mod tests;
