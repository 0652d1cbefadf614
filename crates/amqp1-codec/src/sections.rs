//! The sections of a message (AMQP 1.0 §3.2).

use std::borrow::Cow;

use menzil_model::Properties;
use menzil_model::wire::{Reader, Writer as _};

use crate::descriptor::code::{
    AMQP_SEQUENCE, AMQP_VALUE, APPLICATION_PROPERTIES, DATA, DELIVERY_ANNOTATIONS, FOOTER, HEADER,
    MESSAGE_ANNOTATIONS, PROPERTIES,
};
use crate::format;
use crate::value::{Items, Malformed, Value, read_described};

/// The AMQP 0-9-1 `type` of a message whose body is encoded in AMQP 1.0.
pub const ENCODED_BODY_TYPE: &[u8] = b"amqp-1.0";

/// A message, read in place. Sections that it lacks are empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sections<'a> {
    /// The fields of the header, if there is one.
    pub header: Option<Items<'a>>,
    /// The map of message annotations.
    pub message_annotations: Items<'a>,
    /// The fields of the properties section.
    pub properties: Items<'a>,
    /// The map of application properties.
    pub application_properties: Items<'a>,
    /// The encoded sections of the body.
    pub body: &'a [u8],
    /// Whether the body has value or sequence sections. Such a body is stored with its AMQP 1.0
    /// encoding, whereas only the content of data sections is stored.
    pub is_encoded: bool,
    /// The encoded bare message without its body: the properties section, and then the application
    /// properties section.
    pub(crate) bare: [&'a [u8]; 2],
    /// The encoded footer.
    pub(crate) footer: &'a [u8],
    /// The content of the body, if that is one data section.
    pub(crate) single_data_section: Option<&'a [u8]>,
}

impl<'a> Sections<'a> {
    /// Splits a message into its sections. Their order is not checked, because some clients send
    /// the header last, but the body sections must be adjacent and no other section may repeat.
    #[inline]
    pub fn read(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut sections = Self::default();
        let mut reader = Reader::new(bytes);
        // `seen_kinds` has one bit for each kind of section, to detect repeats.
        let mut seen_kinds = 0_u16;
        let mut body = 0..0;
        while !reader.is_empty() {
            let start = bytes.len() - reader.rest().len();
            let (code, value) = read_section(&mut reader)?;
            let end = bytes.len() - reader.rest().len();
            let is_body_section = matches!(code, DATA | AMQP_SEQUENCE | AMQP_VALUE);
            if is_body_section {
                sections.add_to_body(code, value, body.is_empty())?;
                if body.is_empty() {
                    body.start = start;
                } else if body.end != start {
                    return Err(Malformed);
                }
                body.end = end;
                continue;
            }
            sections.add_non_body_section(code, value, bytes.get(start..end).ok_or(Malformed)?)?;
            // The descriptors of sections are consecutive numbers that start at `HEADER`.
            let bit = 1 << (code - HEADER);
            if seen_kinds & bit != 0 {
                return Err(Malformed);
            }
            seen_kinds |= bit;
        }
        sections.body = bytes.get(body).ok_or(Malformed)?;
        Ok(sections)
    }

    #[inline]
    fn add_to_body(
        &mut self,
        code: u16,
        value: Value<'a>,
        is_first: bool,
    ) -> Result<(), Malformed> {
        self.single_data_section = None;
        match (code, value) {
            (DATA, Value::Binary(content)) => {
                self.single_data_section = is_first.then_some(content);
            }
            (AMQP_SEQUENCE, Value::List(_)) | (AMQP_VALUE, _) => self.is_encoded = true,
            _ => return Err(Malformed),
        }
        Ok(())
    }

    /// Records a section that is not part of the body, after checking its type.
    #[inline]
    fn add_non_body_section(
        &mut self,
        code: u16,
        value: Value<'a>,
        encoded: &'a [u8],
    ) -> Result<(), Malformed> {
        match (code, value) {
            (HEADER, Value::List(items)) => self.header = Some(items),
            (MESSAGE_ANNOTATIONS, Value::Map(items)) => self.message_annotations = items,
            (PROPERTIES, Value::List(items)) => self.properties = items,
            (APPLICATION_PROPERTIES, Value::Map(items)) => self.application_properties = items,
            // These sections are valid, but their entries are not read. Any section before the body
            // may also be null.
            (DELIVERY_ANNOTATIONS | FOOTER, Value::Map(_)) | (HEADER..DATA, Value::Null) => {}
            _ => return Err(Malformed),
        }
        let [properties, application_properties] = &mut self.bare;
        match code {
            PROPERTIES => *properties = encoded,
            APPLICATION_PROPERTIES => *application_properties = encoded,
            FOOTER => self.footer = encoded,
            _ => {}
        }
        Ok(())
    }

