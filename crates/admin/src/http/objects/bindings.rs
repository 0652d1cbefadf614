//! `/api/bindings`, and the bindings of one exchange or queue.
//!
//! A properties key is RabbitMQ's identifier for one of the bindings between a source and a
//! destination. `ReadRequest` holds the caller, the query options and the shards (virtual hosts)
//! that a request covers. `Short` is a name of at most 255 bytes.

use std::borrow::Cow;

use axum::http::header;
use axum::response::IntoResponse as _;
use base64ct::{Base64UrlUnpadded, Encoding as _};
use menzil_core::{BindingView, Bindings, ExchangeBind, Object, QueueBind, Request};
use menzil_model::{Name, Table};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;
use sha2::{Digest as _, Sha256};

use super::{exchanges, queues};
use crate::definitions::table_to_json;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::fields::{Arguments, Rest, Short};
use crate::http::request::read_request::{ReadRequest, or_not_found, text};
use crate::http::response::list::ListItem;

/// The length of the digest in a properties key.
const DIGEST_CHARACTERS: usize = 12;

/// Lists the bindings of all virtual hosts.
#[cfg_attr(test, utoipa::path(get, path = "/api/bindings", tag = "bindings",
    responses((status = 200, body = Listing<Binding>))))]
pub(crate) async fn list(request: ReadRequest) -> Reply {
    list_selected(request, Bindings::All).await
}

/// Lists the bindings of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/bindings/{vhost}", tag = "bindings",
    responses((status = 200, body = Listing<Binding>))))]
pub(crate) async fn list_in(request: ReadRequest) -> Reply {
    list(request).await
}

/// Lists the bindings whose source is this exchange.
#[cfg_attr(test, utoipa::path(get, path = "/api/exchanges/{vhost}/{name}/bindings/source", tag = "bindings",
    responses((status = 200, body = Listing<Binding>))))]
pub(crate) async fn from_exchange(
    request: ReadRequest,
    Path((_, name)): Path<(String, Short)>,
) -> Reply {
    let name = exchanges::find(request.shard()?, &name)?.definition.name;
    list_selected(request, Bindings::From(name)).await
}

/// Lists the bindings whose destination is this exchange.
#[cfg_attr(test, utoipa::path(get, path = "/api/exchanges/{vhost}/{name}/bindings/destination", tag = "bindings",
    responses((status = 200, body = Listing<Binding>))))]
pub(crate) async fn to_exchange(
    request: ReadRequest,
    Path((_, name)): Path<(String, Short)>,
) -> Reply {
    let name = exchanges::find(request.shard()?, &name)?.definition.name;
    list_selected(request, Bindings::To(Object::Exchange(name))).await
}

/// Lists the bindings of a queue.
#[cfg_attr(test, utoipa::path(get, path = "/api/queues/{vhost}/{name}/bindings", tag = "bindings",
    responses((status = 200, body = Listing<Binding>))))]
pub(crate) async fn to_queue(
    request: ReadRequest,
    Path((_, name)): Path<(String, Short)>,
) -> Reply {
    let name = queues::find(request.shard()?, &name)?.definition.name;
    list_selected(request, Bindings::To(Object::Queue(name))).await
}

async fn list_selected(request: ReadRequest, selection: Bindings) -> Reply {
    request
        .respond_with(move |request, _| {
            list_response(request, |shard| sorted_bindings(shard, &selection))
        })
        .await
}

fn list_response(
    request: &ReadRequest,
    bindings_of: impl Fn(&ShardDriver) -> Vec<BindingView>,
) -> Reply {
    let items = request.shards.iter().flat_map(|shard| {
        bindings_of(shard)
            .into_iter()
            .map(move |binding| Item { shard, binding })
    });
    request.query.list_response(items.collect())
}

struct Item<'a> {
    shard: &'a ShardDriver,
    binding: BindingView,
}

impl ListItem for Item<'_> {
    const SEARCH_FIELDS: &'static [&'static str] = &["destination", "routing_key"];

    fn name(&self) -> Cow<'_, str> {
        text(&self.binding.source).into()
    }

    fn json(&self) -> Value {
        json(self.shard, &self.binding)
    }

    fn field(&self, path: &str) -> Option<Value> {
        let (destination, kind) = destination_of(&self.binding);
        Some(match path {
            "name" | "source" => self.name().into(),
            "vhost" => text(&self.shard.name).into(),
            "destination" => text(destination).into(),
            "destination_type" => kind.into(),
            "routing_key" => text(&self.binding.key).into(),
            _ => return None,
        })
    }
}

