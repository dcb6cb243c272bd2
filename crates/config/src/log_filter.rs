//! The value of `LOG_LEVEL`: a default level, and levels for individual modules.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use tracing::Level;
use tracing_subscriber::filter::Targets;

use super::values::{ParseResult, Show};

/// The prefix of every crate name in the workspace, and thus of all of our log targets.
const OWN_PREFIX: &str = "weave_";

/// The name of the top-level crate. In a filter, it stands for the whole program.
const PROGRAM: &str = "weave_net";

/// The names that a filter accepts: the directories in `crates/` and the modules in `src/`. A test
/// compares the list with the source tree.
const MODULES: &[&str] = &[
    "attach",
    "catalog",
    "cli",
    "common",
    "config",
    "control",
    "daemon",
    "datapath",
    "dns",
    "docker",
    "firewall",
    "gateway",
    "guides",
    "health",
    "ipam",
    "labels",
    "linux",
    "locals",
    "mesh",
    "multicast",
    "network",
    "password",
    "plugin",
    "policy",
    "proxy",
    "reconcile",
    "resolver",
    "sandbox",
    "services",
    "stages",
    "status",
    "subsystems",
    "transport",
    "tunnel",
];

/// Selects the messages to log. Written as in `info,ipam=debug`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFilter {
    default: Level,
    /// The levels of individual modules, by a path such as `mesh::gossip`.
    modules: BTreeMap<String, Level>,
}

impl LogFilter {
    /// Returns the filter for events. Dependencies log only warnings and errors, unless the default
    /// level is `trace`.
    pub fn targets(&self) -> Targets {
        let dependencies = match self.default {
            Level::TRACE | Level::ERROR => self.default,
            _ => Level::WARN,
        };
        let own = self.modules.get(PROGRAM).unwrap_or(&self.default);
        let mut targets = Targets::new()
            .with_default(dependencies)
            .with_target(OWN_PREFIX, *own);

        // A path starts with either a library or a module of the top-level crate.
        for (path, level) in &self.modules {
            targets = targets
                .with_target(format!("{OWN_PREFIX}{path}"), *level)
                .with_target(format!("{PROGRAM}::{path}"), *level);
        }
        targets
    }

    /// Returns whether a log target belongs to this program rather than to a dependency.
    pub fn is_own_target(target: &str) -> bool {
        target.starts_with(OWN_PREFIX)
    }

    /// Parses a comma-separated list of `LEVEL` and `MODULE=LEVEL`. Later entries take precedence.
    pub(super) fn parse(text: &str) -> ParseResult<Self> {
        let mut filter = Self::default();
        for entry in text.to_ascii_lowercase().split(',') {
            match entry.split_once('=') {
                Some((module, level)) => {
                    let path = module_path(module.trim())?;
                    filter.modules.insert(path, parse_level(level)?);
                }
                None => filter.default = parse_level(entry)?,
            }
        }
        Ok(filter)
    }
}

impl Default for LogFilter {
    fn default() -> Self {
        Self {
            default: Level::INFO,
            modules: BTreeMap::new(),
        }
    }
}

impl fmt::Display for LogFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(level_name(self.default))?;
        for (path, level) in &self.modules {
            write!(f, ",{path}={}", level_name(*level))?;
        }
        Ok(())
    }
}

impl Show for LogFilter {
    fn show(&self) -> String {
        self.to_string()
    }
}

fn parse_level(text: &str) -> ParseResult<Level> {
    match text.trim() {
        "error" => Ok(Level::ERROR),
        "warning" | "warn" => Ok(Level::WARN),
        "info" => Ok(Level::INFO),
        "debug" => Ok(Level::DEBUG),
        "trace" => Ok(Level::TRACE),
        _ => Err(
            "a level (`error`, `warning`, `info`, `debug` or `trace`), or a list like \
                  `info,ipam=debug`"
                .into(),
        ),
    }
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warning",
        Level::INFO => "info",
        Level::DEBUG => "debug",
        Level::TRACE => "trace",
    }
}

/// Returns the path of a module without the optional `weave_net::`. Only the first segment of the
/// path is validated.
fn module_path(name: &str) -> ParseResult<String> {
    static EXPECTED: LazyLock<String> =
        LazyLock::new(|| format!("one of these modules before `=`: {}", MODULES.join(", ")));

    let path = match name.split_once("::") {
        Some((PROGRAM, path)) => path,
        _ => name,
    };
    let first = path.split_once("::").map_or(path, |(first, _)| first);
    if name != PROGRAM && !MODULES.contains(&first) {
        return Err(EXPECTED.as_str().into());
    }
    Ok(path.to_owned())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn filters_are_shown_in_a_form_that_parses_again() {
        for (text, shown) in [
            ("DEBUG", "debug"),
            ("warn", "warning"),
            ("ipam=debug", "info,ipam=debug"),
            ("error, weave_net::mesh=trace", "error,mesh=trace"),
            ("mesh::gossip=warn,debug", "debug,mesh::gossip=warning"),
            ("weave_net=trace", "info,weave_net=trace"),
        ] {
            let filter = LogFilter::parse(text).unwrap();
            assert_eq!(filter.to_string(), shown);
            assert_eq!(LogFilter::parse(shown), Ok(filter));
        }
    }

    #[test]
    fn errors_list_the_valid_levels_or_modules() {
        for text in ["loud", "ipam", "ipam=loud", "ipam=", "info ipam"] {
            let expected = LogFilter::parse(text).unwrap_err();
            assert!(expected.contains("`warning`"), "{text}: {expected}");
        }
        for text in ["ipman=debug", "=debug", "weave_net::ip=debug"] {
            let expected = LogFilter::parse(text).unwrap_err();
            assert!(expected.contains(" ipam, "), "{text}: {expected}");
        }
    }

    #[test]
    fn every_library_and_top_level_module_can_be_named() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut names = Vec::new();
        for directory in ["crates", "src"] {
            for entry in root.join(directory).read_dir().unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() || path.extension().is_some_and(|extension| extension == "rs") {
                    names.push(path.file_stem().unwrap().to_str().unwrap().to_owned());
                }
            }
        }
        names.retain(|name| name != "lib" && name != "main");
        names.sort();

        assert_eq!(names, MODULES);
    }

    #[test]
    fn the_most_specific_entry_applies() {
        let enables = |filter, target, level| {
            let targets = LogFilter::parse(filter).unwrap().targets();
            targets.would_enable(target, &level)
        };
        let filter = "info,ipam=debug,mesh=error";
        assert!(enables(filter, "weave_ipam::shell", Level::DEBUG));
        assert!(enables(filter, "weave_dns", Level::INFO));
        assert!(!enables(filter, "weave_dns", Level::DEBUG));
        assert!(!enables(filter, "weave_mesh", Level::WARN));
        assert!(enables("weave_net=debug", "weave_dns", Level::DEBUG));
        assert!(enables("mesh=debug", "weave_mesh::shell", Level::DEBUG));
        assert!(enables("proxy=debug", "weave_net::proxy", Level::DEBUG));
        assert!(!enables("network=debug", "weave_net::proxy", Level::DEBUG));
        assert!(enables("config=debug", module_path!(), Level::DEBUG));
        assert!(!enables("debug", "hyper", Level::INFO));
        assert!(enables("trace", "hyper", Level::TRACE));
    }
}
