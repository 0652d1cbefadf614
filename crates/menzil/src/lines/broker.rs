//! The connection options of `publish` and `consume`.

use menzil_client::ConnectOptions;
use menzil_client::raw::Channel;
use menzil_ctl::{AmqpTarget, Exit};
use tokio::runtime::{Builder, Runtime};

use crate::Failure;

/// A connection by which the management API recognises its own AMQP listener.
struct Probe {
    channel: Option<Channel>,
    runtime: Runtime,
}

pub(super) fn options(server: &AmqpTarget, name: &str) -> Result<ConnectOptions, Failure> {
    let urls = server.urls(Probe::open).map_err(|error| {
        if error.exit == Exit::Usage {
            Failure::usage(error)
        } else {
            Failure::new(error)
        }
    })?;
    let mut urls = urls.iter().map(String::as_str);
    let first = ConnectOptions::new(urls.next().unwrap_or_default());
    let options = first.and_then(|first| urls.try_fold(first, ConnectOptions::with_url));
    let mut options = options.map_err(Failure::usage)?;
    options.name = Some(name.to_owned());
    Ok(options)
}

impl Probe {
    fn open(url: &str, name: &str) -> Result<Self, String> {
        let mut options = ConnectOptions::new(url).map_err(|error| error.text)?;
        options.name = Some(name.to_owned());
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let channel = runtime.block_on(Channel::open(&options, 0));
        let channel = Some(channel.map_err(|error| error.text)?);
        Ok(Self { channel, runtime })
    }
}

impl Drop for Probe {
    /// Closes the connection in order, so that the broker logs no warning.
    fn drop(&mut self) {
        if let Some(channel) = self.channel.take() {
            let _ = self.runtime.block_on(channel.close());
        }
    }
}
