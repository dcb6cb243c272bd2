//! Request types of Docker's plugin protocol.
//!
//! They follow moby's `libnetwork/drivers/remote/api` and `libnetwork/ipams/remote/api`. Parsing is
//! lenient, because Docker sends `null` for empty maps, lists and requests, and newer versions add
//! fields.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use weave_docker::json::read_from_docker;

/// The content type of replies (moby `pkg/plugins/transport`).
pub(super) const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// Options with arbitrary JSON values. By Docker's convention, keys are dotted names.
pub(super) type Options = Map<String, Value>;

/// Parses a request body, treating `null` as an empty request.
pub(super) fn parse<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T, serde_json::Error> {
    serde_json::from_slice::<Option<T>>(body).map(Option::unwrap_or_default)
}

read_from_docker! {
/// The fields of any request that identify the object that it concerns. Unset IDs are empty.
pub(super) struct Subject {
    /// The network's ID.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The endpoint's ID.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The pool's ID.
    #[serde(rename = "PoolID")]
    pub pool_id: String,
}

/// The body of `AllocateNetwork`, `FreeNetwork`, `CreateNetwork` and `DeleteNetwork`.
pub(super) struct NetworkRequest {
    /// The network's ID.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// For `AllocateNetwork`, the user's options or those of an earlier response. For
    /// `CreateNetwork`, Docker's own options with these nested inside.
    pub options: Options,
    /// The network's IPv4 pools.
    #[serde(rename = "IPv4Data")]
    pub ipv4_data: Vec<IpamData>,
    /// The network's IPv6 pools.
    #[serde(rename = "IPv6Data")]
    pub ipv6_data: Vec<IpamData>,
}

/// An address pool of a network.
pub(super) struct IpamData {
    /// The IPAM driver's address space that the pool belongs to.
    pub address_space: String,
    /// The pool's subnet.
    pub pool: String,
    /// The gateway in CIDR notation. Empty or all zeros if there is none.
    pub gateway: String,
}

/// The body of `CreateEndpoint`, `EndpointOperInfo`, `DeleteEndpoint`, `Join` and `Leave`.
pub(super) struct EndpointRequest {
    /// The network's ID.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The endpoint's ID.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// For `CreateEndpoint`, the addresses that Docker has already assigned.
    pub interface: Interface,
    /// For `CreateEndpoint`, the ports, the MAC address in base64 and any `--driver-opt` values.
    /// For `Join`, the ports.
    pub options: Options,
    /// For `Join`, the host path of the container's network namespace.
    pub sandbox_key: String,
}

/// The addresses of an endpoint. Unset addresses are empty.
pub(super) struct Interface {
    /// The IPv4 address in CIDR notation.
    pub address: String,
    /// The IPv6 address in CIDR notation.
    #[serde(rename = "AddressIPv6")]
    pub address_ipv6: String,
    /// The MAC address in colon-separated hexadecimal.
    pub mac_address: String,
}

/// The body of `IpamDriver.RequestPool`.
pub(super) struct RequestPoolRequest {
    /// One of the address spaces returned by `GetDefaultAddressSpaces`.
    pub address_space: String,
    /// The value of `--subnet`, or empty.
    pub pool: String,
    /// The value of `--ip-range`, or empty.
    pub sub_pool: String,
    /// The values of `--ipam-opt`.
    pub options: Options,
    /// Whether an IPv6 pool is requested. Swarm managers never set this.
    pub v6: bool,
}

/// The body of `ReleasePool`, `RequestAddress` and `ReleaseAddress`.
pub(super) struct PoolRequest {
    /// The pool's identifier.
    #[serde(rename = "PoolID")]
    pub pool_id: String,
    /// The address without a prefix length, or empty to request any free address.
    pub address: String,
    /// Options, including the type of address requested.
    pub options: Options,
}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_is_an_empty_request() {
        for body in ["null", "{}"] {
            assert_eq!(
                parse::<NetworkRequest>(body.as_bytes()).unwrap(),
                NetworkRequest::default(),
                "{body:?}"
            );
        }
    }

    #[test]
    fn null_fields_are_empty_and_unknown_ones_ignored() {
        let body = br#"{"NetworkID":"n","Options":null,"IPv4Data":[{"Pool":"10.0.0.0/8",
            "Gateway":null,"AuxAddresses":null}],"IPv6Data":null,"New":[1]}"#;
        let request: NetworkRequest = parse(body).unwrap();
        assert_eq!(request.network_id, "n");
        assert_eq!(request.ipv4_data[0].pool, "10.0.0.0/8");
        assert_eq!(request.ipv4_data[0].gateway, "");
        assert!(request.ipv6_data.is_empty());
    }
}
