//! The changed values in the audit record of a catalog change.
//!
//! Invariant: a runtime parameter may hold secrets anywhere, so only the cluster name and known
//! fields of *links*, which are shovels and federation upstreams, are recorded.

use serde_json::{Map, Value, json};

use crate::metadata::catalog::audit::Record;
use crate::metadata::catalog::{CLUSTER_NAME, Catalog, link};

const LINK_FIELDS: [&str; 18] = [
    "ack-mode",
    "consumer-tag",
    "delete-after",
    "dest-address",
    "dest-exchange",
    "dest-exchange-key",
    "dest-protocol",
    "dest-queue",
    "exchange",
    "expires",
    "max-hops",
    "message-ttl",
    "queue",
    "src-address",
    "src-delete-after",
    "src-exchange",
    "src-exchange-key",
    "src-queue",
];
/// Pairs each field that holds URIs with the name of the audit detail for their hosts.
const URI_FIELDS: [(&str, &str); 3] = [
    ("uri", "host"),
    ("src-uri", "src-host"),
    ("dest-uri", "dest-host"),
];

pub(super) fn add_changed_values(record: &mut Record, before: &Catalog, changed: &Catalog) {
    if let Some(Value::Object(values)) = changed_values(record, before, changed) {
        for (name, value) in values {
            // The record already has the name and the virtual host.
            if name != "name" && name != "vhost" {
                record.add_detail(&name, value);
            }
        }
    }
}

fn changed_values(record: &Record, before: &Catalog, changed: &Catalog) -> Option<Value> {
    let object = record.object.as_str();
    let vhost = record.vhost.as_deref();
    let detail = |name: &str| record.details.get(name).and_then(Value::as_str);
    Some(match record.action.as_str() {
        "user.limits.set" => json!(changed.user_limits.get([object])?),
        "vhost.limits.set" => json!(changed.vhost(object.as_bytes()).limits),
        "vhost.created" | "vhost.updated" => {
            let old = vhost_values(before, object);
            let mut new = vhost_values(changed, object);
            new.as_object_mut()?
                .retain(|name, value| old.get(name) != Some(&*value));
            new
        }
        "topic.permission.created" => {
            let key = [object, vhost?, detail("exchange")?];
            let permission = changed.topic_permissions.get(key)?;
            json!({ "write": permission.write.text(), "read": permission.read.text() })
        }
        "ingest.rule.set" => json!(changed.ingest_rules.get([vhost?, object])?),
        "parameter.set" if link::is_link(detail("component")?) => {
            let key = [vhost?, detail("component")?, object];
            link_values(changed.parameters.get(key)?)
        }
        "parameter.set" if vhost.is_none() && object == CLUSTER_NAME => {
            json!({ "value": changed.cluster_name() })
        }
        _ => return None,
    })
}

fn vhost_values(catalog: &Catalog, name: &str) -> Value {
    let vhost = catalog.vhost(name.as_bytes());
    json!({
        "description": vhost.description,
        "tags": vhost.tags.join(","),
        "default_queue_type": vhost.default_queue_type(),
        "protected_from_deletion": vhost.protected_from_deletion,
        "tracing": vhost.tracing,
        "message_traces": vhost.message_traces.len(),
    })
}

fn link_values(definition: &Value) -> Value {
    let mut values = Map::new();
    for name in LINK_FIELDS {
        if let Some(value) = definition.get(name) {
            values.insert(name.to_owned(), value.clone());
        }
    }

    for (field, name) in URI_FIELDS {
        let uris = match definition.get(field) {
            Some(Value::Array(uris)) => uris.as_slice(),
            Some(uri) => std::slice::from_ref(uri),
            None => continue,
        };
        let hosts: Vec<_> = uris.iter().filter_map(host_of).collect();
        if !hosts.is_empty() {
            values.insert(name.to_owned(), hosts.join(",").into());
        }
    }
    Value::Object(values)
}

/// Returns the host and port of a URI, or `None` if it has no host. It also returns `None` if an
/// `@` follows the authority, because the apparent host may then be part of an unescaped password.
fn host_of(uri: &Value) -> Option<&str> {
    let (_, rest) = uri.as_str()?.split_once("://")?;
    let (authority, tail) = rest.split_once(['/', '?', '#']).unwrap_or((rest, ""));
    let host = authority.rsplit('@').next()?;
    (!host.is_empty() && !tail.contains('@')).then_some(host)
}
