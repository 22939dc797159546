//! Access to the fields of a policy document, with errors that name the field.

use std::ops::RangeInclusive;

use serde_json::{Map, Value};

use crate::PolicyError;
use crate::document::join;
use crate::workload::{Labels, check_key, check_value};

/// Mistake in a document.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: {reason}", path.strip_prefix('.').unwrap_or("document").escape_debug())]
pub struct InvalidField {
    /// Position, for example `.spec.ingress[0].ports`.
    pub(crate) path: String,
    reason: String,
}

/// Value at a position in a document. A missing value is null.
pub(crate) struct Field<'a> {
    pub(crate) value: &'a Value,
    path: String,
    /// Whether unknown fields and invalid names are mistakes. False for documents from the
    /// Kubernetes API server, which has checked them and may know newer fields.
    pub(crate) is_strict: bool,
}

impl<'a> Field<'a> {
    /// Returns the root of a document that a user has written.
    pub(crate) fn strict(value: &'a Value) -> Self {
        Self {
            value,
            path: String::new(),
            is_strict: true,
        }
    }

    /// Returns the root of a document from the Kubernetes API server.
    pub(crate) fn lenient(value: &'a Value) -> Self {
        Self {
            is_strict: false,
            ..Self::strict(value)
        }
    }

    pub(crate) fn invalid(&self, reason: impl Into<String>) -> InvalidField {
        InvalidField {
            path: self.path.clone(),
            reason: reason.into(),
        }
    }

    fn expected(&self, what: &str) -> InvalidField {
        match self.value {
            Value::Null => self.invalid(format!("is missing: it must be {what}")),
            Value::Array(_) => self.invalid(format!("must be {what}, not a list")),
            Value::Object(_) => self.invalid(format!("must be {what}, not a mapping")),
            other => self.invalid(format!("must be {what}, not {:.80}", other.to_string())),
        }
    }

    pub(crate) fn exists(&self) -> bool {
        !self.value.is_null()
    }

    pub(crate) fn get(&self, name: &str) -> Self {
        Self {
            value: &self.value[name],
            path: format!("{}.{name}", self.path),
            is_strict: self.is_strict,
        }
    }

    fn keys(&self) -> Result<impl Iterator<Item = &'a String> + use<'a>, InvalidField> {
        if self.exists() && !self.value.is_object() {
            return Err(self.expected("a mapping"));
        }
        Ok(self.value.as_object().into_iter().flat_map(Map::keys))
    }

    /// Returns the named fields of a mapping. In strict mode any other field is refused, since a
    /// misspelt restriction would allow too much.
    pub(crate) fn fields<const N: usize>(
        &self,
        names: [&str; N],
    ) -> Result<[Self; N], InvalidField> {
        if let Some(key) = self
            .keys()?
            .find(|key| self.is_strict && !names.contains(&key.as_str()))
        {
            let known = names.join(", ");
            return Err(self
                .get(key)
                .invalid(format!("unknown field; known here: {known}")));
        }
        Ok(names.map(|name| self.get(name)))
    }

    /// Reads each item of a list; a missing list is empty.
    pub(crate) fn list<T>(
        &self,
        read: impl Fn(&Self) -> Result<T, InvalidField>,
    ) -> Result<Vec<T>, InvalidField> {
        if self.exists() && !self.value.is_array() {
            return Err(self.expected("a list"));
        }

        let mut items = Vec::new();
        for (index, value) in self.value.as_array().into_iter().flatten().enumerate() {
            let item = Self {
                value,
                path: format!("{}[{index}]", self.path),
                is_strict: self.is_strict,
            };
            if !item.exists() {
                return Err(item.invalid("is empty: fill it in or remove it"));
            }
            items.push(read(&item)?);
        }
        Ok(items)
    }

    pub(crate) fn text(&self) -> Result<&'a str, InvalidField> {
        self.value
            .as_str()
            .ok_or_else(|| self.expected("a text (numbers and true need quotes)"))
    }

    /// Reads a text. In strict mode the text must pass `check`.
    pub(crate) fn validated_text(
        &self,
        check: fn(&str) -> Result<(), PolicyError>,
    ) -> Result<String, InvalidField> {
        let text = self.text()?;
        if self.is_strict {
            check(text).map_err(|why| self.invalid(why))?;
        }
        Ok(text.to_owned())
    }

    pub(crate) fn number(&self, range: RangeInclusive<u16>) -> Result<u16, InvalidField> {
        self.value
            .as_u64()
            .and_then(|number| u16::try_from(number).ok())
            .filter(|number| range.contains(number))
            .ok_or_else(|| {
                self.expected(&format!(
                    "a number from {} to {}",
                    range.start(),
                    range.end()
                ))
            })
    }

    /// Reads one of the given words, and returns its meaning.
    pub(crate) fn one_of<T: Copy>(&self, choices: &[(&str, T)]) -> Result<T, InvalidField> {
        choices
            .iter()
            .find(|(word, _)| self.value == word)
            .map(|(_, meaning)| *meaning)
            .ok_or_else(|| self.expected(&join(choices.iter().map(|(word, _)| word), " or ")))
    }

    pub(crate) fn labels(&self) -> Result<Labels, InvalidField> {
        let mut labels = Labels::new();
        for key in self.keys()? {
            let value = self.get(key);
            check_key(key).map_err(|why| value.invalid(why))?;
            labels.insert(key.clone(), value.validated_text(check_value)?);
        }
        Ok(labels)
    }
}
