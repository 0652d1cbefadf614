//! The AMQP scenarios. Each is a kind of run with default options.
//!
//! A scenario's options are ordinary command-line arguments. They are parsed before the user's, so
//! the user can override each of them.

/// The procedure that a scenario runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Publishes for a set time or number of messages.
    Flow,
    /// Publishes in bulk while another publisher waits for each confirm.
    BesideBulk,
    /// Stores messages, and then drains, purges or deletes them.
    Backlog(AfterStore),
    /// Opens idle connections with one channel each.
    IdleConnections,
    /// Declares queues, exchanges and bindings with pipelined requests.
    Declare(DeclaredResource),
    /// Deletes an exchange with many bindings while messages go to an unrelated queue.
    Deletion,
    /// Repeatedly creates and removes a resource.
    Churn(ChurnResource),
}

/// What happens to a stored backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterStore {
    Delete,
    Drain,
    Purge,
}

/// The resource that a [`Kind::Declare`] scenario counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeclaredResource {
    Queues,
    Bindings,
}

/// The resource that a [`Kind::Churn`] scenario creates and removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChurnResource {
    Connections,
    Channels,
    Queues,
    Bindings,
}

impl ChurnResource {
    /// Returns the plural name for the report.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Channels => "channels",
            Self::Queues => "queues",
            Self::Bindings => "bindings",
        }
    }
}

/// A named kind of run with default options.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scenario<K> {
    pub(crate) name: &'static str,
    pub(crate) kind: K,
    /// Options as a user would write them.
    pub(crate) options: &'static str,
    /// One line for `--help`.
    pub(crate) summary: &'static str,
}

impl<K: Copy> Scenario<K> {
    pub(crate) const fn new(
        name: &'static str,
        kind: K,
        options: &'static str,
        summary: &'static str,
    ) -> Self {
        Self {
            name,
            kind,
            options,
            summary,
        }
    }

    /// The scenario of a run without `--scenario`.
    pub(crate) const fn unnamed(kind: K) -> Self {
        Self::new("load", kind, "", "")
    }

    pub(crate) fn find(scenarios: &[Self], name: Option<&str>) -> Option<Self> {
        scenarios
            .iter()
            .copied()
            .find(|scenario| Some(scenario.name) == name)
    }

    /// Returns the scenario's options followed by the user's `args`, which therefore override them.
    pub(crate) fn prepend_options(self, args: &[String]) -> Vec<String> {
        let defaults = self.options.split_whitespace().map(str::to_owned);
        defaults.chain(args.iter().cloned()).collect()
    }
}

pub(crate) const SCENARIOS: &[Scenario<Kind>] = &[
    Scenario::new(
        "real",
        Kind::Flow,
        "--real-messages --real-queues --persistent --confirm 1000 --ack-batch 1",
        "Messages and a queue as applications have them",
    ),
    Scenario::new(
        "transient",
        Kind::Flow,
        "",
        "One publisher and one consumer, automatic acknowledgement",
    ),
    Scenario::new(
        "manual-ack",
        Kind::Flow,
        "--ack-batch 1 --prefetch 200",
        "The same, with each message acknowledged",
    ),
    Scenario::new(
        "confirm",
        Kind::Flow,
        "--persistent --confirm 1000 --consumers 0",
        "Persistent messages, up to 1,000 unconfirmed",
    ),
    Scenario::new(
        "confirm-one",
        Kind::Flow,
        "--persistent --confirm 1 --consumers 0",
        "Persistent messages, confirmed one at a time",
    ),
    Scenario::new(
        "beside-bulk",
        Kind::BesideBulk,
        "--persistent --confirm 1000 --consumers 0 --size 16k",
        "Latency of confirm-one beside the load that the options set",
    ),
    Scenario::new(
        "spread",
        Kind::Flow,
        "--persistent --confirm 1000 --consumers 0 --queues 100",
        "Like confirm, over 100 queues in turn",
    ),
    Scenario::new(
        "latency",
        Kind::Flow,
        "--rate 1000 --stamp",
        "Publish-to-delivery latency at a low rate",
    ),
    Scenario::new(
        "delays",
        Kind::Flow,
        "--delay 2000 --rate 10000 --stamp --persistent --backlog 1M --warmup 4 --seconds 10",
        "Lateness of delayed messages",
    ),
    Scenario::new(
        "confirm-latency",
        Kind::Flow,
        "--rate 1000 --persistent --confirm 1000 --exchange fanout --queues 6 --consumers 0",
        "Publish-to-confirm latency with several target queues",
    ),
    Scenario::new(
        "fanout",
        Kind::Flow,
        "--exchange fanout --queues 10",
        "Each message goes to 10 queues with one consumer each",
    ),
    Scenario::new(
        "topic",
        Kind::Flow,
        "--exchange topic --bindings 10000",
        "10,000 mixed topic bindings, of which one matches",
    ),
    Scenario::new(
        "headers",
        Kind::Flow,
        "--exchange headers --bindings 1000",
        "1,000 mixed header bindings, of which one matches",
    ),
    Scenario::new(
        "backlog",
        Kind::Backlog(AfterStore::Delete),
        "--persistent --confirm 1000 --messages 1000000",
        "Store a million messages and measure memory",
    ),
    Scenario::new(
        "drain",
        Kind::Backlog(AfterStore::Drain),
        "--persistent --confirm 1000 --messages 1000000 --ack-batch 1 --prefetch 200",
        "Store a million messages, then consume them",
    ),
    Scenario::new(
        "purge",
        Kind::Backlog(AfterStore::Purge),
        "--persistent --confirm 1000 --messages 1000000",
        "Store a million messages, then purge the queue",
    ),
    Scenario::new(
        "idle-connections",
        Kind::IdleConnections,
        "--connections 1000",
        "Memory of idle connections with one channel each",
    ),
    Scenario::new(
        "idle-queues",
        Kind::Declare(DeclaredResource::Queues),
        "--queues 10000",
        "Memory of durable queues; --exchange direct binds each",
    ),
    Scenario::new(
        "bindings",
        Kind::Declare(DeclaredResource::Bindings),
        "--exchange topic --bindings 10000",
        "Declare mixed bindings, pipelined",
    ),
    Scenario::new(
        "delete-exchange",
        Kind::Deletion,
        "--exchange topic --bindings 100000 --persistent --confirm 1 --consumers 0",
        "Confirm latency while an unrelated exchange is deleted",
    ),
    Scenario::new(
        "churn-connections",
        Kind::Churn(ChurnResource::Connections),
        "",
        "Repeatedly open and close a connection with a channel",
    ),
    Scenario::new(
        "churn-channels",
        Kind::Churn(ChurnResource::Channels),
        "",
        "Repeatedly open and close a channel",
    ),
    Scenario::new(
        "churn-queues",
        Kind::Churn(ChurnResource::Queues),
        "",
        "Repeatedly declare and delete a durable queue",
    ),
    Scenario::new(
        "churn-bindings",
        Kind::Churn(ChurnResource::Bindings),
        "--exchange topic",
        "Repeatedly bind and unbind",
    ),
];
