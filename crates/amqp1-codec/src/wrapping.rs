//! Encodes a stored message for a consumer of AMQP 1.0 or of the stream protocol.
//!
//! A *wrapping* is the encoded bytes around the stored body: the *head* before it, and the footer
//! after it. The broker writes the header section and the annotations itself. The other sections
//! are the *original* bytes if the message was published in AMQP 1.0 format. Otherwise they are
//! converted from the AMQP 0-9-1 properties, with which every message is stored.
//!
//! *Headers* are the entries of the AMQP 0-9-1 header table, and not the header section.

use std::collections::BTreeSet;

use menzil_model::table::{Fields, Value as Field};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Message, Properties};

use crate::annotations::LAST_DEATHS;
use crate::deaths::{DEATHS, write_deaths};
use crate::descriptor::code::{HEADER, MESSAGE_ANNOTATIONS};
use crate::encode::{Compound, write_descriptor, write_list, write_size, write_value};
use crate::format;
use crate::from_basic::{
    CORRELATION_HEADER, REPLY_KEY_HEADER, string_or_binary, write_bare_sections, write_field,
};
use crate::original::{OriginalSections, read_constructor, split_annotations};
use crate::sections::{ENCODED_BODY_TYPE, Sections};
use crate::to_basic::{OMITTED_HEADER, RECEIVED_TIME, RECEIVED_TIME_HEADER, write_headers};
use crate::value::{Items, Value, WIDE_FORMAT_BIT};

/// The descriptor of a data section.
const DATA_DESCRIPTOR: [u8; 3] = [format::DESCRIBED, format::SMALL_ULONG, 0x75];
/// The most bytes before the content of a data section: descriptor, format code and size.
const DATA_PREFIX_BYTES_MAX: usize = DATA_DESCRIPTOR.len() + 1 + size_of::<u32>();

/// The parts of a delivery other than its body.
#[derive(Clone, Copy, Debug)]
pub struct Envelope<'a> {
    /// The exchange that the message was published to.
    pub exchange: &'a [u8],
    /// The routing key.
    pub routing_key: &'a [u8],
    /// The stored properties.
    pub properties: &'a [u8],
    /// Whether this is a redelivery; `None` if the protocol does not redeliver.
    pub is_redelivered: Option<bool>,
}

/// The encoded sections of an envelope. They can be reused for every message with that envelope.
#[derive(Clone, Debug, Default)]
pub struct Wrapping {
    head: Vec<u8>,
    form: BodyForm,
    /// The bytes that precede the content of each data section, for
    /// [`BodyForm::SeveralDataSections`].
    framing: Vec<u8>,
    footer: Vec<u8>,
}

/// How a stored body becomes sections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum BodyForm {
    /// The body already consists of encoded sections.
    #[default]
    Encoded,
    /// The body becomes one new data section.
    NewDataSection,
    /// The body was one data section. The head ends with its original format code, and `is_wide`
    /// says whether that code takes a four-byte size.
    SingleDataSection { is_wide: bool },
    /// The body is divided into the data sections in which it was published.
    SeveralDataSections,
    /// The `type` property says that the body consists of sections. If it does not, it becomes one
    /// data section.
    PossiblyEncoded,
}

impl Wrapping {
    /// Encodes the sections for `envelope`, with a `delivery-count` of 0. They replace the previous
    /// content of the wrapping.
    pub fn fill(&mut self, envelope: &Envelope<'_>) {
        self.fill_with_count(envelope, 0);
    }

