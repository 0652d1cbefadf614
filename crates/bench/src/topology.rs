//! Declares and deletes the exchange, queues and bindings of a run.
//!
//! All names of a run have the same prefix and numbers of equal width, so that messages to
//! different queues have the same length. On a topic or headers exchange, each queue has one
//! binding that matches every message. All other bindings match no message, and lead to the queue
//! `NAME.elsewhere`.

use crate::BenchError;
use crate::connection::Connection;
use crate::numbers::{to_u64, to_usize};
use crate::options::{ExchangeKind, Options};
use crate::scenario::{ChurnResource, Kind};
use crate::wire::{self, id};
use std::hash::{BuildHasher, RandomState};

/// The routing key of messages to a topic exchange: patterns of all shapes match it.
const TOPIC_KEY: &str = "orders.eu.created";

// These are the length limit and the message TTL that `--real-queues` gives to each queue.
const REAL_QUEUE_MESSAGES_MAX: i32 = 100_000_000;
const REAL_QUEUE_TTL_MILLISECONDS: i32 = 86_400_000;

/// The routing key and headers of a message.
#[derive(Debug, Clone)]
pub(crate) struct Address {
    pub(crate) routing_key: String,
    pub(crate) headers: Vec<(&'static str, String)>,
}

/// The exchange, queues and bindings of a run.
#[derive(Debug)]
pub(crate) struct Topology {
    name: String,
    kind: ExchangeKind,
    /// Whether the exchange has the type `x-delayed-message`, and routes like `kind`.
    is_delayed_exchange: bool,
    queue_type: Option<String>,
    /// The dead-letter exchange that `--real-queues` adds.
    dead_letter_exchange: Option<String>,
    queue_count: u64,
    /// The number of queues that get every message and have no consumer.
    unconsumed_queue_count: u64,
    /// The number of bindings that match no message.
    non_matching_count: u64,
    /// Whether the run itself adds and removes non-matching bindings.
    churns_bindings: bool,
    /// Whether non-matching topic bindings share no word with the routing key.
    uses_unrelated_words: bool,
    /// The average number of queues to which a direct exchange routes a message.
    queues_per_message: u64,
}

impl Topology {
    pub(crate) fn from_options(options: &Options) -> Self {
        let suffix = RandomState::new().hash_one(std::process::id());
        let name = options
            .name
            .clone()
            .unwrap_or_else(|| format!("bench.{suffix:016x}"));
        Self {
            dead_letter_exchange: options.real_queues.then(|| format!("{name}.dlx")),
            name,
            kind: options.exchange,
            is_delayed_exchange: options.delay.is_some(),
            queue_type: options.queue_type.clone(),
            queue_count: options.queue_count,
            unconsumed_queue_count: options.dead_queue_count,
            non_matching_count: options.binding_count.saturating_sub(options.queue_count),
            churns_bindings: options.scenario.kind == Kind::Churn(ChurnResource::Bindings),
            uses_unrelated_words: options.apart,
            queues_per_message: options.reach,
        }
    }

    /// The exchange messages are sent to; empty for the default one.
    pub(crate) fn exchange(&self) -> String {
        match self.kind {
            ExchangeKind::Default => String::new(),
            ExchangeKind::Direct
            | ExchangeKind::Fanout
            | ExchangeKind::Topic
            | ExchangeKind::Headers => format!("{}.x", self.name),
        }
    }

    /// Returns the name of the destination queue with this index.
    pub(crate) fn queue(&self, index: u64) -> String {
        let width = (self.queue_count.max(2) - 1).ilog10() as usize + 1;
        format!("{}.{index:0width$}", self.name)
    }

    pub(crate) fn queue_count(&self) -> u64 {
        self.queue_count
    }

    /// Returns the addresses through which a publisher cycles.
    pub(crate) fn addresses(&self) -> Vec<Address> {
        let plain = |routing_key| Address {
            routing_key,
            headers: Vec::new(),
        };
        match self.kind {
            ExchangeKind::Default | ExchangeKind::Direct => (0..self.queue_count)
                .map(|index| plain(self.queue(index)))
                .collect(),
            ExchangeKind::Fanout => vec![plain(String::new())],
            ExchangeKind::Topic => vec![plain(TOPIC_KEY.to_owned())],
            ExchangeKind::Headers => vec![Address {
                routing_key: String::new(),
                headers: vec![
                    ("kind", "order".to_owned()),
                    ("region", "eu".to_owned()),
                    ("state", "created".to_owned()),
                ],
            }],
        }
    }

