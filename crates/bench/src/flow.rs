//! The AMQP flow scenarios, in which publishers and consumers run for a set time or number of
//! messages.
//!
//! The *topology* is the exchange, queues and bindings of a run. A *link* is one connection, with a
//! publisher or a consumer on each of its channels.

use crate::BenchError;
use crate::connection::Connection;
use crate::consumer::Consumer;
use crate::engine::{AmqpEngine, CountedStage, Counts, Engine, StopCondition};
use crate::link::{Link, Role};
use crate::numbers::{to_u64, to_usize};
use crate::options::{AckMode, ExchangeKind, Options};
use crate::progress::Progress;
use crate::publisher::{Limits, PerMessageFields, Publisher};
use crate::report::Row;
use crate::topology::{Address, Topology};
use crate::wire::{self, Publish, id};

pub(crate) fn measure(options: &Options) -> Result<Vec<Row>, BenchError> {
    with_topology(options, |topology| Ok(vec![run(options, topology)?]))
}

/// Declares the topology, runs `load`, and deletes the topology even if `load` fails.
pub(crate) fn with_topology(
    options: &Options,
    load: impl FnOnce(&Topology) -> Result<Vec<Row>, BenchError>,
) -> Result<Vec<Row>, BenchError> {
    let topology = Topology::from_options(options);
    if !options.existing {
        topology.declare(options)?;
    }
    let rows = load(&topology);
    let deleted = if options.keep {
        Ok(())
    } else {
        topology.delete(options)
    };
    let rows = rows?;
    deleted?;
    Ok(rows)
}

/// Runs the load on a declared topology, and returns its row of the report. A timed run begins with
/// a warm-up.
pub(crate) fn run(options: &Options, topology: &Topology) -> Result<Row, BenchError> {
    let held = HeldMessages::hold_if_requested(options)?;
    let links = connect_links(options, topology, Participants::All)?;
    let deliveries = options.deliveries_per_publish();
    let mut engine = AmqpEngine::new(links, deliveries, options.backlog_max);
    let mut progress = Progress::new(options.scenario.name, options.common.quiet);
    let until = match options.common.message_count {
        None => {
            engine.run(StopCondition::Elapsed(options.common.warmup), &mut progress)?;
            StopCondition::Elapsed(options.common.measured)
        }
        Some(messages) => StopCondition::CountsReached(Counts {
            published: messages,
            delivered: messages * deliveries,
            confirmed: if options.window.is_some() {
                messages
            } else {
                0
            },
            nacked: 0,
        }),
    };

    let row = measure_phase(
        &mut engine,
        options,
        until,
        counted_stage(options),
        &mut progress,
    )?;
    engine.close();
    held.release(options)?;
    Ok(row)
}

fn counted_stage(options: &Options) -> CountedStage {
    CountedStage::last_stage(options.deliveries_per_publish(), options.window.is_some())
}

/// Measures one phase of a run.
pub(crate) fn measure_phase(
    engine: &mut AmqpEngine,
    options: &Options,
    until: StopCondition,
    counted_stage: CountedStage,
    progress: &mut Progress,
) -> Result<Row, BenchError> {
    let run = |engine: &mut AmqpEngine| engine.run(until, progress);
    let row = engine.measure(&options.common, counted_stage, options.body_bytes, run)?;
    Ok(Row {
        scenario: options.scenario.name.to_owned(),
        load_description: describe_load(options),
        ..row
    })
}

/// Describes the load for the report.
pub(crate) fn describe_load(options: &Options) -> String {
    let mut parts = vec![format!("{} B", options.body_bytes)];
    if options.persistent {
        parts.push("persistent".to_owned());
    }
    if options.real_messages {
        parts.push("real messages".to_owned());
    }
    if options.real_queues {
        parts.push("real queues".to_owned());
    }

    let publishers = options.publisher_count;
    let consumers = options.consumer_count;
    parts.push(match options.queue_count {
        1 => format!("{publishers}→{consumers}"),
        queues => format!("{publishers}→{queues} queues→{consumers}"),
    });
    if options.exchange != ExchangeKind::Default {
        parts.push(options.exchange.name().to_owned());
    }
    if options.exchange.has_patterns() || options.binding_count > options.queue_count {
        parts.push(format!("{} bindings", options.binding_count));
    }
    if options.reach > 1 {
        parts.push(format!("{} queues each", options.reach));
    }
    if let Some((min, max)) = options.expiration {
        parts.push(format!("expire in {min} to {max} ms"));
    }

    match options.delay {
        Some((min, max)) if min == max => parts.push(format!("due in {min} ms")),
        Some((min, max)) => parts.push(format!("due in {min} to {max} ms")),
        None => {}
    }

    parts.extend(options.queue_type.clone());
    parts.extend(options.window.map(|window| format!("window {window}")));
    if let AckMode::Every(batch) = options.acks {
        parts.push(format!("ack {batch}, prefetch {}", options.prefetch_count));
    }
    parts.extend(options.rate.map(|rate| format!("{rate}/s")));
    parts.join(" · ")
}