    /// Like [`Wrapping::fill`], and sets the header's `delivery-count` to `failed_deliveries`.
    #[doc(hidden)]
    pub fn fill_with_count(&mut self, envelope: &Envelope<'_>, failed_deliveries: u32) {
        let properties = Properties::of_stored(envelope.properties);
        // Only a message that was published in AMQP 1.0 format has original sections.
        let original = OriginalSections::parse(envelope.properties);
        let annotations = if let Some(original) = original {
            original.annotations
        } else {
            let (annotations, _) = split_annotations(envelope.properties).unwrap_or_default();
            annotations
        };
        self.head.clear();
        self.footer.clear();
        let added = added_headers(&properties, original, annotations);
        write_header_section(
            &properties,
            &added,
            envelope.is_redelivered,
            failed_deliveries,
            &mut self.head,
        );
        // AMQP 1.0 has no `type` property, so a converted message gets the annotation
        // `x-basic-type`.
        let basic_type = if original.is_none() {
            properties.kind
        } else {
            None
        };
        write_annotations(envelope, basic_type, annotations, &added, &mut self.head);
        let Some(original) = original else {
            write_bare_sections(&properties, envelope.exchange, &mut self.head);
            self.form = if properties.kind == Some(ENCODED_BODY_TYPE) {
                BodyForm::PossiblyEncoded
            } else {
                BodyForm::NewDataSection
            };
            return;
        };

        self.add_original_sections(original);
    }

    #[inline]
    fn add_original_sections(&mut self, original: OriginalSections<'_>) {
        self.head.put(original.bare);
        self.footer.put(original.footer);
        let mut reader = Reader::new(original.framing);
        self.form = match read_constructor(&mut reader) {
            None => BodyForm::Encoded,
            Some((constructor, code)) if reader.is_empty() => {
                self.head.put(constructor);
                BodyForm::SingleDataSection {
                    is_wide: code & WIDE_FORMAT_BIT != 0,
                }
            }
            Some(_) => {
                original.framing.clone_into(&mut self.framing);
                BodyForm::SeveralDataSections
            }
        };
    }

    /// Whether the message can be written as [`Wrapping::write_head`], the unchanged body and the
    /// footer. Otherwise [`Wrapping::write`] must be given the whole body.
    #[inline]
    pub fn is_plain(&self) -> bool {
        !matches!(
            self.form,
            BodyForm::SeveralDataSections | BodyForm::PossiblyEncoded
        )
    }

    /// Returns an upper bound of the bytes that are added to the stored body.
    #[inline]
    pub fn bytes_max(&self) -> usize {
        self.head.len() + self.framing.len() + self.footer.len() + DATA_PREFIX_BYTES_MAX
    }

    /// Appends what precedes a body of that size, if the wrapping [is plain](Wrapping::is_plain).
    #[inline]
    pub fn write_head(&self, body_bytes: usize, out: &mut Vec<u8>) {
        out.put(&self.head);
        match self.form {
            BodyForm::Encoded | BodyForm::SeveralDataSections => {}
            BodyForm::SingleDataSection { is_wide } => write_length(body_bytes, is_wide, out),
            BodyForm::NewDataSection | BodyForm::PossiblyEncoded => {
                out.put(&DATA_DESCRIPTOR);
                write_size(out, format::BINARY8, body_bytes);
            }
        }
    }

    /// Returns the encoded footer, which follows the body.
    pub fn footer(&self) -> &[u8] {
        &self.footer
    }

    /// Appends the message with that stored body.
    #[inline]
    pub fn write(&self, mut body: &[u8], out: &mut Vec<u8>) {
        if self.form == BodyForm::PossiblyEncoded && is_encoded_body(body) {
            out.put(&self.head);
        } else {
            self.write_head(body.len(), out);
        }
        if self.form == BodyForm::SeveralDataSections {
            body = self.write_data_sections(body, out);
        }
        out.put(body);
        if !self.footer.is_empty() {
            out.put(&self.footer);
        }
    }

    /// Appends the data sections, except for the content of the last section. Returns that content,
    /// which the caller must append.
    fn write_data_sections<'a>(&self, mut body: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
        let mut reader = Reader::new(&self.framing);
        while let Some((constructor, code)) = read_constructor(&mut reader) {
            let is_wide = code & WIDE_FORMAT_BIT != 0;
            let size = if is_wide {
                reader.u32()
            } else {
                reader.u8().map(u32::from)
            };
            let parts = size
                .ok()
                .and_then(|size| body.split_at_checked(size as usize));
            out.put(constructor);
            if let Some((content, rest)) = parts {
                write_length(content.len(), is_wide, out);
                out.put(content);
                body = rest;
            } else {
                // The last section has no stored size, and takes the rest of the body.
                write_length(body.len(), is_wide, out);
            }
        }
        body
    }
}

