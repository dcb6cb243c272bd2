//! JSON Schemas for the types of the status report that cannot derive one.

use crate::types::{DnsName, EndpointId, Mac, NetworkId, PeerId, SegmentId, Vni};

/// Implements `JsonSchema` for types that are serialised as a single JSON value.
#[macro_export]
macro_rules! scalar_schemas {
    ($($name:ident: $json_type:literal),+ $(,)?) => {$(
        impl schemars::JsonSchema for $name {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> std::borrow::Cow<'static, str> {
                std::any::type_name::<Self>().into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({ "type": $json_type })
            }
        }
    )+};
}

scalar_schemas! {
    DnsName: "string",
    EndpointId: "string",
    Mac: "string",
    NetworkId: "string",
    PeerId: "string",
    SegmentId: "string",
    Vni: "integer",
}