/// The clients that take part in a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Participants {
    All,
    Publishers,
    Consumers,
}

/// Connects the publishers and consumers, and distributes them over the requested connections.
pub(crate) fn connect_links(
    options: &Options,
    topology: &Topology,
    participants: Participants,
) -> Result<Vec<Link>, BenchError> {
    // Consumers connect first, so that the broker knows them before the first message.
    let mut clients = Vec::new();
    if participants != Participants::Publishers {
        clients.extend((0..options.consumer_count).map(Client::Consumer));
    }
    if participants != Participants::Consumers {
        clients.extend((0..options.publisher_count).map(Client::Publisher));
    }

    let total = to_u64(clients.len());
    let connection_count = options.connection_count.unwrap_or(total).min(total);
    (0..connection_count)
        .map(|index| {
            let assigned = clients
                .iter()
                .skip(to_usize(index))
                .step_by(to_usize(connection_count));
            create_link(options, topology, assigned)
        })
        .collect()
}

/// A publisher or a consumer, by its number.
#[derive(Debug, Clone, Copy)]
enum Client {
    Publisher(u64),
    Consumer(u64),
}

/// Opens one connection, with a channel for each of `clients`.
fn create_link<'a>(
    options: &Options,
    topology: &Topology,
    clients: impl Iterator<Item = &'a Client>,
) -> Result<Link, BenchError> {
    let mut connection = Connection::open(&options.target)?;
    let mut roles = Vec::new();
    for (channel, client) in (1u16..).zip(clients) {
        // A new connection already has channel 1 open.
        if channel > 1 {
            connection.open_channel(channel)?;
        }
        roles.push(match *client {
            Client::Publisher(number) => Role::Publisher(create_publisher(
                options,
                topology,
                &mut connection,
                channel,
                number,
            )?),
            Client::Consumer(number) => Role::Consumer(create_consumer(
                options,
                topology,
                &mut connection,
                channel,
                number,
            )),
        });
    }
    Link::new(connection, roles)
}

/// Returns the values that publishers write into each message for consumers to check.
fn per_message_fields(options: &Options) -> PerMessageFields {
    PerMessageFields {
        has_timestamp: options.stamped,
        has_sequence_number: options.order_checked,
        delay: options.delay,
    }
}

fn create_publisher(
    options: &Options,
    topology: &Topology,
    connection: &mut Connection,
    channel: u16,
    number: u64,
) -> Result<Publisher, BenchError> {
    let limits = Limits {
        window: options.window,
        rate: options.rate.map(|rate| (rate, options.publisher_count)),
        messages: options
            .common
            .message_count
            .map(|total| even_share(total, number, options.publisher_count)),
    };
    let exchange = topology.exchange();
    let addresses = topology.addresses();
    let frame_bytes_max = connection.frame_bytes_max();
    let expirations = expirations(options);
    // The publisher encodes these messages once, and then sends them repeatedly.
    let distinct_messages = expirations
        .iter()
        .enumerate()
        .flat_map(|(index, expiration)| {
            let addresses = addresses_for_expiration(&addresses, index, expirations.len());
            addresses.iter().map(|address| Publish {
                channel,
                exchange: &exchange,
                routing_key: &address.routing_key,
                headers: &address.headers,
                persistent: options.persistent,
                is_realistic: options.real_messages,
                has_delay: options.delay.is_some(),
                expiration,
                body_bytes: options.body_bytes,
                frame_bytes_max,
            })
        });
    let number = u32::try_from(number).unwrap_or(u32::MAX);
    Publisher::attach(
        connection,
        number,
        distinct_messages,
        limits,
        per_message_fields(options),
    )
}

/// Selects the addresses (routing keys and headers) of the messages that have the expiration at
/// `index`. A single expiration is used with every address. Several expirations take one address
/// each, in rotation.
fn addresses_for_expiration(
    addresses: &[Address],
    index: usize,
    expiration_count: usize,
) -> &[Address] {
    if expiration_count == 1 {
        return addresses;
    }
    let chosen = index % addresses.len();
    addresses.get(chosen..=chosen).unwrap_or_default()
}

/// Returns the values of the `expiration` property, evenly spread over their range and shuffled.
/// Without `--expiration`, there is one empty value.
fn expirations(options: &Options) -> Vec<String> {
    let Some((min, max)) = options.expiration else {
        return vec![String::new()];
    };
    (0..EXPIRATION_COUNT)
        .map(|index| {
            let shuffled_index = index * EXPIRATION_STEP % EXPIRATION_COUNT;
            min + (max - min) * shuffled_index / (EXPIRATION_COUNT - 1)
        })
        .map(|milliseconds| milliseconds.to_string())
        .collect()
}

const EXPIRATION_COUNT: u64 = 256;
/// The step of the shuffle. It has no common factor with [`EXPIRATION_COUNT`], so every value
/// occurs once.
const EXPIRATION_STEP: u64 = 157;

/// Divides `total` into `shares` nearly equal parts, and returns the part at `index`.
pub(crate) fn even_share(total: u64, index: u64, shares: u64) -> u64 {
    let part = total / shares;
    if index < total % shares {
        part + 1
    } else {
        part
    }
}

