//! Streams at the ends of a link. A link declares a missing queue, but it waits for a missing
//! stream: a classic queue of that name would keep the application from declaring its stream again.

use menzil_core::Publish;
use menzil_model::{Name, Properties, Value};

use crate::cause::ErrorCause;
use crate::end::{BrokerConnection, LinkError, NOT_FOUND};
use crate::headers::{Headers, find};
use crate::spec::Queue;
use crate::task::{Context, Side};

const OFFSET: &str = "x-stream-offset";

/// The names of the link's queues that have turned out to be streams since the node started.
#[derive(Default)]
pub(crate) struct KnownStreams {
    source: Option<Name>,
    destination: Option<Name>,
    /// The source stream, if it was deleted or missing since the link last consumed from it.
    deleted_source: Option<Name>,
}

impl KnownStreams {
    fn side_mut(&mut self, side: Side) -> &mut Option<Name> {
        match side {
            Side::Source => &mut self.source,
            Side::Destination => &mut self.destination,
        }
    }
}

/// Declares the queue unless it exists or is a stream, and returns its length.
pub(super) async fn ensure_queue(
    cx: &Context,
    side: Side,
    end: &mut BrokerConnection,
    queue: &Queue,
) -> Result<u32, LinkError> {
    // A definition that gives the queue's type can safely declare the stream itself.
    let must_exist = is_stream(cx, side, queue) && queue.arguments.find(b"x-queue-type").is_none();
    let wanted = Queue {
        is_predeclared: queue.is_predeclared || must_exist,
        ..queue.clone()
    };
    let mut result = end.ensure_queue(&wanted).await;
    match (&mut result, end.is_stream(&queue.name)) {
        (Ok(_), Some(is_stream)) => {
            *cx.link.streams.lock().side_mut(side) = is_stream.then(|| queue.name.clone());
        }
        (Err(error), _) if must_exist && error.reply_code == Some(NOT_FOUND) => {
            if matches!(side, Side::Source) {
                detect_deleted_stream(cx, queue, error);
            }
            error.text += "; a link does not declare a stream by itself: declare it";
        }
        _ => {}
    }
    result
}

/// Whether the queue was seen to be a stream, or is a source with stream consumer arguments.
fn is_stream(cx: &Context, side: Side, queue: &Queue) -> bool {
    let mut arguments = cx.spec.consumer.arguments.fields();
    cx.link.streams.lock().side_mut(side).as_ref() == Some(&queue.name)
        || matches!(side, Side::Source) && arguments.any(|(name, _)| name.starts_with(b"x-stream-"))
}

/// Records whether a remote source is a stream, which adds an offset header to its messages.
pub(super) fn detect_stream(
    cx: &Context,
    source: &BrokerConnection,
    queue: &Queue,
    message: &Publish,
) {
    if source.is_stream(&queue.name).is_none() {
        let headers = Properties::of_stored(&message.properties).header_fields();
        cx.link.streams.lock().source = find(headers, OFFSET).map(|_| queue.name.clone());
    }
}

/// Records that the source stream is gone, if the source's error shows that.
pub(super) fn detect_deleted_stream(cx: &Context, queue: &Queue, error: &LinkError) {
    let is_gone =
        error.reply_code == Some(NOT_FOUND) || error.cause == ErrorCause::ConsumerCancelled;
    if is_gone && is_stream(cx, Side::Source, queue) {
        cx.link.streams.lock().deleted_source = Some(queue.name.clone());
    }
}

/// Makes the consumer start at the first offset if the source stream was deleted and declared
/// again. The default, `next`, would skip what was published before the link reconnected. If the
/// stream was not replaced after all, the link's stored offset takes precedence.
pub(super) fn reset_offset_if_recreated(cx: &Context, queue: &Queue, arguments: &mut Headers) {
    let was_deleted = cx.link.streams.lock().deleted_source.take().as_ref() == Some(&queue.name);
    let starts_at_next = matches!(
        arguments.get(OFFSET),
        None | Some(Value::LongString(b"next"))
    );
    if was_deleted && starts_at_next {
        arguments.set(OFFSET, Value::LongString(b"first"));
    }
}
