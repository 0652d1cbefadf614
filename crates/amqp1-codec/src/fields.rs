//! Reads the fields of performatives. This code runs for the transfer and the disposition of every
//! message, so it matches the usual encodings as byte patterns, which is faster than the general
//! decoder.

use menzil_model::wire::Reader;

use crate::format::{
    BINARY8, BINARY32, BOOLEAN, DESCRIBED, FALSE, LIST0, LIST8, NULL, SMALL_UINT, SMALL_ULONG,
    STRING8, STRING32, SYMBOL8, SYMBOL32, TRUE, UBYTE, UINT, UINT0, USHORT,
};
use crate::value::{Items, Malformed, Value, read_described};

/// Reads a described list. Returns the number of its descriptor, its fields and the bytes behind
/// it.
#[inline]
pub fn read_composite(bytes: &[u8]) -> Result<(Option<u16>, Items<'_>, &[u8]), Malformed> {
    match bytes {
        [DESCRIBED, SMALL_ULONG, code, LIST0, rest @ ..] => {
            Ok((Some((*code).into()), Items::default(), rest))
        }
        [
            DESCRIBED,
            SMALL_ULONG,
            code,
            LIST8,
            size @ 1..=0xFF,
            count,
            rest @ ..,
        ] => {
            // The size includes the count byte, which has already been read.
            let (bytes, rest) = rest
                .split_at_checked(usize::from(size - 1))
                .ok_or(Malformed)?;
            let fields = Items {
                count: (*count).into(),
                code: None,
                bytes,
            };
            Ok((Some((*code).into()), fields, rest))
        }
        _ => read_any_composite(bytes),
    }
}

/// Handles the encodings that [`read_composite`] does not match directly.
#[inline(never)]
fn read_any_composite(bytes: &[u8]) -> Result<(Option<u16>, Items<'_>, &[u8]), Malformed> {
    let mut reader = Reader::new(bytes);
    match read_described(&mut reader)? {
        [descriptor, Value::List(fields)] => Ok((descriptor.code(), fields, reader.rest())),
        _ => Err(Malformed),
    }
}

/// Each method takes the next field of a list. A field of another type is malformed, and a null or
/// missing one is `None`.
impl<'a> Items<'a> {
    /// Takes the next field. Unless it is null, `read` returns its value and the bytes after it, or
    /// `None` if it is malformed.
    #[inline]
    fn next_with<T>(
        &mut self,
        read: impl FnOnce(&'a [u8]) -> Option<(T, &'a [u8])>,
    ) -> Result<Option<T>, Malformed> {
        let Some(count) = self.count.checked_sub(1) else {
            return Ok(None);
        };
        let (value, rest) = match self.bytes {
            [NULL, rest @ ..] => (None, rest),
            bytes => {
                let (value, rest) = read(bytes).ok_or(Malformed)?;
                (Some(value), rest)
            }
        };
        self.count = count;
        self.bytes = rest;
        Ok(value)
    }

    /// Reads an unsigned integer of up to 32 bits.
    #[inline]
    pub fn next_number(&mut self) -> Result<Option<u32>, Malformed> {
        self.next_with(|bytes| match *bytes {
            [UINT0, ref rest @ ..] => Some((0, rest)),
            [UBYTE | SMALL_UINT, a, ref rest @ ..] => Some((a.into(), rest)),
            [USHORT, a, b, ref rest @ ..] => Some((u16::from_be_bytes([a, b]).into(), rest)),
            [UINT, a, b, c, d, ref rest @ ..] => Some((u32::from_be_bytes([a, b, c, d]), rest)),
            _ => None,
        })
    }

    /// Reads a boolean.
    #[inline]
    pub fn next_flag(&mut self) -> Result<Option<bool>, Malformed> {
        self.next_with(|bytes| match bytes {
            [code @ (TRUE | FALSE), rest @ ..] => Some((*code == TRUE, rest)),
            [BOOLEAN, flag, rest @ ..] => Some((*flag != 0, rest)),
            _ => None,
        })
    }

    /// Reads a string, symbol or binary.
    #[inline]
    pub fn next_bytes(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        self.next_with(|bytes| {
            let (content, rest) = match *bytes {
                [BINARY8 | STRING8 | SYMBOL8, size, ref rest @ ..] => {
                    rest.split_at_checked(size.into())?
                }
                [BINARY32 | STRING32 | SYMBOL32, a, b, c, d, ref rest @ ..] => {
                    rest.split_at_checked(u32::from_be_bytes([a, b, c, d]) as usize)?
                }
                _ => return None,
            };
            Some((content, rest))
        })
    }

    /// Reads a described list: the number of its descriptor, and its fields. The outer `None` is a
    /// null or missing field, and the inner one is an unknown descriptor.
    #[inline]
    pub fn next_composite(&mut self) -> Result<Option<(Option<u16>, Self)>, Malformed> {
        self.next_with(|bytes| {
            let (code, fields, rest) = read_composite(bytes).ok()?;
            Some(((code, fields), rest))
        })
    }
}
