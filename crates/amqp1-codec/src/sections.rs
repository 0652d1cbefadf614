//! The sections of a message (AMQP 1.0 §3.2).

use menzil_model::wire::Reader;

use crate::value::{Items, Malformed, Value, read_described};

pub(crate) const HEADER: u8 = 0x70;
pub(crate) const MESSAGE_ANNOTATIONS: u8 = 0x72;
pub(crate) const PROPERTIES: u8 = 0x73;
pub(crate) const APPLICATION_PROPERTIES: u8 = 0x74;
pub(crate) const DATA: u8 = 0x75;
const DELIVERY_ANNOTATIONS: u8 = 0x71;
const SEQUENCE: u8 = 0x76;
const VALUE: u8 = 0x77;
const FOOTER: u8 = 0x78;

/// The symbolic descriptors, from that of the header on.
const SYMBOLS: [&str; 9] = [
    "amqp:header:list",
    "amqp:delivery-annotations:map",
    "amqp:message-annotations:map",
    "amqp:properties:list",
    "amqp:application-properties:map",
    "amqp:data:binary",
    "amqp:amqp-sequence:list",
    "amqp:amqp-value:*",
    "amqp:footer:map",
];

/// The AMQP 0-9-1 `type` of a message whose body is encoded in AMQP 1.0.
pub(crate) const ENCODED_BODY_TYPE: &[u8] = b"amqp-1.0";

/// A message, read in place. Sections that it lacks are empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sections<'a> {
    /// The fields of the header, if there is one.
    pub header: Option<Items<'a>>,
    /// A map.
    pub message_annotations: Items<'a>,
    /// A list.
    pub properties: Items<'a>,
    /// A map.
    pub application_properties: Items<'a>,
    /// The encoded sections from the first of the body to the last.
    pub body: &'a [u8],
    /// Whether the body has sections other than data.
    pub is_encoded: bool,
}

impl<'a> Sections<'a> {
    /// Splits a message into its sections. Their order is not checked, because some clients
    /// send the header last.
    pub fn read(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let (mut sections, mut reader) = (Self::default(), Reader::new(bytes));
        let mut body_start = None;
        while !reader.is_empty() {
            let start = bytes.len() - reader.rest().len();
            match read_section(&mut reader)? {
                (HEADER, Value::List(items)) => sections.header = Some(items),
                (MESSAGE_ANNOTATIONS, Value::Map(items)) => sections.message_annotations = items,
                (PROPERTIES, Value::List(items)) => sections.properties = items,
                (APPLICATION_PROPERTIES, Value::Map(items)) => {
                    sections.application_properties = items;
                }
                (code @ DATA, Value::Binary(_))
                | (code @ SEQUENCE, Value::List(_))
                | (code @ VALUE, _) => {
                    sections.is_encoded |= code != DATA;
                    let range = *body_start.get_or_insert(start)..bytes.len() - reader.rest().len();
                    sections.body = bytes.get(range).ok_or(Malformed)?;
                }
                (DELIVERY_ANNOTATIONS | FOOTER, Value::Map(_)) | (HEADER..DATA, Value::Null) => {}
                _ => return Err(Malformed),
            }
        }
        Ok(sections)
    }

    /// The contents of the data sections.
    pub fn data(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut reader = Reader::new(self.body);
        let sections = std::iter::from_fn(move || read_section(&mut reader).ok());
        sections.filter_map(|section| match section {
            (DATA, Value::Binary(bytes)) => Some(bytes),
            _ => None,
        })
    }
}

fn read_section<'a>(reader: &mut Reader<'a>) -> Result<(u8, Value<'a>), Malformed> {
    let [descriptor, value] = read_described(reader)?;
    let code = if let Value::U64(code) = descriptor {
        u8::try_from(code).ok()
    } else {
        let mut symbols = (HEADER..).zip(SYMBOLS);
        let found = symbols.find(|(_, symbol)| descriptor.text() == Some(symbol.as_bytes()));
        found.map(|(code, _)| code)
    };
    Ok((code.ok_or(Malformed)?, value))
}
