//! Derives a container's hostname from its name or a label.

use weave_config::Settings;

/// Maximum length of a hostname including its domain, in bytes (the kernel's `HOST_NAME_MAX`).
const MAX_HOSTNAME_LEN: usize = 64;

/// Returns a container's hostname in the weaveDNS domain, or `None` if the settings yield no valid
/// one.
pub(super) fn hostname(
    settings: &Settings,
    name: Option<&str>,
    label: impl Fn(&str) -> Option<String>,
) -> Option<String> {
    let labelled = settings.hostname_from_label.as_deref().and_then(label);
    let mut text = labelled.or_else(|| name.map(str::to_owned))?;
    if let Some(pattern) = &settings.hostname_match {
        let replacement = settings.hostname_replacement.as_deref().unwrap_or_default();
        text = pattern.replace_all(&text, replacement).into_owned();
    }

    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let full_len = text.len() + ".".len() + settings.dns_domain.as_str().len();
    if text.is_empty() || full_len > MAX_HOSTNAME_LEN || !text.chars().all(is_allowed) {
        return None;
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostname_is_derived_from_name_or_label() {
        let label = |wanted: &str| (wanted == "host").then(|| "aws-1-web".to_owned());
        let derive = |settings: &Settings, name| hostname(settings, name, label);
        let mut settings = Settings::default();
        assert_eq!(derive(&settings, Some("db")).as_deref(), Some("db"));
        assert_eq!(derive(&settings, None), None);
        settings.hostname_from_label = Some("host".to_owned());
        assert_eq!(derive(&settings, Some("db")).as_deref(), Some("aws-1-web"));
        settings.hostname_match = Some("^aws-[0-9]+-(.*)$".parse().unwrap());
        settings.hostname_replacement = Some("my-app-$1".to_owned());
        assert_eq!(derive(&settings, None).as_deref(), Some("my-app-web"));
        settings.hostname_from_label = Some("other".to_owned());
        assert_eq!(derive(&settings, Some("db")).as_deref(), Some("db"));
        assert_eq!(derive(&settings, Some(&"x".repeat(60))), None);
    }
}
