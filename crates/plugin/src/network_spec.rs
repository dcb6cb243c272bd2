//! Converts Docker's description of a network into a [`NetworkSpec`].

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;
use weave_catalog::{CATALOG, Prefixes};
use weave_common::text::unquote;
use weave_common::types::{self, NetworkId, ParseError};
use weave_docker::engine;
use weave_gateway::GATEWAY;
use weave_ipam::pools::NAME_OPTION;
use weave_labels::keys::{
    self, DNS_OPTION, ENCRYPTED_OPTION, MULTICAST_OPTION, PRUNE_OPTION, Place,
};
use weave_network::{
    AccessOptions, NetworkError, NetworkOptions, NetworkSpec, Pool, Sharing, VNI_OPTION,
};
use weave_policy::{ALLOW, AUDIT, Rules};

use super::error::CallError;
use super::{bridge_options, wire};

/// The key under which the Engine puts the user's `--opt` values (libnetwork
/// `netlabel.GenericData`).
const GENERIC: &str = "com.docker.network.generic";
/// The option that `--internal` sets (libnetwork `netlabel.Internal`).
const INTERNAL: &str = "com.docker.network.internal";
/// The option that sets a network's MTU (libnetwork `netlabel.DriverMTU`).
pub(super) const MTU_OPTION: &str = "com.docker.network.driver.mtu";
/// The option that sets the prefix of interface names in containers (libnetwork
/// `netlabel.ContainerIfacePrefix`).
const PREFIX_OPTION: &str = "com.docker.network.container_iface_prefix";

/// Minimum MTU, in bytes, that IPv4 requires (RFC 791, section 3.2).
const MIN_MTU: u16 = 68;
/// Maximum length of an interface name prefix, in bytes. Docker appends a number.
const MAX_PREFIX_LEN: usize = 12;
/// Maximum length of a segment name, in bytes. The name is part of a record's key.
const MAX_SEGMENT_NAME_LEN: usize = 128;

/// Builds a network's spec from a `CreateNetwork` request.
pub(super) fn from_request(request: &wire::NetworkRequest) -> Result<NetworkSpec, NetworkError> {
    let id = network_id(&request.network_id)?;

    let mut options = match request.options.get(GENERIC) {
        None | Some(Value::Null) => NetworkOptions::default(),
        Some(Value::Object(generic)) => parse_options(&string_options(generic))?,
        Some(other) => return Err(invalid(GENERIC, "an object", other.to_string())),
    };
    options.internal = match request.options.get(INTERNAL) {
        None | Some(Value::Null) => false,
        Some(value) => parse_bool(INTERNAL, &text(value))?,
    };

    let mut pools = Vec::new();
    for data in request.ipv4_data.iter().chain(&request.ipv6_data) {
        pools.push(parse_pool(&data.pool, &data.gateway)?);
    }

    Ok(NetworkSpec { id, pools, options })
}

/// Checks a `CreateNetwork` request for options that would have no effect.
pub(super) fn check_keys(request: &wire::NetworkRequest) -> Result<(), CallError> {
    if let Some(Value::Object(generic)) = request.options.get(GENERIC) {
        keys::check(Place::NetworkOption, generic.keys())?;
        let is_internal = request.options.get(INTERNAL).map(text);
        check_effect(
            &string_options(generic),
            is_internal.as_deref() == Some("true"),
        )?;
    }
    Ok(())
}

/// Checks that each of a network's known options can have its effect.
///
/// # Errors
/// Fails for an option of Docker's bridge, and for a gateway on an internal network.
pub fn check_effect(
    options: &BTreeMap<String, String>,
    is_internal: bool,
) -> Result<(), CallError> {
    for (key, value) in options {
        bridge_options::check(key, value)?;
    }

    if is_internal
        && let Some(value) = options.get(GATEWAY)
        && parse_bool(GATEWAY, value)?
    {
        let expected =
            "false on an internal network, which only the label works.weave.egress opens";
        return Err(invalid(GATEWAY, expected, value).into());
    }
    Ok(())
}

/// Builds a network's spec from its definition in Docker's API.
pub fn from_definition(network: &engine::Network) -> Result<NetworkSpec, NetworkError> {
    let mut options = parse_options(&network.options)?;
    options.internal = network.internal;

    let mut pools = Vec::new();
    for config in &network.ipam.config {
        pools.push(parse_pool(&config.subnet, &config.gateway)?);
    }
    // Put IPv4 first, as in a request, so that both yield the same spec.
    pools.sort_by_key(|pool| pool.subnet.addr().is_ipv6());

    Ok(NetworkSpec {
        id: network_id(&network.id)?,
        pools,
        options,
    })
}