/// Appends a stored message in the form that the stream protocol delivers.
pub fn from_basic(message: &Message, out: &mut Vec<u8>) {
    let mut wrapping = Wrapping::default();
    wrapping.fill(&Envelope {
        exchange: message.exchange(),
        routing_key: message.routing_key(),
        properties: message.properties(),
        is_redelivered: None,
    });
    match message.chunks() {
        [] => wrapping.write(message.inline_body(), out),
        chunks => wrapping.write(&chunks.concat(), out),
    }
}

/// Whether `body` consists of one or more encoded body sections, and nothing else.
#[inline]
fn is_encoded_body(body: &[u8]) -> bool {
    !body.is_empty() && Sections::read(body).is_ok_and(|sections| sections.body.len() == body.len())
}

#[inline]
fn write_length(length: usize, is_wide: bool, out: &mut Vec<u8>) {
    if is_wide {
        out.put_u32(length.try_into().unwrap_or(u32::MAX));
    } else {
        out.put_u8(length.try_into().unwrap_or(u8::MAX));
    }
}

type Headers<'a> = Vec<(&'a [u8], Field<'a>)>;

/// Returns the headers that become annotations, except those derived from the stored `annotations`.
/// For a message published in AMQP 1.0, these are the headers that the broker has added or changed.
fn added_headers<'a>(
    properties: &Properties<'a>,
    original: Option<OriginalSections<'_>>,
    annotations: Items<'_>,
) -> Headers<'a> {
    let fields = properties.header_fields();
    let is_annotation =
        |name, field| becomes_annotation(name, field, properties, original.as_ref(), &annotations);
    let mut candidates = fields
        .zip(fields.encoded())
        .filter(|((name, field), _)| is_annotation(*name, *field))
        .peekable();

    // Convert the stored sections to headers again. A candidate that equals one of those headers is
    // only a copy of what the consumer already receives.
    let mut derived_headers = Vec::new();
    let has_stored_sections = original.is_some() || !annotations.is_empty();
    if has_stored_sections && candidates.peek().is_some() {
        let bare = original.and_then(|original| Sections::read(original.bare).ok());
        write_headers(
            &Sections {
                message_annotations: annotations,
                ..bare.unwrap_or_default()
            },
            &mut derived_headers,
        );
    }

    let unchanged: BTreeSet<_> = Fields::of(&derived_headers)
        .encoded()
        .filter(|(name, _)| name.starts_with(b"x-") || *name == RECEIVED_TIME_HEADER)
        .collect();
    candidates
        .filter(|(_, encoded)| !unchanged.contains(encoded))
        .map(|((name, field), _)| (annotation_name(name, field), field))
        .collect()
}

/// Whether the header with this name and value can be delivered as an annotation.
#[inline]
fn becomes_annotation(
    name: &[u8],
    field: Field<'_>,
    properties: &Properties<'_>,
    original: Option<&OriginalSections<'_>>,
    annotations: &Items<'_>,
) -> bool {
    let is_from_amqp1 = original.is_some();
    match name {
        RECEIVED_TIME_HEADER => matches!(field, Field::I64(_)),
        b"CC" => !is_from_amqp1,
        // These headers serve other protocols, whose consumers do not get the original sections.
        b"x-message-id" | CORRELATION_HEADER | REPLY_KEY_HEADER | OMITTED_HEADER
            if is_from_amqp1 =>
        {
            false
        }
        // In messages stored by release 0.2.0, these two headers only copy a stored annotation.
        DEATHS => annotations.get(DEATHS) == Value::Null,
        RECEIVED_TIME => !matches!(annotations.get(RECEIVED_TIME), Value::Timestamp(_)),
        // If the message has no `correlation-id` or `reply-to`, the corresponding header supplies
        // that property, and is not repeated as an annotation.
        CORRELATION_HEADER => properties.correlation_id.is_some(),
        REPLY_KEY_HEADER => properties.reply_to.is_some(),
        _ => {
            name.starts_with(b"x-")
                && !matches!(name, b"x-routing-key" | b"x-exchange" | b"x-basic-type")
        }
    }
}

