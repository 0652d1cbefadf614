//! Decoding of the type system (AMQP 1.0 §1.6). Lists, maps and arrays are decoded lazily, so
//! reading a value neither recurses nor allocates.

use menzil_model::wire::{Reader, Truncated};

use crate::format;

/// The longest array whose elements take no bytes, such as nulls. Without a limit, a few bytes
/// could claim billions of elements.
const EMPTY_ELEMENTS_MAX: u32 = 16;

/// How deep lists, maps and arrays may nest in frames, annotations and properties.
pub const DEPTH_MAX: usize = 32;

/// The bytes are not valid AMQP 1.0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

impl From<Truncated> for Malformed {
    fn from(_: Truncated) -> Self {
        Self
    }
}

/// One value, without its descriptors.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "the standard's primitive types")]
pub enum Value<'a> {
    #[default]
    Null,
    Bool(bool),
    U8(u8),
    U16(u16),
    U32(u32),
    U64(u64),
    I8(i8),
    I16(i16),
    I32(i32),
    I64(i64),
    F32(f32),
    F64(f64),
    /// Milliseconds since 1970.
    Timestamp(i64),
    Uuid(u128),
    Binary(&'a [u8]),
    String(&'a [u8]),
    Symbol(&'a [u8]),
    List(Items<'a>),
    /// Keys and values alternate.
    Map(Items<'a>),
    Array(Items<'a>),
    /// A character or a decimal, with its format code. Its bytes are not interpreted, so
    /// [`Value::encoded`] also uses this variant for a value that is already encoded.
    Other(u8, &'a [u8]),
}

/// The elements of a list, map or array. Iteration stops silently at a malformed element; use
/// [`Items::check`] to detect one.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Items<'a> {
    pub(crate) count: u32,
    /// The format code that the elements of an array share.
    pub(crate) code: Option<u8>,
    pub(crate) bytes: &'a [u8],
}

#[expect(clippy::copy_iterator, reason = "a value holds one and is `Copy`")]
impl<'a> Iterator for Items<'a> {
    type Item = Value<'a>;

    #[inline]
    fn next(&mut self) -> Option<Value<'a>> {
        self.count = self.count.checked_sub(1)?;
        let mut reader = Reader::new(self.bytes);
        let value = match self.code {
            Some(code) => read_data(code, &mut reader),
            None => read_value(&mut reader),
        };
        self.bytes = reader.rest();
        if value.is_err() {
            self.count = 0;
        }
        value.ok()
    }
}

impl<'a> Items<'a> {
    /// Whether no element is left.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The next field of a list, or null after the last.
    #[inline]
    pub fn field(&mut self) -> Result<Value<'a>, Malformed> {
        if self.count == 0 {
            return Ok(Value::Null);
        }
        self.next().ok_or(Malformed)
    }

    /// Like [`Items::field`], but returns the encoded field with its descriptors.
    #[inline]
    pub fn encoded_field(&mut self) -> Result<&'a [u8], Malformed> {
        let before = self.bytes;
        let is_plain_null =
            self.field()? == Value::Null && before.first() != Some(&format::DESCRIBED);
        // A missing field also reads as null, but it has no bytes that could be returned.
        if is_plain_null {
            return Ok(&[format::NULL]);
        }
        before
            .get(..before.len() - self.bytes.len())
            .ok_or(Malformed)
    }

    /// As [`Items::pairs`], with each value as it is encoded.
    pub fn encoded_pairs(mut self) -> impl Iterator<Item = (Value<'a>, &'a [u8])> {
        std::iter::from_fn(move || {
            let key = self.next()?;
            let value = self.encoded_field().ok()?;
            Some((key, value))
        })
    }

    /// Checks that all elements are well formed, to a depth of [`DEPTH_MAX`].
    #[inline]
    pub fn check(self) -> Result<(), Malformed> {
        if self.bytes.is_empty() && self.is_empty() {
            return Ok(());
        }
        self.check_to_depth(DEPTH_MAX)
    }

    fn check_to_depth(mut self, levels_left: usize) -> Result<(), Malformed> {
        let levels_left = levels_left.checked_sub(1).ok_or(Malformed)?;
        while !self.is_empty() {
            if let Value::List(items) | Value::Map(items) | Value::Array(items) = self.field()? {
                items.check_to_depth(levels_left)?;
            }
        }
        if self.bytes.is_empty() {
            Ok(())
        } else {
            Err(Malformed)
        }
    }

    /// The keys and values of a map.
    pub fn pairs(mut self) -> impl Iterator<Item = (Value<'a>, Value<'a>)> {
        std::iter::from_fn(move || {
            let key = self.next()?;
            let value = self.next()?;
            Some((key, value))
        })
    }

    /// Looks up a string or symbol key in a map. Returns null if the key is absent.
    pub fn get(self, key: &[u8]) -> Value<'a> {
        let found = self.pairs().find(|(item, _)| item.text() == Some(key));
        found.map_or(Value::Null, |(_, value)| value)
    }

    /// The first fields of a list. Missing ones are null.
    pub fn fields<const N: usize>(mut self) -> [Value<'a>; N] {
        std::array::from_fn(|_| self.next().unwrap_or_default())
    }
}

impl<'a> Value<'a> {
    /// Wraps bytes that are already encoded, so that they are written unchanged. Empty bytes give
    /// null.
    pub fn encoded(bytes: &'a [u8]) -> Self {
        bytes
            .split_first()
            .map_or(Self::Null, |(code, rest)| Self::Other(*code, rest))
    }

    /// A symbol.
    pub const fn symbol(text: &'a str) -> Self {
        Self::Symbol(text.as_bytes())
    }

    /// A string.
    pub const fn string(text: &'a str) -> Self {
        Self::String(text.as_bytes())
    }

    /// Returns the value of an integer of any width, or of a timestamp.
    pub fn integer(self) -> Option<i128> {
        Some(match self {
            Self::U8(number) => number.into(),
            Self::U16(number) => number.into(),
            Self::U32(number) => number.into(),
            Self::U64(number) => number.into(),
            Self::I8(number) => number.into(),
            Self::I16(number) => number.into(),
            Self::I32(number) => number.into(),
            Self::I64(number) | Self::Timestamp(number) => number.into(),
            _ => return None,
        })
    }

    /// The bytes of a string or symbol.
    pub fn text(self) -> Option<&'a [u8]> {
        if let Self::String(text) | Self::Symbol(text) = self {
            Some(text)
        } else {
            None
        }
    }

    /// Whether the value is `symbol`, or an array or list that contains it.
    pub fn has_symbol(self, symbol: &str) -> bool {
        match self {
            Self::Array(mut items) | Self::List(mut items) => {
                items.any(|item| item == Value::symbol(symbol))
            }
            item => item == Value::symbol(symbol),
        }
    }
}

