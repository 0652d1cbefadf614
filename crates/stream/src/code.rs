//! Response codes, and the code for each error of the core.

use menzil_core::StreamError;

/// A response code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
#[expect(missing_docs, reason = "the protocol's codes")]
pub enum Code {
    Ok = 0x01,
    StreamDoesNotExist = 0x02,
    SubscriptionExists = 0x03,
    SubscriptionDoesNotExist = 0x04,
    StreamExists = 0x05,
    StreamNotAvailable = 0x06,
    MechanismNotSupported = 0x07,
    AuthenticationFailure = 0x08,
    SaslError = 0x09,
    NotLoopback = 0x0B,
    VirtualHostAccessFailure = 0x0C,
    UnknownFrame = 0x0D,
    FrameTooLarge = 0x0E,
    InternalError = 0x0F,
    AccessRefused = 0x10,
    PreconditionFailed = 0x11,
    PublisherDoesNotExist = 0x12,
    NoOffset = 0x13,
    CannotChangeMechanism = 0x14,
    CannotChangeUser = 0x15,
}

impl From<&StreamError> for Code {
    fn from(error: &StreamError) -> Self {
        match error {
            StreamError::NoStream => Self::StreamDoesNotExist,
            StreamError::StreamExists => Self::StreamExists,
            StreamError::NoPublisher => Self::PublisherDoesNotExist,
            StreamError::NoSubscription => Self::SubscriptionDoesNotExist,
            StreamError::SubscriptionExists => Self::SubscriptionExists,
            StreamError::NoOffset => Self::NoOffset,
            StreamError::AccessRefused => Self::AccessRefused,
            StreamError::NoRoom => Self::InternalError,
            StreamError::Invalid(_) | StreamError::Refused(_) => Self::PreconditionFailed,
        }
    }
}
