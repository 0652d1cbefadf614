//! Decides which journal records are clients' writes.
//!
//! A start, an election, an expiry, a will and an audit record must not count, because a server that
//! was replaced produces them without clients. A record that cannot be decoded counts.

use menzil_model::Fact;
use menzil_model::fact::{Content, RemovalReason, SessionChange, StreamChange};

/// The sections of the catalog that hold definitions.
const DEFINITION_SECTIONS: [&[u8]; 9] = [
    b"user",
    b"retired",
    b"user-limits",
    b"vhost",
    b"permission",
    b"topic-permission",
    b"parameter",
    b"global-parameter",
    b"ingest-rule",
];

/// What a record changes, from the least to the most important.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Change {
    Internal,
    /// A removal, which the server can also make by itself. Without it, no data is lost.
    Minor,
    Definition,
    Messages(u64),
}

/// Classifies the payload of a record.
pub(crate) fn classify(payload: &[u8]) -> Change {
    if menzil_cluster::is_replica_record(payload) {
        return Change::Internal;
    }
    Fact::decode(payload, Content::Skip).map_or(Change::Messages(1), |fact| classify_fact(&fact))
}

fn classify_fact(fact: &Fact) -> Change {
    match fact {
        Fact::Group(facts) => classify_group(facts),
        Fact::Published(_) => Change::Messages(1),
        Fact::Catalogued { section, .. } if DEFINITION_SECTIONS.contains(&section.as_bytes()) => {
            Change::Definition
        }
        Fact::ExchangeDeclared(exchange) if is_predeclared(exchange.name.as_bytes()) => {
            Change::Internal
        }
        Fact::ExchangeDeclared(_)
        | Fact::QueueDeclared(_)
        | Fact::Bound(_)
        | Fact::PolicySet(_)
        | Fact::PolicyCleared { .. }
        | Fact::VirtualHostDeleted
        | Fact::Retained { kept: Some(_), .. }
        | Fact::Session {
            change: SessionChange::Opened { .. } | SessionChange::Subscribed(_),
            ..
        } => Change::Definition,
        Fact::Settled {
            why: RemovalReason::Acknowledged | RemovalReason::Rejected | RemovalReason::Purged,
            ..
        }
        | Fact::Stream {
            change: StreamChange::Consumer { .. },
            ..
        }
        | Fact::QueueDeleted { .. }
        | Fact::ExchangeDeleted { .. }
        | Fact::Unbound(_)
        | Fact::Copied { .. } => Change::Minor,
        Fact::VirtualHostCreated { .. }
        | Fact::Catalogued { .. }
        | Fact::Chunk(_)
        | Fact::Settled { .. }
        | Fact::Delivering { .. }
        | Fact::Returned { .. }
        | Fact::Dying { .. }
        | Fact::Annotated { .. }
        | Fact::Session { .. }
        | Fact::Retained { .. }
        | Fact::Stream { .. }
        | Fact::Identity(_)
        | Fact::Forwarded { .. }
        | Fact::Numbering { .. }
        | Fact::QueueState { .. }
        | Fact::Page { .. }
        | Fact::Seen { .. } => Change::Internal,
    }
}

fn classify_group(facts: &[Fact]) -> Change {
    let count = |is_wanted: fn(&Fact) -> bool| facts.iter().filter(|fact| is_wanted(fact)).count();
    let published = count(|fact| matches!(fact, Fact::Published(_)));
    if published == 0 {
        return facts
            .iter()
            .map(classify_fact)
            .max()
            .unwrap_or(Change::Internal);
    }
    // Only a will is published in a record that also changes the state of a session.
    if count(|fact| {
        matches!(
            fact,
            Fact::Session {
                change: SessionChange::State(_),
                ..
            }
        )
    }) > 0
    {
        return Change::Internal;
    }
    // An expired message is dead-lettered in the record that removes it.
    let expired = count(|fact| {
        matches!(
            fact,
            Fact::Settled {
                why: RemovalReason::Expired,
                ..
            }
        )
    });
    match published.saturating_sub(expired) {
        0 => Change::Internal,
        new => Change::Messages(new as u64),
    }
}

fn is_predeclared(exchange: &[u8]) -> bool {
    exchange.is_empty() || exchange.starts_with(b"amq.")
}
