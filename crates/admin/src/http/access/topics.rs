//! Topic permissions for routes that show or remove the messages of an exchange.

use menzil_core::{Right, Subject};
use menzil_model::fact::ExchangeKind;
use menzil_node::auth::access::{Denial, Owner};
use menzil_node::driver::shard_driver::ShardDriver;

/// Returns whether the user's topic permissions allow a routing key. Blocks the thread.
pub(crate) fn may_use_routing_key(
    user: &Owner,
    shard: &ShardDriver,
    exchange: &[u8],
    key: &[u8],
    right: Right,
) -> Result<bool, Denial> {
    let kind = shard.inspect(|shard| Some(shard.topology().exchange(exchange)?.routes_as()));
    if kind.is_some_and(|kind| kind != ExchangeKind::Topic) {
        return Ok(true);
    }
    let subject = Subject::Topic {
        exchange,
        key,
        right,
    };
    match user.check(shard.name.as_bytes(), subject) {
        Err(Denial::Refused(_)) => Ok(false),
        checked => checked.map(|()| true),
    }
}
