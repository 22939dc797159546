//! Reader for flat structs that does not build a tree of values, for large tables.
//!
//! Errors are the same as with a [`Value`](super::Value): malformed data causes an error at once, a field of
//! the wrong kind only when it is accessed.

use std::collections::BTreeMap;

use super::decode::{BOOL, BYTES, Body, Decoder, STRING, UINT, Wire};
use super::{GobError, Type};

/// Field of a received struct.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Field<'a> {
    Missing,
    OtherKind,
    Uint(u64),
    Bytes(&'a [u8]),
}

/// A missing field has the zero value of its kind; a field of another kind causes [`GobError::WrongType`]
/// with `what`.
impl<'a> Field<'a> {
    pub(crate) fn uint(self, what: &'static str) -> Result<u64, GobError> {
        match self {
            Field::Missing => Ok(0),
            Field::Uint(number) => Ok(number),
            _ => Err(GobError::WrongType(what)),
        }
    }

    pub(crate) fn bool(self, what: &'static str) -> Result<bool, GobError> {
        Ok(self.uint(what)? != 0)
    }

    /// Returns a byte slice or a string, which may be invalid UTF-8.
    pub(crate) fn bytes(self, what: &'static str) -> Result<&'a [u8], GobError> {
        match self {
            Field::Missing => Ok(&[]),
            Field::Bytes(bytes) => Ok(bytes),
            _ => Err(GobError::WrongType(what)),
        }
    }
}

/// Reading instruction for a field of the sender's descriptor.
#[derive(Debug)]
struct Step {
    id: i64,
    /// Index among the requested fields.
    slot: Option<usize>,
    /// True if the field has the requested kind.
    fits: bool,
}

/// Reader for structs of which `N` fields are requested.
#[derive(Debug)]
pub(crate) struct RecordReader<const N: usize> {
    wanted: [(&'static str, Type); N],
    /// Reading instructions by type id; ids are never described twice.
    plans: BTreeMap<i64, Vec<Step>>,
}

impl<const N: usize> RecordReader<N> {
    /// Creates a reader for the named fields, which must be scalars.
    pub(crate) fn new(wanted: [(&'static str, Type); N]) -> Self {
        Self {
            wanted,
            plans: BTreeMap::new(),
        }
    }

    /// Returns the next value, or `None` at the end of the input. If the value is not a struct, all fields
    /// are of the wrong kind.
    pub(crate) fn next<'a>(&mut self, decoder: &mut Decoder<'a>) -> Result<Option<[Field<'a>; N]>, GobError> {
        let Some((id, mut body)) = decoder.next_body()? else {
            return Ok(None);
        };
        let plan = self.plan(&body, id);
        let record = record(&mut body, plan, id, 0)?;
        body.input.end()?;
        Ok(Some(record))
    }

    /// Calls `each` for every element of the next value and returns whether the value is a slice; `None` at
    /// the end of the input. `each` may have been called before an error is returned.
    pub(crate) fn next_slice<'a>(
        &mut self,
        decoder: &mut Decoder<'a>,
        mut each: impl FnMut([Field<'a>; N]),
    ) -> Result<Option<bool>, GobError> {
        let Some((id, mut body)) = decoder.next_body()? else {
            return Ok(None);
        };
        let element = match body.types.get(&id) {
            Some(Wire::Slice(element)) => Some(*element),
            _ => None,
        };
        if let Some(element) = element {
            body.count_value()?;
            let plan = self.plan(&body, element);
            for _ in 0..body.input.count()? {
                each(record(&mut body, plan, element, 1)?);
            }
        } else {
            body.value(id, 0)?;
        }
        body.input.end()?;
        Ok(Some(element.is_some()))
    }

    /// Returns the cached reading instructions for the type `id`; `None` if the type is not a struct.
    fn plan(&mut self, body: &Body<'_, '_>, id: i64) -> Option<&[Step]> {
        let Some(Wire::Struct(received)) = body.types.get(&id) else {
            return None;
        };
        let wanted = &self.wanted;
        Some(self.plans.entry(id).or_insert_with(|| plan(wanted, received)))
    }
}

fn record<'a, const N: usize>(
    body: &mut Body<'a, '_>,
    plan: Option<&[Step]>,
    id: i64,
    depth: usize,
) -> Result<[Field<'a>; N], GobError> {
    let Some(plan) = plan else {
        body.value(id, depth)?;
        return Ok([Field::OtherKind; N]);
    };
    body.count_value()?;
    let mut record = [Field::Missing; N];
    let mut number = 0_usize;
    while let delta @ 1.. = body.input.uint()? {
        number = usize::try_from(delta)
            .ok()
            .and_then(|d| number.checked_add(d))
            .ok_or(GobError::Field)?;
        let step = plan.get(number - 1).ok_or(GobError::Field)?;
        let field = read(body, step, depth + 1)?;
        // If two fields have the same name, the first one counts.
        if let Some(slot @ Field::Missing) = step.slot.and_then(|slot| record.get_mut(slot)) {
            *slot = field;
        }
    }
    Ok(record)
}

fn read<'a>(body: &mut Body<'a, '_>, step: &Step, depth: usize) -> Result<Field<'a>, GobError> {
    if !step.fits {
        return body.value(step.id, depth).map(|_| Field::OtherKind);
    }
    body.count_value()?;
    match step.id {
        BYTES | STRING => Ok(Field::Bytes(body.input.length_prefixed()?)),
        _ => Ok(Field::Uint(body.input.uint()?)),
    }
}

fn plan(wanted: &[(&'static str, Type)], received: &[(&str, i64)]) -> Vec<Step> {
    let step = |(name, id): &(&str, i64)| {
        let slot = wanted.iter().position(|(known, _)| known == name);
        let kind = slot.and_then(|slot| wanted.get(slot)).map(|(_, ty)| ty);
        let fits = match kind {
            Some(Type::Bool) => *id == BOOL,
            Some(Type::Uint) => *id == UINT,
            Some(Type::Bytes) => *id == BYTES,
            Some(Type::String) => *id == STRING,
            _ => false,
        };
        Step { id: *id, slot, fits }
    };
    received.iter().map(step).collect()
}