/// Reads a value and skips its descriptors.
#[inline]
pub fn read_value<'a>(reader: &mut Reader<'a>) -> Result<Value<'a>, Malformed> {
    let code = read_constructor(reader)?;
    read_data(code, reader)
}

/// Reads a described value, and returns its descriptor first.
#[inline]
pub fn read_described<'a>(reader: &mut Reader<'a>) -> Result<[Value<'a>; 2], Malformed> {
    if reader.u8()? != format::DESCRIBED {
        return Err(Malformed);
    }
    Ok([read_descriptor(reader)?, read_value(reader)?])
}

#[inline]
fn read_descriptor<'a>(reader: &mut Reader<'a>) -> Result<Value<'a>, Malformed> {
    match reader.u8()? {
        code @ (format::ULONG0
        | format::SMALL_ULONG
        | format::ULONG
        | format::SYMBOL8
        | format::SYMBOL32) => read_data(code, reader),
        _ => Err(Malformed),
    }
}

/// Skips the descriptors of a value, and returns its format code.
#[inline]
pub(crate) fn read_constructor(reader: &mut Reader<'_>) -> Result<u8, Malformed> {
    loop {
        match reader.u8()? {
            format::DESCRIBED => read_descriptor(reader)?,
            code => return Ok(code),
        };
    }
}

