//! Decoder for gob streams from untrusted peers: time and memory are limited by the input size and
//! by fixed limits.
//!
//! A stream is a sequence of type descriptors and values. `Decoder` remembers the descriptors, and
//! uses them to turn each value into a `GobValue` tree.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::{GobError, GobValue};
use crate::sanitize::printable;

/// Maximum nesting depth of a value (the deepest valid one, Paxos claims, has 6).
pub const MAX_DEPTH: usize = 16;
/// Maximum number of values at all levels of one top-level value, which limits its memory.
pub const MAX_VALUES: usize = 1 << 20;
/// Maximum number of type descriptors in a stream, and of fields in a struct. For comparison, IP
/// allocation messages have 10 descriptors and 5 fields.
const MAX_TYPES: usize = 128;
/// First id of user-defined types (wire.md 3.3); lower ones are predefined by Go.
const FIRST_USER_ID: i64 = 64;

const BOOL: i64 = 1;
const INT: i64 = 2;
const UINT: i64 = 3;
const BYTES: i64 = 5;
const STRING: i64 = 6;

/// Type descriptor with the ids of its parts.
#[derive(Debug)]
enum TypeDescriptor<'a> {
    Slice(i64),
    Map(i64, i64),
    Struct(Vec<(&'a str, i64)>),
}

/// Decoder for the values of one stream.
#[derive(Debug)]
pub struct Decoder<'a> {
    input: GobInput<'a>,
    types: BTreeMap<i64, TypeDescriptor<'a>>,
}

impl<'a> Decoder<'a> {
    /// Creates a decoder. Bytes after the last requested value are never read.
    #[must_use]
    pub fn new(input: &'a [u8]) -> Self {
        Self {
            input: GobInput(input),
            types: BTreeMap::new(),
        }
    }

    /// Returns the bytes that have not been read.
    #[must_use]
    pub fn rest(&self) -> &'a [u8] {
        self.input.0
    }

    /// Returns the next value, or `None` at the end of the input. After an error the decoder must
    /// not be used.
    ///
    /// # Errors
    /// Fails if the input is truncated or malformed, or exceeds the decoder's limits.
    pub fn next_value(&mut self) -> Result<Option<GobValue<'a>>, GobError> {
        while !self.input.0.is_empty() {
            let mut message = GobInput(self.input.length_prefixed()?);
            let id = message.int()?;
            if id < 0 {
                self.define(id.checked_neg().ok_or(GobError::Number)?, message)?;
                continue;
            }

            let is_struct = matches!(self.types.get(&id), Some(TypeDescriptor::Struct(_)));
            if !is_struct && message.uint()? != 0 {
                return Err(GobError::Number);
            }

            let mut body = ValueMessage {
                types: &self.types,
                input: message,
                budget: MAX_VALUES,
            };
            let value = body.value(id, 0)?;
            body.input.end()?;
            return Ok(Some(value));
        }

        Ok(None)
    }

    /// Returns the next value; the end of the input causes [`GobError::Missing`] with `what`.
    ///
    /// # Errors
    /// Fails at the end of the input, and like [`Self::next_value`].
    pub fn require(&mut self, what: &'static str) -> Result<GobValue<'a>, GobError> {
        self.next_value()?.ok_or(GobError::Missing(what))
    }

    fn define(&mut self, id: i64, mut message: GobInput<'a>) -> Result<(), GobError> {
        let wire = descriptor(&mut message)?;
        message.end()?;

        if id < FIRST_USER_ID {
            return Err(GobError::Descriptor);
        }
        if self.types.len() == MAX_TYPES {
            return Err(GobError::TooMany);
        }

        match self.types.insert(id, wire) {
            None => Ok(()),
            Some(_) => Err(GobError::DuplicateType),
        }
    }
}

/// Decodes a `wireType` (wire.md 3.3): a struct with exactly one field set.
fn descriptor<'a>(input: &mut GobInput<'a>) -> Result<TypeDescriptor<'a>, GobError> {
    let mut wire = None;
    input.fields(|kind, input| {
        let mut fields = Vec::new();
        let mut ids = [0; 2];
        input.fields(|number, input| {
            match (kind, number) {
                (2..=4, 1) => skip_common_type(input)?,
                (2 | 4, 2) => ids[0] = input.int()?,
                (4, 3) => ids[1] = input.int()?,
                (3, 2) => fields = struct_fields(input)?,
                _ => return Err(GobError::Descriptor),
            }
            Ok(())
        })?;

        let found = match kind {
            2 => TypeDescriptor::Slice(ids[0]),
            3 => TypeDescriptor::Struct(fields),
            4 => TypeDescriptor::Map(ids[0], ids[1]),
            _ => return Err(GobError::Descriptor),
        };
        match wire.replace(found) {
            None => Ok(()),
            Some(_) => Err(GobError::Descriptor),
        }
    })?;

    wire.ok_or(GobError::Descriptor)
}

/// Skips the name and the id of a type: the id is known already, and names have no meaning.
fn skip_common_type(input: &mut GobInput<'_>) -> Result<(), GobError> {
    input.fields(|part, input| match part {
        1 => input.length_prefixed().map(drop),
        2 => input.int().map(drop),
        _ => Err(GobError::Descriptor),
    })
}

