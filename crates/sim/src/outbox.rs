//! Holds the output for one client until its records are committed, in order within each channel.
//! Replaces the protocol session in runs that do not use AMQP.
//!
//! Each item has an index `after`, which names the journal record that must be committed before the
//! item is sent.

use std::collections::{BTreeMap, VecDeque};

use menzil_core::{ConnectionOutput, Effect, Output, Reply, credit_bytes};

use crate::message::{ServerMessage, ServerMethod};

/// Pending output, each item with the record index that must commit first.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    channels: BTreeMap<u16, VecDeque<(u64, Output)>>,
    connection: VecDeque<(u64, ConnectionOutput)>,
    /// A planted bug: confirms do not wait for their commit.
    pub(crate) confirms_early: bool,
}

impl Outbox {
    pub(crate) fn handle(&mut self, effect: Effect) {
        match effect {
            Effect::Channel { to, after, output } => {
                let after = match output {
                    Output::Confirm { .. } if self.confirms_early => 0,
                    _ => after,
                };
                let channel = to.channel.number();
                self.channels
                    .entry(channel)
                    .or_default()
                    .push_back((after, output));
            }
            Effect::Connection { after, output, .. } => self.connection.push_back((after, output)),
            Effect::Session { .. } | Effect::Stream { .. } | Effect::Fetch { .. } => {}
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.channels.values().all(VecDeque::is_empty) && self.connection.is_empty()
    }

    /// Moves committed output to `out`. Returns the flow-control credit, in bytes, that the moved
    /// deliveries had used.
    pub(crate) fn release_committed(
        &mut self,
        committed: u64,
        out: &mut VecDeque<ServerMessage>,
    ) -> u64 {
        let mut released_bytes = 0;
        for (channel, outputs) in &mut self.channels {
            let mut is_blocked = false;
            let mut waiting = VecDeque::new();
            for (after, output) in std::mem::take(outputs) {
                if is_blocked || after > committed {
                    // A waiting confirm may be overtaken by later output. Any other waiting output
                    // blocks the rest of its channel.
                    is_blocked |= !matches!(output, Output::Confirm { .. });
                    waiting.push_back((after, output));
                    continue;
                }
                if let Output::Deliver { message, .. } | Output::GetOk { message, .. } = &output {
                    released_bytes += credit_bytes(message);
                }
                if matches!(
                    output,
                    Output::Reply(Reply::ChannelClosed) | Output::Refused { .. }
                ) {
                    // No output may follow a channel's close, not even pending confirms.
                    waiting.clear();
                }
                out.push_back(ServerMessage {
                    channel: *channel,
                    method: server_method(&output),
                });
            }
            *outputs = waiting;
        }
        while let Some((after, _)) = self.connection.front() {
            if *after > committed {
                break;
            }
            self.connection.pop_front();
            out.push_back(ServerMessage {
                channel: 0,
                method: ServerMethod::ConnectionClosed,
            });
        }
        released_bytes
    }
}

fn server_method(output: &Output) -> ServerMethod {
    match output {
        Output::Reply(reply) => ServerMethod::Reply(reply.clone()),
        Output::Deliver {
            consumer_tag,
            delivery_tag,
            redelivered,
            message,
            properties: _,
        } => ServerMethod::Content {
            consumer_tag: Some(consumer_tag.as_bytes().to_vec()),
            delivery_tag: delivery_tag.0,
            redelivered: *redelivered,
            body: message.body_parts().collect(),
        },
        Output::GetOk {
            delivery_tag,
            redelivered,
            message,
            ..
        } => ServerMethod::Content {
            consumer_tag: None,
            delivery_tag: delivery_tag.0,
            redelivered: *redelivered,
            body: message.body_parts().collect(),
        },
        Output::Return { message } => ServerMethod::Returned {
            body: message.body_parts().collect(),
        },
        Output::Confirm { sequence, accepted } => ServerMethod::Confirm {
            sequence: *sequence,
            multiple: false,
            accepted: *accepted,
        },
        Output::Cancelled { .. } => ServerMethod::Cancelled,
        Output::Link(output) => ServerMethod::Refused {
            why: format!("output for a link: {output:?}"),
        },
        Output::Refused { refusal, .. } => ServerMethod::Refused {
            why: format!("{refusal:?}"),
        },
    }
}