    /// Checks the sections that the broker reads, element by element. It does not read the body.
    #[inline]
    pub fn check(&self) -> Result<(), Malformed> {
        self.header.unwrap_or_default().check()?;
        self.message_annotations.check()?;
        self.properties.check()?;
        self.application_properties.check()
    }

    /// Returns the body to store: the contents of the data sections, or else the encoded sections.
    #[inline]
    pub fn payload(&self) -> Cow<'a, [u8]> {
        if let Some(content) = self.single_data_section {
            return content.into();
        }
        if self.is_encoded {
            return self.body.into();
        }
        let mut joined = Vec::with_capacity(self.body.len());
        for (_, content) in self.data_sections() {
            joined.put(content);
        }
        joined.into()
    }

    /// Returns the *head* of `message`, which is all of its bytes before the size field of the data
    /// section. Returns `None` unless the message ends with its only data section. Another message
    /// with the same head differs only in its content; see [`content_after`].
    pub fn head(&self, message: &'a [u8]) -> Option<&'a [u8]> {
        let content = self.single_data_section?;
        let ends_with_body = self.body.as_ptr_range().end == message.as_ptr_range().end;
        if !ends_with_body {
            return None;
        }
        let prefix = self.body.get(..self.body.len() - content.len())?;
        let constructor = crate::original::without_size(prefix);
        let body_start = message.len() - self.body.len();
        message.get(..body_start + constructor.len())
    }

    /// The value of a body that is one value section.
    pub fn value(&self) -> Option<Value<'a>> {
        let mut reader = Reader::new(self.body);
        let (code, value) = read_section(&mut reader).ok()?;
        (code == AMQP_VALUE && reader.is_empty()).then_some(value)
    }

    /// Returns two slices for each data section: its constructor and size, and its content.
    pub(crate) fn data_sections(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let mut reader = Reader::new(self.body);
        std::iter::from_fn(move || {
            let before = reader.rest();
            let (DATA, Value::Binary(content)) = read_section(&mut reader).ok()? else {
                return None;
            };
            let section_bytes = before.len() - reader.rest().len();
            let prefix = before.get(..section_bytes - content.len())?;
            Some((prefix, content))
        })
    }
}

/// Returns the content of the data section, if `message` consists of exactly `head`, a size and
/// that content. `head` comes from [`Sections::head`] of an earlier message, so the other sections
/// need no parsing.
#[inline]
pub fn content_after<'a>(head: &[u8], message: &'a [u8]) -> Option<&'a [u8]> {
    let (size, content) = match (*head.last()?, message.strip_prefix(head)?) {
        (format::BINARY8, [size, content @ ..]) => (u32::from(*size), content),
        (format::BINARY32, [a, b, c, d, content @ ..]) => {
            (u32::from_be_bytes([*a, *b, *c, *d]), content)
        }
        _ => return None,
    };
    (content.len() == size as usize).then_some(content)
}

/// Returns the content of a stored body that is an encoded string or binary. Any other body is
/// returned unchanged.
pub fn plain_body<'a>(properties: &[u8], body: &'a [u8]) -> &'a [u8] {
    if body.first() != Some(&format::DESCRIBED)
        || Properties::of_stored(properties).kind != Some(ENCODED_BODY_TYPE)
    {
        return body;
    }
    let sections = Sections {
        body,
        ..Sections::default()
    };
    match sections.value() {
        Some(Value::String(content) | Value::Binary(content)) => content,
        _ => body,
    }
}

#[inline]
fn read_section<'a>(reader: &mut Reader<'a>) -> Result<(u16, Value<'a>), Malformed> {
    let [descriptor, value] = read_described(reader)?;
    Ok((descriptor.code().ok_or(Malformed)?, value))
}
