//! Imports the lines of an export into a queue.
//!
//! Each line is one message as JSON. The body is read, parsed and stored in batches. A long import
//! can span several requests, which pass on their progress as `import_position`.
//!
//! A shard is the state of one virtual host.

mod position;
mod result;
mod upload;

use menzil_base::entropy::entropy;
use menzil_core::import::{LineId, RETRY_WINDOW_LINES};
use menzil_core::{ActionStep, ImportTarget, Publish, Right, Subject};
use menzil_model::{Name, QueueId};
use menzil_node::client::{Client, ImportError};
use menzil_node::inspection::moment::QueueVersion;

use self::position::ImportPosition;
use self::result::{ImportStop, MessagesImported};
use self::upload::Upload;
use super::messages::HEADER_FRAME_BYTES;
use super::selection::find_destination;
use crate::http::access::caller::require_allowed;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::fields::Short;
use crate::http::response::error::NoEffect;
use crate::message_lines;

/// The limit of `first_line`, which is the largest integer that every JSON parser reads exactly.
const FIRST_LINE_MAX: u64 = 1 << 53;

/// Turns the lines of one request into publishes.
#[derive(Clone)]
struct Parser {
    node: Arc<Node>,
    queue: Name,
    /// The client's ID for this import, by which repeated lines are recognized.
    import_id: Option<u64>,
    first_line: u64,
}

/// The queue that receives the messages of one request.
#[derive(Clone)]
struct Destination {
    name: Name,
    queue: QueueId,
    /// A random ID that tells the queue which messages belong to this request.
    action_id: u64,
    allows_discard: bool,
}

/// A line number, and the publish that imports the line.
type Line = (u64, Result<Publish, ImportError>);

/// Imports the lines of an export into a queue, in order and unchanged.
///
/// Each message enters only this queue, and keeps its exchange, routing key, metadata and
/// durability. Needs write permission on `amq.default` and on each message's exchange, and for
/// another user's `user_id` the `impersonator` tag. An invalid or forbidden line fails alone; a
/// full queue stops the import. The response is sent once the messages are on disk.
#[cfg_attr(test, utoipa::path(post, path = "/api/queues/{vhost}/{name}/import", tag = "messages", params(
    ("import_id" = Option<u64>, Query, description = "A random number. Repeating the latest request with this number stores nothing twice. The body can then have 8,192 lines"),
    ("allow_discard" = Option<bool>, Query, description = "Store messages even if the queue may discard them or others"),
    ("first_line" = Option<u64>, Query, description = "The number of the body's first line in the whole import; 1 by default"),
    ("import_position" = Option<String>, Query, description = "From the response to the preceding lines. With it, the import stops if a deletion or a restart has removed them, or a stream would discard them"),
), request_body(content = String, content_type = "application/x-ndjson"),
    responses((status = 200, body = MessagesImported))))]
pub(crate) async fn import_messages(
    request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    query: Query,
    http_request: axum::extract::Request,
) -> Reply {
    let queue = check_destination(&request, &name).await?;
    let parser = Parser {
        node: Arc::clone(&request.node),
        queue: name.name(),
        import_id: query.number("import_id")?,
        first_line: query.number("first_line")?.unwrap_or(1),
    };
    if parser.first_line > FIRST_LINE_MAX {
        return Err(ApiError::bad_request(format_args!(
            "first_line: the limit is {FIRST_LINE_MAX}"
        )));
    }

    let allows_discard = query.strict_flag("allow_discard")?;
    let mut upload = Upload::new(&request, http_request.into_body());
    let mut result = initial_result(&request, &query, queue, parser.first_line)?;
    let destination = Destination {
        name: name.name(),
        queue,
        action_id: (entropy() >> u64::BITS) as u64,
        allows_discard,
    };
    let mut line_number = parser.first_line;
    loop {
        let mut batch = match upload.next_batch().await {
            Ok(Some(batch)) => batch,
            Ok(None) => return respond(&result),
            Err(error) if line_number == parser.first_line => return Err(error),
            // The caller and the audit trail must learn of the lines that were stored.
            Err(error) => {
                result.abandon(line_number, &error);
                return respond(&result);
            }
        };
        let raw_lines = std::mem::take(&mut batch.lines);
        let batch_first_line = line_number;
        line_number += raw_lines.len() as u64;
        let parser = parser.clone();
        let lines = run_blocking(move || Ok(parser.parse_all(batch_first_line, raw_lines))).await?;
        let stored = result.affected;
        result = store_batch(&request, destination.clone(), lines, result)
            .await
            .map_err(|error| with_progress(error, stored, batch_first_line))?;
    }
}

/// Returns the initial result of a request. The result already reports the import as stopped if the
/// messages of earlier requests may be gone.
fn initial_result(
    request: &VhostRequest,
    query: &Query,
    queue: QueueId,
    line: u64,
) -> Result<MessagesImported, ApiError> {
    let current_version = QueueVersion::current(&request.node, &request.shard, queue);
    let earlier = match query.text("import_position") {
        Some(text) => ImportPosition::parse(text)?,
        None => ImportPosition::new(current_version),
    };
    let mut result = MessagesImported::new(earlier);
    let has_restarted = || !earlier.destination_state.has_same_messages(&request.shard);
    if !earlier
        .destination_state
        .is_for_queue(&request.shard, queue)
    {
        let reason = "the queue was deleted during the import, with the earlier lines that it \
                      still held; import them again";
        result.stop(line, ImportStop::DestinationDeleted, reason.to_owned());
    } else if earlier.has_transient && has_restarted() {
        let reason = "a restart or a change of leader may have removed the transient messages of \
                      earlier lines; check the queue, and import the missing lines again";
        result.stop(line, ImportStop::Restarted, reason.to_owned());
    } else {
        result.import_position.destination_state = current_version;
    }
    Ok(result)
}