/// Parses and validates this driver's options, ignoring unknown ones.
pub fn parse_options(options: &BTreeMap<String, String>) -> Result<NetworkOptions, NetworkError> {
    let vni = option(options, VNI_OPTION, |text| {
        text.parse().map_err(in_option(VNI_OPTION))
    })?;
    let segment = option(options, NAME_OPTION, parse_segment)?;
    let mtu = option(options, MTU_OPTION, parse_mtu)?;
    let multicast = option(options, MULTICAST_OPTION, parse_multicast)?;
    let prune = option(options, PRUNE_OPTION, |text| parse_bool(PRUNE_OPTION, text))?;
    let dns = option(options, DNS_OPTION, |text| parse_bool(DNS_OPTION, text))?;
    let gateway = option(options, GATEWAY, |text| parse_bool(GATEWAY, text))?;
    let interface_prefix = option(options, PREFIX_OPTION, parse_prefix)?;
    // The catalog reads its option from Docker's definition.
    option(options, CATALOG, |text| {
        text.parse::<Prefixes>().map_err(in_option(CATALOG))
    })?;

    Ok(NetworkOptions {
        vni,
        segment,
        mtu,
        multicast,
        flood: prune == Some(false),
        without_dns: dns == Some(false),
        gateway: gateway == Some(true),
        encrypted: options.contains_key(ENCRYPTED_OPTION),
        interface_prefix,
        access: parse_access(options)?,
        // No driver option sets these.
        for_attachments: false,
        sharing: Sharing::default(),
        internal: false,
        is_unchecked: false,
    })
}

/// Parses the options of network policy. The rules are kept as text, in their canonical form.
fn parse_access(options: &BTreeMap<String, String>) -> Result<AccessOptions, NetworkError> {
    let rules = option(options, ALLOW, |text| {
        text.parse::<Rules>().map_err(in_option(ALLOW))
    })?;
    let audit = option(options, AUDIT, |text| parse_bool(AUDIT, text))?;

    Ok(AccessOptions {
        allow: rules.map(|rules| rules.to_string().into()),
        audit: audit == Some(true),
    })
}

/// Parses the option `name`, if it is set.
fn option<T>(
    options: &BTreeMap<String, String>,
    name: &str,
    parse: impl Fn(&str) -> Result<T, NetworkError>,
) -> Result<Option<T>, NetworkError> {
    options.get(name).map(|text| parse(text)).transpose()
}

/// Parses an endpoint's multicast option.
pub(super) fn multicast(option: Option<&Value>) -> Result<Option<bool>, NetworkError> {
    option
        .map(|value| parse_multicast(&text(value)))
        .transpose()
}

fn parse_prefix(text: &str) -> Result<String, NetworkError> {
    let is_empty_or_dots = text.chars().all(|c| c == '.');
    if is_empty_or_dots || text.len() > MAX_PREFIX_LEN || !text.chars().all(is_name_character) {
        let expected = "up to 12 letters, digits, '_', '.' and '-'";
        return Err(invalid(PREFIX_OPTION, expected, text));
    }
    Ok(text.to_owned())
}

fn parse_multicast(text: &str) -> Result<bool, NetworkError> {
    match unquote(text) {
        // Weave Net documented `--opt works.weave.multicast` without a value.
        "" => Ok(true),
        text => parse_bool(MULTICAST_OPTION, text),
    }
}

/// Converts all option values to strings, which is the form that driver options have.
pub(super) fn string_options(options: &wire::Options) -> BTreeMap<String, String> {
    options
        .iter()
        .map(|(name, value)| (name.clone(), text(value)))
        .collect()
}

/// Parses a network's ID in a request.
///
/// # Errors
/// Fails if it is not a valid ID.
pub fn network_id(text: &str) -> Result<NetworkId, NetworkError> {
    text.parse().map_err(in_option("NetworkID"))
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn parse_pool(subnet: &str, gateway: &str) -> Result<Pool, NetworkError> {
    let Ok(parsed) = subnet.parse::<IpNet>() else {
        return Err(invalid("Pool", "a subnet like 10.32.0.0/16", subnet));
    };

    Ok(Pool {
        subnet: parsed.trunc(),
        gateway: parse_gateway(gateway, &parsed)?,
    })
}

/// Parses a gateway address. Some Docker versions omit the prefix length. An all-zero address means
/// no gateway.
fn parse_gateway(text: &str, subnet: &IpNet) -> Result<Option<IpNet>, NetworkError> {
    if text.is_empty() {
        return Ok(None);
    }

    let parsed = match text.parse::<IpAddr>() {
        Ok(address) => IpNet::new(address, subnet.prefix_len()).ok(),
        Err(_) => text.parse::<IpNet>().ok(),
    };

    match parsed {
        None => Err(invalid("Gateway", "an address like 10.32.0.1/16", text)),
        Some(gateway) if gateway.addr().is_unspecified() => Ok(None),
        Some(gateway) => Ok(Some(gateway)),
    }
}

/// Turns a network's name in Docker, which can be any text, into a valid segment name.
pub(super) fn to_segment_name(name: &str) -> String {
    name.chars()
        .map(|c| if is_name_character(c) { c } else { '-' })
        .take(MAX_SEGMENT_NAME_LEN)
        .collect()
}

fn is_name_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "_.-".contains(c)
}

