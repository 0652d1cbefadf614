//! Connects to the first broker that works, with exponential backoff and jitter.

use std::time::Duration;

use menzil_amqp_codec::methods::Method;
use tokio::time::Instant;

use crate::address::Address;
use crate::connection::Connection;
use crate::{ConnectOptions, Error, ErrorKind, Event};

/// What to do if no broker is reachable for the first connection.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum IfUnreachable {
    Fail,
    Retry,
}

pub(crate) struct Connector {
    pub(crate) options: ConnectOptions,
    if_unreachable: IfUnreachable,
    next_address: usize,
    backoff_delay: Duration,
    /// When the last connection was opened. It is `None` before the first connection.
    connected_at: Option<Instant>,
}

impl Connector {
    pub(crate) fn new(options: ConnectOptions, if_unreachable: IfUnreachable) -> Self {
        Self {
            backoff_delay: options.reconnect_delay_min,
            options,
            if_unreachable,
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

    /// Like [`Connector::connect`], but also detects whether a queue is a stream. `probe` holds
    /// requests that only a stream accepts, and `requests` are sent if the broker refuses them.
    /// Returns the connection, and whether the broker accepted the probe. See
    /// [`Connection::open_channel_with_probe`].
    pub(crate) async fn connect_with_probe(
        &mut self,
        probe: Option<&[Method<'_>]>,
        requests: &[Method<'_>],
        report: impl Fn(Event),
    ) -> Result<(Connection, bool), Error> {
        if let Some(connected_at) = self.connected_at {
            self.wait_before_reconnect(connected_at).await;
        }

        let is_first_connection = self.connected_at.is_none();
        loop {
            let addresses = &self.options.addresses;
            let mut permanent_error = None;
            let round = addresses.iter().cycle().skip(self.next_address);
            for (index, address) in round.take(addresses.len()).enumerate() {
                self.next_address = (self.next_address + 1) % addresses.len();
                let error = match connect_to_address(address, &self.options, probe, requests).await
                {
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
                    // A refusal with a reply code applies to the whole cluster, but a bad
                    // certificate or port may affect only one node.
                    if error.reply_code.is_some() {
                        return Err(error);
                    }
                    permanent_error.get_or_insert_with(|| error.clone());
                }
                let gives_up =
                    permanent_error.is_some() || self.if_unreachable == IfUnreachable::Fail;
                let is_last_address = index + 1 == addresses.len();
                if is_first_connection && gives_up && is_last_address {
                    return Err(permanent_error.unwrap_or(error));
                }
                report(Event::ConnectFailed { error });
            }
            self.back_off().await;
        }
    }

    async fn wait_before_reconnect(&mut self, connected_at: Instant) {
        // Reset the backoff only if the last connection lasted longer than the maximum delay, so
        // that a broker that keeps dropping connections is not retried rapidly.
        if connected_at.elapsed() > self.options.reconnect_delay_max {
            self.backoff_delay = self.options.reconnect_delay_min;
        }
        self.back_off().await;
    }

    /// Sleeps for a random time between half of the delay and all of it, and doubles the delay.
    async fn back_off(&mut self) {
        let delay = self.backoff_delay.min(self.options.reconnect_delay_max);
        self.backoff_delay = delay.saturating_mul(2).max(Duration::from_millis(1));
        tokio::time::sleep(delay / 2 + (delay / 2).mul_f64(fastrand::f64())).await;
    }
}

/// Connects to one broker. Also returns whether the broker accepted the probe.
async fn connect_to_address(
    address: &Address,
    options: &ConnectOptions,
    probe: Option<&[Method<'_>]>,
    requests: &[Method<'_>],
) -> Result<(Connection, bool), Error> {
    let mut connection = Connection::open(address, options).await?;
    let is_probe_accepted = connection
        .open_channel_with_probe(&options.topology, probe, requests)
        .await?;
    Ok((connection, is_probe_accepted))
}
