//! The single active consumer groups of the stream protocol.
//!
//! A group consists of the consumers of one stream that share a name, called the *reference*. Only
//! one member receives messages at a time.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::Context;
use super::columns::{CONSUMER_GROUPS, GROUP_CONSUMERS};
use super::lists::{ColumnSelection, show};
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field, value_text};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// List single active consumer groups
    #[command(after_help = CONSUMER_GROUPS.help())]
    ListStreamConsumerGroups(ColumnSelection),
    /// List the members of a consumer group
    #[command(after_help = GROUP_CONSUMERS.help())]
    ListStreamGroupConsumers {
        #[command(flatten)]
        group: Group,
        #[command(flatten)]
        selection: ColumnSelection,
    },
    /// Check that a group exists; Menzil activates its consumers by itself
    #[command(hide = true)]
    ActivateStreamConsumer(Group),
}

#[derive(Debug, Args, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Group {
    /// Name of the stream
    #[arg(long)]
    stream: String,
    /// The name that the group's consumers share
    #[arg(long, value_name = "NAME")]
    reference: String,
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let output = &context.output;
        match self {
            Self::ListStreamConsumerGroups(selection) => {
                let columns = selection.resolve(&CONSUMER_GROUPS)?;
                output.print_banner("Listing stream consumer groups");
                let mut rows = Vec::new();
                for (Group { stream, reference }, members) in fetch_groups(context)? {
                    rows.push(json!({
                        "partition_index": partition_index(context, &stream, &members)?,
                        "stream": stream,
                        "reference": reference,
                        "consumers": members.len(),
                    }));
                }
                show(context, &columns, rows.iter());
            }
            Self::ListStreamGroupConsumers { group, selection } => {
                let columns = selection.resolve(&GROUP_CONSUMERS)?;
                output.print_banner("Listing group consumers");
                let rows: Vec<_> = group
                    .fetch_members(context)?
                    .iter()
                    .map(member_row)
                    .collect();
                show(context, &columns, rows.iter());
            }
            Self::ActivateStreamConsumer(group) => {
                // The server activates consumers by itself, so only check that the group exists.
                group.fetch_members(context)?;
                output.print_result(&json!({"result": "ok"}), &["OK".to_owned()]);
            }
        }
        Ok(())
    }
}

impl Group {
    fn fetch_members(&self, context: &Context) -> Result<Vec<Value>, Error> {
        fetch_groups(context)?.remove(self).ok_or_else(|| {
            let stream = context.describe_object("stream", &self.stream);
            Exit::Unavailable.with_message(format!("{stream} has no group {:?}", self.reference))
        })
    }
}

/// Fetches the stream consumers of the virtual host, and returns the members of each group.
fn fetch_groups(context: &Context) -> Result<BTreeMap<Group, Vec<Value>>, Error> {
    let vhost = context.vhost();
    let consumers = context.client.get(&["stream", "consumers", vhost]);
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for consumer in array_items(&consumers.or_not_found(Exit::Data, &format!("vhost {vhost:?}"))?) {
        // The status `up` means that the consumer belongs to no group.
        if field(consumer, "activity_status") != "up" {
            let group = Group {
                stream: value_text(field(consumer, "queue.name")),
                reference: value_text(field(consumer, "properties.name")),
            };
            groups.entry(group).or_default().push(consumer.clone());
        }
    }
    Ok(groups)
}

fn member_row(consumer: &Value) -> Value {
    let is_active = field(consumer, "active") == true;
    json!({
        "subscription_id": field(consumer, "subscription_id"),
        "connection_name": field(consumer, "connection_details.name"),
        "state": if is_active { "active (connected)" } else { "waiting (connected)" },
    })
}

/// Returns the stream's position in the group's super stream, or -1 if it is not a partition.
fn partition_index(context: &Context, stream: &str, members: &[Value]) -> Result<i64, Error> {
    let first = members.first();
    let Some(name) = first.and_then(|consumer| field(consumer, "properties.super-stream").as_str())
    else {
        return Ok(-1);
    };
    // The position is an argument of the binding from the super stream's exchange to the stream.
    let route = ["bindings", context.vhost(), "e", name, "q", stream];
    let bindings = context.client.get(&route).optional()?.unwrap_or_default();
    let index = bindings.pointer("/0/arguments/x-stream-partition-order");
    Ok(index.and_then(Value::as_i64).unwrap_or(-1))
}
