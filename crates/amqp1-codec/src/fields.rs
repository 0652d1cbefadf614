//! Reads the fields of performatives. The usual encodings are matched directly, because every
//! message has a transfer and often a disposition.

use menzil_model::wire::Reader;

use crate::value::{Items, Malformed, Value, read_described};

/// Reads a described list. Returns the number of its descriptor, its fields and the bytes behind it.
#[inline]
pub fn read_composite(bytes: &[u8]) -> Result<(Option<u16>, Items<'_>, &[u8]), Malformed> {
    match bytes {
        [0, 0x53, code, 0x45, rest @ ..] => Ok((Some((*code).into()), Items::default(), rest)),
        [0, 0x53, code, 0xC0, size @ 1..=0xFF, count, rest @ ..] => {
            let (bytes, rest) = rest
                .split_at_checked(usize::from(size - 1))
                .ok_or(Malformed)?;
            Ok((
                Some((*code).into()),
                Items {
                    count: (*count).into(),
                    code: None,
                    bytes,
                },
                rest,
            ))
        }
        _ => read_any_composite(bytes),
    }
}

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
    #[inline]
    fn next_with<T>(
        &mut self,
        read: impl FnOnce(&'a [u8]) -> Option<(Option<T>, &'a [u8])>,
    ) -> Result<Option<T>, Malformed> {
        let Some(count) = self.count.checked_sub(1) else {
            return Ok(None);
        };
        let (value, rest) = match self.bytes {
            [0x40, rest @ ..] => (None, rest),
            bytes => read(bytes).ok_or(Malformed)?,
        };
        self.count = count;
        self.bytes = rest;
        Ok(value)
    }

    /// An unsigned integer of up to 32 bits.
    #[inline]
    pub fn next_number(&mut self) -> Result<Option<u32>, Malformed> {
        self.next_with(|bytes| match *bytes {
            [0x43, ref rest @ ..] => Some((Some(0), rest)),
            [0x50 | 0x52, a, ref rest @ ..] => Some((Some(a.into()), rest)),
            [0x60, a, b, ref rest @ ..] => Some((Some(u16::from_be_bytes([a, b]).into()), rest)),
            [0x70, a, b, c, d, ref rest @ ..] => {
                Some((Some(u32::from_be_bytes([a, b, c, d])), rest))
            }
            _ => None,
        })
    }

    /// A boolean.
    #[inline]
    pub fn next_flag(&mut self) -> Result<Option<bool>, Malformed> {
        self.next_with(|bytes| match bytes {
            [code @ (0x41 | 0x42), rest @ ..] => Some((Some(*code == 0x41), rest)),
            [0x56, flag, rest @ ..] => Some((Some(*flag != 0), rest)),
            _ => None,
        })
    }

    /// A string, symbol or binary.
    #[inline]
    pub fn next_bytes(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        self.next_with(|bytes| {
            let (content, rest) = match *bytes {
                [0xA0 | 0xA1 | 0xA3, size, ref rest @ ..] => rest.split_at_checked(size.into())?,
                [0xB0 | 0xB1 | 0xB3, a, b, c, d, ref rest @ ..] => {
                    rest.split_at_checked(u32::from_be_bytes([a, b, c, d]) as usize)?
                }
                _ => return None,
            };
            Some((Some(content), rest))
        })
    }

    /// A described list: the number of its descriptor, and its fields.
    #[inline]
    pub fn next_composite(&mut self) -> Result<Option<(Option<u16>, Self)>, Malformed> {
        self.next_with(|bytes| {
            read_composite(bytes)
                .ok()
                .map(|(code, fields, rest)| (Some((code, fields)), rest))
        })
    }
}
