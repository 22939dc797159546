//! JSON object that preserves unchanged parts byte for byte: large numbers, unknown fields and the
//! order of keys.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{DeserializeOwned, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;
use weave_docker_client::containers::StringOrList;

/// JSON object whose values stay unparsed until they are read. As in Docker, keys are
/// case-insensitive, and the last of duplicate keys wins.
#[derive(Debug, Clone, Default)]
pub(crate) struct RawJsonObject(Vec<(String, Box<RawValue>)>);

/// Field with an unexpected type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Wrong type for {field} field, expected {expected}, but got {got}")]
pub(crate) struct WrongType {
    field: String,
    expected: &'static str,
    got: &'static str,
}

impl RawJsonObject {
    /// Parses the first JSON value; like Docker, ignores the rest. Returns `None` if the value is
    /// not an object.
    ///
    /// # Errors
    /// Fails if the bytes do not start with a JSON value.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Option<Self>, serde_json::Error> {
        let mut values = serde_json::Deserializer::from_slice(bytes).into_iter::<Box<RawValue>>();
        match values.next() {
            Some(Ok(value)) => Ok(serde_json::from_str(value.get()).ok()),
            Some(Err(error)) => Err(error),
            None => Ok(None),
        }
    }

    /// True if the object has no keys.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a value unparsed, or `None` if it is missing or `null`.
    #[must_use]
    pub(crate) fn raw(&self, key: &str) -> Option<&RawValue> {
        self.0
            .iter()
            .rev()
            .find(|(k, _)| k.eq_ignore_ascii_case(key))
            .map(|(_, value)| value.as_ref())
            .filter(|value| value.get() != "null")
    }

    /// True if the key exists, even with the value `null`.
    #[must_use]
    pub(crate) fn has(&self, key: &str) -> bool {
        self.0.iter().any(|(k, _)| k.eq_ignore_ascii_case(key))
    }

    /// Sets a value. A new key is appended.
    pub(crate) fn set(
        &mut self,
        key: &str,
        value: &impl Serialize,
    ) -> Result<(), serde_json::Error> {
        let value = serde_json::value::to_raw_value(value)?;

        let found = self
            .0
            .iter_mut()
            .rev()
            .find(|(k, _)| k.eq_ignore_ascii_case(key));
        match found {
            Some((_, old)) => *old = value,
            None => self.0.push((key.to_owned(), value)),
        }

        Ok(())
    }

    /// Returns a copy without these keys.
    #[must_use]
    pub(crate) fn without(&self, keys: &[&str]) -> Self {
        let kept = self
            .0
            .iter()
            .filter(|(key, _)| !keys.iter().any(|k| k.eq_ignore_ascii_case(key)));

        Self(kept.cloned().collect())
    }

    fn read<T: DeserializeOwned>(
        &self,
        key: &str,
        expected: &'static str,
    ) -> Result<Option<T>, WrongType> {
        let Some(value) = self.raw(key) else {
            return Ok(None);
        };

        serde_json::from_str(value.get()).map_err(|_| WrongType {
            field: key.to_owned(),
            expected,
            got: kind(value),
        })
    }

    /// Returns a string; empty if missing.
    pub(crate) fn text(&self, key: &str) -> Result<String, WrongType> {
        Ok(self.read(key, "string")?.unwrap_or_default())
    }

    /// Returns a list of strings; empty if missing.
    pub(crate) fn texts(&self, key: &str) -> Result<Vec<String>, WrongType> {
        Ok(self.read(key, "array of strings")?.unwrap_or_default())
    }

    /// Returns a string or list of strings as a list. A missing or empty string gives an empty
    /// list.
    pub(crate) fn one_or_more(&self, key: &str) -> Result<Vec<String>, WrongType> {
        let found: Option<StringOrList> = self.read(key, "string or array of strings")?;

        Ok(match found {
            None => Vec::new(),
            Some(StringOrList::One(text)) => Some(text)
                .filter(|text| !text.is_empty())
                .into_iter()
                .collect(),
            Some(StringOrList::Several(texts)) => texts,
        })
    }

    /// Returns a map of strings; empty if missing.
    pub(crate) fn labels(&self, key: &str) -> Result<BTreeMap<String, String>, WrongType> {
        Ok(self.read(key, "object of strings")?.unwrap_or_default())
    }

    /// Returns a nested object.
    pub(crate) fn object(&self, key: &str) -> Result<Option<Self>, WrongType> {
        self.read(key, "object")
    }
}

