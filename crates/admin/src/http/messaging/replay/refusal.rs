//! Explains why a replay left messages in their queue.
//!
//! A replay routes dead letters or captured unroutable messages again. A target is a queue,
//! stream or session that would receive one. A message is refused if a target could lose it.

use menzil_core::{ReplayOptions, ReplayRefusal, ReplayTarget, TargetName, TransferError};
use menzil_model::Escaped;
use serde::Serialize;

/// One reason why messages were refused.
#[derive(PartialEq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct RefusedReplay {
    /// Names the target, and says what to do. Client identifiers need the `monitoring` tag.
    reason: String,
    /// The field of the request that relaxes this check: `allow_full`, `allow_transient` or
    /// `allow_discard`.
    option: Option<String>,
}

impl RefusedReplay {
    /// Describes a refusal, and names the request option that would override it.
    pub(super) fn new(
        refusal: &ReplayRefusal,
        options: ReplayOptions,
        replay_target: ReplayTarget,
        may_see_client_ids: bool,
    ) -> Self {
        let reason = match &refusal.target {
            Some(target) => format!(
                "{} {}",
                describe_target(target, may_see_client_ids),
                advice(refusal.error, target)
            ),
            None => refusal.error.describe(b""),
        };
        // `allow_full` skips a full target, which helps only if an exchange can route the message
        // to others. It also lets a stream discard messages.
        let allow_full_helps = replay_target == ReplayTarget::Exchange
            || matches!(refusal.target, Some(TargetName::Stream(_)));
        let is_full = refusal.error.is_full() || refusal.error == TransferError::StreamFull;
        let option = match refusal.error {
            _ if is_full && allow_full_helps && !options.allows_full => Some("allow_full"),
            TransferError::WouldBeTransient | TransferError::UnknownLimits => {
                Some("allow_transient")
            }
            TransferError::TargetBusy
            | TransferError::ConsumersBusy
            | TransferError::DeadLetterQueueFull
            | TransferError::StreamFull
            | TransferError::Unpredictable
            | TransferError::WouldExpire
            | TransferError::Undeliverable => Some("allow_discard"),
            // No option overrides these errors. For example, a full queue may refuse all publishes.
            TransferError::TargetFull
            | TransferError::TooLarge
            | TransferError::NotReady
            | TransferError::TargetDeleted
            | TransferError::DiskFull => None,
        };
        Self {
            reason,
            option: option.map(str::to_owned),
        }
    }
}

pub(super) fn describe_target(target: &TargetName, may_see_client_ids: bool) -> String {
    let (kind, name) = match target {
        TargetName::Session(_) if !may_see_client_ids => return "an MQTT session".to_owned(),
        TargetName::Session(client_id) => ("MQTT session", &client_id[..]),
        TargetName::Queue(name) => ("queue", name.as_bytes()),
        TargetName::Stream(name) => ("stream", name.as_bytes()),
        TargetName::SharedSubscription(name) => ("shared subscription", name.as_bytes()),
        TargetName::DelayedExchange(name) => ("delayed exchange", name.as_bytes()),
        TargetName::Collection(name) => ("the backlog of collection", name.as_bytes()),
    };
    format!("{kind} '{}'", Escaped(name))
}

/// Returns the problem and its remedy, as the rest of a sentence that begins with the target's
/// name.
fn advice(error: TransferError, target: &TargetName) -> &'static str {
    let is_mqtt = matches!(
        target,
        TargetName::Session(_) | TargetName::SharedSubscription(_)
    );
    match error {
        TransferError::TargetFull | TransferError::StreamFull
            if matches!(target, TargetName::Stream(_)) =>
        {
            "would discard messages of this replay, as would another replay; read them first, or \
             raise its x-max-length-bytes"
        }
        TransferError::TargetBusy => {
            "is full, counting the messages that wait for a retry; let its \
             consumers finish them, or raise its limit (with a TTL of 0, that of its dead-letter queue)"
        }
        TransferError::TargetFull | TransferError::StreamFull => {
            "is full; make room in it or raise its limit"
        }
        TransferError::ConsumersBusy => {
            "cannot keep the messages, because a TTL or length limit is 0 and its consumers are busy; \
             let them finish, or raise their prefetch"
        }
        TransferError::DeadLetterQueueFull => {
            "would pass the messages on to a full queue; make room there or raise its limit"
        }
        TransferError::Unpredictable if matches!(target, TargetName::Collection(_)) => {
            "would have the only copy, which would lack the properties or be too large for a \
             document; bind a queue"
        }
        TransferError::Unpredictable => {
            "would pass the messages on, and that route may discard messages (random or delayed \
             exchange, TTL of 0, or a limit of a queue or stream); \
             move them to another queue"
        }
        TransferError::TooLarge => "has a limit in bytes that one message exceeds; raise it",
        TransferError::WouldBeTransient if is_mqtt => {
            "would take the messages off the disk, because of QoS 0 or a session that is not \
             persistent; bind a durable queue"
        }
        TransferError::WouldBeTransient => {
            "is not durable, so a restart would lose the messages; declare it as durable"
        }
        TransferError::WouldExpire if is_mqtt => {
            "would discard the messages, because they have a TTL of 0, or QoS 0 and no connected \
             client; connect a client, or move them to a queue"
        }
        TransferError::WouldExpire => {
            "would discard the messages, because a TTL or length limit is 0 and no consumer or \
             dead-letter queue is certain to take them; start a consumer that the destination \
             check counts, or move them to another queue"
        }
        TransferError::Undeliverable => {
            "would discard the messages, because of a client's Maximum Packet Size, mount point or \
             topic permissions; reconnect the client without that limit, or bind a queue"
        }
        TransferError::UnknownLimits => {
            "could discard the messages, because the Maximum Packet Size and mount point of an \
             offline client are unknown after a restart or a change of leader; let the client \
             connect, or bind a queue"
        }
        TransferError::NotReady | TransferError::TargetDeleted | TransferError::DiskFull => {
            "cannot take the messages now; try again"
        }
    }
}
