//! Encoder for Go's gob format (wire.md 3.2, 3.3).
//!
//! An `Encoder` writes one stream. It describes each type once, before its first value, and numbers
//! the types from 65 upward. `StructEncoder` and the `put_*` functions write the values.

use super::GobType;

const FIRST_ID: i64 = 65;

/// Encodes a stream that contains only one map of strings.
#[must_use]
pub(crate) fn encode_strings<K: AsRef<str>, V: AsRef<str>>(pairs: &[(K, V)]) -> Vec<u8> {
    encode(&GobType::Map(&GobType::String, &GobType::String), |out| {
        put_uint(out, pairs.len() as u64);
        for (key, value) in pairs {
            put_bytes(out, key.as_ref().as_bytes());
            put_bytes(out, value.as_ref().as_bytes());
        }
    })
}

/// Returns a stream with one value of type `ty`, which `write` writes.
pub fn encode(ty: &GobType, write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder.encode_with(ty, write);
    encoder.finish()
}

/// Encoder for the values of one stream.
#[derive(Debug, Default)]
pub struct Encoder {
    out: Vec<u8>,
    /// Described types in the order of their ids.
    types: Vec<GobType>,
}

impl Encoder {
    /// Creates an empty stream.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a value that `write` encodes, which avoids a tree of values for large tables.
    pub fn encode_with(&mut self, ty: &GobType, write: impl FnOnce(&mut Vec<u8>)) {
        let id = self.id_of(ty);

        let mut message = Vec::new();
        put_int(&mut message, id);
        if !matches!(ty, GobType::Struct(..)) {
            message.push(0);
        }
        write(&mut message);

        put_bytes(&mut self.out, &message);
    }

    /// Returns the bytes of the stream.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        self.out
    }

    fn id_of(&mut self, ty: &GobType) -> i64 {
        match ty {
            GobType::Bool => return 1,
            GobType::Int => return 2,
            GobType::Uint => return 3,
            GobType::Bytes => return 5,
            GobType::String => return 6,
            GobType::Slice(_) | GobType::Map(..) | GobType::Struct(..) => {}
        }

        if let Some(position) = self.types.iter().position(|known| known == ty) {
            return FIRST_ID + position as i64;
        }

        let (kind, parts) = match ty {
            GobType::Slice(element) => (2, vec![("", self.id_of(element))]),
            GobType::Map(key, element) => {
                (4, vec![("", self.id_of(key)), ("", self.id_of(element))])
            }
            GobType::Struct(_, fields) => (
                3,
                fields
                    .iter()
                    .map(|(name, ty)| (*name, self.id_of(ty)))
                    .collect(),
            ),
            _ => return 0,
        };

        let id = FIRST_ID + self.types.len() as i64;
        self.types.push(*ty);
        put_bytes(&mut self.out, &descriptor(ty, id, kind, parts));
        id
    }
}

/// Encoder for the fields of a struct, which must follow the order of its [`GobType`]; zero fields
/// are left out.
pub struct StructEncoder<'o> {
    out: &'o mut Vec<u8>,
    delta: u64,
}

impl<'o> StructEncoder<'o> {
    /// Starts a struct at the end of `out`.
    pub fn new(out: &'o mut Vec<u8>) -> Self {
        Self { out, delta: 0 }
    }

    /// Writes the next field, an unsigned number.
    pub fn uint(self, number: u64) -> Self {
        self.field(number != 0, |out| put_uint(out, number))
    }

    /// Writes the next field, a signed number.
    pub fn int(self, number: i64) -> Self {
        self.uint(zigzag(number))
    }

    /// Writes the next field, a boolean.
    pub fn bool(self, value: bool) -> Self {
        self.uint(value.into())
    }

    /// Appends a byte slice or a string.
    pub fn bytes(self, bytes: &[u8]) -> Self {
        self.field(!bytes.is_empty(), |out| put_bytes(out, bytes))
    }

    /// Writes a slice, unless it is empty. `write` writes one element.
    #[must_use]
    pub fn slice<I: ExactSizeIterator>(
        self,
        items: I,
        write: impl FnMut(&mut Vec<u8>, I::Item),
    ) -> Self {
        self.map((items.len() > 0).then_some(items), write)
    }

    /// Writes a map, which may be empty, or leaves it out. `write` writes one key with its element.
    #[must_use]
    pub fn map<I: ExactSizeIterator>(
        self,
        items: Option<I>,
        mut write: impl FnMut(&mut Vec<u8>, I::Item),
    ) -> Self {
        self.field(items.is_some(), |out| {
            put_uint(out, items.as_ref().map_or(0, I::len) as u64);
            for item in items.into_iter().flatten() {
                write(out, item);
            }
        })
    }

    /// Writes a struct, or leaves it out. `write` writes its fields.
    #[must_use]
    pub fn child<T>(
        self,
        value: Option<T>,
        write: impl FnOnce(StructEncoder<'_>, T) -> StructEncoder<'_>,
    ) -> Self {
        self.field(value.is_some(), |out| {
            value.map_or((), |value| write(StructEncoder::new(out), value).end())
        })
    }

    fn field(mut self, is_present: bool, write: impl FnOnce(&mut Vec<u8>)) -> Self {
        self.delta += 1;
        if is_present {
            put_uint(self.out, std::mem::take(&mut self.delta));
            write(self.out);
        }
        self
    }

    /// Ends the struct.
    pub fn end(self) {
        self.out.push(0);
    }
}

/// Encodes a type descriptor. `kind` is the field number in gob's `wireType` struct. `parts` are
/// the names and type IDs of the type's fields or elements.
fn descriptor(ty: &GobType, id: i64, kind: u8, parts: Vec<(&str, i64)>) -> Vec<u8> {
    let mut out = Vec::new();
    put_int(&mut out, -id);

    // A descriptor is a struct with one field for each kind of type, which begins with the name and
    // the ID.
    out.push(kind);
    let name = if let GobType::Struct(name, _) = ty {
        name
    } else {
        ""
    };

    let fields = StructEncoder::new(&mut out).field(true, |out| put_name_and_id(out, name, id));
    match ty {
        GobType::Struct(..) => fields.slice(parts.into_iter(), |out, (name, id)| {
            put_name_and_id(out, name, id)
        }),
        _ => parts.iter().fold(fields, |fields, (_, id)| fields.int(*id)),
    }
    .end();

    out.push(0);
    out
}

/// Appends the struct that describes a type or one of its fields.
fn put_name_and_id(out: &mut Vec<u8>, name: &str, id: i64) {
    StructEncoder::new(out).bytes(name.as_bytes()).int(id).end();
}

/// Appends an unsigned number.
pub fn put_uint(out: &mut Vec<u8>, number: u64) {
    if let Some(small) = u8::try_from(number).ok().filter(|b| *b < 0x80) {
        out.push(small);
        return;
    }

    let bytes = number.to_be_bytes();
    let significant = &bytes[number.leading_zeros() as usize / 8..];
    out.push((significant.len() as u8).wrapping_neg());
    out.extend_from_slice(significant);
}

pub(crate) fn put_int(out: &mut Vec<u8>, number: i64) {
    put_uint(out, zigzag(number));
}

/// Moves the sign into the lowest bit.
fn zigzag(number: i64) -> u64 {
    let doubled = number.cast_unsigned() << 1;
    if number < 0 { !doubled } else { doubled }
}

/// Appends the length of `bytes`, and then the bytes.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_uint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}
