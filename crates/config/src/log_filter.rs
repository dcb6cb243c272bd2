//! The value of `LOG_LEVEL`: a default level, and levels for individual modules.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use tracing::Level;
use tracing_subscriber::filter::Targets;

use super::values::{ParseResult, Show};

/// The prefix of this crate's log targets.
const CRATE: &str = env!("CARGO_CRATE_NAME");

/// Selects the messages to log. Written as in `info,ipam=debug`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFilter {
    default: Level,
    /// The levels of individual modules, by full path.
    modules: BTreeMap<String, Level>,
}

impl LogFilter {
    /// Returns the filter for events. Dependencies log only warnings and errors, unless the default
    /// level is `trace`.
    pub(crate) fn targets(&self) -> Targets {
        let dependencies = match self.default {
            Level::TRACE | Level::ERROR => self.default,
            _ => Level::WARN,
        };
        Targets::new()
            .with_default(dependencies)
            .with_target(CRATE, self.default)
            .with_targets(self.modules.clone())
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
            let module = path.split_once("::").map_or(CRATE, |(_, module)| module);
            write!(f, ",{module}={}", level_name(*level))?;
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
                  `info,ipam=debug`",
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

/// Returns the full path of a module that is named with or without the crate. Only the top-level
/// module is validated.
fn module_path(name: &str) -> ParseResult<String> {
    static EXPECTED: LazyLock<String> = LazyLock::new(|| {
        let modules = Vec::from_iter(top_level_modules()).join(", ");
        format!("one of these modules before `=`: {modules}")
    });

    let mut parts: Vec<&str> = name.split("::").collect();
    if parts.first() != Some(&CRATE) {
        parts.insert(0, CRATE);
    }
    match parts.get(1) {
        Some(top) if !top_level_modules().any(|module| module == *top) => Err(EXPECTED.as_str()),
        _ => Ok(parts.join("::")),
    }
}

/// Iterates over the modules that the crate root declares, so that a new one needs no registration.
fn top_level_modules() -> impl Iterator<Item = &'static str> {
    include_str!("../lib.rs")
        .lines()
        .filter_map(declared_module)
        .filter(|module| *module != "fuzz")
}

/// Returns the name in a module declaration of any visibility, such as `pub mod dns;`.
fn declared_module(line: &str) -> Option<&str> {
    let (visibility, name) = line.strip_suffix(';')?.split_once("mod ")?;
    if visibility.is_empty() || visibility.starts_with("pub") {
        Some(name)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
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
    fn private_modules_are_recognised() {
        for line in ["mod proxy;", "pub mod proxy;", "pub(crate) mod proxy;"] {
            assert_eq!(declared_module(line), Some("proxy"), "{line}");
        }
        assert_eq!(declared_module("// mod proxy;"), None);
    }

    #[test]
    fn the_most_specific_entry_applies() {
        let enables = |filter, target, level| {
            let targets = LogFilter::parse(filter).unwrap().targets();
            targets.would_enable(target, &level)
        };
        let filter = "info,ipam=debug,mesh=error";
        assert!(enables(filter, "weave_net::ipam::shell", Level::DEBUG));
        assert!(enables(filter, "weave_net::dns", Level::INFO));
        assert!(!enables(filter, "weave_net::dns", Level::DEBUG));
        assert!(!enables(filter, "weave_net::mesh", Level::WARN));
        assert!(enables("weave_net=debug", "weave_net::dns", Level::DEBUG));
        assert!(!enables("debug", "hyper", Level::INFO));
        assert!(enables("trace", "hyper", Level::TRACE));
    }
}
