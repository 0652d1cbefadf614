//! The hop limit and loop detection of exchange federation, with RabbitMQ's headers.

use menzil_model::{Properties, Table, Value};

use crate::headers::death::find_string_field;

/// The header that lists the upstream brokers that a message has passed through, most recent first.
pub const RECEIVED_FROM: &str = "x-received-from";
pub(super) const MAX_HOPS: &str = "x-max-hops";

/// Whether a message may be forwarded to `to` (cluster name and virtual host): it has made fewer
/// than `hops_max` hops and has not been there before.
pub fn may_hop(properties: &Properties<'_>, hops_max: i128, to: [&[u8]; 2]) -> bool {
    let mut headers = properties.header_fields();
    let Some((_, Value::Array(hops))) = headers.find(|(name, _)| *name == RECEIVED_FROM.as_bytes())
    else {
        return true;
    };
    (hops.count() as i128) < hops_max && !has_visited(hops, to)
}

/// Whether an entry of `x-received-from` or `x-bound-from` names `broker`, given as cluster name
/// and virtual host.
pub fn has_visited<'a>(mut hops: impl Iterator<Item = Value<'a>>, broker: [&[u8]; 2]) -> bool {
    let [cluster, vhost] = broker;
    hops.any(|hop| {
        let Value::Table(fields) = hop else {
            return false;
        };
        find_string_field(fields, b"cluster-name") == Some(cluster)
            && find_string_field(fields, b"vhost") == Some(vhost)
    })
}

/// Whether an exchange of the type `x-federation-upstream` with these arguments routes the message.
#[cold]
pub(super) fn may_forward_message(arguments: &Table, properties: &Properties<'_>) -> bool {
    let hops_max = arguments
        .find(MAX_HOPS.as_bytes())
        .and_then(|value| value.as_integer());
    let cluster = find_string_field(arguments.fields(), b"x-downstream-name").unwrap_or_default();
    let vhost = find_string_field(arguments.fields(), b"x-downstream-vhost").unwrap_or_default();
    may_hop(properties, hops_max.unwrap_or(1), [cluster, vhost])
}
