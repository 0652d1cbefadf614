//! A stream protocol client. It publishes as a named publisher, reads the stream, and truncates the
//! part that it has read.
//!
//! It resends every unconfirmed message, so offset `n` must hold its `n`th message.

use menzil_core::{
    Chunk, Effect, Effects, Log, Shard, StartOffset, StreamAction, StreamEntry, StreamError,
    StreamOutput, StreamPublish, StreamReply,
};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{ConnectionId, Name};

use super::client::{ClientContext, Role};
use super::driver::Input;
use super::{CheckResult, ensure};

const STREAM: &[u8] = b"stream";
const UNCONFIRMED_MAX: u64 = 128;

/// A request of the stream client.
pub(super) enum Request {
    Open,
    Action(StreamAction<'static>),
    /// Entries with their publishing identifiers.
    Publish(Vec<(u64, Vec<u8>)>),
    Truncate(u64),
}

impl Request {
    pub(super) fn execute(
        self,
        shard: &mut Shard,
        connection: ConnectionId,
        now: u64,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        match self {
            // Delivered chunks are limited to 2000 bytes.
            Self::Open => shard.open_stream_client(connection, Name::from("guest"), 2000),
            Self::Action(action) => {
                // The correlation ID is always 0, and the callback grants every permission.
                let request = (connection, 0, &action);
                shard.stream_request(now, request, &mut |_| Some(true), log, effects);
            }
            Self::Publish(entries) => {
                let publishes: Vec<_> = entries
                    .iter()
                    .map(|(id, bytes)| StreamPublish {
                        id: *id,
                        filter: None,
                        entry: StreamEntry::read(&mut Reader::new(bytes)).expect("an entry"),
                    })
                    .collect();
                // The client's only publisher has the ID 0.
                shard.publish_to_stream(now, (connection, 0), &publishes, log, effects);
            }
            Self::Truncate(before) => {
                shard.truncate_stream(now, (STREAM, before), log, effects);
            }
        }
    }
}

/// The stream client's state. Its counters are in messages, from the start of the stream.
#[derive(Default)]
pub(super) struct StreamClient {
    sent: u64,
    confirmed: u64,
    /// For each offset that was read: the connection that published its message.
    publisher_by_offset: Vec<u64>,
    /// The stream's end, as far as this connection knows it.
    end: Option<u64>,
    /// The offset that this connection reads next.
    position: u64,
    /// The highest truncation offset that any connection has requested.
    truncated_offset: u64,
    /// The highest truncation offset that this connection has requested.
    truncated_by_connection: u64,
}

fn send(context: &mut ClientContext<'_>, request: Request) {
    context.send_operation(Input::Stream(context.connection, request));
}

impl StreamClient {
    /// Records the stream's end offset, and checks that it covers all confirmed and read messages.
    fn check_end(&mut self, end: u64) -> CheckResult {
        self.end = Some(end);
        let confirmed = self.confirmed;
        let read = self.publisher_by_offset.len() as u64;
        ensure(end >= confirmed.max(read), || {
            format!(
                "a stream has lost messages: it ends at {end}, with {confirmed} confirmed and {read} read"
            )
        })
    }

    /// Checks that a chunk continues at the expected offset, and that an offset which is read again
    /// still has the same message.
    fn check_chunk(&mut self, chunk: &Chunk) -> CheckResult {
        let mut data = Vec::new();
        let first = chunk.write(&mut data).first_offset;
        ensure(first == self.position, || {
            format!(
                "a stream delivers offset {first} instead of {}",
                self.position
            )
        })?;
        let mut entries = Reader::new(&data);
        while let Ok(message) = entries.long_string() {
            let mut message = Reader::new(message);
            let offset = self.position;
            let number = message.u64();
            let connection = message.u64().unwrap_or_default();
            ensure(number == Ok(offset), || {
                format!("offset {offset} has message {number:?}: one is doubled or missing")
            })?;
            match self
                .publisher_by_offset
                .get(usize::try_from(offset).expect("an offset"))
            {
                Some(known) => ensure(*known == connection, || {
                    format!("offset {offset} is reused")
                })?,
                None => self.publisher_by_offset.push(connection),
            }
            self.position += 1;
        }
        self.end = self.end.max(Some(self.position));
        Ok(())
    }

