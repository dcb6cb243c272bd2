//! The sources of settings as figment providers, and the extraction of [`Settings`] from them.
//!
//! A value is text, an array of texts for a list, or empty for the default in the settings table.
//! figment's `admerge` replaces single values and concatenates lists.

use std::collections::BTreeMap;

use figment::value::{Dict, Empty, Map, Value};
use figment::{Figment, Metadata, Profile, Provider};
use serde::{Deserialize, Deserializer, de};

use super::Source;
use super::settings::{SETTINGS, Setting, Settings, Shape};

/// The values from one source, by setting key.
pub(super) struct Layer {
    source: Source,
    values: Dict,
}

impl Layer {
    pub(super) const fn new(source: Source) -> Self {
        Self {
            source,
            values: Dict::new(),
        }
    }

    /// Creates the lowest layer, in which every setting has its default.
    pub(super) fn defaults() -> Self {
        let mut layer = Self::new(Source::Default);
        for setting in SETTINGS {
            layer = layer.with(setting.key, None);
        }
        layer
    }

    /// Sets a value that needs no validation. `None` overrides lower layers with the default.
    pub(super) fn with(mut self, key: &str, text: Option<&str>) -> Self {
        let value = text.map_or(Empty::None.into(), Value::from);
        self.values.insert(key.to_owned(), value);
        self
    }

    /// Sets a value, or appends it to a list.
    ///
    /// # Errors
    /// Returns the expected format if `text` is invalid. The value must be left out here: once
    /// merged, it would hide the value that the setting falls back to.
    pub(super) fn add(&mut self, setting: &Setting, text: &str) -> super::values::ParseResult<()> {
        setting.validate(text)?;

        let value = self.values.entry(setting.key.to_owned());
        match (setting.shape, value.or_insert(Empty::None.into())) {
            (Shape::List, Value::Array(_, entries)) => entries.push(text.into()),
            (Shape::List, value) => *value = vec![text].into(),
            (_, value) => *value = text.into(),
        }
        Ok(())
    }

    /// Returns the number of entries in a list.
    pub(super) fn list_len(&self, setting: &Setting) -> usize {
        let entries = self.values.get(setting.key).and_then(Value::as_array);
        entries.map_or(0, <[Value]>::len)
    }
}

impl Provider for Layer {
    fn metadata(&self) -> Metadata {
        Metadata::named(self.source.name())
    }

    fn data(&self) -> figment::Result<Map<Profile, Dict>> {
        Ok(Profile::Default.collect(self.values.clone()))
    }
}

/// Returns the source of each setting, by key. That of a list is the source of its last entry.
pub(super) fn sources(figment: &Figment) -> BTreeMap<&'static str, Source> {
    SETTINGS
        .iter()
        .filter_map(|setting| Some((setting.key, source_of(figment, setting.key)?)))
        .collect()
}

fn source_of(figment: &Figment, key: &str) -> Option<Source> {
    let value = figment.find_value(key).ok()?;
    let last = value.as_array().and_then(<[Value]>::last).unwrap_or(&value);

    // figment tags each value with the metadata of its layer, which is named after its source.
    let layer_name = &figment.get_metadata(last.tag())?.name;
    Source::ALL
        .into_iter()
        .find(|source| source.name() == layer_name)
}

impl<'de> Deserialize<'de> for Settings {
    /// Parses each value with its parser from the settings table.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Text {
            One(String),
            List(Vec<String>),
        }

        let mut values = BTreeMap::<String, Option<Text>>::deserialize(deserializer)?;

        let mut settings = Self::default();
        for setting in SETTINGS {
            let texts = match values.remove(setting.key).flatten() {
                Some(Text::One(text)) => vec![text],
                Some(Text::List(texts)) => texts,
                None => continue,
            };

            for text in texts {
                (setting.set)(&mut settings, &text).map_err(|expected| {
                    de::Error::custom(format_args!("{}: expected {expected}", setting.name()))
                })?;
            }
        }
        Ok(settings)
    }
}