/// Returns the selected bindings in order, including the implicit ones of the default exchange.
fn sorted_bindings(shard: &ShardDriver, selection: &Bindings) -> Vec<BindingView> {
    let every_queue = || views::queues(shard).collect();
    // Every queue is implicitly bound to the default exchange, whose name is empty.
    let queues: Vec<_> = match selection {
        Bindings::All => every_queue(),
        Bindings::From(name) if name.is_empty() => every_queue(),
        Bindings::To(Object::Queue(name)) => {
            Vec::from_iter(shard.inspect(|shard| shard.view_queue(name.as_bytes())))
        }
        Bindings::From(_) | Bindings::To(Object::Exchange(_)) => Vec::new(),
    };
    let implicit = queues.into_iter().map(|queue| BindingView {
        source: Name::empty(),
        destination: Object::Queue(queue.definition.name.clone()),
        key: queue.definition.name,
        arguments: Table::empty(),
    });
    let mut bindings: Vec<_> = implicit.chain(views::bindings(shard, selection)).collect();
    bindings.sort_by(|a, b| {
        (&a.source, &a.key, destination_of(a)).cmp(&(&b.source, &b.key, destination_of(b)))
    });
    bindings
}

/// The path parameters that identify bindings.
#[derive(Deserialize)]
pub(crate) struct BindingPath {
    source: Short,
    kind: DestinationKind,
    destination: Short,
    #[serde(default)]
    properties_key: String,
}

#[derive(Deserialize)]
enum DestinationKind {
    #[serde(rename = "q")]
    Queue,
    #[serde(rename = "e")]
    Exchange,
}

impl BindingPath {
    fn destination(&self) -> Object {
        match self.kind {
            DestinationKind::Queue => Object::Queue(self.destination.name()),
            DestinationKind::Exchange => Object::Exchange(self.destination.exchange_name()),
        }
    }

    fn bindings(&self, shard: &ShardDriver) -> Vec<BindingView> {
        let mut bindings = sorted_bindings(shard, &Bindings::To(self.destination()));
        let source = self.source.exchange_name();
        bindings.retain(|binding| binding.source == source);
        bindings
    }

    /// Finds the binding by its properties key. For a binding without arguments, tools may send the
    /// unencoded binding key instead.
    fn find(&self, shard: &ShardDriver) -> Result<BindingView, ApiError> {
        let bindings = self.bindings(shard);
        let wanted = &self.properties_key;
        let has_unencoded_key =
            |binding: &&BindingView| binding.arguments.is_empty() && text(&binding.key) == *wanted;
        let found = bindings
            .iter()
            .find(|binding| properties_key(binding) == *wanted)
            .or_else(|| bindings.iter().find(has_unencoded_key));
        or_not_found(found.cloned())
    }
}

/// Lists the bindings from an exchange to a queue (`kind` is `q`) or an exchange (`kind` is `e`).
#[cfg_attr(test, utoipa::path(get, path = "/api/bindings/{vhost}/e/{source}/{kind}/{destination}", tag = "bindings",
    responses((status = 200, body = Listing<Binding>))))]
pub(crate) async fn between(request: ReadRequest, Path(path): Path<BindingPath>) -> Reply {
    request
        .respond_with(move |request, _| list_response(request, |shard| path.bindings(shard)))
        .await
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct NewBinding {
    /// The binding key.
    #[serde(default)]
    routing_key: Short,
    #[serde(default)]
    arguments: Arguments,
    #[serde(flatten)]
    _rest: Rest,
}

/// Creates a binding.
#[cfg_attr(test, utoipa::path(post, path = "/api/bindings/{vhost}/e/{source}/{kind}/{destination}", tag = "bindings",
    request_body = NewBinding, responses((status = 201, description = "Created; `Location` has the binding's path"))))]