    /// Declares the topology. If that fails, it deletes the part that was created.
    pub(crate) fn declare(&self, options: &Options) -> Result<(), BenchError> {
        let mut connection = Connection::open(&options.target)?;
        if let Err(error) = self.declare_on(&mut connection) {
            // The first error is the one to report.
            let _ = self.delete(options);
            return Err(error);
        }
        connection.close(&[]);
        Ok(())
    }

    /// Declares the topology on an existing connection, and deletes nothing after an error.
    pub(crate) fn declare_on(&self, connection: &mut Connection) -> Result<(), BenchError> {
        let exchange = self.exchange();
        if !exchange.is_empty() {
            let (kind, arguments) = self.type_and_arguments();
            declare_exchange(connection, &exchange, kind, &arguments)?;
        }
        if let Some(name) = &self.dead_letter_exchange {
            declare_exchange(connection, name, "fanout", &[])?;
        }

        let queues = self.all_queues();
        connection.call_pipelined(
            to_u64(queues.len()),
            id::QUEUE_DECLARE,
            id::QUEUE_DECLARE_OK,
            |index, out| self.put_declare(out, name_at(&queues, index)),
        )?;
        if exchange.is_empty() {
            return Ok(());
        }

        self.bind_matching(connection, &queues)?;
        self.bind_non_matching(connection, 0..self.non_matching_count)
    }

    /// Creates the bindings through which messages are routed.
    fn bind_matching(
        &self,
        connection: &mut Connection,
        queues: &[String],
    ) -> Result<(), BenchError> {
        let count = self.queue_count + self.unconsumed_queue_count;
        connection.call_pipelined(count, id::QUEUE_BIND, id::QUEUE_BIND_OK, |index, out| {
            self.put_binding(
                out,
                name_at(queues, index),
                &self.matching_binding(index, queues),
            );
        })?;
        // On a direct exchange, each queue's name is a binding key. To route a message to several
        // queues, the queues with the next indexes are bound with the same key.
        for key in 0..self.queue_count {
            // The first queue of each key was bound above.
            let additional_queues = self.queue_count_for_key(key) - 1;
            connection.call_pipelined(
                additional_queues,
                id::QUEUE_BIND,
                id::QUEUE_BIND_OK,
                |index, out| {
                    let queue = self.queue((key + 1 + index) % self.queue_count);
                    self.put_binding(out, &queue, &Binding::key(&self.queue(key)));
                },
            )?;
        }
        Ok(())
    }

    fn type_and_arguments(&self) -> (&'static str, Vec<(&'static str, String)>) {
        let kind = self.kind.name();
        if self.is_delayed_exchange {
            let arguments = vec![("x-delayed-type", kind.to_owned())];
            ("x-delayed-message", arguments)
        } else {
            (kind, Vec::new())
        }
    }

    /// Returns the number of queues that are bound with the name of the queue at index `key`. If
    /// the queue count allows it, the number varies by up to two around `queues_per_message`.
    fn queue_count_for_key(&self, key: u64) -> u64 {
        // The deviations from -2 to 2 cancel out over five keys, so the average stays
        // `queues_per_message`.
        let uneven = self.queues_per_message > 2
            && self.queues_per_message + 2 <= self.queue_count
            && self.queue_count.is_multiple_of(5);
        if uneven {
            self.queues_per_message + key % 5 - 2
        } else {
            self.queues_per_message
        }
    }

    /// Creates the non-matching bindings with these indexes.
    pub(crate) fn bind_non_matching(
        &self,
        connection: &mut Connection,
        indexes: std::ops::Range<u64>,
    ) -> Result<(), BenchError> {
        let non_matching_queue = self.non_matching_queue();
        let first = indexes.start;
        let bindings = indexes.end - indexes.start;
        connection.call_pipelined(bindings, id::QUEUE_BIND, id::QUEUE_BIND_OK, |index, out| {
            self.put_binding(
                out,
                &non_matching_queue,
                &self.non_matching_binding(first + index),
            );
        })
    }

    /// Removes the non-matching binding with this index.
    pub(crate) fn unbind_non_matching(
        &self,
        connection: &mut Connection,
        index: u64,
    ) -> Result<(), BenchError> {
        let binding = self.non_matching_binding(index);
        connection
            .call(id::QUEUE_UNBIND, id::QUEUE_UNBIND_OK, |out| {
                out.extend_from_slice(wire::RESERVED);
                wire::put_short_string(out, &self.non_matching_queue());
                wire::put_short_string(out, &self.exchange());
                wire::put_short_string(out, &binding.key);
                put_arguments(out, &binding.arguments);
            })
            .map(drop)
    }

    /// Deletes the exchange, and with it all bindings.
    pub(crate) fn delete_exchange(&self, connection: &mut Connection) -> Result<(), BenchError> {
        delete_exchange(connection, &self.exchange())
    }

