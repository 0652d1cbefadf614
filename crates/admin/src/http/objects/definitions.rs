//! `/api/definitions`: exports and imports definitions, which are the users, virtual hosts, queues,
//! exchanges, bindings and policies of a broker as one JSON file.

use memchr::memmem;
use tokio::sync::mpsc;

#[cfg(test)]
use crate::definitions::ImportPreview;
use crate::definitions::export::Export;
use crate::definitions::{self, CONTENT_BYTES_MAX, ImportError};
use crate::http::objects::policies::check_operator_policies_editable;
use crate::http::prelude::*;
use crate::http::request::catalog::vhost_not_found;
use crate::http::response::reply::streaming_response;

/// Exports all definitions in RabbitMQ's format.
#[cfg_attr(test, utoipa::path(get, path = "/api/definitions", tag = "definitions",
    responses((status = 200, body = schemas::Definitions))))]
pub(crate) async fn export(State(node): State<Arc<Node>>, caller: Caller) -> Reply {
    run_blocking(move || ok(&Export::from_node(&node, &caller.identity.name)?)).await
}

/// Imports definitions; on an error, imports nothing.
#[cfg_attr(test, utoipa::path(post, path = "/api/definitions", tag = "definitions", params(
    ("progress" = Option<bool>, Query, description = "Respond with lines of JSON; the last is the result or the error"),
    ("default_vhost" = Option<String>, Query, description = "Virtual host for objects that name none"),
    ("dry_run" = Option<bool>, Query, description = "Check the file and report what would change, without importing it"),
), request_body = schemas::FieldTable, responses(
    (status = 200, description = "The result of a dry run", body = ImportPreview),
    (status = 204, description = "Imported"),
)))]
pub(crate) async fn import(
    State(node): State<Arc<Node>>,
    caller: Caller,
    query: Query,
    request: axum::extract::Request,
) -> Reply {
    import_body(node, caller, None, query, request).await
}

/// Exports the definitions of one virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/definitions/{vhost}", tag = "definitions",
    responses((status = 200, body = schemas::Definitions))))]
pub(crate) async fn export_vhost(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
) -> Reply {
    let shard = node
        .shards
        .get(vhost.as_bytes())
        .ok_or_else(|| ApiError::bad_request("vhost_not_found"))?;
    run_blocking(move || ok(&Export::from_vhost(&node, &caller.identity.name, &shard))).await
}

/// Imports into this virtual host, regardless of those that the file names.
#[cfg_attr(test, utoipa::path(post, path = "/api/definitions/{vhost}", tag = "definitions", params(
    ("dry_run" = Option<bool>, Query, description = "Check the file and report what would change, without importing it"),
), request_body = schemas::FieldTable, responses(
    (status = 200, description = "The result of a dry run", body = ImportPreview),
    (status = 204, description = "Imported"),
)))]
pub(crate) async fn import_vhost(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
    query: Query,
    request: axum::extract::Request,
) -> Reply {
    if !node.has_vhost(vhost.as_bytes()) {
        return Err(vhost_not_found());
    }
    import_body(node, caller, Some(vhost), query, request).await
}

/// Imports the request's body, or previews the import. If `vhost` is given, all objects go into
/// that virtual host.
async fn import_body(
    node: Arc<Node>,
    caller: Caller,
    vhost: Option<String>,
    query: Query,
    request: axum::extract::Request,
) -> Reply {
    let bytes = read_body(&node, request, CONTENT_BYTES_MAX).await?;
    let reports_progress = query.flag("progress");
    let is_dry_run = query.strict_flag("dry_run")?;
    let keeps_operator_policies = check_operator_policies_editable(&node, &caller).is_err();
    let parse = move |file: &[u8]| -> Result<_, ImportError> {
        let mut parsed = match &vhost {
            Some(vhost) => definitions::parse_for_vhost(file, vhost)?,
            None => definitions::parse(file, query.text("default_vhost"))?,
        };
        parsed.keeps_operator_policies = keeps_operator_policies;
        Ok(parsed)
    };

    if is_dry_run {
        return run_blocking(move || {
            let file = file_in_form(&bytes).unwrap_or(&bytes);
            let preview = parse(file)
                .and_then(|parsed| definitions::preview(&node, &caller.identity.name, parsed));
            ok(&preview.map_err(|error| error.with_line_number(file))?)
        })
        .await;
    }

    let import = move |progress: ProgressCallback<'_>| {
        let file = file_in_form(&bytes).unwrap_or(&bytes);
        let actor = &caller.actor();
        parse(file)
            .and_then(|parsed| definitions::import(&node, actor, parsed, progress))
            .map_err(|error| error.with_line_number(file))
    };
    if reports_progress {
        return import_with_progress(Box::new(move |progress| Ok(json!(import(progress)?))));
    }
    let mut ignore_progress = |_, _| ();
    run_blocking(move || Ok(import(&mut ignore_progress)?)).await?;
    no_content()
}

/// Receives the number of imported objects and the total number.
type ProgressCallback<'a> = &'a mut dyn FnMut(u64, u64);
type ImportTask = Box<dyn FnOnce(ProgressCallback<'_>) -> Result<Value, ImportError> + Send>;

/// Starts an import, and responds with its progress and its result as lines of JSON.
fn import_with_progress(import: ImportTask) -> Reply {
    // The channel is unbounded, so that a client that does not read cannot block the import. It
    // gets only one line per 10,000 objects, and the body's size is limited.
    let (sender, mut lines) = mpsc::unbounded_channel();
    tokio::task::spawn_blocking(move || {
        let send_line = |line: Value| {
            let _ = sender.send(format!("{line}\n").into_bytes());
        };
        let mut report_progress = |done, total| send_line(json!({ "done": done, "total": total }));
        match import(&mut report_progress) {
            Ok(imported) => send_line(imported),
            Err(error) => {
                send_line(json!({ "error": "not_imported", "reason": error.to_string() }));
            }
        }
    });
    streaming_response("application/x-ndjson", move |cx| lines.poll_recv(cx))
}

/// Extracts the part named `file` from a form (RFC 7578), as `curl -F file=@…` sends it. Returns
/// `None` if the body is not such a form.
fn file_in_form(body: &[u8]) -> Option<&[u8]> {
    let (boundary, mut rest) = split_once(body.strip_prefix(b"--")?, b"\r\n")?;
    let delimiter = [b"\r\n--".as_slice(), boundary].concat();
    loop {
        let (head, after) = split_once(rest, b"\r\n\r\n")?;
        let (content, after) = split_once(after, &delimiter).unwrap_or((after, &[]));
        if memmem::find(head, b" name=\"file\"").is_some() {
            return Some(content);
        }
        rest = after;
    }
}

fn split_once<'a>(bytes: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let (before, rest) = bytes.split_at_checked(memmem::find(bytes, separator)?)?;
    Some((before, rest.get(separator.len()..)?))
}

impl From<ImportError> for ApiError {
    fn from(error: ImportError) -> Self {
        if error.is_temporary {
            Self::unavailable(error)
        } else {
            Self::bad_request(error)
        }
    }
}
