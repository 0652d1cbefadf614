//! Connects to the first broker that works, with exponential backoff and jitter.

use std::time::Duration;

use menzil_amqp_codec::methods::Method;
use tokio::time::Instant;

use crate::address::Address;
use crate::connection::Connection;
use crate::{ConnectOptions, Error, ErrorKind, Event};

pub(crate) struct Connector {
    pub(crate) options: ConnectOptions,
    /// Whether the first connection is retried while no broker is reachable.
    waits_for_broker: bool,
    next_address: usize,
    delay: Duration,
    connected_at: Option<Instant>,
}

impl Connector {
    pub(crate) fn new(options: ConnectOptions, waits_for_broker: bool) -> Self {
        Self {
            delay: options.reconnect_delay_min,
            options,
            waits_for_broker,
            next_address: 0,
            connected_at: None,
        }
    }

    /// Connects, opens a channel, declares the topology and sends `requests`.
    ///
    /// Only the first call can fail. Later calls retry even a refused login, because the settings
    /// have worked before, and a restarting broker may not have loaded its users yet.
    pub(crate) async fn connect(
        &mut self,
        requests: &[Method<'_>],
        report: impl Fn(Event),
    ) -> Result<Connection, Error> {
        let (connection, _) = self.connect_with_probe(None, requests, report).await?;
        Ok(connection)
    }

    /// Like [`Connector::connect`], but first tries `probe`, which holds requests that only a
    /// stream accepts. Also returns whether the probe was accepted. See
    /// [`Connection::open_channel_with_probe`].
    pub(crate) async fn connect_with_probe(
        &mut self,
        probe: Option<&[Method<'_>]>,
        requests: &[Method<'_>],
        report: impl Fn(Event),
    ) -> Result<(Connection, bool), Error> {
        if let Some(connected_at) = self.connected_at {
            // Reset the backoff only if the last connection lasted, so that a broker that keeps
            // dropping connections is not retried rapidly.
            if connected_at.elapsed() > self.options.reconnect_delay_max {
                self.delay = self.options.reconnect_delay_min;
            }
            self.back_off().await;
        }
        let is_first_connection = self.connected_at.is_none();
        loop {
            let addresses = &self.options.addresses;
            let mut permanent_error = None;
            let round = addresses.iter().cycle().skip(self.next_address);
            for (index, address) in round.take(addresses.len()).enumerate() {
                self.next_address = (self.next_address + 1) % addresses.len();
                let error = match attempt(address, &self.options, probe, requests).await {
                    Ok(connection) => {
                        self.connected_at = Some(Instant::now());
                        report(Event::Connected {
                            address: address.to_string(),
                        });
                        return Ok(connection);
                    }
                    Err(error) if error.kind == ErrorKind::ChannelClosed => {
                        error.context(format!("{address} refused a request"))
                    }
                    Err(error) => error.context(format!("cannot connect to {address}")),
                };
                if is_first_connection && error.is_permanent() {
                    // A refusal applies to the whole cluster, but a bad certificate or port may
                    // affect only one node.
                    if error.reply_code.is_some() {
                        return Err(error);
                    }
                    permanent_error.get_or_insert_with(|| error.clone());
                }
                let gives_up = permanent_error.is_some() || !self.waits_for_broker;
                if is_first_connection && gives_up && index + 1 == addresses.len() {
                    return Err(permanent_error.unwrap_or(error));
                }
                report(Event::ConnectFailed { error });
            }
            self.back_off().await;
        }
    }

    /// Sleeps for a random time between half of the delay and all of it, and doubles the delay.
    async fn back_off(&mut self) {
        let delay = self.delay.min(self.options.reconnect_delay_max);
        self.delay = delay.saturating_mul(2).max(Duration::from_millis(1));
        tokio::time::sleep(delay / 2 + (delay / 2).mul_f64(fastrand::f64())).await;
    }
}

/// Connects to one broker. Also returns whether the broker accepted the probe.
async fn attempt(
    address: &Address,
    options: &ConnectOptions,
    probe: Option<&[Method<'_>]>,
    requests: &[Method<'_>],
) -> Result<(Connection, bool), Error> {
    let mut connection = Connection::open(address, options).await?;
    let is_accepted = connection
        .open_channel_with_probe(&options.topology, probe, requests)
        .await?;
    Ok((connection, is_accepted))
}