    /// Deletes all queues and exchanges of the run, whether or not they exist.
    pub(crate) fn delete(&self, options: &Options) -> Result<(), BenchError> {
        let mut connection = Connection::open(&options.target)?;
        let queues = self.all_queues();
        connection.call_pipelined(
            to_u64(queues.len()),
            id::QUEUE_DELETE,
            id::QUEUE_DELETE_OK,
            |index, out| {
                out.extend_from_slice(wire::RESERVED);
                wire::put_short_string(out, name_at(&queues, index));
                out.push(wire::NO_FLAGS);
            },
        )?;
        if self.kind != ExchangeKind::Default {
            self.delete_exchange(&mut connection)?;
        }
        if let Some(name) = &self.dead_letter_exchange {
            delete_exchange(&mut connection, name)?;
        }
        connection.close(&[]);
        Ok(())
    }

    /// Appends the arguments of the `queue.declare` for a queue of this run.
    pub(crate) fn put_declare(&self, out: &mut Vec<u8>, queue: &str) {
        out.extend_from_slice(wire::RESERVED);
        wire::put_short_string(out, queue);
        out.push(wire::DURABLE);
        wire::put_length_prefixed(out, |arguments| {
            if let Some(kind) = &self.queue_type {
                wire::put_text_entry(arguments, "x-queue-type", kind);
            }
            if let Some(exchange) = &self.dead_letter_exchange {
                wire::put_integer_entry(arguments, "x-max-length", REAL_QUEUE_MESSAGES_MAX);
                wire::put_text_entry(arguments, "x-overflow", "reject-publish");
                wire::put_integer_entry(arguments, "x-message-ttl", REAL_QUEUE_TTL_MILLISECONDS);
                wire::put_text_entry(arguments, "x-dead-letter-exchange", exchange);
            }
        });
    }

    fn put_binding(&self, out: &mut Vec<u8>, queue: &str, binding: &Binding) {
        out.extend_from_slice(wire::RESERVED);
        wire::put_short_string(out, queue);
        wire::put_short_string(out, &self.exchange());
        wire::put_short_string(out, &binding.key);
        out.push(wire::NO_FLAGS);
        put_arguments(out, &binding.arguments);
    }

    /// Returns the names of the destination queues, then of the queues without consumers, and then
    /// of the queue for non-matching bindings.
    fn all_queues(&self) -> Vec<String> {
        let unconsumed =
            (0..self.unconsumed_queue_count).map(|index| format!("{}.dead.{index}", self.name));
        let has_non_matching_queue =
            self.kind.has_patterns() || self.non_matching_count > 0 || self.churns_bindings;
        let non_matching_queue = has_non_matching_queue.then(|| self.non_matching_queue());
        let destinations = (0..self.queue_count).map(|index| self.queue(index));
        destinations
            .chain(unconsumed)
            .chain(non_matching_queue)
            .collect()
    }

    /// Returns the name of the queue to which the non-matching bindings lead.
    fn non_matching_queue(&self) -> String {
        format!("{}.elsewhere", self.name)
    }

    /// Returns the binding through which the queue at `index` gets its messages.
    fn matching_binding(&self, index: u64, queues: &[String]) -> Binding {
        match self.kind {
            ExchangeKind::Default | ExchangeKind::Direct => Binding::key(name_at(queues, index)),
            ExchangeKind::Fanout => Binding::key(""),
            ExchangeKind::Topic => Binding::key(match index % 4 {
                0 => "orders.*.created",
                1 => "orders.#",
                2 => "#.created",
                _ => TOPIC_KEY,
            }),
            ExchangeKind::Headers => Binding::headers(match index % 2 {
                0 => vec![("x-match", "all".to_owned()), ("kind", "order".to_owned())],
                _ => vec![
                    ("x-match", "any".to_owned()),
                    ("region", "eu".to_owned()),
                    ("planet", "mars".to_owned()),
                ],
            }),
        }
    }

