//! The guides as text, for `weave help TOPIC` and the links of the status page.
//!
//! Warnings refer to them, and a host may have nothing but the binary. A topic is a page, such as
//! `swarm`, one of its sections, such as `swarm/leave-a-swarm`, a section of the troubleshooting
//! guide on its own, or the code of a warning.

const DEFAULT_PAGE: &str = "troubleshooting";

#[rustfmt::skip]
const PAGES: &[(&str, &str)] = &[
    ("addresses", include_str!("../docs/guides/addresses.md")),
    ("attach", include_str!("../docs/guides/attach.md")),
    ("catalog", include_str!("../docs/guides/catalog.md")),
    ("compose", include_str!("../docs/guides/compose.md")),
    ("egress", include_str!("../docs/guides/egress.md")),
    ("encryption", include_str!("../docs/guides/encryption.md")),
    ("failures", include_str!("../docs/guides/failures.md")),
    ("fixed-ip", include_str!("../docs/guides/fixed-ip.md")),
    ("from-overlay", include_str!("../docs/guides/from-overlay.md")),
    ("from-weave-net", include_str!("../docs/guides/from-weave-net.md")),
    ("install", include_str!("../docs/guides/install.md")),
    ("names", include_str!("../docs/guides/names.md")),
    ("networks", include_str!("../docs/guides/networks.md")),
    ("policy", include_str!("../docs/guides/policy.md")),
    ("production", include_str!("../docs/guides/production.md")),
    ("production-standalone", include_str!("../docs/guides/production-standalone.md")),
    ("proxy", include_str!("../docs/guides/proxy.md")),
    ("publish", include_str!("../docs/guides/publish.md")),
    ("swarm", include_str!("../docs/guides/swarm.md")),
    ("troubleshooting", include_str!("../docs/guides/troubleshooting.md")),
    ("tutorial", include_str!("../docs/guides/tutorial.md")),
    ("vpn", include_str!("../docs/guides/vpn.md")),
    ("limits", include_str!("../docs/reference/limits.md")),
    ("settings", include_str!("../docs/reference/settings.md")),
    ("status", include_str!("../docs/reference/status.md")),
    ("threat-model", include_str!("../docs/reference/threat-model.md")),
];

/// Returns the text of a topic, or `None` if there is no such topic.
pub(crate) fn text(topic: &str) -> Option<String> {
    if let Some(markdown) = page(topic) {
        return Some(replace_links(markdown, topic));
    }
    if let Some(markdown) = warning_entry(topic) {
        return Some(replace_links(&markdown, DEFAULT_PAGE));
    }

    let (name, anchor) = topic.split_once('/').unwrap_or((DEFAULT_PAGE, topic));
    Some(replace_links(&section(page(name)?, anchor)?, name))
}

fn page(name: &str) -> Option<&'static str> {
    let (_, markdown) = PAGES.iter().find(|(own, _)| *own == name)?;
    Some(markdown)
}

/// Returns the meaning of a warning's code, and the section of the same page that it links to.
fn warning_entry(code: &str) -> Option<String> {
    let markdown = page(DEFAULT_PAGE)?;
    let (_, rest) = markdown.split_once(&format!("\n| `{code}` | "))?;
    let (meaning, _) = rest.split_once(" |\n")?;

    let link = meaning.split_once("](#");
    let anchor = link.and_then(|(_, rest)| rest.split(')').next());
    Some(match anchor.and_then(|anchor| section(markdown, anchor)) {
        Some(section) => section,
        None => format!("{meaning}\n"),
    })
}

/// Returns the section whose heading has this anchor on GitHub, with its subsections.
fn section(markdown: &str, anchor: &str) -> Option<String> {
    // Only the page's title has a single `#`, as do the comments in its examples.
    let level = |line: &str| line.find(|c| c != '#').filter(|level| *level > 1);

    let mut lines = markdown.lines();
    let heading = lines.find(|line| level(line).is_some() && anchor_of(line) == anchor)?;
    let body = lines.take_while(|line| level(line).is_none() || level(line) > level(heading));
    Some(format!(
        "{heading}\n{}\n",
        Vec::from_iter(body).join("\n").trim_end()
    ))
}

fn anchor_of(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim();
    let mut anchor = title.to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
    anchor
}

/// Replaces each link to a guide, in the page `current`, with the command that prints its target.
fn replace_links(mut markdown: &str, current: &str) -> String {
    let mut text = String::new();
    while let Some((before, rest)) = markdown.split_once("](")
        && let Some((before, label)) = before.rsplit_once('[')
        && let Some((target, after)) = rest.split_once(')')
    {
        text += &match topic_of(target, current) {
            Some(topic) => format!("{before}{label} (`weave help {topic}`)"),
            None => format!("{before}{label} ({target})"),
        };
        markdown = after;
    }
    text + markdown
}

fn topic_of(target: &str, current: &str) -> Option<String> {
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let name = match path.rsplit('/').next()? {
        "" => current,
        file => file.strip_suffix(".md")?,
    };
    page(name)?;

    if anchor.is_empty() {
        return Some(name.to_owned());
    }
    Some(format!("{name}/{anchor}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_ends_at_the_next_heading_of_its_level() {
        let markdown = "# T\n## A `b`\none\n### C\n# two\n\n## D\nthree\n";
        assert_eq!(
            section(markdown, "a-b").unwrap(),
            "## A `b`\none\n### C\n# two\n"
        );
        assert_eq!(section(markdown, "two"), None);
    }

    #[test]
    fn every_link_of_the_troubleshooting_guide_is_a_topic() {
        let guide = text(DEFAULT_PAGE).unwrap();
        assert!(!guide.contains(".md"), "{guide}");
        for link in guide.split("(`weave help ").skip(1) {
            let (topic, _) = link.split_once('`').unwrap();
            assert!(text(topic).is_some(), "{topic}");
        }
    }
}