#[inline]
fn read_data<'a>(code: u8, reader: &mut Reader<'a>) -> Result<Value<'a>, Malformed> {
    Ok(match code {
        format::NULL => Value::Null,
        format::TRUE | format::FALSE => Value::Bool(code == format::TRUE),
        format::BOOLEAN => Value::Bool(reader.u8()? != 0),
        format::UBYTE => Value::U8(reader.u8()?),
        format::USHORT => Value::U16(reader.u16()?),
        format::UINT0 => Value::U32(0),
        format::SMALL_UINT => Value::U32(reader.u8()?.into()),
        format::UINT => Value::U32(reader.u32()?),
        format::ULONG0 => Value::U64(0),
        format::SMALL_ULONG => Value::U64(reader.u8()?.into()),
        format::ULONG => Value::U64(reader.u64()?),
        format::BYTE => Value::I8(reader.i8()?),
        format::SHORT => Value::I16(reader.i16()?),
        format::SMALL_INT => Value::I32(reader.i8()?.into()),
        format::INT => Value::I32(reader.i32()?),
        format::SMALL_LONG => Value::I64(reader.i8()?.into()),
        format::LONG => Value::I64(reader.i64()?),
        format::FLOAT => Value::F32(reader.f32()?),
        format::DOUBLE => Value::F64(reader.f64()?),
        format::TIMESTAMP => Value::Timestamp(reader.i64()?),
        format::UUID => Value::Uuid(u128::from(reader.u64()?) << 64 | u128::from(reader.u64()?)),
        format::CHAR | format::DECIMAL32 => Value::Other(code, reader.bytes(4)?),
        format::DECIMAL64 => Value::Other(code, reader.bytes(8)?),
        format::DECIMAL128 => Value::Other(code, reader.bytes(16)?),
        format::BINARY8 | format::BINARY32 => Value::Binary(read_sized(code, reader)?),
        format::STRING8 | format::STRING32 => Value::String(read_sized(code, reader)?),
        format::SYMBOL8 | format::SYMBOL32 => Value::Symbol(read_sized(code, reader)?),
        format::LIST0 => Value::List(Items::default()),
        format::LIST8 | format::LIST32 => Value::List(read_items(code, reader)?),
        format::MAP8 | format::MAP32 => Value::Map(read_items(code, reader)?),
        format::ARRAY8 | format::ARRAY32 => Value::Array(read_items(code, reader)?),
        _ => return Err(Malformed),
    })
}

/// This bit of a format code selects four octets for its size and count, instead of one.
pub(crate) const WIDE_FORMAT_BIT: u8 = 0x10;

fn read_sized<'a>(code: u8, reader: &mut Reader<'a>) -> Result<&'a [u8], Truncated> {
    // These readers take a one-byte or four-byte length, followed by that many bytes.
    if code & WIDE_FORMAT_BIT == 0 {
        reader.short_string()
    } else {
        reader.long_string()
    }
}

fn read_items<'a>(code: u8, reader: &mut Reader<'a>) -> Result<Items<'a>, Malformed> {
    let mut content = Reader::new(read_sized(code, reader)?);
    let count = if code & WIDE_FORMAT_BIT == 0 {
        content.u8()?.into()
    } else {
        content.u32()?
    };
    let has_key_without_value = matches!(code, format::MAP8 | format::MAP32) && count % 2 == 1;
    if has_key_without_value {
        return Err(Malformed);
    }

    let element_code = match code {
        format::ARRAY8 | format::ARRAY32 => Some(read_constructor(&mut content)?),
        _ => None,
    };
    let bytes = content.rest();
    if element_code.is_some_and(format::has_no_data) && count > EMPTY_ELEMENTS_MAX {
        return Err(Malformed);
    }

    Ok(Items {
        count,
        code: element_code,
        bytes,
    })
}