fn kind(value: &RawValue) -> &'static str {
    match value.get().as_bytes().first() {
        Some(b'{') => "object",
        Some(b'[') => "array",
        Some(b'"') => "string",
        Some(b't' | b'f') => "boolean",
        Some(b'n') => "null",
        _ => "number",
    }
}

impl<'de> Deserialize<'de> for RawJsonObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Entries;

        impl<'de> Visitor<'de> for Entries {
            type Value = RawJsonObject;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<RawJsonObject, A::Error> {
                let mut entries = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    entries.push(entry);
                }
                Ok(RawJsonObject(entries))
            }
        }

        deserializer.deserialize_map(Entries)
    }
}

impl Serialize for RawJsonObject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(key, value)| (key, value)))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn unchanged_parts_are_preserved() {
        let text = r#"{"z":12345678901234567890123,"a":{ "x" : 1.50e3},"m":null,"s":"\u003c","a2":[1, 2]}"#;
        let mut object = RawJsonObject::parse(text.as_bytes()).unwrap().unwrap();
        assert_eq!(serde_json::to_string(&object).unwrap(), text);

        object.set("M", &["x"]).unwrap();
        object.set("new", &7).unwrap();
        assert_eq!(
            serde_json::to_string(&object).unwrap(),
            r#"{"z":12345678901234567890123,"a":{ "x" : 1.50e3},"m":["x"],"s":"\u003c","a2":[1, 2],"new":7}"#
        );
    }

    #[test]
    fn values_are_read_by_type() {
        let text =
            r#"{"n":1,"t":"x","l":["a","b"],"o":{"k":"v"},"e":"","z":null,"T":"y","b":true}"#;
        let object = RawJsonObject::parse(text.as_bytes()).unwrap().unwrap();

        assert_eq!(
            object.text("t").unwrap(),
            "y",
            "the last, in any letter case"
        );
        assert_eq!(object.text("none").unwrap(), "");
        assert_eq!(object.texts("l").unwrap(), ["a", "b"]);
        assert_eq!(object.one_or_more("l").unwrap(), ["a", "b"]);
        assert_eq!(object.one_or_more("t").unwrap(), ["y"]);
        assert!(
            object.one_or_more("e").unwrap().is_empty()
                && object.one_or_more("z").unwrap().is_empty()
        );
        assert_eq!(object.labels("o").unwrap().get("k").unwrap(), "v");
        assert!(object.object("z").unwrap().is_none() && object.has("z"));

        for (error, text) in [
            (
                object.text("n").unwrap_err(),
                "Wrong type for n field, expected string, but got number",
            ),
            (
                object.texts("t").unwrap_err(),
                "Wrong type for t field, expected array of strings, but got string",
            ),
            (
                object.one_or_more("o").unwrap_err(),
                "Wrong type for o field, expected string or array of strings, but got object",
            ),
            (
                object.object("l").unwrap_err(),
                "Wrong type for l field, expected object, but got array",
            ),
            (
                object.object("b").unwrap_err(),
                "Wrong type for b field, expected object, but got boolean",
            ),
        ] {
            assert_eq!(error.to_string(), text);
        }
    }

    #[test]
    fn only_objects_are_parsed() {
        for text in ["", " ", "null", "[]", "7", "\"x\""] {
            assert!(
                RawJsonObject::parse(text.as_bytes()).unwrap().is_none(),
                "{text:?}"
            );
        }

        assert!(RawJsonObject::parse(b"{").is_err() && RawJsonObject::parse(b"hello").is_err());
        assert!(
            RawJsonObject::parse(b"{} and more")
                .unwrap()
                .unwrap()
                .is_empty()
        );
    }
}