    /// Returns a binding that matches no message.
    fn non_matching_binding(&self, index: u64) -> Binding {
        if self.kind == ExchangeKind::Headers {
            let value = format!("v{index}");
            return Binding::headers(if index.is_multiple_of(2) {
                vec![
                    ("x-match", "all".to_owned()),
                    ("kind", "order".to_owned()),
                    ("state", value),
                ]
            } else {
                vec![
                    ("x-match", "any".to_owned()),
                    ("kind", value.clone()),
                    ("planet", value),
                ]
            });
        }
        if self.kind == ExchangeKind::Direct {
            return Binding::key(&format!("other{index}"));
        }
        if self.uses_unrelated_words {
            return Binding::key(&match index % 5 {
                0 => format!("invoice.us.step{index}"),
                1 => format!("invoice.*.step{index}"),
                2 => format!("invoice.stock{index}.#"),
                3 => format!("invoice.#.region{index}.paid"),
                _ => format!("invoice.step{index}.*"),
            });
        }

        // These binding keys have no wildcard, or one in the middle, at the end or at the start.
        // None of them matches `TOPIC_KEY`.
        Binding::key(&match index % 5 {
            0 => format!("orders.eu.step{index}"),
            1 => format!("orders.*.step{index}"),
            2 => format!("stock{index}.#"),
            3 => format!("*.region{index}.created"),
            _ => format!("#.step{index}"),
        })
    }
}

/// The binding key and arguments of a binding.
#[derive(Debug)]
struct Binding {
    key: String,
    arguments: Vec<(&'static str, String)>,
}

impl Binding {
    fn key(key: &str) -> Self {
        Self {
            key: key.to_owned(),
            arguments: Vec::new(),
        }
    }

    fn headers(arguments: Vec<(&'static str, String)>) -> Self {
        Self {
            key: String::new(),
            arguments,
        }
    }
}

fn declare_exchange(
    connection: &mut Connection,
    name: &str,
    kind: &str,
    arguments: &[(&'static str, String)],
) -> Result<(), BenchError> {
    let declared = connection.call(id::EXCHANGE_DECLARE, id::EXCHANGE_DECLARE_OK, |out| {
        out.extend_from_slice(wire::RESERVED);
        wire::put_short_string(out, name);
        wire::put_short_string(out, kind);
        out.push(wire::DURABLE);
        put_arguments(out, arguments);
    });
    declared.map(drop)
}

fn delete_exchange(connection: &mut Connection, name: &str) -> Result<(), BenchError> {
    let deleted = connection.call(id::EXCHANGE_DELETE, id::EXCHANGE_DELETE_OK, |out| {
        out.extend_from_slice(wire::RESERVED);
        wire::put_short_string(out, name);
        out.push(wire::NO_FLAGS);
    });
    deleted.map(drop)
}

fn put_arguments(out: &mut Vec<u8>, arguments: &[(&'static str, String)]) {
    wire::put_length_prefixed(out, |table| {
        for (key, value) in arguments {
            wire::put_text_entry(table, key, value);
        }
    });
}

fn name_at(queues: &[String], index: u64) -> &str {
    queues.get(to_usize(index)).map_or("", String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology(line: &str) -> Topology {
        Topology::from_options(&Options::from_args(&crate::cli::split_arguments(line)).unwrap())
    }

    #[test]
    fn names_have_one_length_and_are_all_different() {
        for queues in [1, 2, 10, 11, 1000] {
            let topology = topology(&format!("--queues {queues} --name n --consumers 1"));
            let mut keys: Vec<String> = topology
                .addresses()
                .into_iter()
                .map(|address| address.routing_key)
                .collect();
            assert!(keys.iter().all(|key| key.len() == keys[0].len()));
            keys.dedup();
            assert_eq!(keys.len() as u64, queues);
        }
    }

    #[test]
    fn keys_reach_as_many_queues_as_asked_on_average() {
        let uneven = topology("--exchange direct --queues 25 --reach 6");
        let reached: Vec<u64> = (0..25).map(|key| uneven.queue_count_for_key(key)).collect();
        assert_eq!(reached.iter().sum::<u64>(), 25 * 6);
        assert_eq!(reached[..5], [4, 5, 6, 7, 8]);
        assert_eq!(
            topology("--exchange direct --queues 3").queue_count_for_key(2),
            1
        );
    }

    #[test]
    fn bindings_beyond_the_queues_match_no_message() {
        let topology = topology("--exchange topic --queues 4 --bindings 104");
        assert_eq!(topology.non_matching_count, 100);
        let keys: Vec<String> = (0..100)
            .map(|index| topology.non_matching_binding(index).key)
            .collect();
        for key in &keys {
            let words: Vec<&str> = key.split('.').collect();
            assert!(
                words
                    .iter()
                    .any(|word| { !["orders", "eu", "created", "*", "#"].contains(word) })
            );
        }
        let mut unique = keys.clone();
        unique.sort();
        unique.dedup();
        assert_eq!(unique.len(), keys.len());
    }

    #[test]
    fn churned_bindings_of_a_direct_exchange_have_their_queue() {
        let topology = topology("--scenario churn-bindings --exchange direct");
        assert!(
            topology
                .all_queues()
                .contains(&topology.non_matching_queue())
        );
    }
}