fn respond(result: &MessagesImported) -> Reply {
    let mut response = ok(result)?;
    if result.affected == 0 {
        // This marker tells the audit trail that the request changed nothing.
        response.extensions_mut().insert(NoEffect);
    }
    Ok(response)
}

/// Adds the progress so far to a 503. The batch that begins at `line` has an unknown outcome, which
/// a result cannot express.
fn with_progress(error: ApiError, stored: u64, line: u64) -> ApiError {
    if stored == 0 || error.status() != StatusCode::SERVICE_UNAVAILABLE {
        return error;
    }
    let reason = format!(
        "{}; {stored} of the lines before line {line} were imported, and later ones may have been",
        error.reason()
    );
    ApiError::unavailable(reason).with_possible_effect()
}

/// Checks for write permission on the default exchange, and returns the destination queue.
async fn check_destination(request: &VhostRequest, name: &Short) -> Result<QueueId, ApiError> {
    let may_write = request
        .has_permission(Subject::exchange(b"", Right::Write))
        .await?;
    require_allowed(
        may_write,
        "this needs write permission on exchange 'amq.default'",
    )?;
    find_destination(request, name)
}

/// Stores a batch of lines. Each batch opens its own in-process client, so the caller's current
/// permissions apply.
async fn store_batch(
    request: &VhostRequest,
    destination: Destination,
    lines: Vec<Line>,
    mut result: MessagesImported,
) -> Result<MessagesImported, ApiError> {
    let work = move |mut client: Client| async move {
        // The client counts its waits for the destination here, across the lines of the batch.
        let mut wait_count = 0;
        for (line_number, publish) in lines {
            if result.has_stopped() {
                result.skip();
                continue;
            }
            let step = ActionStep {
                action_id: destination.action_id,
                earlier_bytes: result.import_position.bytes,
            };
            let target = ImportTarget {
                queue: destination.queue,
                step,
                allows_discard: destination.allows_discard,
            };
            let bytes = publish.as_ref().map_or(0, stored_bytes_max);
            let outcome = match publish {
                Ok(publish) => client.import(publish, target, &mut wait_count).await,
                Err(error) => Err(error),
            };
            match outcome {
                Ok(line) => result.add_stored(bytes, line),
                Err(error) => result.fail(line_number, error, &destination.name),
            }
        }
        Ok(result)
    };
    request.clone().execute(work).await
}

impl Parser {
    /// Parses consecutive lines, and skips blank ones.
    fn parse_all(
        &self,
        batch_first_line: u64,
        raw_lines: Vec<Result<Vec<u8>, ApiError>>,
    ) -> Vec<Line> {
        (batch_first_line..)
            .zip(raw_lines)
            .filter_map(|(line_number, text)| match text {
                Ok(text) if text.trim_ascii().is_empty() => None,
                Ok(text) => Some((line_number, self.parse(line_number, &text))),
                Err(error) => Some((line_number, Err(upload_error(&error)))),
            })
            .collect()
    }

    fn parse(&self, line: u64, text: &[u8]) -> Result<Publish, ImportError> {
        if self.import_id.is_some() && line - self.first_line >= u64::from(RETRY_WINDOW_LINES) {
            return Err(ImportError::Refused(format!(
                "a request with import_id can have {RETRY_WINDOW_LINES} lines; send the others with first_line"
            )));
        }
        let parsed = message_lines::read(text).map_err(ImportError::Refused)?;
        let id = self.import_id.map(|import| LineId { import, line });
        let publish = parsed
            .to_import(&self.queue, id, self.node.settings.chunk_bytes())
            .map_err(|error| ImportError::Refused(error.to_string()))?;
        self.check_size(&parsed.message)?;
        Ok(publish)
    }

    fn check_size(&self, message: &menzil_client::Message) -> Result<(), ImportError> {
        let settings = &self.node.settings;
        let mut properties = Vec::new();
        message.properties.borrowed().write(&mut properties);
        let problem = if message.body.len() as u64 > settings.message_bytes_max.0 {
            "the payload is too large; raise the setting message_bytes_max"
        } else if properties.len() as u64 + HEADER_FRAME_BYTES > settings.frame_max.0 {
            "the properties are too large; raise the setting frame_max"
        } else {
            return Ok(());
        };
        Err(ImportError::Refused(problem.to_owned()))
    }
}

/// Returns an upper bound of a message's stored size. The exchange, routing key and metadata need
/// not be added, because the properties carry them in a header that is larger than their stored
/// form.
fn stored_bytes_max(publish: &Publish) -> u64 {
    publish
        .body
        .iter()
        .chain([&publish.properties])
        .map(|part| part.len() as u64)
        .sum()
}

fn upload_error(error: &ApiError) -> ImportError {
    let reason = error.reason().to_owned();
    if error.status() == StatusCode::SERVICE_UNAVAILABLE {
        ImportError::Unavailable(reason)
    } else {
        ImportError::Refused(reason)
    }
}
