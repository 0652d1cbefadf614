//! Advice that several findings share.
//!
//! Invariant: a fix names every loss that following it can cause, and a suggested policy keeps the
//! settings that the queue already has from other policies.

use std::fmt::Write as _;

use menzil_model::{Name, text_of};
use menzil_node::driver::shard_driver::ShardDriver;
use serde_json::Value;

use super::words::{shell_quote, vhost_option};

/// The warning that is appended to advice about a setting that is read only at startup.
pub(super) const RESTART_WARNING: &str =
    "That needs a restart, which loses transient messages and queues that are not durable.";

/// Returns a command that applies the policy keys in `keys`, given as JSON members, to one queue.
/// Only one policy normally applies to a queue, so the new one has the highest priority and is
/// *layered*, which keeps the keys of the policies below it.
pub(super) fn policy_command(
    shard: &ShardDriver,
    queue: &Name,
    purpose: &str,
    keys: &str,
) -> String {
    let highest = shard.inspect(|shard| {
        shard
            .policies()
            .filter(|policy| !policy.is_operator)
            .map(|policy| policy.priority)
            .max()
    });
    format!(
        "`menzil ctl set_policy{} --apply-to queues --priority {} {} {} {}`",
        vhost_option(&shard.name),
        highest.unwrap_or(0).saturating_add(1).max(0),
        shell_quote(format!("{purpose}.{}", text_of(queue.as_bytes()))),
        shell_quote(exact_pattern(queue)),
        shell_quote(format!(r#"{{"layered":true,{keys}}}"#)),
    )
}

/// Commands that give a queue without a dead-letter exchange a queue for its dead letters.
pub(super) fn dead_letter_queue_commands(shard: &ShardDriver, queue: &Name) -> String {
    let target = format!("{}.dead", text_of(queue.as_bytes()));
    let keys = format!(
        r#""dead-letter-exchange":"","dead-letter-routing-key":{}"#,
        Value::from(target.as_str())
    );
    format!(
        "`menzil ctl declare queue{} name={} durable=true`, then {}",
        vhost_option(&shard.name),
        shell_quote(&target),
        policy_command(shard, queue, "dead-letters", &keys),
    )
}

/// A regular expression that matches only this name.
fn exact_pattern(name: &Name) -> String {
    let mut pattern = "^".to_owned();
    for byte in name.as_bytes() {
        match char::from(*byte) {
            '.' => pattern.push_str("[.]"),
            character if character.is_ascii_alphanumeric() || "_-:/".contains(character) => {
                pattern.push(character);
            }
            _ => {
                let _ = write!(pattern, "\\x{byte:02x}");
            }
        }
    }
    pattern + "$"
}
