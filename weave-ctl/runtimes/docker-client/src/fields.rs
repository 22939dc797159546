//! Serde adapters for the ways in which Docker spells "none". A field that uses one must still be
//! present, unless it also has `#[serde(default)]`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr;

use serde::de::IntoDeserializer as _;
use serde::{Deserialize, Deserializer};

/// Reads a list or map. Go writes null for one that was never filled.
pub(crate) fn nullable<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Reads a string, which is empty or null for none.
pub(crate) fn non_empty<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;

    text.filter(|text| !text.is_empty())
        .map(|text| T::deserialize(text.into_deserializer()))
        .transpose()
}

/// Reads an address, subnet or port. Any other text, such as `<nil>`, stands for none.
pub(crate) fn parsed<'de, T: FromStr, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let text: String = nullable(deserializer)?;

    Ok(text.parse().ok())
}

/// Reads an address, to which the engine may have appended a prefix length.
pub(crate) fn bare_address<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<IpAddr>, D::Error> {
    let text: String = nullable(deserializer)?;

    Ok(without_prefix(&text))
}

/// Reads the addresses of a map from names to addresses.
pub(crate) fn named_addresses<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<IpAddr>, D::Error> {
    let named: BTreeMap<String, String> = nullable(deserializer)?;
    let addresses = named.values().filter_map(|text| without_prefix(text));

    Ok(addresses.collect())
}

fn without_prefix(text: &str) -> Option<IpAddr> {
    text.split('/').next()?.parse().ok()
}