/// Validates a segment name.
pub(super) fn parse_segment(text: &str) -> Result<String, NetworkError> {
    if text.is_empty() || text.len() > MAX_SEGMENT_NAME_LEN || !text.chars().all(is_name_character)
    {
        let expected = "a name of 1 to 128 letters, digits, '_', '.' and '-'";
        return Err(invalid(NAME_OPTION, expected, text));
    }
    Ok(text.to_owned())
}

fn parse_mtu(text: &str) -> Result<u16, NetworkError> {
    match unquote(text).parse::<u16>() {
        Ok(mtu) if mtu >= MIN_MTU => Ok(mtu),
        _ => Err(invalid(
            MTU_OPTION,
            "a number of bytes from 68 to 65535",
            text,
        )),
    }
}

fn parse_bool(option: &str, text: &str) -> Result<bool, NetworkError> {
    types::parse_bool(text).map_err(in_option(option))
}

fn invalid(option: &str, expected: &'static str, got: impl Into<String>) -> NetworkError {
    in_option(option)(ParseError::new(expected, got))
}

fn in_option(option: &str) -> impl FnOnce(ParseError) -> NetworkError {
    let option = option.to_owned();
    move |source| NetworkError::Option { option, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(pairs: &[(&str, &str)]) -> Result<NetworkOptions, NetworkError> {
        parse_options(&string_map(pairs))
    }

    fn string_map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect()
    }

    #[test]
    fn multicast_option_without_a_value_enables_multicast() {
        let parse = |text| options(&[(MULTICAST_OPTION, text)]).map(|o| o.multicast);
        assert_eq!(parse(""), Ok(Some(true)));
        assert_eq!(parse("True"), Ok(Some(true)));
        assert_eq!(parse("off"), Ok(Some(false)));
        assert_eq!(options(&[]).unwrap().multicast, None);
    }

    #[test]
    fn errors_name_option_value_and_expected_form() {
        for (option, value) in [
            (MTU_OPTION, "jumbo"),
            (MTU_OPTION, "67"),
            (MTU_OPTION, "65536"),
            (MULTICAST_OPTION, "maybe"),
            (PRUNE_OPTION, "maybe"),
            (CATALOG, "traefik.*"),
            (VNI_OPTION, "0"),
            (NAME_OPTION, ""),
            (NAME_OPTION, "a/b"),
            (PREFIX_OPTION, ""),
            (PREFIX_OPTION, "much-too-long"),
            (PREFIX_OPTION, "a b"),
        ] {
            let error = options(&[(option, value)]).unwrap_err().to_string();
            assert!(error.contains(option), "{error}");
            assert!(error.contains(&format!("{value:?}")), "{error}");
            assert!(error.contains("expected"), "{error}");
        }
    }

    #[test]
    fn unknown_options_are_ignored() {
        assert_eq!(
            options(&[("foo", "bar"), ("com.docker.network.host_ipv4", "x")]),
            Ok(NetworkOptions::default())
        );
    }

    #[test]
    fn request_and_definition_yield_the_same_spec() {
        let request = wire::parse(
            br#"{"NetworkID":"n1","Options":{"com.docker.network.enable_ipv6":true,
            "com.docker.network.generic":{"com.docker.network.driver.mtu":"1400",
            "works.weave.vni":"4097"},"com.docker.network.internal":true},
            "IPv4Data":[{"AddressSpace":"LocalDefault","Gateway":"10.8.0.1/16",
            "Pool":"10.8.0.0/16"}],"IPv6Data":[{"Pool":"fd00:8::/64","Gateway":"::/0"}]}"#,
        )
        .unwrap();
        let definition = serde_json::from_str(
            r#"{"Id":"n1","Internal":true,"Options":{"com.docker.network.driver.mtu":"1400",
            "works.weave.vni":"4097"},"IPAM":{"Config":[{"Subnet":"fd00:8::/64"},
            {"Subnet":"10.8.0.0/16","Gateway":"10.8.0.1"}]}}"#,
        )
        .unwrap();
        let spec = from_request(&request).unwrap();
        assert_eq!(spec.options.mtu, Some(1400));
        assert_eq!(spec.options.vni.map(|vni| vni.get()), Some(4097));
        assert!(spec.options.internal);
        assert_eq!(spec.pools[0].gateway, Some("10.8.0.1/16".parse().unwrap()));
        assert_eq!(spec.pools[1].gateway, None);
        assert_eq!(from_definition(&definition), Ok(spec));
    }
}
