//! The fixed topology: the queues, exchanges and bindings that every run declares and never
//! deletes. The oracle tracks each message in these queues. Randomly declared and deleted resources
//! are modelled in `oracle::dynamic_topology`.
//!
//! The *oracle* is the simulation's reference model. A run's *feature level* selects how much of
//! the topology is declared.

mod requests;

pub(crate) use requests::declarations;

/// The settings of a queue in the fixed topology.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueSpec {
    pub(crate) name: &'static str,
    pub(crate) durable: bool,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) length_max: Option<u64>,
    pub(crate) bytes_max: Option<u64>,
    /// Whether `x-overflow` is `reject-publish` instead of `drop-head`.
    pub(crate) rejects_on_overflow: bool,
    /// The queues that receive this queue's dead letters. They receive no other messages.
    pub(crate) dead_letter_queues: &'static [QueueNumber],
    /// Whether a dead letter stays in this queue while a target queue refuses it.
    pub(crate) at_least_once: bool,
    pub(crate) priority_max: u8,
    /// Whether the queue receives delayed messages, which arrive in order of due time.
    pub(crate) receives_delayed: bool,
    /// `x-delivery-limit`.
    pub(crate) delivery_limit: Option<u64>,
    /// Whether the queue has message groups, keyed by the header [`GROUP_HEADER`].
    pub(crate) is_grouped: bool,
    /// Whether the queue deduplicates by `message_id`.
    pub(crate) deduplicates: bool,
    /// The lowest length limit that the changing policy sets on the queue.
    pub(crate) policy_length_limit: Option<u64>,
}

impl QueueSpec {
    /// Whether messages from one channel keep their publish order. Delayed messages are ordered by
    /// due time, and a lost message that is resent takes the position of the resend.
    pub(crate) fn is_ordered(&self) -> bool {
        !self.receives_delayed && !self.deduplicates
    }

    pub(crate) fn has_dead_letter_queues(&self) -> bool {
        !self.dead_letter_queues.is_empty()
    }
}

/// Index of a queue in [`QUEUES`].
pub(crate) type QueueNumber = usize;

// The index of each queue in `QUEUES`. A source sends its dead letters to the matching target.
const DURABLE_A: QueueNumber = 0;
const DURABLE_B: QueueNumber = 1;
const DURABLE_C: QueueNumber = 2;
const TRANSIENT: QueueNumber = 3;
const EXPIRING: QueueNumber = 4;
const LENGTH_LIMITED: QueueNumber = 5;
const BYTE_LIMITED: QueueNumber = 6;
const REJECTING: QueueNumber = 7;
const TRANSIENT_LIMITED: QueueNumber = 8;
const EXPIRY_SOURCE: QueueNumber = 9;
const OVERFLOW_SOURCE: QueueNumber = 10;
const REJECTION_SOURCE: QueueNumber = 11;
const AT_LEAST_ONCE_SOURCE: QueueNumber = 12;
const PRIORITY: QueueNumber = 13;
const PRIORITY_SOURCE: QueueNumber = 14;
const EXPIRY_TARGET: QueueNumber = 15;
const OVERFLOW_TARGET: QueueNumber = 16;
const REJECTION_TARGET_A: QueueNumber = 17;
const REJECTION_TARGET_B: QueueNumber = 18;
const AT_LEAST_ONCE_TARGET: QueueNumber = 19;
const PRIORITY_TARGET: QueueNumber = 20;
const SECOND_EXPIRY_TARGET: QueueNumber = 21;
const DELAYED_A: QueueNumber = 22;
const DELAYED_B: QueueNumber = 23;
const DELAYED_REJECTING: QueueNumber = 24;
const DELIVERY_LIMIT_SOURCE: QueueNumber = 25;
const GROUPED: QueueNumber = 26;
const GROUPED_SOURCE: QueueNumber = 27;
const DEDUPLICATING: QueueNumber = 28;
const POLICY_SOURCE: QueueNumber = 29;
const DELIVERY_LIMIT_TARGET: QueueNumber = 30;
const GROUPED_TARGET: QueueNumber = 31;
const POLICY_TARGET: QueueNumber = 32;

/// A durable queue without arguments, which supplies the defaults for [`QUEUES`].
const PLAIN: QueueSpec = QueueSpec {
    name: "",
    durable: true,
    ttl_ms: None,
    length_max: None,
    bytes_max: None,
    rejects_on_overflow: false,
    dead_letter_queues: &[],
    at_least_once: false,
    priority_max: 0,
    receives_delayed: false,
    delivery_limit: None,
    is_grouped: false,
    deduplicates: false,
    policy_length_limit: None,
};

