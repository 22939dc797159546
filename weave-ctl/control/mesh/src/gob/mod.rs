//! Subset of Go's `encoding/gob` that peers and Weave Net's database use (wire.md 3).
//!
//! Decoding follows the type descriptors in the stream and returns a [`GobValue`] tree that borrows
//! from the input. Encoding follows a static [`GobType`]. Fields are matched by name. All input
//! sizes are limited.

mod decode;
mod encode;
#[cfg(test)]
pub(crate) mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;

pub use decode::{Decoder, MAX_DEPTH, MAX_VALUES};
pub use encode::Encoder;
pub(crate) use encode::encode_strings;
pub use encode::{StructEncoder, encode, put_bytes, put_uint};

/// Error in a gob stream, or in a decoded value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GobError {
    /// The input ends inside a value, or a count exceeds the bytes that are left.
    #[error("gob: unexpected end of data")]
    Truncated,
    /// A number has an invalid length byte.
    #[error("gob: malformed number")]
    Number,
    /// A message continues after its value.
    #[error("gob: extra data in message")]
    Trailing,
    /// The stream contains two descriptors for one id.
    #[error("gob: duplicate type received")]
    DuplicateType,
    /// A value or descriptor refers to an id that has no descriptor.
    #[error("gob: unknown type id {0}")]
    UnknownType(i64),
    /// A descriptor is invalid, or describes a kind outside of the subset.
    #[error("gob: unsupported type descriptor")]
    Descriptor,
    /// A struct value refers to a field that its descriptor does not define.
    #[error("gob: no such field number")]
    Field,
    /// A value is nested deeper than [`MAX_DEPTH`].
    #[error("gob: nested too deep")]
    TooDeep,
    /// The stream has more values than [`MAX_VALUES`], or too many types.
    #[error("gob: too many elements")]
    TooMany,
    /// A value has an unexpected kind; contains its name.
    #[error("gob: wrong type for {0}")]
    WrongType(&'static str),
    /// The stream ends before an expected value; contains its name.
    #[error("gob: {0} is missing")]
    Missing(&'static str),
}

/// Type of a value to encode, intended for use as a `static`:
///
/// ```
/// use weave_mesh::gob::GobType;
/// static RANGE: GobType =
///     GobType::Struct("Range", &[("Start", GobType::Uint), ("End", GobType::Uint)]);
/// static RANGES: GobType = GobType::Slice(&RANGE);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GobType {
    /// `bool`.
    Bool,
    /// Signed integer of any width.
    Int,
    /// Unsigned integer of any width.
    Uint,
    /// `[]byte`.
    Bytes,
    /// `string`.
    String,
    /// Slice of the inner type.
    Slice(&'static GobType),
    /// Map from the first type to the second.
    Map(&'static GobType, &'static GobType),
    /// Struct: its name (informational), then its fields in order.
    Struct(&'static str, &'static [(&'static str, GobType)]),
}

/// Decoded value, or value to encode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GobValue<'a> {
    /// `bool`.
    Bool(bool),
    Int(i64),
    Uint(u64),
    Bytes(Cow<'a, [u8]>),
    /// String. The decoder replaces invalid UTF-8, control characters and invisible characters by
    /// U+FFFD.
    String(Cow<'a, str>),
    Slice(Vec<GobValue<'a>>),
    /// Map entries in the order of the stream. If keys repeat, Go uses the last value.
    Map(Vec<(GobValue<'a>, GobValue<'a>)>),
    /// Fields by name, in any order. Fields that are left out are not encoded, which represents a
    /// nil map or an absent optional struct; an empty `Map` is encoded as an empty map. Zero
    /// scalars and empty slices are never encoded.
    Struct(Vec<(&'a str, GobValue<'a>)>),
}

static EMPTY: GobValue<'static> = GobValue::Struct(Vec::new());

/// Access to the fields of a struct. A missing field has the zero value of its kind. A field of
/// another kind, or a value that is not a struct, causes [`GobError::WrongType`] with the field's
/// name.
impl<'a> GobValue<'a> {
    /// Returns a field; `None` if missing (a nil map, an absent optional struct).
    ///
    /// # Errors
    /// [`GobError::WrongType`] if the value is not a struct.
    pub fn get(&self, field: &'static str) -> Result<Option<&GobValue<'a>>, GobError> {
        match self {
            GobValue::Struct(fields) => Ok(fields
                .iter()
                .find(|(name, _)| *name == field)
                .map(|(_, v)| v)),
            _ => Err(GobError::WrongType(field)),
        }
    }

    /// Returns a boolean field; a missing one is false.
    ///
    /// # Errors
    /// [`GobError::WrongType`] if the value is not a struct, or the field has another type.
    pub fn bool(&self, field: &'static str) -> Result<bool, GobError> {
        match self.get(field)? {
            None => Ok(false),
            Some(GobValue::Bool(v)) => Ok(*v),
            Some(_) => Err(GobError::WrongType(field)),
        }
    }

    /// Returns a signed field; a missing one is 0.
    ///
    /// # Errors
    /// [`GobError::WrongType`] if the value is not a struct, or the field has another type.
    pub fn int(&self, field: &'static str) -> Result<i64, GobError> {
        match self.get(field)? {
            None => Ok(0),
            Some(GobValue::Int(v)) => Ok(*v),
            Some(_) => Err(GobError::WrongType(field)),
        }
    }

    /// Returns an unsigned field; a missing one is 0.
    ///
    /// # Errors
    /// [`GobError::WrongType`] if the value is not a struct, or the field has another type.
    pub fn uint(&self, field: &'static str) -> Result<u64, GobError> {
        self.get(field)?.map_or(Ok(0), |v| v.as_uint(field))
    }

    /// Returns a string field; a missing one is empty.
    ///
    /// # Errors
    /// [`GobError::WrongType`] if the value is not a struct, or the field has another type.
    pub fn str(&self, field: &'static str) -> Result<&str, GobError> {
        self.get(field)?.map_or(Ok(""), |v| v.as_str(field))
    }

    pub(crate) fn bytes(&self, field: &'static str) -> Result<&[u8], GobError> {
        self.get(field)?.map_or(Ok(&[]), |v| v.as_bytes(field))
    }

    /// Returns a slice field; a missing one is empty.
    ///
    /// # Errors
    /// [`GobError::WrongType`] if the value is not a struct, or the field has another type.
    pub fn slice(&self, field: &'static str) -> Result<&[GobValue<'a>], GobError> {
        self.get(field)?.map_or(Ok(&[]), |v| v.as_slice(field))
    }

    /// Returns a map field: `None` if missing (nil), which differs from an empty map.
    ///
    /// # Errors
    /// [`GobError::WrongType`] if the value is not a struct, or the field has another type.
    #[allow(clippy::type_complexity)]
    pub fn map(
        &self,
        field: &'static str,
    ) -> Result<Option<&[(GobValue<'a>, GobValue<'a>)]>, GobError> {
        self.get(field)?.map(|v| v.as_map(field)).transpose()
    }

    /// Returns a struct field; a missing one has only zero fields. For an optional struct use
    /// [`GobValue::get`].
    ///
    /// # Errors
    /// [`GobError::WrongType`] if the value is not a struct, or the field has another type.
    pub fn child(&self, field: &'static str) -> Result<&GobValue<'a>, GobError> {
        match self.get(field)? {
            None => Ok(&EMPTY),
            Some(v @ GobValue::Struct(_)) => Ok(v),
            Some(_) => Err(GobError::WrongType(field)),
        }
    }

    /// Returns an unsigned number; `what` names the value in the error.
    ///
    /// # Errors
    /// [`GobError::WrongType`] if the value is not an unsigned number.
    pub fn as_uint(&self, what: &'static str) -> Result<u64, GobError> {
        match self {
            GobValue::Uint(v) => Ok(*v),
            _ => Err(GobError::WrongType(what)),
        }
    }

    /// Returns a string; `what` names the value in the error.
    ///
    /// # Errors
    /// [`GobError::WrongType`] if the value is not a string.
    pub fn as_str(&self, what: &'static str) -> Result<&str, GobError> {
        match self {
            GobValue::String(v) => Ok(v),
            _ => Err(GobError::WrongType(what)),
        }
    }

    /// Returns a byte slice; `what` names the value in the error.
    pub(crate) fn as_bytes(&self, what: &'static str) -> Result<&[u8], GobError> {
        match self {
            GobValue::Bytes(v) => Ok(v),
            _ => Err(GobError::WrongType(what)),
        }
    }

    /// Returns a slice; `what` names the value in the error.
    ///
    /// # Errors
    /// [`GobError::WrongType`] if the value is not a slice.
    pub fn as_slice(&self, what: &'static str) -> Result<&[GobValue<'a>], GobError> {
        match self {
            GobValue::Slice(v) => Ok(v),
            _ => Err(GobError::WrongType(what)),
        }
    }

    /// Returns the entries of a map; `what` names the value in the error.
    ///
    /// # Errors
    /// [`GobError::WrongType`] if the value is not a map.
    pub fn as_map(&self, what: &'static str) -> Result<&[(GobValue<'a>, GobValue<'a>)], GobError> {
        match self {
            GobValue::Map(v) => Ok(v),
            _ => Err(GobError::WrongType(what)),
        }
    }

    /// Returns a map of strings; `what` names the value in the error. If keys repeat, the last one
    /// wins.
    pub(crate) fn as_strings(&self, what: &'static str) -> Result<BTreeMap<&str, &str>, GobError> {
        let pairs = self.as_map(what)?.iter();
        pairs
            .map(|(key, value)| Ok((key.as_str(what)?, value.as_str(what)?)))
            .collect()
    }
}
