//! A page of the list of queues in the order of their names. Only the queues on the page are read.

use std::borrow::Cow;
use std::cell::Cell;

use menzil_core::{PoliciesView, Shard};
use menzil_model::Name;
use menzil_node::driver::shard_driver::ShardDriver;
use serde_json::Value;

use super::{Item, StorageFields, replicas};
use crate::http::request::read_request::ReadRequest;
use crate::http::response::list::ListItem;
use crate::http::response::rates::Rates;
use crate::http::response::reply::Reply;

struct Host<'a> {
    shard: &'a ShardDriver,
    policies: PoliciesView,
    replicas: Value,
    rates: &'a Rates<'a>,
    storage: &'a StorageFields<'a>,
    has_lost_queue: Cell<bool>,
}

struct NamedQueue<'a> {
    host: &'a Host<'a>,
    name: &'a Name,
}

/// Returns `None` if the request needs a snapshot of all queues, or one of the page has just been deleted.
pub(super) fn by_name(request: &ReadRequest, rates: &Rates<'_>) -> Option<Reply> {
    let query = &request.query;
    let needs_only_names = query.text("page").is_some()
        && query.text("streams").is_none()
        && matches!(query.text("sort"), None | Some("name"));
    if !needs_only_names || request.is_live() {
        return None;
    }
    let storage = &StorageFields::for_request(request);
    let mut hosts = Vec::new();
    let mut names = Vec::new();
    for shard in &request.shards {
        names.push(shard.sorted_queue_names());
        hosts.push(Host {
            shard,
            policies: shard.inspect(Shard::view_policies),
            replicas: replicas(&request.node, shard),
            rates,
            storage,
            has_lost_queue: Cell::new(false),
        });
    }
    let mut items = Vec::new();
    for (host, names) in hosts.iter().zip(&names) {
        items.extend(names.iter().map(|name| NamedQueue { host, name }));
    }
    let reply = query.list_response(items);
    let is_whole = !hosts.iter().any(|host| host.has_lost_queue.get());
    is_whole.then_some(reply)
}

impl ListItem for NamedQueue<'_> {
    fn name(&self) -> Cow<'_, str> {
        match str::from_utf8(self.name.as_bytes()) {
            Ok(name) => name.into(),
            Err(_) => menzil_model::text_of(self.name.as_bytes()).into(),
        }
    }

    fn json(&self) -> Value {
        let host = self.host;
        let Some(queue) = host
            .shard
            .inspect(|shard| shard.view_queue(self.name.as_bytes()))
        else {
            host.has_lost_queue.set(true);
            return Value::Null;
        };
        let item = Item {
            name: &self.name(),
            shard: host.shard,
            policies: &host.policies,
            replicas: &host.replicas,
            queue: &queue,
            rates: host.rates,
            storage: host.storage,
            sort_key: None,
        };
        item.json()
    }

    fn field(&self, path: &str) -> Option<Value> {
        (path == "name").then(|| self.name().into())
    }
}
