//! Method identifiers, method descriptions and decoding errors.

use std::fmt;

use menzil_model::TableError;
use menzil_model::table::check_table;
use menzil_model::wire::{Reader, Truncated, Writer};

/// The class and method numbers that identify a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct MethodId {
    /// The class.
    pub class: u16,
    /// The method within the class.
    pub method: u16,
}

impl MethodId {
    /// The identifier in an error that no method has caused.
    pub const NONE: Self = Self {
        class: 0,
        method: 0,
    };

    /// Appends both numbers.
    pub fn write(self, out: &mut Vec<u8>) {
        out.put_u16(self.class);
        out.put_u16(self.method);
    }

    /// Returns the method's description, or `None` if the method is unknown.
    pub fn description(self) -> Option<&'static Description> {
        crate::methods::METHODS
            .iter()
            .find(|known| known.id == self)
    }
}

impl fmt::Display for MethodId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.description() {
            Some(known) => f.write_str(known.name),
            None => write!(f, "{}.{}", self.class, self.method),
        }
    }
}

/// The peers that may send a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// Only clients.
    Client,
    /// Only servers.
    Server,
    /// Clients and servers.
    Both,
}

/// The attributes of a method other than its fields.
#[derive(Clone, Copy, Debug)]
pub struct Description {
    /// Class and method number.
    pub id: MethodId,
    /// The full name, such as `basic.get-ok`.
    pub name: &'static str,
    /// The peers that may send the method.
    pub sender: Sender,
    /// Whether the method expects a reply.
    pub synchronous: bool,
    /// Whether a content header and a body follow.
    pub content: bool,
}

/// The reason that a method cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodError {
    /// The class or method number is unknown.
    Unknown,
    /// A field runs past the end.
    Truncated,
    /// Bytes are left over after the last field.
    Trailing,
    /// A name is not UTF-8.
    NotUtf8,
    /// A field table is malformed.
    Table(TableError),
}

impl From<Truncated> for MethodError {
    fn from(_: Truncated) -> Self {
        Self::Truncated
    }
}

impl fmt::Display for MethodError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("unknown method"),
            Self::Truncated => f.write_str("a field runs past the end of the frame"),
            Self::Trailing => f.write_str("bytes are left over after the last field"),
            Self::NotUtf8 => f.write_str("Malformed UTF-8 in shortstr"),
            Self::Table(TableError::Truncated) => {
                f.write_str("a field table runs past its own end")
            }
            Self::Table(TableError::UnknownType(octet)) => {
                write!(f, "a field table holds the unknown type octet {octet}")
            }
            Self::Table(TableError::TooDeep) => {
                f.write_str("a field table nests more than 64 levels deep")
            }
        }
    }
}

/// Reads a short string and checks that it is UTF-8, as RabbitMQ does in all methods without
/// content.
pub(crate) fn text<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], MethodError> {
    let bytes = reader.short_string()?;
    match std::str::from_utf8(bytes) {
        Ok(_) => Ok(bytes),
        Err(_) => Err(MethodError::NotUtf8),
    }
}

/// Reads and validates the content of a field table.
pub(crate) fn table<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], MethodError> {
    let content = reader.long_string()?;
    // The table is at the top level, so its nesting depth is 0.
    check_table(content, 0).map_err(MethodError::Table)?;
    Ok(content)
}
