//! Parses the requests that the socket accepts (moby, `api/swagger.yaml`), and refuses all others.

use std::collections::BTreeMap;

use regex_lite::{Regex, RegexBuilder};
use serde::Deserialize;
use thiserror::Error;
use warp::http::{Method, StatusCode};

use crate::publication::Network;
use crate::record::Entry;

/// The filters of a list. Ignoring another one would widen the client's selection.
const LIST_FILTERS: [&str; 6] = ["health", "id", "label", "name", "network", "status"];

/// The filters of an event stream.
const EVENT_FILTERS: [&str; 3] = ["event", "label", "type"];

/// Maximum size of a compiled `name` filter in bytes, which bounds the time to apply it.
const MAX_REGEX_BYTES: usize = 8 << 10;

/// A valid request.
#[derive(Debug)]
pub(super) enum Request {
    Ping,
    Version,
    Events(Filters),
    Read(Read),
}

/// A request that is answered from a listing.
#[derive(Debug)]
pub(super) enum Read {
    /// List at most `limit` containers.
    Containers {
        filters: Filters,
        limit: usize,
    },
    /// Inspect the container with this ID, prefix of an ID, or name.
    Container(String),
    Networks,
    /// Inspect the network with this ID or name.
    Network(String),
}

/// The reason why a request fails.
#[derive(Debug, Error, PartialEq, Eq)]
pub(super) enum ApiError {
    #[error("this socket is a read-only catalog of containers, and allows only GET and HEAD")]
    ReadOnly,
    #[error("this socket is a catalog, and serves only containers, networks and events")]
    UnknownPath,
    #[error("No such {0}: {1}")]
    NotFound(&'static str, String),
    #[error("several containers in the catalog match {0}; use the full ID")]
    Ambiguous(String),
    #[error("invalid filter: {0}")]
    InvalidFilter(String),
    #[error("the catalog does not support the {0} {1:?}")]
    Unsupported(&'static str, String),
    #[error("the catalog is not complete yet; try again, or see `weave status`")]
    Loading,
    #[error("cannot offer the metrics in the client's network namespace: {0}; try again")]
    Metrics(String),
}

/// The values of each filter. A container must match all labels, and one value of every other.
#[derive(Debug, Default)]
pub(super) struct Filters {
    values: BTreeMap<String, Vec<String>>,
    name: Option<Regex>,
}

/// The values of a filter, as the Python SDK and the Go client write them.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
}

impl Request {
    /// Parses a request, given its path and its query without the question mark.
    pub(super) fn parse(method: &Method, path: &str, query: &str) -> Result<Self, ApiError> {
        if method != Method::GET && method != Method::HEAD {
            return Err(ApiError::ReadOnly);
        }

        let query: BTreeMap<_, _> = form_urlencoded::parse(query.as_bytes()).collect();
        let parameter = |name: &str| query.get(name).map_or("", |value| value.as_ref());
        let refuse = |name: &str| match parameter(name) {
            "" => Ok(()),
            _ => Err(ApiError::Unsupported("parameter", name.to_owned())),
        };

        let segments: Vec<_> = path.split('/').skip(1).collect();
        let segments = match segments.split_first() {
            Some((first, rest)) if is_version(first) => rest,
            _ => &segments,
        };
        let read = match segments {
            ["_ping"] => return Ok(Self::Ping),
            ["version"] => return Ok(Self::Version),
            // There is no history. The first event makes up for `since`, by causing a reload.
            ["events"] => {
                refuse("until")?;
                return Filters::parse(parameter("filters"), &EVENT_FILTERS).map(Self::Events);
            }
            ["containers", "json"] => {
                refuse("before")?;
                refuse("since")?;
                let limit = parameter("limit").parse().ok().filter(|limit| *limit > 0);
                Read::Containers {
                    filters: Filters::parse(parameter("filters"), &LIST_FILTERS)?,
                    limit: limit.unwrap_or(usize::MAX),
                }
            }
            ["containers", id, "json"] if !id.is_empty() => Read::Container((*id).to_owned()),
            // vmagent sends its filters for containers here too, so all filters are ignored.
            ["networks"] | ["networks", ""] => Read::Networks,
            ["networks", id] => Read::Network((*id).to_owned()),
            _ => return Err(ApiError::UnknownPath),
        };
        Ok(Self::Read(read))
    }
}

fn is_version(segment: &str) -> bool {
    let number = segment.strip_prefix('v').unwrap_or_default();
    !number.is_empty() && number.chars().all(|c| c.is_ascii_digit() || c == '.')
}

impl ApiError {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::ReadOnly => StatusCode::FORBIDDEN,
            Self::UnknownPath | Self::NotFound(..) => StatusCode::NOT_FOUND,
            Self::Ambiguous(_) | Self::InvalidFilter(_) | Self::Unsupported(..) => {
                StatusCode::BAD_REQUEST
            }
            Self::Loading | Self::Metrics(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

impl Filters {
    fn parse(json: &str, known: &[&str]) -> Result<Self, ApiError> {
        let mut filters = Self::default();
        if json.is_empty() {
            return Ok(filters);
        }

        let parsed: BTreeMap<String, Values> = serde_json::from_str(json)
            .map_err(|error| ApiError::InvalidFilter(error.to_string()))?;
        for (name, values) in parsed {
            if !known.contains(&name.as_str()) {
                return Err(ApiError::Unsupported("filter", name));
            }
            let values = match values {
                Values::List(values) => values,
                Values::Set(values) => values.into_keys().collect(),
            };
            filters.values.insert(name, values);
        }

        if let Some(patterns) = filters.values.get("name") {
            let groups = Vec::from_iter(patterns.iter().map(|pattern| format!("(?:{pattern})")));
            let regex = RegexBuilder::new(&groups.join("|"))
                .size_limit(MAX_REGEX_BYTES)
                .build();
            filters.name = Some(regex.map_err(|e| ApiError::InvalidFilter(e.to_string()))?);
        }
        Ok(filters)
    }

    /// Returns whether only containers with the label `key` can pass.
    pub(super) fn requires_label(&self, key: &str) -> bool {
        let mut labels = self.values.get("label").into_iter().flatten();
        labels.any(|filter| filter.split('=').next() == Some(key))
    }

    /// Returns whether a container on `network` passes the filters.
    pub(super) fn selects(&self, entry: &Entry, network: &Network) -> bool {
        let has_label = |filter: &String| match filter.split_once('=') {
            Some((key, value)) => entry.labels.get(key).is_some_and(|own| own == value),
            None => entry.labels.contains_key(filter),
        };
        // Docker matches the name with and without its slash.
        let has_name = |regex: &Regex| {
            regex.is_match(&entry.name) || regex.is_match(&format!("/{}", entry.name))
        };
        let health = entry.health.map(|health| health.to_string());

        let mut labels = self.values.get("label").into_iter().flatten();
        labels.all(has_label)
            && self.name.as_ref().is_none_or(has_name)
            && self.allows("id", |id| entry.id.starts_with(id))
            && self.allows("status", |status| status == entry.status())
            && self.allows("health", |one| one == health.as_deref().unwrap_or("none"))
            && self.allows("network", |one| network.is_called(one))
    }

    /// Returns whether a container event passes the filters, apart from those for its container.
    pub(super) fn selects_action(&self, action: &str) -> bool {
        let base = action.split(':').next();
        self.allows("type", |kind| kind == "container")
            && self.allows("event", |event| event == action || Some(event) == base)
    }

    fn allows(&self, filter: &str, is_match: impl Fn(&str) -> bool) -> bool {
        let values = self.values.get(filter).map_or(&[][..], Vec::as_slice);
        values.is_empty() || values.iter().any(|value| is_match(value))
    }
}
