//! The demo's shop: what each service publishes, and how it handles a delivery.
//!
//! ```text
//! checkout ─order.created→ billing ─charge→ payments ─order.paid→ shipping ─order.shipped→ email
//! ```
//!
//! Two faults are deliberate: `mobile-checkout` misspells its routing key, and `analytics` consumes
//! more slowly than its messages arrive.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use super::service::{Message, Outcome, Service};
use super::{happens, now, wave};

/// A failing payment succeeds after this time, so that a replayed dead letter is processed.
const OUTAGE_SECONDS: u64 = 30;
const RANDOM_FAILURE_PERCENT: u8 = 4;

const DEFAULTS: Service = Service {
    name: "",
    queues: &[],
    capacity: 40,
    handle: |_, _| Outcome::Ack,
    produce: |_| (),
};

pub(super) const SERVICES: &[Service] = &[
    Service {
        name: "checkout",
        produce: checkout,
        ..DEFAULTS
    },
    Service {
        name: "mobile-checkout",
        produce: mobile_checkout,
        ..DEFAULTS
    },
    Service {
        name: "billing",
        queues: &["orders.billing"],
        handle: bill,
        ..DEFAULTS
    },
    Service {
        name: "payments",
        queues: &["payments.charge"; 2],
        handle: charge,
        ..DEFAULTS
    },
    Service {
        name: "shipping",
        queues: &["orders.shipping"; 2],
        handle: ship,
        ..DEFAULTS
    },
    Service {
        name: "email",
        queues: &["orders.email", "reminders.due"],
        ..DEFAULTS
    },
    Service {
        name: "audit",
        queues: &["orders.audit"],
        ..DEFAULTS
    },
    Service {
        name: "analytics",
        queues: &["orders.analytics"],
        capacity: 1,
        ..DEFAULTS
    },
];

/// Publishes about 7 orders a second, and some cancellations and reminders.
fn checkout(out: &mut Vec<Message>) {
    // The rate varies with two sine waves, whose periods are in seconds. `happens` gives at most
    // one event for each call, so three calls share the rate.
    let per_second = 7.0 + 1.5 * wave(240.0) + wave(53.0);
    for _ in 0..3 {
        if happens(per_second / 3.0) {
            out.push(message("orders", "order.created", new_order()));
        }
    }
    if happens(0.2) {
        out.push(message("orders", "order.cancelled", new_order()));
    }
    if happens(0.4) {
        let cart = json!({"customer": customer(), "items": items()});
        out.push(Message {
            delay: Some(Duration::from_secs(fastrand::u64(20..600))),
            ..message("reminders", "cart.abandoned", cart)
        });
    }
}

/// Publishes orders with a misspelt routing key (`orders.` for `order.`).
fn mobile_checkout(out: &mut Vec<Message>) {
    if happens(0.7) {
        out.push(message("orders", "orders.created", new_order()));
    }
}

/// Requests an order's payment. Payments that need a review have no consumer, so they expire.
fn bill(order: &Value, out: &mut Vec<Message>) -> Outcome {
    let needs_review = integer_field(order, "order_id").is_multiple_of(41);
    let routing_key = if needs_review { "review" } else { "charge" };
    out.push(message("payments", routing_key, order.clone()));
    Outcome::Ack
}

/// Handles a payment. Some are invalid, some fail until the delivery limit, and some fail once.
fn charge(order: &Value, out: &mut Vec<Message>) -> Outcome {
    let id = integer_field(order, "order_id");
    let age_seconds = now()
        .as_secs()
        .saturating_sub(integer_field(order, "created_at"));
    let is_invalid = id.is_multiple_of(53);
    if is_invalid {
        return Outcome::Reject;
    }
    let is_in_outage = id.is_multiple_of(29) && age_seconds < OUTAGE_SECONDS;
    if is_in_outage || fastrand::u8(..100) < RANDOM_FAILURE_PERCENT {
        return Outcome::Requeue;
    }
    out.push(message("orders", "order.paid", order.clone()));
    Outcome::Ack
}

fn ship(order: &Value, out: &mut Vec<Message>) -> Outcome {
    let shipment = json!({
        "order_id": order.get("order_id"),
        "region": order.get("region"),
        "tracking_number": format!("TR{}", fastrand::u32(100_000_000..1_000_000_000)),
    });
    out.push(message("orders", "order.shipped", shipment));
    Outcome::Ack
}

fn new_order() -> Value {
    static NEXT_ID: AtomicU64 = AtomicU64::new(100_001);
    json!({
        "order_id": NEXT_ID.fetch_add(1, Ordering::Relaxed),
        "created_at": now().as_secs(),
        "customer": customer(),
        "region": fastrand::choice(["eu", "eu", "us", "us", "apac"]),
        "items": items(),
        "total": f64::from(fastrand::u32(499..25_000)) / 100.0,
        "currency": "EUR",
    })
}

fn customer() -> String {
    format!("customer-{}", fastrand::u16(1000..10_000))
}

fn items() -> Value {
    let products = [
        "kettle",
        "teapot",
        "mug",
        "green-tea",
        "coffee-beans",
        "grinder",
    ];
    let item = |_| json!({"sku": fastrand::choice(products), "quantity": fastrand::u8(1..4)});
    (0..fastrand::u8(1..4)).map(item).collect()
}

fn integer_field(body: &Value, field: &str) -> u64 {
    body.get(field).and_then(Value::as_u64).unwrap_or_default()
}

fn message(exchange: &'static str, routing_key: &'static str, body: Value) -> Message {
    Message {
        exchange,
        routing_key,
        delay: None,
        body,
    }
}