/// Creates consumer `number`. Consumers share queues if there are more consumers than queues, and
/// otherwise each one takes several queues.
fn create_consumer(
    options: &Options,
    topology: &Topology,
    connection: &mut Connection,
    channel: u16,
    number: u64,
) -> Consumer {
    let queues = topology.queue_count();
    let consumers = options.consumer_count;
    let names: Vec<String> = if consumers >= queues {
        vec![topology.queue(number % queues)]
    } else {
        (number..queues)
            .step_by(to_usize(consumers))
            .map(|index| topology.queue(index))
            .collect()
    };
    Consumer::attach(
        connection,
        channel,
        names.iter().map(String::as_str),
        options.prefetch_count,
        options.acks,
        per_message_fields(options),
    )
}

/// The messages of `--hold`, which a consumer of a separate queue leaves unacknowledged.
struct HeldMessages(Option<(Connection, Topology)>);

impl HeldMessages {
    /// Publishes the messages and receives them without acknowledging. Does nothing without
    /// `--hold`.
    fn hold_if_requested(options: &Options) -> Result<Self, BenchError> {
        let messages = options.held_count;
        if messages == 0 {
            return Ok(Self(None));
        }
        let topology = Topology::from_options(&Options {
            exchange: ExchangeKind::Default,
            delay: None,
            queue_count: 1,
            binding_count: 1,
            dead_queue_count: 0,
            name: options.name.as_ref().map(|name| format!("{name}.held")),
            ..options.clone()
        });
        topology.declare(options)?;
        let mut connection = Connection::open(&options.target)?;
        let queue = topology.queue(0);
        Self::publish(&mut connection, &queue, options)?;
        Self::receive(&mut connection, &queue, messages)?;
        Ok(Self(Some((connection, topology))))
    }

    fn publish(
        connection: &mut Connection,
        queue: &str,
        options: &Options,
    ) -> Result<(), BenchError> {
        connection.call(id::CONFIRM_SELECT, id::CONFIRM_SELECT_OK, |out| {
            out.push(wire::NO_FLAGS);
        })?;

        let publish = Publish {
            channel: 1,
            exchange: "",
            routing_key: queue,
            headers: &[],
            persistent: true,
            is_realistic: false,
            has_delay: false,
            expiration: "",
            body_bytes: options.body_bytes,
            frame_bytes_max: connection.frame_bytes_max(),
        };
        for _ in 0..options.held_count {
            // Messages are sent singly, because the broker could otherwise confirm several at once.
            connection.publish(publish);
            connection.wait_for(id::BASIC_ACK)?;
        }

        Ok(())
    }

    fn receive(connection: &mut Connection, queue: &str, messages: u64) -> Result<(), BenchError> {
        connection.call(id::BASIC_CONSUME, id::BASIC_CONSUME_OK, |out| {
            out.extend_from_slice(wire::RESERVED);
            wire::put_short_string(out, queue);
            wire::put_short_string(out, "held");
            out.push(wire::NO_FLAGS);
            out.extend_from_slice(wire::EMPTY_TABLE);
        })?;
        for _ in 0..messages {
            connection.wait_for(id::BASIC_DELIVER)?;
        }
        Ok(())
    }

    fn release(self, options: &Options) -> Result<(), BenchError> {
        let Some((connection, topology)) = self.0 else {
            return Ok(());
        };
        connection.close(&[]);
        topology.delete(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expirations_are_distinct_and_have_equal_length() {
        let parse = |line: &str| Options::from_args(&crate::cli::split_arguments(line));
        let mut values = expirations(&parse("--expiration 1000-9999").unwrap());
        assert!(values.iter().all(|value| value.len() == 4));
        values.sort();
        assert_eq!((values[0].as_str(), values[255].as_str()), ("1000", "9999"));
        values.dedup();
        assert_eq!(values.len(), 256);
        assert_eq!(expirations(&parse("").unwrap()), [""]);
    }

    #[test]
    fn shares_add_up() {
        for (total, shares) in [(10, 3), (2, 3), (9, 3), (1_000_000, 7)] {
            let parts: Vec<u64> = (0..shares)
                .map(|index| even_share(total, index, shares))
                .collect();
            assert_eq!(parts.iter().sum::<u64>(), total);
            assert!(parts[0] - parts[parts.len() - 1] <= 1);
        }
    }

    #[test]
    fn a_message_counts_at_its_last_stage() {
        let counts = Counts {
            published: 100,
            delivered: 60,
            confirmed: 80,
            nacked: 1,
        };
        let count_for = |line: &str| {
            let options = Options::from_args(&crate::cli::split_arguments(line)).unwrap();
            counted_stage(&options).count(&counts)
        };
        assert_eq!(count_for(""), 60);
        assert_eq!(count_for("--exchange fanout --queues 3 --confirm 5"), 20);
        assert_eq!(count_for("--consumers 0 --confirm 5"), 81);
        assert_eq!(count_for("--consumers 0"), 100);
    }
}