fn struct_fields<'a>(input: &mut GobInput<'a>) -> Result<Vec<(&'a str, i64)>, GobError> {
    let count = input.count()?;
    if count > MAX_TYPES {
        return Err(GobError::TooMany);
    }

    let mut fields = vec![("", 0); count];
    for (name, id) in &mut fields {
        input.fields(|number, input| {
            match number {
                1 => {
                    *name = str::from_utf8(input.length_prefixed()?)
                        .map_err(|_| GobError::Descriptor)?
                }
                2 => *id = input.int()?,
                _ => return Err(GobError::Descriptor),
            }
            Ok(())
        })?;
    }

    Ok(fields)
}

/// Message that contains one value.
struct ValueMessage<'a, 't> {
    types: &'t BTreeMap<i64, TypeDescriptor<'a>>,
    input: GobInput<'a>,
    /// Number of values that the message may still contain.
    budget: usize,
}

impl<'a> ValueMessage<'a, '_> {
    fn value(&mut self, id: i64, depth: usize) -> Result<GobValue<'a>, GobError> {
        self.budget = self.budget.checked_sub(1).ok_or(GobError::TooMany)?;
        match id {
            BOOL => return Ok(GobValue::Bool(self.input.uint()? != 0)),
            INT => return Ok(GobValue::Int(self.input.int()?)),
            UINT => return Ok(GobValue::Uint(self.input.uint()?)),
            BYTES => {
                return Ok(GobValue::Bytes(Cow::Borrowed(
                    self.input.length_prefixed()?,
                )));
            }
            STRING => return Ok(GobValue::String(printable(self.input.length_prefixed()?))),
            _ => {}
        }

        if depth == MAX_DEPTH {
            return Err(GobError::TooDeep);
        }

        let types = self.types;
        let depth = depth + 1;
        match types.get(&id).ok_or(GobError::UnknownType(id))? {
            TypeDescriptor::Slice(element) => {
                let items = (0..self.input.count()?).map(|_| self.value(*element, depth));
                items.collect::<Result<_, _>>().map(GobValue::Slice)
            }
            TypeDescriptor::Map(key, element) => {
                let count = self.input.count()?;
                let pairs = (0..count)
                    .map(|_| Ok((self.value(*key, depth)?, self.value(*element, depth)?)));
                pairs.collect::<Result<_, _>>().map(GobValue::Map)
            }
            TypeDescriptor::Struct(fields) => self.fields(fields, depth).map(GobValue::Struct),
        }
    }

    fn fields(
        &mut self,
        fields: &[(&'a str, i64)],
        depth: usize,
    ) -> Result<Vec<(&'a str, GobValue<'a>)>, GobError> {
        // The capacity is limited, because a type with many fields may have values that contain
        // none of them.
        let mut found = Vec::with_capacity(fields.len().min(8));
        let mut number = 0_u64;
        while self.input.next_field(&mut number)? {
            let field = usize::try_from(number - 1)
                .ok()
                .and_then(|at| fields.get(at));
            let (name, id) = *field.ok_or(GobError::Field)?;
            found.push((name, self.value(id, depth)?));
        }

        if found.len() * 2 < found.capacity() {
            found.shrink_to_fit();
        }
        Ok(found)
    }
}

/// Unread input.
#[derive(Debug, Clone, Copy)]
struct GobInput<'a>(&'a [u8]);

impl<'a> GobInput<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], GobError> {
        let (head, tail) = self.0.split_at_checked(count).ok_or(GobError::Truncated)?;
        self.0 = tail;
        Ok(head)
    }

    fn uint(&mut self) -> Result<u64, GobError> {
        let (&first, tail) = self.0.split_first().ok_or(GobError::Truncated)?;
        self.0 = tail;
        if first < 0x80 {
            return Ok(u64::from(first));
        }

        let length = usize::from(first.wrapping_neg());
        if length > 8 {
            return Err(GobError::Number);
        }

        let bytes = self.take(length)?.iter();
        Ok(bytes.fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn int(&mut self) -> Result<i64, GobError> {
        let raw = self.uint()?;
        let magnitude = (raw >> 1).cast_signed();
        Ok(if raw & 1 == 0 { magnitude } else { !magnitude })
    }

    /// Reads an element count. Each element takes at least one byte, so a count above the remaining
    /// bytes is an error.
    fn count(&mut self) -> Result<usize, GobError> {
        let count = usize::try_from(self.uint()?).ok();
        count
            .filter(|c| *c <= self.0.len())
            .ok_or(GobError::Truncated)
    }

    fn length_prefixed(&mut self) -> Result<&'a [u8], GobError> {
        let count = self.count()?;
        self.take(count)
    }

    /// Calls `read` for every field of a struct, with the number of the field.
    fn fields(
        &mut self,
        mut read: impl FnMut(u64, &mut Self) -> Result<(), GobError>,
    ) -> Result<(), GobError> {
        let mut number = 0_u64;
        while self.next_field(&mut number)? {
            read(number, self)?;
        }
        Ok(())
    }

    /// Advances `number` to that of the next field of a struct. Returns false at the end of the
    /// struct.
    fn next_field(&mut self, number: &mut u64) -> Result<bool, GobError> {
        let delta = self.uint()?;
        *number = number.checked_add(delta).ok_or(GobError::Field)?;
        Ok(delta != 0)
    }

    fn end(&self) -> Result<(), GobError> {
        self.0.is_empty().then_some(()).ok_or(GobError::Trailing)
    }
}