    fn publish_batch(&mut self, context: &mut ClientContext<'_>) {
        let count = 1 + context.env.prng.below(context.env.scenario.batch_max);
        let entries: Vec<_> = (self.sent..self.sent + count)
            .map(|number| {
                let mut entry = Vec::new();
                let fields = [number, context.connection.0];
                entry.put_long_string(&fields.map(u64::to_be_bytes).concat());
                // Publishing IDs start at 1, so a confirmed ID is also a count of messages.
                (number + 1, entry)
            })
            .collect();
        self.sent += count;
        for frame in entries.chunks(context.env.prng.pick(&[1, 1, 100])) {
            send(context, Request::Publish(frame.to_vec()));
        }
    }
}

impl Role for StreamClient {
    fn connect(&mut self, context: &mut ClientContext<'_>) {
        // Reading starts at a random offset that is not truncated, so that some messages are read
        // again, possibly from another leader.
        let oldest = self.truncated_offset;
        self.position = oldest
            + context
                .env
                .prng
                .below(self.publisher_by_offset.len() as u64 - oldest + 1);
        self.sent = self.confirmed;
        self.end = None;
        self.truncated_by_connection = 0;
        // Replace the usual `ConnectionOpened` command, which stream clients do not use.
        context.inputs = vec![Input::Stream(context.connection, Request::Open)];
        for action in [
            StreamAction::Create {
                stream: STREAM,
                arguments: Vec::new(),
            },
            StreamAction::DeclarePublisher {
                publisher: 0,
                name: b"once",
                stream: STREAM,
            },
            StreamAction::ResolveOffset {
                stream: STREAM,
                start: StartOffset::Next,
            },
            StreamAction::Subscribe {
                subscription: 0,
                stream: STREAM,
                start: StartOffset::Offset(self.position),
                credit: 2,
                properties: Vec::new(),
            },
        ] {
            send(context, Request::Action(action));
        }
    }

    fn receive(&mut self, effect: Effect, context: &mut ClientContext<'_>) -> CheckResult {
        let Effect::Stream { output, .. } = effect else {
            return Ok(());
        };
        match output {
            StreamOutput::Reply { result, .. } => match result {
                Ok(StreamReply::Number(end)) => return self.check_end(end),
                Ok(_) | Err(StreamError::StreamExists) => {}
                Err(_) => context.should_close = true,
            },
            StreamOutput::Confirm {
                ids, error: None, ..
            } => {
                context
                    .env
                    .report
                    .increment("stream messages confirmed", ids.len() as u64);
                self.confirmed = ids.into_iter().fold(self.confirmed, u64::max);
            }
            StreamOutput::Chunk(chunk) => {
                let credit = StreamAction::Credit {
                    subscription: 0,
                    credit: 1,
                };
                send(context, Request::Action(credit));
                context.env.report.increment("stream chunks read", 1);
                return self.check_chunk(&chunk);
            }
            _ => context.should_close = true,
        }
        Ok(())
    }

    fn act(&mut self, context: &mut ClientContext<'_>) {
        let is_recovering = context.env.is_recovering;
        if self.position > self.truncated_by_connection
            && (is_recovering || context.env.prng.one_in(100))
        {
            self.truncated_offset = self.position;
            self.truncated_by_connection = self.position;
            send(context, Request::Truncate(self.position));
        }
        let can_publish = !is_recovering && self.sent <= self.confirmed + UNCONFIRMED_MAX;
        if can_publish && context.env.prng.one_in(3) {
            self.publish_batch(context);
        }
    }

    /// Whether the client has read and truncated the whole stream.
    fn is_done(&self) -> bool {
        self.end == Some(self.truncated_by_connection)
    }
}
