//! Report section of the sleeve overlay, an extension to Weave Net's report.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// State of the sleeve overlay, which sends frames in UDP packets from userspace.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Sleeve {
    /// Reason why the overlay does not work on this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Number of packets by verdict. Names that start with `drop_` count dropped
    /// packets.
    pub counters: BTreeMap<String, u64>,
}
