//! Stores the original sections of an AMQP 1.0 message, so that consumers get the same bytes. Every
//! message is stored with AMQP 0-9-1 properties, and the *extension* is a prefix of those
//! properties that holds these sections.
//!
//! ```text
//! extension := marker  size:u32  annotation_count:varint  annotations:sized  [original]
//! original  := bare:sized  footer:sized  framing
//! sized     := size:varint  bytes
//! ```
//! `bare` is the encoded properties and application properties sections. The header section is not
//! stored, because it is written again for each delivery.
//!
//! `framing` is the constructor and the size of each data section. The size of the last section is
//! omitted, because it follows from the size of the body. Messages that differ only in the content
//! of that section therefore have the same extension.
//!
//! A message of another protocol has no `original`. Its extension holds only annotations that were
//! added after it was published.

use std::collections::BTreeSet;

use menzil_model::Properties;
use menzil_model::wire::{Reader, Writer as _};

use crate::encode::write_value;
use crate::sections::Sections;
use crate::to_basic::SECTIONS_BYTES_MAX;
use crate::value::{Items, Value};

/// The marker and the size of an extension.
const PREFIX_BYTES: usize = Properties::EXTENSION.len() + size_of::<u32>();

/// The parts of an extension, borrowed from the stored properties.
#[derive(Clone, Copy)]
pub(crate) struct OriginalSections<'a> {
    pub(crate) annotations: Items<'a>,
    pub(crate) bare: &'a [u8],
    pub(crate) footer: &'a [u8],
    pub(crate) framing: &'a [u8],
}

impl<'a> OriginalSections<'a> {
    /// Parses the extension. Returns `None` for a message of another protocol.
    pub(crate) fn parse(stored: &'a [u8]) -> Option<Self> {
        let (annotations, rest) = split_annotations(stored)?;
        let mut reader = Reader::new(rest);
        let bare = read_sized(&mut reader)?;
        let footer = read_sized(&mut reader)?;
        Some(Self {
            annotations,
            bare,
            footer,
            framing: reader.rest(),
        })
    }

    /// Appends the extension of a message.
    #[inline]
    pub(crate) fn write(sections: &Sections<'_>, out: &mut Vec<u8>) {
        out.put(&Properties::EXTENSION);
        // This is a placeholder for the size, which is filled in below.
        out.put_u32(0);
        let start = out.len();
        out.put_varint(sections.message_annotations.count.into());
        write_sized([sections.message_annotations.bytes, &[]], out);
        write_sized(sections.bare, out);
        write_sized([sections.footer, &[]], out);
        write_framing(sections, out);

        let size = u32::try_from(out.len() - start).unwrap_or(u32::MAX);
        if let Some(size_field) = out.get_mut(start - size_of::<u32>()..start) {
            size_field.copy_from_slice(&size.to_be_bytes());
        }
    }
}

/// Appends a `sized` field whose content is the two parts together. A caller with only one part
/// leaves the second empty.
#[inline]
fn write_sized(parts: [&[u8]; 2], out: &mut Vec<u8>) {
    let [first, second] = parts;
    out.put_varint((first.len() + second.len()) as u64);
    for part in parts {
        if !part.is_empty() {
            out.put(part);
        }
    }
}

/// Appends the bytes before the content of each data section, without the size of the last.
#[inline]
fn write_framing(sections: &Sections<'_>, out: &mut Vec<u8>) {
    // A body of value or sequence sections is stored encoded, and so has no framing.
    if let Some(content) = sections.single_data_section {
        let prefix_bytes = sections.body.len() - content.len();
        let prefix = sections.body.get(..prefix_bytes).unwrap_or_default();
        out.put(without_size(prefix));
    } else if !sections.is_encoded {
        let mut data_sections = sections.data_sections().peekable();
        while let Some((prefix, _)) = data_sections.next() {
            if data_sections.peek().is_some() {
                out.put(prefix);
            } else {
                out.put(without_size(prefix));
            }
        }
    }
}

/// Returns the annotations in the extension of stored properties, and what follows them there.
#[inline]
pub(crate) fn split_annotations(stored: &[u8]) -> Option<(Items<'_>, &[u8])> {
    let (extension, _) = Properties::split(stored);
    let mut reader = Reader::new(extension.get(PREFIX_BYTES..)?);
    let annotations = Items {
        count: reader.varint().ok()?.try_into().ok()?,
        code: None,
        bytes: read_sized(&mut reader)?,
    };
    Some((annotations, reader.rest()))
}

#[inline]
fn read_sized<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let size = reader.varint().ok()?.try_into().ok()?;
    reader.bytes(size).ok()
}

/// Adds or replaces annotations in the extension of the `stored` properties. Each entry is a name
/// and an encoded value. Nothing changes if the extension would exceed [`SECTIONS_BYTES_MAX`].
pub(crate) fn with_annotations(stored: Vec<u8>, entries: &[(&[u8], &[u8])]) -> Vec<u8> {
    if entries.is_empty() {
        return stored;
    }
    let (existing, rest) = split_annotations(&stored).unwrap_or_default();
    let names: BTreeSet<_> = entries.iter().map(|(name, _)| *name).collect();
    let retained_pairs = existing
        .encoded_pairs()
        .filter(|(key, _)| key.text().is_none_or(|name| !names.contains(name)));
    let mut pairs = Vec::new();
    let mut count = 0;
    let new_pairs = entries
        .iter()
        .map(|(name, value)| (Value::Symbol(name), *value));
    for (key, value) in new_pairs.chain(retained_pairs) {
        write_value(&mut pairs, key);
        pairs.put(value);
        count += 2;
    }

    let mut extension = Vec::new();
    extension.put_varint(count);
    extension.put_varint(pairs.len() as u64);
    extension.put(&pairs);
    extension.put(rest);
    if PREFIX_BYTES + extension.len() > SECTIONS_BYTES_MAX {
        return stored;
    }

    let mut out = Properties::EXTENSION.to_vec();
    out.put_long_string(&extension);
    let (_, property_list) = Properties::split(&stored);
    out.put(property_list);
    out
}

/// Removes the size from the bytes that precede the content of a data section. The remainder is the
/// section's constructor, which consists of its descriptor and format code.
pub(crate) fn without_size(prefix: &[u8]) -> &[u8] {
    let mut reader = Reader::new(prefix);
    read_constructor(&mut reader).map_or(prefix, |(constructor, _)| constructor)
}

/// Reads the constructor of a data section. Returns its bytes and its format code.
#[inline]
pub(crate) fn read_constructor<'a>(reader: &mut Reader<'a>) -> Option<(&'a [u8], u8)> {
    let before = reader.rest();
    let code = crate::value::read_constructor(reader).ok()?;
    Some((before.get(..before.len() - reader.rest().len())?, code))
}