/// All queues. The tables in this file refer to a queue by its index here, and each
/// [`FeatureLevel`] uses a prefix of each table.
pub(crate) static QUEUES: [QueueSpec; 33] = [
    QueueSpec {
        name: "d0",
        ..PLAIN
    },
    QueueSpec {
        name: "d1",
        ..PLAIN
    },
    QueueSpec {
        name: "d2",
        ..PLAIN
    },
    QueueSpec {
        name: "t0",
        durable: false,
        ..PLAIN
    },
    QueueSpec {
        name: "ttl0",
        ttl_ms: Some(400),
        ..PLAIN
    },
    QueueSpec {
        name: "lim0",
        length_max: Some(6),
        ..PLAIN
    },
    QueueSpec {
        name: "limb",
        bytes_max: Some(6000),
        ..PLAIN
    },
    QueueSpec {
        name: "rej0",
        length_max: Some(12),
        rejects_on_overflow: true,
        ..PLAIN
    },
    QueueSpec {
        name: "t1",
        durable: false,
        length_max: Some(10),
        ..PLAIN
    },
    QueueSpec {
        name: "e0",
        ttl_ms: Some(400),
        dead_letter_queues: &[EXPIRY_TARGET],
        ..PLAIN
    },
    QueueSpec {
        name: "m0",
        length_max: Some(6),
        dead_letter_queues: &[OVERFLOW_TARGET],
        ..PLAIN
    },
    QueueSpec {
        name: "r0",
        dead_letter_queues: &[REJECTION_TARGET_A, REJECTION_TARGET_B],
        ..PLAIN
    },
    QueueSpec {
        name: "s0",
        ttl_ms: Some(300),
        dead_letter_queues: &[AT_LEAST_ONCE_TARGET],
        at_least_once: true,
        ..PLAIN
    },
    QueueSpec {
        name: "p0",
        priority_max: 4,
        ..PLAIN
    },
    QueueSpec {
        name: "p1",
        priority_max: 2,
        dead_letter_queues: &[PRIORITY_TARGET],
        ..PLAIN
    },
    QueueSpec {
        name: "g0",
        ttl_ms: Some(500),
        dead_letter_queues: &[SECOND_EXPIRY_TARGET],
        ..PLAIN
    },
    QueueSpec {
        name: "g1",
        ..PLAIN
    },
    QueueSpec {
        name: "g2",
        ..PLAIN
    },
    QueueSpec {
        name: "g3",
        ..PLAIN
    },
    QueueSpec {
        name: "g4",
        length_max: Some(3),
        rejects_on_overflow: true,
        ..PLAIN
    },
    QueueSpec {
        name: "g5",
        priority_max: 2,
        ..PLAIN
    },
    QueueSpec {
        name: "g6",
        ..PLAIN
    },
    QueueSpec {
        name: "l0",
        receives_delayed: true,
        ..PLAIN
    },
    QueueSpec {
        name: "l1",
        receives_delayed: true,
        ..PLAIN
    },
    QueueSpec {
        name: "l2",
        receives_delayed: true,
        length_max: Some(4),
        rejects_on_overflow: true,
        ..PLAIN
    },
    QueueSpec {
        name: "v0",
        delivery_limit: Some(1),
        dead_letter_queues: &[DELIVERY_LIMIT_TARGET],
        ..PLAIN
    },
    QueueSpec {
        name: "k0",
        is_grouped: true,
        ..PLAIN
    },
    QueueSpec {
        name: "k1",
        is_grouped: true,
        delivery_limit: Some(2),
        dead_letter_queues: &[GROUPED_TARGET],
        ..PLAIN
    },
    QueueSpec {
        name: DEDUPLICATING_QUEUE,
        deduplicates: true,
        ..PLAIN
    },
    QueueSpec {
        name: "q0",
        policy_length_limit: Some(2),
        dead_letter_queues: &[POLICY_TARGET],
        ..PLAIN
    },
    QueueSpec {
        name: "g7",
        ..PLAIN
    },
    QueueSpec {
        name: "g8",
        ..PLAIN
    },
    QueueSpec {
        name: "g9",
        ..PLAIN
    },
];

/// The name of the deduplicating queue.
pub(crate) const DEDUPLICATING_QUEUE: &str = "u0";

/// The header whose value selects the message group.
pub(crate) const GROUP_HEADER: &str = "group";

/// The names of the delayed-message exchanges.
pub(crate) const DELAYED_EXCHANGES: [&str; 2] = ["late", "slow"];

/// The number of queues at feature level 0.
pub(crate) const BASE_QUEUE_COUNT: usize = 9;

