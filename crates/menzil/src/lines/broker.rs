//! The connection options of `publish` and `consume`.

use menzil_client::ConnectOptions;
use menzil_client::raw::methods::QueueDeclare;
use menzil_client::raw::{Channel, Method};
use menzil_ctl::{AmqpTarget, Exit, ProbeError};
use tokio::runtime::{Builder, Runtime};

use crate::Failure;

/// The limit on received message bodies, for channels that receive no messages.
const BODY_BYTES_MAX: usize = 0;

/// A temporary connection that verifies an AMQP address. If the management API lists the
/// connection, the address belongs to the same broker as the API.
pub(crate) struct Probe {
    channel: Option<Channel>,
    runtime: Runtime,
}

/// Finds the broker, and returns the options for a connection with the name `name`.
pub(super) fn resolve_options(server: &AmqpTarget, name: &str) -> Result<ConnectOptions, Failure> {
    options_from_urls(&urls(server)?, name)
}

fn urls(server: &AmqpTarget) -> Result<Vec<String>, Failure> {
    server.urls(Probe::open).map_err(selection_failure)
}

pub(crate) fn selection_failure(error: menzil_ctl::Error) -> Failure {
    if error.exit == Exit::Usage {
        Failure::usage(error)
    } else {
        Failure::new(error)
    }
}

/// Returns options that connect to the first URL, and fail over to the others.
pub(super) fn options_from_urls(urls: &[String], name: &str) -> Result<ConnectOptions, Failure> {
    let mut urls = urls.iter().map(String::as_str);
    let first = ConnectOptions::new(urls.next().unwrap_or_default());
    let mut options = first
        .and_then(|first| urls.try_fold(first, ConnectOptions::with_url))
        .map_err(Failure::usage)?;
    options.name = Some(name.to_owned());
    Ok(options)
}

/// Checks with a passive declaration that the queue exists on the first reachable broker. Errors
/// other than 404 are ignored, because a publisher needs no permission on the queue.
pub(super) async fn require_queue(urls: &[String], queue: &str) -> Result<(), String> {
    const NOT_FOUND: u16 = 404;
    let declare = Method::QueueDeclare(QueueDeclare {
        ticket: 0,
        queue: queue.as_bytes(),
        passive: true,
        durable: false,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: &[],
    });
    for options in urls.iter().filter_map(|url| ConnectOptions::new(url).ok()) {
        let Ok(mut channel) = Channel::open(&options, BODY_BYTES_MAX).await else {
            continue;
        };
        let error = channel.call(&declare).await.err();
        let _ = channel.close().await;
        let missing = error.filter(|error| error.reply_code == Some(NOT_FOUND));
        return missing.map_or(Ok(()), |error| Err(error.text));
    }
    Ok(())
}

impl Probe {
    pub(crate) fn open(url: &str, name: &str) -> Result<Self, ProbeError> {
        let probe_error = |error: menzil_client::Error| ProbeError {
            reply_code: error.reply_code,
            text: error.text,
        };
        let mut options = ConnectOptions::new(url).map_err(probe_error)?;
        options.name = Some(name.to_owned());
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| ProbeError {
                reply_code: None,
                text: error.to_string(),
            })?;
        let channel = runtime.block_on(Channel::open(&options, BODY_BYTES_MAX));
        let channel = Some(channel.map_err(probe_error)?);
        Ok(Self { channel, runtime })
    }

    pub(super) fn has_capability(&self, name: &str) -> bool {
        self.channel
            .as_ref()
            .is_some_and(|channel| channel.has_capability(name))
    }
}

impl Drop for Probe {
    /// Closes the connection with the AMQP handshake, so that the broker logs no warning.
    fn drop(&mut self) {
        if let Some(channel) = self.channel.take() {
            let _ = self.runtime.block_on(channel.close());
        }
    }
}
