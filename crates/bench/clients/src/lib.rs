//! Shared code for the programs with which `scripts/bench client` compares client libraries. Each
//! program publishes to the queue `bench` and prints its rate:
//!
//! ```text
//! PROGRAM PORT MESSAGES WINDOW DELIVERY-MODE
//! ```

use std::collections::VecDeque;
use std::time::Instant;

/// The queue, which must exist.
pub const QUEUE: &str = "bench";
/// The body of every message.
pub const BODY: &[u8] = &[b'm'; 100];

/// The result of a program or of one of its steps.
pub type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The load to generate, from the command-line arguments.
pub struct Load {
    /// The broker's port on 127.0.0.1.
    pub port: u16,
    /// The number of messages.
    pub messages: u32,
    /// The maximum number of unconfirmed messages.
    pub window: usize,
    /// 1 is transient and 2 persistent.
    pub delivery_mode: u8,
}

impl Load {
    /// Reads the command line.
    pub fn from_arguments() -> Outcome<Self> {
        let arguments: Vec<_> = std::env::args().skip(1).collect();
        let [port, messages, window, delivery_mode] = &arguments[..] else {
            return Err("usage: PORT MESSAGES WINDOW DELIVERY-MODE".into());
        };
        Ok(Self {
            port: port.parse()?,
            messages: messages.parse()?,
            window: window.parse()?,
            delivery_mode: delivery_mode.parse()?,
        })
    }

    /// The broker's URL.
    pub fn url(&self) -> String {
        format!("amqp://guest:guest@127.0.0.1:{}/%2f", self.port)
    }

    /// Keeps the window full, waits for every confirm, and prints the messages per second.
    pub async fn run<T>(
        &self,
        mut publish: impl AsyncFnMut() -> Outcome<T>,
        mut wait_for_confirm: impl AsyncFnMut(T) -> Outcome,
    ) -> Outcome {
        let start = Instant::now();
        let mut unconfirmed = VecDeque::new();
        for _ in 0..self.messages {
            if unconfirmed.len() == self.window
                && let Some(oldest) = unconfirmed.pop_front()
            {
                wait_for_confirm(oldest).await?;
            }
            unconfirmed.push_back(publish().await?);
        }

        for confirm in unconfirmed {
            wait_for_confirm(confirm).await?;
        }
        let rate = f64::from(self.messages) / start.elapsed().as_secs_f64();
        println!("{rate:.0}");
        Ok(())
    }
}