/// The number of queues, routes, exchanges and bindings at each feature level.
const QUEUE_COUNTS: [usize; 3] = [BASE_QUEUE_COUNT, 22, QUEUES.len()];
const ROUTE_COUNTS: [usize; 3] = [BASE_ROUTE_COUNT, 31, ROUTES.len()];
const EXCHANGE_COUNTS: [usize; 3] = [5, 7, EXCHANGES.len()];
const BINDING_COUNTS: [usize; 3] = [23, 34, BINDINGS.len()];

/// An exchange and routing key, with the queues that they route to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub(crate) exchange: &'static str,
    pub(crate) key: &'static str,
    pub(crate) queues: &'static [QueueNumber],
    /// Whether routing is atomic: if one queue refuses the message, no queue gets it.
    pub(crate) is_atomic: bool,
}

const fn route(exchange: &'static str, key: &'static str, queues: &'static [usize]) -> Route {
    Route {
        exchange,
        key,
        queues,
        is_atomic: false,
    }
}

/// The number of routes at feature level 0.
pub(crate) const BASE_ROUTE_COUNT: usize = 20;

/// The routes on which clients publish. A route that is listed twice is picked twice as often.
pub(crate) static ROUTES: [Route; 45] = [
    route("", "d0", &[DURABLE_A]),
    route("", "d1", &[DURABLE_B]),
    route("", "d2", &[DURABLE_C]),
    route("", "t0", &[TRANSIENT]),
    route("", "ttl0", &[EXPIRING]),
    route("", "lim0", &[LENGTH_LIMITED]),
    route("", "lim0", &[LENGTH_LIMITED]),
    route("", "limb", &[BYTE_LIMITED]),
    route("", "rej0", &[REJECTING]),
    route("", "t1", &[TRANSIENT_LIMITED]),
    route("fan", "any", &[DURABLE_A, DURABLE_B, DURABLE_C, TRANSIENT]),
    route("fan", "", &[DURABLE_A, DURABLE_B, DURABLE_C, TRANSIENT]),
    route("direct", "l", &[DURABLE_A, LENGTH_LIMITED]),
    route("direct", "r", &[DURABLE_B, REJECTING]),
    route(
        "direct",
        "all",
        &[
            DURABLE_A,
            DURABLE_B,
            DURABLE_C,
            TRANSIENT,
            EXPIRING,
            LENGTH_LIMITED,
            BYTE_LIMITED,
            REJECTING,
            TRANSIENT_LIMITED,
        ],
    ),
    route("topic", "a.b", &[DURABLE_B, DURABLE_C, EXPIRING]),
    route("topic", "a.x", &[DURABLE_B]),
    route("topic", "x.b", &[DURABLE_C, EXPIRING]),
    Route {
        is_atomic: true,
        ..route("atom", "k", &[DURABLE_C, REJECTING])
    },
    route(
        "fan2",
        "x",
        &[DURABLE_A, DURABLE_B, DURABLE_C, TRANSIENT, EXPIRING],
    ),
    route("", "e0", &[EXPIRY_SOURCE]),
    route("", "m0", &[OVERFLOW_SOURCE]),
    route("", "r0", &[REJECTION_SOURCE]),
    route("", "s0", &[AT_LEAST_ONCE_SOURCE]),
    route("", "p0", &[PRIORITY]),
    route("", "p0", &[PRIORITY]),
    route("", "p1", &[PRIORITY_SOURCE]),
    route("", "m0", &[OVERFLOW_SOURCE]),
    route("mix", "x", &[DURABLE_A, EXPIRY_SOURCE, OVERFLOW_SOURCE]),
    route("mix", "y", &[REJECTION_SOURCE, AT_LEAST_ONCE_SOURCE]),
    route(
        "mix",
        "z",
        &[
            EXPIRY_SOURCE,
            OVERFLOW_SOURCE,
            REJECTION_SOURCE,
            AT_LEAST_ONCE_SOURCE,
            PRIORITY,
            PRIORITY_SOURCE,
        ],
    ),
    route("late", "a", &[DELAYED_A]),
    route("late", "b", &[DELAYED_B, DELAYED_REJECTING]),
    route("late", "c", &[DELAYED_A, DELAYED_B, DELAYED_REJECTING]),
    route("slow", "", &[DELAYED_A, DELAYED_REJECTING]),
    route("", "l0", &[DELAYED_A]),
    route("", "v0", &[DELIVERY_LIMIT_SOURCE]),
    route("", "k0", &[GROUPED]),
    route("", "k0", &[GROUPED]),
    route("", "k1", &[GROUPED_SOURCE]),
    route("", DEDUPLICATING_QUEUE, &[DEDUPLICATING]),
    route("", DEDUPLICATING_QUEUE, &[DEDUPLICATING]),
    route("", "q0", &[POLICY_SOURCE]),
    route("", "q0", &[POLICY_SOURCE]),
    route(
        "mix",
        "w",
        &[
            DURABLE_B,
            DELIVERY_LIMIT_SOURCE,
            GROUPED,
            GROUPED_SOURCE,
            POLICY_SOURCE,
        ],
    ),
];

