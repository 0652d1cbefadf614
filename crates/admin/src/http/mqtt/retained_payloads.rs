//! Reads the payloads of retained messages for a caller that may read their topics.

use base64ct::{Base64, Encoding as _};
use menzil_core::{RetainedView, Subject};
use menzil_model::Message;
use menzil_node::auth::access::{Denial, Owner};
use menzil_node::inspection::peek;

use crate::http::messaging::payload::{PayloadEncoding, body_prefix};
use crate::http::prelude::*;
use crate::http::request::read_request::ReadRequest;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RetainedContent {
    /// The first `truncate` bytes of the payload.
    payload: String,
    payload_encoding: PayloadEncoding,
}

impl RetainedContent {
    /// Encodes the start of a payload whose full size is `payload_bytes`. If the truncation has
    /// split a UTF-8 character, that character is dropped so that the rest is still text.
    pub(super) fn from_prefix(mut prefix: Vec<u8>, payload_bytes: u64) -> Self {
        if let Err(error) = std::str::from_utf8(&prefix)
            && error.error_len().is_none()
            && payload_bytes > prefix.len() as u64
        {
            prefix.truncate(error.valid_up_to());
        }
        let (payload, payload_encoding) = match String::from_utf8(prefix) {
            Ok(text) => (text, PayloadEncoding::String),
            Err(error) => (
                Base64::encode_string(error.as_bytes()),
                PayloadEncoding::Base64,
            ),
        };
        Self {
            payload,
            payload_encoding,
        }
    }
}

/// Checks which MQTT topics of a virtual host a caller may read. A check can block the thread while
/// it asks an authorization backend.
pub(crate) struct TopicReadAccess<'a> {
    vhost: &'a [u8],
    /// The calling user, with the current tags and permissions.
    pub(crate) owner: Owner,
}

impl<'a> TopicReadAccess<'a> {
    pub(crate) fn new(node: &Node, caller: &Caller, vhost: &'a [u8]) -> Self {
        let owner = Owner::from_identity(&node.users, &caller.identity);
        Self { vhost, owner }
    }

    pub(crate) fn may_read(&self, topic: &[u8]) -> Result<bool, Denial> {
        is_allowed(self.owner.check_read_topic(self.vhost, topic))
    }
}

/// Converts a permission check into a boolean. Fails only if the backend is unreachable.
pub(crate) fn is_allowed(checked: Result<(), Denial>) -> Result<bool, Denial> {
    match checked {
        Err(Denial::Refused(_)) => Ok(false),
        Err(error) => Err(error),
        Ok(()) => Ok(true),
    }
}

/// Reads up to `prefix_bytes_max` bytes of each payload, in the order of `messages`. Blocks the
/// thread.
///
/// An item is `None` if the message is forbidden or was deleted meanwhile. The list is empty if the
/// caller has no access to the virtual host.
pub(crate) fn read(
    request: &ReadRequest,
    messages: &[RetainedView],
    prefix_bytes_max: u64,
) -> Result<Vec<Option<RetainedContent>>, ApiError> {
    let node = &request.node;
    let shard = request.shard()?;
    let access = TopicReadAccess::new(node, &request.caller, shard.name.as_bytes());
    if !is_allowed(access.owner.check(access.vhost, Subject::VirtualHost))? {
        return Ok(Vec::new());
    }
    let mut entries = Vec::new();
    for RetainedView { topic, .. } in messages {
        let entry = if access.may_read(topic)? {
            shard.inspect(|shard| shard.peek_retained(topic))
        } else {
            None
        };
        entries.push(entry);
    }
    // Only committed records can be read, and only those may be revealed.
    node.log.sync_blocking(&shard.commit_progress)?;
    let contents = entries.into_iter().map(|entry| {
        let peeked = peek::read(node, shard, vec![entry?], prefix_bytes_max).pop()?;
        let message = peeked.message?;
        Some(content(&message, prefix_bytes_max))
    });
    Ok(contents.collect())
}

fn content(message: &Message, prefix_bytes_max: u64) -> RetainedContent {
    RetainedContent::from_prefix(body_prefix(message, prefix_bytes_max), message.body_bytes())
}
