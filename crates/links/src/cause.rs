//! The causes of a link's errors that need their own handling or advice.

/// The text of [`ErrorCause::ConsumerCancelled`]. Other nodes recognize it, so it must not change.
pub(crate) const CONSUMER_CANCELLED_TEXT: &str =
    "the broker cancelled the consumer, for example because its queue was deleted";
/// Part of the text for a creator without access. Other nodes recognize it, so it must not change.
pub(crate) const NO_VHOST_ACCESS_TEXT: &str = "has no access to vhost";

/// The cause of a link's error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ErrorCause {
    /// The link does not run, because its creator lacks a right that it needs.
    Suspended,
    /// A broker has refused an operation for which the link's user has no permission.
    AccessDenied,
    /// A broker has refused a message whose `user_id` is not the link's user.
    UserIdMismatch,
    /// The source has cancelled the link's consumer.
    ConsumerCancelled,
    /// The link does not run, because the server is a trial restore.
    Trial,
    #[default]
    Other,
}

impl ErrorCause {
    /// Classifies an AMQP error by RabbitMQ's wording, which Menzil shares. The reply codes do not
    /// distinguish these causes from others.
    pub(crate) fn from_reply_text(text: &str) -> Self {
        if text.contains("user_id property set to") {
            Self::UserIdMismatch
        } else if text.contains("refused for user") {
            Self::AccessDenied
        } else {
            Self::Other
        }
    }

    /// Classifies an error from another node. The tunnel's frame has no field for the cause.
    pub(crate) fn from_tunnel_text(text: &str) -> Self {
        if text == CONSUMER_CANCELLED_TEXT {
            Self::ConsumerCancelled
        } else if text.contains(NO_VHOST_ACCESS_TEXT) {
            Self::AccessDenied
        } else {
            Self::from_reply_text(text)
        }
    }
}