/// The name and type of each exchange.
const EXCHANGES: [(&str, &str); 9] = [
    ("fan", "fanout"),
    ("direct", "direct"),
    ("topic", "topic"),
    ("atom", "fanout"),
    ("fan2", "fanout"),
    ("mix", "direct"),
    (DEAD_LETTER_EXCHANGE, "direct"),
    (DELAYED_EXCHANGES[0], "x-delayed-message"),
    (DELAYED_EXCHANGES[1], "fanout"),
];

/// The dead-letter exchange. Its binding keys are the names of the source queues.
const DEAD_LETTER_EXCHANGE: &str = "dead";

/// The exchange, binding key and queue of each binding.
const BINDINGS: [(&str, &str, QueueNumber); 47] = [
    ("fan", "", DURABLE_A),
    ("fan", "", DURABLE_B),
    ("fan", "", DURABLE_C),
    ("fan", "", TRANSIENT),
    ("direct", "l", DURABLE_A),
    ("direct", "l", LENGTH_LIMITED),
    ("direct", "r", DURABLE_B),
    ("direct", "r", REJECTING),
    ("direct", "all", DURABLE_A),
    ("direct", "all", DURABLE_B),
    ("direct", "all", DURABLE_C),
    ("direct", "all", TRANSIENT),
    ("direct", "all", EXPIRING),
    ("direct", "all", LENGTH_LIMITED),
    ("direct", "all", BYTE_LIMITED),
    ("direct", "all", REJECTING),
    ("direct", "all", TRANSIENT_LIMITED),
    ("topic", "a.#", DURABLE_B),
    ("topic", "*.b", DURABLE_C),
    ("topic", "#.b", EXPIRING),
    ("atom", "", DURABLE_C),
    ("atom", "", REJECTING),
    ("fan2", "", EXPIRING),
    ("mix", "x", DURABLE_A),
    ("mix", "x", EXPIRY_SOURCE),
    ("mix", "x", OVERFLOW_SOURCE),
    ("mix", "y", REJECTION_SOURCE),
    ("mix", "y", AT_LEAST_ONCE_SOURCE),
    ("mix", "z", EXPIRY_SOURCE),
    ("mix", "z", OVERFLOW_SOURCE),
    ("mix", "z", REJECTION_SOURCE),
    ("mix", "z", AT_LEAST_ONCE_SOURCE),
    ("mix", "z", PRIORITY),
    ("mix", "z", PRIORITY_SOURCE),
    ("late", "a", DELAYED_A),
    ("late", "b", DELAYED_B),
    ("late", "b", DELAYED_REJECTING),
    ("late", "c", DELAYED_A),
    ("late", "c", DELAYED_B),
    ("late", "c", DELAYED_REJECTING),
    ("slow", "", DELAYED_A),
    ("slow", "", DELAYED_REJECTING),
    ("mix", "w", DURABLE_B),
    ("mix", "w", DELIVERY_LIMIT_SOURCE),
    ("mix", "w", GROUPED),
    ("mix", "w", GROUPED_SOURCE),
    ("mix", "w", POLICY_SOURCE),
];

/// Selects the features and the part of the topology that a run uses, from 0 to 2.
pub(crate) type FeatureLevel = usize;

/// Returns the queues used at `level`.
pub(crate) fn queues(level: FeatureLevel) -> &'static [QueueSpec] {
    &QUEUES[..QUEUE_COUNTS[level]]
}

/// Returns the routes used at `level`.
pub(crate) fn routes(level: FeatureLevel) -> &'static [Route] {
    &ROUTES[..ROUTE_COUNTS[level]]
}

/// Looks up a queue by name.
pub(crate) fn queue_number(name: &[u8]) -> Option<QueueNumber> {
    QUEUES
        .iter()
        .position(|queue| queue.name.as_bytes() == name)
}

/// Returns the queue that dead-letters into `target`.
pub(crate) fn dead_letter_source(target: QueueNumber) -> Option<QueueNumber> {
    QUEUES
        .iter()
        .position(|queue| queue.dead_letter_queues.contains(&target))
}
