//! The fields of a task that we read, as Protocol Buffers (swarmkit, `api/objects.proto`).

use std::collections::BTreeMap;

use prost::Message;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Task {
    #[prost(string, tag = "4")]
    pub service_id: String,
    #[prost(message, required, tag = "8")]
    pub service_annotations: Annotations,
    #[prost(int32, tag = "10")]
    pub desired_state: i32,
    #[prost(message, repeated, tag = "11")]
    pub networks: Vec<NetworkAttachment>,
    #[prost(message, required, tag = "12")]
    pub endpoint: Endpoint,
    #[prost(message, required, tag = "14")]
    pub spec_version: Version,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Annotations {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub labels: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct NetworkAttachment {
    #[prost(message, required, tag = "1")]
    pub network: Network,
    #[prost(string, repeated, tag = "3")]
    pub aliases: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Network {
    #[prost(string, tag = "1")]
    pub id: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Endpoint {
    #[prost(message, repeated, tag = "3")]
    pub virtual_ips: Vec<VirtualIp>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct VirtualIp {
    #[prost(string, tag = "1")]
    pub network_id: String,
    #[prost(string, tag = "2")]
    pub address: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Version {
    #[prost(uint64, tag = "1")]
    pub index: u64,
}
