//! Deserializes Docker's labels with limits on their number and size, because an untrusted image
//! chooses them, and the daemon keeps them in memory.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use weave_policy::sandbox;
use weave_policy::workload::{MAX_LABELS, check_key};

/// Number of bytes to which label values are truncated. It exceeds the maximum length of
/// `weave.egress`, so that truncation can't turn an overlong list into a valid one.
const MAX_VALUE: usize = 9 << 10;
/// Maximum length of the key of a label that policies can't select on, in bytes.
const MAX_OTHER_KEY: usize = 256;
/// Maximum number of such labels that are kept.
const MAX_OTHER_LABELS: usize = 64;

/// Labels, with at most one more than a container may have. That extra label lets network policy
/// notice the excess, and deny the container's traffic.
#[derive(Default)]
pub(crate) struct BoundedLabels(pub(crate) BTreeMap<String, String>);

impl<'de> Deserialize<'de> for BoundedLabels {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(LabelVisitor)
    }
}

struct LabelVisitor;

impl<'de> Visitor<'de> for LabelVisitor {
    type Value = BoundedLabels;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("labels")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<BoundedLabels, A::Error> {
        let mut selectable = BTreeMap::new();
        let mut others = BTreeMap::new();

        while let Some((key, value)) = entries.next_entry::<String, String>()? {
            let value = value[..value.floor_char_boundary(MAX_VALUE)].to_owned();

            if check_key(&key).is_err() {
                if key.len() <= MAX_OTHER_KEY && others.len() < MAX_OTHER_LABELS {
                    others.insert(key, value);
                }
            } else if selectable.len() <= MAX_LABELS || key == sandbox::LABEL {
                selectable.insert(key, value);
            }
        }

        selectable.append(&mut others);
        Ok(BoundedLabels(selectable))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Map, Value};

    use super::*;

    #[test]
    fn no_flood_of_labels_hides_a_sandbox_or_the_excess() {
        let mut flood = Map::new();
        for number in 0..2_000 {
            flood.insert(format!("a{number}"), "v".into());
            flood.insert(format!("! {number}"), "v".into());
        }
        flood.insert(sandbox::LABEL.to_owned(), "ü".repeat(MAX_VALUE).into());

        let BoundedLabels(labels) = serde_json::from_value(Value::Object(flood)).unwrap();

        assert_eq!(labels.len(), MAX_LABELS + 2 + MAX_OTHER_LABELS);
        assert_eq!(labels[sandbox::LABEL].len(), MAX_VALUE);
        assert!(sandbox::check(&"a.example,".repeat(MAX_VALUE / 10)).is_err());
    }
}
