//! The reasons why a dynamic security file, or one of its entries, is unusable.

use std::fmt;

use crate::text_file::EncodingError;

/// A fault in the file. Its text names the entry and, where there is one, the fix.
#[derive(Debug)]
pub enum Error {
    /// The file cannot be read.
    Unreadable(std::io::Error),
    /// The file exceeds the limit on its size.
    TooLarge,
    /// A line is not valid text.
    Encoding(EncodingError),
    /// The text is not JSON.
    Json(serde_json::Error),
    /// The JSON has none of the expected sections.
    NoSections,
    /// This section is not a list.
    NotAList(&'static str),
    /// This key of `defaultACLAccess` is not a boolean.
    DefaultAccess(&'static str),
    /// An entry lacks a field, or has one of the wrong type.
    Fields(serde_json::Error),
    /// A client's name was used before.
    RepeatedClient,
    /// The name of a group or role was used before. The first value says which of the two it is.
    DefinedTwice(&'static str, String),
    /// A password is not a usable hash.
    Password,
    /// A rule has this unknown `acltype`.
    RuleType(String),
    /// The topic of a rule is invalid, for this reason.
    Topic(String),
    /// The fault is in this place, such as a role.
    Within(String, Box<Self>),
}

impl Error {
    pub(super) fn within(self, place: String) -> Self {
        Self::Within(place, Box::new(self))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable(error) => write!(f, "cannot read the dynamic security file: {error}"),
            Self::TooLarge => f.write_str("the file is larger than 64 MiB: remove unused clients"),
            Self::Encoding(error) => write!(f, "line {}: {error}", error.line),
            Self::Json(error) => write!(f, "invalid JSON: {error}"),
            Self::NoSections => f.write_str("expected an object with clients, groups and roles"),
            Self::NotAList(section) => write!(f, "{section}: write a list"),
            Self::DefaultAccess(key) => write!(f, "defaultACLAccess.{key}: write true or false"),
            Self::Fields(error) => error.fmt(f),
            Self::RepeatedClient => f.write_str("it is defined twice: remove one definition"),
            Self::DefinedTwice(kind, name) => {
                write!(
                    f,
                    "the {kind} {name:?} is defined twice: remove one definition"
                )
            }
            Self::Password => f.write_str(
                "the password is not a hash within the cost limits: set it again with \
                 mosquitto_ctrl",
            ),
            Self::RuleType(name) => write!(
                f,
                "{name:?} is not an acltype: use publishClientSend, publishClientReceive, \
                 subscribeLiteral, subscribePattern, unsubscribeLiteral or unsubscribePattern"
            ),
            Self::Topic(reason) => f.write_str(reason),
            Self::Within(place, error) => write!(f, "{place}: {error}"),
        }
    }
}

impl std::error::Error for Error {}