fn annotation_name<'a>(header: &'a [u8], field: Field<'_>) -> &'a [u8] {
    match (header, field) {
        (b"CC", _) => b"x-cc",
        (b"x-death", Field::Array(_)) => DEATHS,
        (RECEIVED_TIME_HEADER, _) => RECEIVED_TIME,
        _ => header,
    }
}

fn write_header_section(
    properties: &Properties<'_>,
    added: &Headers<'_>,
    is_redelivered: Option<bool>,
    failed_deliveries: u32,
    out: &mut Vec<u8>,
) {
    let ttl = properties
        .expiration
        .and_then(|text| str::from_utf8(text).ok()?.parse::<u64>().ok());
    let has_failed_before = failed_deliveries > 0 || added.iter().any(|(name, _)| *name == DEATHS);
    // The fields are durable, priority, ttl, first-acquirer and delivery-count.
    let fields = [
        Some(Value::Bool(properties.is_persistent())),
        properties.priority.map(Value::U8),
        ttl.map(|ttl| Value::U32(ttl.try_into().unwrap_or(u32::MAX))),
        is_redelivered.map(|is_redelivered| Value::Bool(!has_failed_before && !is_redelivered)),
        is_redelivered.map(|_| Value::U32(failed_deliveries)),
    ];
    write_list(out, HEADER, &fields.map(Option::unwrap_or_default));
}

/// Appends the message annotations: the broker's own, the `added` headers, and the `stored`
/// annotations that these do not replace.
fn write_annotations(
    envelope: &Envelope<'_>,
    basic_type: Option<&[u8]>,
    stored: Items<'_>,
    added: &Headers<'_>,
    out: &mut Vec<u8>,
) {
    write_descriptor(out, MESSAGE_ANNOTATIONS);
    let map = Compound::map(out);
    let mut count = 0;
    let broker_annotations = [
        ("x-routing-key", Some(envelope.routing_key)),
        ("x-exchange", Some(envelope.exchange)),
        ("x-basic-type", basic_type),
    ];
    for (name, value) in broker_annotations {
        let Some(value) = value else {
            continue;
        };
        write_value(out, Value::symbol(name));
        write_value(out, string_or_binary(value));
        count += 2;
    }

    // A map with a repeated key is invalid, and a field table may have one.
    let mut names = BTreeSet::new();
    for (name, field) in added {
        let is_first = names.insert(*name);
        if !is_first {
            continue;
        }
        write_added_annotation(name, *field, stored, out);
        count += 2;
    }

    for (key, value) in stored.encoded_pairs() {
        let is_omitted = match key.text() {
            Some(b"x-routing-key" | b"x-exchange" | LAST_DEATHS) => true,
            Some(b"x-basic-type") if basic_type.is_some() => true,
            Some(name) => names.contains(name),
            None => false,
        };
        if !is_omitted {
            write_value(out, key);
            out.put(value);
            count += 2;
        }
    }
    map.end(out, count);
}

#[inline]
fn write_added_annotation(name: &[u8], field: Field<'_>, stored: Items<'_>, out: &mut Vec<u8>) {
    write_value(out, Value::Symbol(name));
    match field {
        Field::Array(deaths) if name == DEATHS => write_deaths(deaths, stored, out),
        Field::I64(at_ms) if name == RECEIVED_TIME => write_value(out, Value::Timestamp(at_ms)),
        _ => write_field(out, field),
    }
}
