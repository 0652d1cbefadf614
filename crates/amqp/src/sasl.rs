//! Parses SASL responses. The caller verifies the credentials.

use std::fmt;

use menzil_model::Value;
use menzil_model::table::{Fields, check_table};

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    /// RFC 4616: the user name and password, each preceded by a zero byte.
    Plain,
    /// A field table with `LOGIN` and `PASSWORD`.
    AmqPlain,
    /// RFC 4505: no credentials.
    Anonymous,
    /// RFC 4422 appendix A: the identity established by the transport, such as a TLS certificate.
    External,
}

impl Mechanism {
    /// All supported mechanisms.
    pub const ALL: [Self; 4] = [Self::Plain, Self::AmqPlain, Self::Anonymous, Self::External];

    /// The name on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::AmqPlain => "AMQPLAIN",
            Self::Anonymous => "ANONYMOUS",
            Self::External => "EXTERNAL",
        }
    }

    /// Extracts the user name and password from a response, or `None` if it is malformed.
    pub fn read(self, response: &[u8]) -> Option<(Vec<u8>, Secret)> {
        match self {
            Self::Plain => parse_plain(response),
            Self::AmqPlain => parse_amq_plain(response),
            // Clients send arbitrary responses for these mechanisms, and RabbitMQ ignores them.
            Self::Anonymous | Self::External => Some((Vec::new(), Secret::new(b""))),
        }
    }
}

impl fmt::Display for Mechanism {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A password, which `Debug` hides and which is overwritten when it is dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Vec<u8>);

impl Secret {
    /// Copies the password.
    pub fn new(bytes: &[u8]) -> Self {
        Self(bytes.to_vec())
    }

    /// Returns the password.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.fill(0);
    }
}

/// Parses `\0user\0password`. As in RabbitMQ, an authorization identity is not allowed.
fn parse_plain(response: &[u8]) -> Option<(Vec<u8>, Secret)> {
    let mut parts = response.split(|byte| *byte == 0);
    let authorization_id = parts.next()?;
    let user = parts.next()?;
    let password = parts.next()?;
    if !authorization_id.is_empty() || parts.next().is_some() {
        return None;
    }
    Some((user.to_vec(), Secret::new(password)))
}

/// Parses an AMQPLAIN response, which is a field table without its length prefix.
fn parse_amq_plain(response: &[u8]) -> Option<(Vec<u8>, Secret)> {
    let nesting_depth = 0;
    check_table(response, nesting_depth).ok()?;
    let find = |name: &[u8]| {
        let (_, value) = Fields::of(response).find(|(field, _)| *field == name)?;
        if let Value::LongString(text) | Value::Binary(text) = value {
            Some(text)
        } else {
            None
        }
    };
    Some((find(b"LOGIN")?.to_vec(), Secret::new(find(b"PASSWORD")?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::TableBuilder;

    #[test]
    fn plain_response_is_parsed() {
        let read = Mechanism::Plain.read(b"\0guest\0secret").unwrap();
        assert_eq!(read, (b"guest".to_vec(), Secret::new(b"secret")));
        assert!(Mechanism::Plain.read(b"\0\0").is_some());
        for wrong in [
            &b""[..],
            b"guest",
            b"\0guest",
            b"x\0guest\0pw",
            b"\0a\0b\0c",
        ] {
            assert!(Mechanism::Plain.read(wrong).is_none(), "{wrong:?}");
        }
    }

    #[test]
    fn amqplain_response_is_parsed() {
        let table = TableBuilder::new()
            .field("LOGIN", Value::LongString(b"guest"))
            .field("PASSWORD", Value::LongString(b"secret"))
            .build();
        let read = Mechanism::AmqPlain.read(table.as_bytes()).unwrap();
        assert_eq!(read, (b"guest".to_vec(), Secret::new(b"secret")));
        let without_password = TableBuilder::new()
            .field("LOGIN", Value::LongString(b"guest"))
            .build();
        assert!(
            Mechanism::AmqPlain
                .read(without_password.as_bytes())
                .is_none()
        );
        assert!(Mechanism::AmqPlain.read(b"\x05LOGINS\0\0\0\x7f").is_none());
    }

    #[test]
    fn debug_output_hides_the_password() {
        assert_eq!(format!("{:?}", Secret::new(b"secret")), "Secret");
    }
}
