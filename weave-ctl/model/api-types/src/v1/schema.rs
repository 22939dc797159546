//! Schemas for types of other crates that are strings in JSON, for `#[schema(value_type = …)]`.

use utoipa::ToSchema;

/// IPv4 or IPv6 address.
#[derive(Debug, ToSchema)]
#[schema(as = IpAddress, examples("10.32.0.1"))]
pub struct Ip(pub String);

/// IPv4 or IPv6 address with the prefix length of its subnet.
#[derive(Debug, ToSchema)]
#[schema(as = Cidr, examples("10.40.0.1/12"))]
pub struct Network(pub String);
