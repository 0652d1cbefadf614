//! Converts `authorization_details` (RFC 9396) to scopes, by RabbitMQ's rules.
//!
//! A location is written `cluster:ID/vhost:NAME/queue:NAME/routing-key:KEY`. `exchange` may stand
//! for `queue`, and every part but `cluster` may be omitted.

use serde_json::Value;

use crate::auth::backends::scopes;

/// The scopes, without a prefix, that the details of that type grant at a resource server.
pub(super) fn scopes(claims: &Value, kind: &str, server_id: &str) -> Vec<String> {
    let details = claims
        .get("authorization_details")
        .and_then(Value::as_array);
    let mut scopes = Vec::new();
    for detail in details.into_iter().flatten() {
        if detail.get("type").and_then(Value::as_str) != Some(kind) {
            continue;
        }
        let locations = member_strings(detail, "locations")
            .filter_map(|location| location_to_path(location, server_id));
        for path in locations {
            for action in member_strings(detail, "actions") {
                match action {
                    "configure" | "write" | "read" => scopes.push(format!("{action}:{path}")),
                    "administrator" | "monitoring" | "policymaker" | "management" => {
                        scopes.push(format!("tag:{action}"));
                    }
                    _ => {}
                }
            }
        }
    }
    scopes
}

/// Converts a location to `VHOST/NAME/KEY`. Returns `None` if the location is in another cluster,
/// or names two different objects.
fn location_to_path(location: &str, server_id: &str) -> Option<String> {
    let part = |name: &str| {
        let mut parts = location.rsplit('/');
        parts.find_map(|part| part.strip_prefix(name)?.strip_prefix(':'))
    };
    let queue = part("queue");
    let exchange = part("exchange");
    let is_ambiguous = queue.is_some() && exchange.is_some() && queue != exchange;
    if !scopes::matches(part("cluster")?, server_id) || is_ambiguous {
        return None;
    }

    let vhost = part("vhost").unwrap_or("*");
    let name = queue.or(exchange).unwrap_or("*");
    let key = part("routing-key").unwrap_or("*");
    Some(format!("{vhost}/{name}/{key}"))
}

/// A member that is a string, or an array of strings.
fn member_strings<'a>(detail: &'a Value, member: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = match detail.get(member) {
        Some(Value::Array(values)) => values.as_slice(),
        Some(value) => std::slice::from_ref(value),
        None => &[],
    };
    values.iter().filter_map(Value::as_str)
}
