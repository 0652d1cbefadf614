//! The demo's cold chain: a gateway that publishes the temperatures of fridges and a van.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};

use super::now;
use super::sensors::{Retention, connect, put_publish, send_periodically};
use crate::BenchError;
use crate::mqtt::wire::Session;

const INTERVAL_SECONDS: u64 = 10;
const BACKLOG_INTERVAL_SECONDS: usize = 120;
const BACKLOG_SECONDS_MAX: u64 = 86_400;

struct Probe {
    name: &'static str,
    /// The temperature in °C, by the hours since the demo started.
    celsius: fn(f64) -> f64,
}

const PROBES: [Probe; 4] = [
    Probe {
        name: "fridge-1",
        celsius: |hours| 3.2 + 0.4 * (hours * 3.0).sin(),
    },
    Probe {
        name: "fridge-2",
        celsius: |hours| 4.2 + 0.4 * (hours * 2.3).sin(),
    },
    // Its compressor failed three hours before the start.
    Probe {
        name: "fridge-3",
        celsius: |hours| {
            14.0 - 9.0 * (-(hours + 3.0).max(0.0) / 2.5).exp() + 0.2 * (hours * 3.7).sin()
        },
    },
    // Its door was open 14 hours before the start.
    Probe {
        name: "van-7",
        celsius: |hours| 6.0 + 4.5 / (1.0 + (2.0 * (hours + 14.0)).powi(2)),
    },
];

pub(super) struct Gateway {
    started: Duration,
    /// The time of the last published readings, in seconds since 1970.
    published_seconds: u64,
}

impl Gateway {
    pub(super) fn new() -> Self {
        Self {
            started: now(),
            published_seconds: 0,
        }
    }

    /// Publishes readings until the connection fails. The first messages have a day of history.
    pub(super) fn publish_readings(
        &mut self,
        address: SocketAddr,
    ) -> Result<Infallible, BenchError> {
        let link = connect(address, "cold-chain-gateway", Session::Clean)?;
        let mut packet_id = 0;
        send_periodically(link, |out| {
            let times = self.take_due_times(now().as_secs());
            if times.is_empty() {
                return;
            }
            for probe in &PROBES {
                packet_id = packet_id % u16::MAX + 1;
                let topic = format!("cold/{}/temp", probe.name);
                let readings = times
                    .iter()
                    .map(|time| self.reading(probe, *time))
                    .collect();
                put_publish(out, &topic, packet_id, Retention::NotRetained, &readings);
            }
        })
    }

    fn take_due_times(&mut self, now_seconds: u64) -> Vec<u64> {
        let oldest = now_seconds.saturating_sub(BACKLOG_SECONDS_MAX);
        let first = oldest.max(self.published_seconds + INTERVAL_SECONDS);
        let times: Vec<_> = (first..=now_seconds)
            .step_by(BACKLOG_INTERVAL_SECONDS)
            .collect();
        if !times.is_empty() {
            self.published_seconds = now_seconds;
        }
        times
    }

    fn reading(&self, probe: &Probe, time: u64) -> Value {
        let hours = (Duration::from_secs(time).as_secs_f64() - self.started.as_secs_f64()) / 3600.0;
        json!({"ts": time, "celsius": ((probe.celsius)(hours) * 100.0).round() / 100.0})
    }
}
