//! The traffic of `menzil demo`: a shop over AMQP, and sensors and a cold chain over MQTT.
//!
//! Each client has its own thread and connection, wakes once per tick, and reconnects after any
//! error. A client that cannot send produces nothing more, so its output buffer is bounded.

mod cold_chain;
mod sensors;
mod service;
mod shop;

use std::f64::consts::TAU;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, SystemTime};

use crate::BenchError;

const TICK: Duration = Duration::from_millis(250);
const RECONNECT_DELAY: Duration = Duration::from_secs(3);
const NOT_FOUND: u16 = 404;

/// Starts clients that log in as `guest` and run until the process exits. They expect the
/// definitions of `menzil demo`, and call `restore` when a queue or exchange is missing.
pub fn start(amqp: SocketAddr, mqtt: SocketAddr, restore: impl Fn() + Send + Sync + 'static) {
    let restore = Arc::new(restore);
    for service in shop::SERVICES {
        let restore = Arc::clone(&restore);
        keep_running(move || {
            let Err(error) = service.run(amqp);
            if matches!(
                error,
                BenchError::Closed {
                    code: NOT_FOUND,
                    ..
                }
            ) {
                restore();
            }
        });
    }

    for room in sensors::ROOMS {
        keep_running(move || drop(sensors::publish_readings(mqtt, room)));
    }
    keep_running(move || drop(sensors::receive_readings(mqtt)));
    let mut gateway = cold_chain::Gateway::new();
    keep_running(move || drop(gateway.publish_readings(mqtt)));
    thread::spawn(move || sensors::create_offline_session(mqtt));
}

fn keep_running(mut client: impl FnMut() + Send + 'static) {
    thread::spawn(move || {
        loop {
            client();
            thread::sleep(RECONNECT_DELAY);
        }
    });
}

/// The time since the Unix epoch.
fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// A value between -1 and 1 that repeats with this period.
fn wave(period_seconds: f64) -> f64 {
    (now().as_secs_f64() / period_seconds * TAU).sin()
}

/// Whether an event with this average rate happens in the current tick.
fn happens(per_second: f64) -> bool {
    fastrand::f64() < per_second * TICK.as_secs_f64()
}
