//! Reads the payloads of retained messages for a caller that may read their topics.

use base64ct::{Base64, Encoding as _};
use menzil_base::login::LoginRefused;
use menzil_core::{RetainedView, Right, Subject, Translation};
use menzil_model::Message;
use menzil_node::access::Ask;
use menzil_node::peek;
use tokio::runtime::Handle;

use super::payload::{PayloadEncoding, body_start};
use super::prelude::*;
use super::read_request::ReadRequest;

/// Topic rules cannot fill this in, so those with `{client_id}` allow nothing and deny for all.
const NO_CLIENT_ID: &[u8] = b"+";

#[derive(Serialize, ToSchema)]
pub(super) struct RetainedContent {
    /// Up to `truncate` bytes.
    payload: String,
    payload_encoding: PayloadEncoding,
}

/// The results in the order of the messages; none at all without permission on the exchange.
/// `None` is a message that is forbidden or was deleted meanwhile. It blocks.
pub(super) fn read(
    request: &ReadRequest,
    runtime: &Handle,
    messages: &[RetainedView],
    bytes: u64,
) -> Result<Vec<Option<RetainedContent>>, ApiError> {
    let (node, shard) = (&request.node, request.shard()?);
    let identity = &request.caller.identity;
    let may = |subject: Subject<'_>| {
        let ask = Ask {
            subject,
            ..Ask::virtual_host(shard.name.as_bytes())
        };
        runtime
            .block_on(identity.may(ask))
            .ok_or(LoginRefused::Unreachable)
    };
    let (exchange, right) = (node.settings.mqtt_exchange.as_bytes(), Right::Read);
    if !(may(Subject::VirtualHost)? && may(Subject::exchange(exchange, right))?) {
        return Ok(Vec::new());
    }
    let rules = node
        .topic_rules
        .lock()
        .clone()
        .filter(|_| !identity.is_owner);
    let rights = rules.map(|rules| rules.rights_of(NO_CLIENT_ID, identity.name.as_bytes(), false));
    let mut entries = Vec::new();
    for RetainedView { topic, .. } in messages {
        let mut key = Vec::new();
        Translation::from(node.settings.mqtt_translation).write_key(topic, &mut key);
        let is_allowed = rights.as_ref().is_none_or(|rights| rights.may_read(topic))
            && may(Subject::Topic {
                exchange,
                key: &key,
                right,
            })?;
        entries.push(
            is_allowed
                .then(|| shard.look(|shard| shard.peek_retained(topic)))
                .flatten(),
        );
    }
    // Only committed records can be read, and only those may be revealed.
    node.log.sync_blocking(&shard.marks)?;
    let read = |entry| peek::read(node, shard, vec![entry], bytes).pop()?.message;
    let contents = entries
        .into_iter()
        .map(|entry| Some(content(&*read(entry?)?, bytes)));
    Ok(contents.collect())
}

/// Text stays text if `bytes` ends within a character.
fn content(message: &Message, bytes: u64) -> RetainedContent {
    let mut start = body_start(message, bytes);
    if let Err(error) = std::str::from_utf8(&start)
        && error.error_len().is_none()
        && message.body_bytes() > bytes
    {
        start.truncate(error.valid_up_to());
    }
    let (payload, payload_encoding) = match String::from_utf8(start) {
        Ok(text) => (text, PayloadEncoding::String),
        Err(error) => (
            Base64::encode_string(error.as_bytes()),
            PayloadEncoding::Base64,
        ),
    };
    RetainedContent {
        payload,
        payload_encoding,
    }
}