pub(crate) async fn bind(
    vhost_request: VhostRequest,
    Path(path): Path<BindingPath>,
    Body(body): Body<NewBinding>,
) -> Reply {
    let binding = BindingView {
        source: path.source.exchange_name(),
        destination: path.destination(),
        key: body.routing_key.name(),
        arguments: body.arguments.0,
    };
    // Both values become path segments of `Location`. The properties key is itself percent-encoded,
    // and is encoded again so that it survives the decoding of the path.
    let destination = form_encoded(path.destination.as_bytes()).replace('+', "%20");
    let key = properties_key(&binding)
        .replace('%', "%25")
        .replace('+', "%2B");
    let headers = [(header::LOCATION, format!("{destination}/{key}"))];

    let request = build_request(binding, Request::QueueBind, Request::ExchangeBind);
    vhost_request.execute_and_respond(request).await?;
    Ok((StatusCode::CREATED, headers).into_response())
}

/// Returns a binding, identified by the `properties_key` shown in binding lists.
#[cfg_attr(test, utoipa::path(get, path = "/api/bindings/{vhost}/e/{source}/{kind}/{destination}/{properties_key}", tag = "bindings",
    responses((status = 200, body = Binding))))]
pub(crate) async fn show(request: ReadRequest, Path(path): Path<BindingPath>) -> Reply {
    let shard = Arc::clone(request.shard()?);
    request
        .respond_with(move |request, _| {
            request
                .query
                .object_response(json(&shard, &path.find(&shard)?))
        })
        .await
}

/// Deletes a binding.
#[cfg_attr(
    test,
    utoipa::path(
        delete,
        path = "/api/bindings/{vhost}/e/{source}/{kind}/{destination}/{properties_key}",
        tag = "bindings"
    )
)]
pub(crate) async fn unbind(vhost_request: VhostRequest, Path(path): Path<BindingPath>) -> Reply {
    let shard = Arc::clone(&vhost_request.shard);
    let binding = run_blocking(move || path.find(&shard)).await?;
    vhost_request
        .execute_and_respond(build_request(
            binding,
            Request::QueueUnbind,
            Request::ExchangeUnbind,
        ))
        .await
}

/// Builds a bind or unbind request with the constructor that fits the binding's destination.
pub(crate) fn build_request(
    binding: BindingView,
    queue_request: fn(QueueBind) -> Request,
    exchange_request: fn(ExchangeBind) -> Request,
) -> Request {
    let source = binding.source;
    let routing_key = binding.key;
    let arguments = binding.arguments;
    match binding.destination {
        Object::Queue(queue) => queue_request(QueueBind {
            queue,
            exchange: source,
            routing_key,
            nowait: false,
            arguments,
        }),
        Object::Exchange(destination) => exchange_request(ExchangeBind {
            destination,
            source,
            routing_key,
            nowait: false,
            arguments,
        }),
    }
}

/// Returns the name and the type of a binding's destination.
pub(crate) fn destination_of(binding: &BindingView) -> (&Name, &'static str) {
    match &binding.destination {
        Object::Queue(name) => (name, "queue"),
        Object::Exchange(name) => (name, "exchange"),
    }
}

/// Returns the encoded binding key, followed by `~` and a digest of the arguments if there are any.
/// An empty key without arguments becomes `~`, because a path segment cannot be empty.
fn properties_key(binding: &BindingView) -> String {
    let key = form_encoded(binding.key.as_bytes());
    if binding.arguments.is_empty() {
        return if key.is_empty() { "~".to_owned() } else { key };
    }
    let digest = Base64UrlUnpadded::encode_string(&Sha256::digest(binding.arguments.as_bytes()));
    format!("{key}~{digest:.DIGEST_CHARACTERS$}")
}

fn form_encoded(bytes: &[u8]) -> String {
    form_urlencoded::byte_serialize(bytes)
        .collect::<String>()
        .replace('*', "%2A")
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Binding {
    /// Empty for the default exchange.
    source: String,
    vhost: String,
    destination: String,
    /// `queue` or `exchange`.
    destination_type: &'static str,
    routing_key: String,
    #[cfg_attr(test, schema(value_type = schemas::FieldTable))]
    arguments: Value,
    /// Identifies the binding among those with the same source and destination.
    properties_key: String,
}

fn json(shard: &ShardDriver, binding: &BindingView) -> Value {
    let (destination, kind) = destination_of(binding);
    json!(Binding {
        source: text(&binding.source),
        vhost: text(&shard.name),
        destination: text(destination),
        destination_type: kind,
        routing_key: text(&binding.key),
        arguments: table_to_json(&binding.arguments),
        properties_key: properties_key(binding),
    })
}
