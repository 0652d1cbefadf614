//! Connection options.

use std::sync::Arc;
use std::time::Duration;

use crate::address::Address;
use crate::raw::Restrictions;
use crate::{Declaration, Error};

/// The brokers to connect to, and the topology to declare there.
///
/// ```
/// use menzil_client::{Binding, ConnectOptions, Exchange, Queue};
///
/// let broker = ConnectOptions::new("amqp://shop:secret@broker-1/%2F")?
///     .with_url("amqp://shop:secret@broker-2/%2F")?
///     .declare(Exchange::new("orders", "topic"))
///     .declare(Queue::new("emails"))
///     .declare(Binding::new("orders", "emails", "order.*"));
/// assert!(!format!("{broker:?}").contains("secret"));
/// # Ok::<(), menzil_client::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConnectOptions {
    pub(crate) addresses: Vec<Address>,
    /// Limits on the files and network addresses that the URLs may refer to.
    pub(crate) restrictions: Option<Arc<dyn Restrictions>>,
    /// What is declared, in this order, on every new channel.
    pub topology: Vec<Declaration>,
    /// The name that the broker shows for the connection.
    pub name: Option<String>,
    /// The configuration for `amqps` URLs, instead of the files that they name.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The heartbeat timeout, in whole seconds. The default is 15 s. A broker that is silent for
    /// twice as long counts as lost. Zero disables heartbeats.
    pub heartbeat: Duration,
    /// The time limit for connecting and logging in, and for each declaration. The default is 10 s.
    pub connect_timeout: Duration,
    /// The first delay before reconnecting. The default is 100 ms. The delay doubles after every
    /// round of the addresses, and jitter shortens it by up to half.
    pub reconnect_delay_min: Duration,
    /// The longest delay before reconnecting. The default is 5 s.
    pub reconnect_delay_max: Duration,
}

impl ConnectOptions {
    /// Options for one URL: `amqp://USER:PASSWORD@HOST:PORT/VHOST`, or `amqps://` for TLS.
    ///
    /// The defaults are `guest:guest`, port 5672 or 5671, and the virtual host `/`. A query may
    /// set:
    ///
    /// | Parameter | Meaning |
    /// |---|---|
    /// | `heartbeat` | [`heartbeat`](Self::heartbeat) in seconds |
    /// | `connection_timeout` | [`connect_timeout`](Self::connect_timeout) in milliseconds |
    /// | `cacertfile` | A PEM file of the authorities to trust, instead of the system's |
    /// | `certfile`, `keyfile` | PEM files of a client certificate and its key |
    /// | `server_name_indication` | The name to verify, instead of the host |
    /// | `auth_mechanism` | `plain`, `amqplain`, or `external` to log in with the certificate. If several are given, the first that the broker offers is used |
    pub fn new(url: &str) -> Result<Self, Error> {
        Ok(Self {
            addresses: vec![Address::parse(url)?],
            restrictions: None,
            topology: Vec::new(),
            name: None,
            tls: None,
            heartbeat: Duration::from_secs(15),
            connect_timeout: Duration::from_secs(10),
            reconnect_delay_min: Duration::from_millis(100),
            reconnect_delay_max: Duration::from_secs(5),
        })
    }

    /// Adds a broker. When one fails, the next is tried.
    pub fn with_url(mut self, url: &str) -> Result<Self, Error> {
        self.addresses.push(Address::parse(url)?);
        Ok(self)
    }

    /// Adds an [`Exchange`](crate::Exchange), a [`Queue`](crate::Queue) or a
    /// [`Binding`](crate::Binding) to the topology.
    #[must_use]
    pub fn declare(mut self, declaration: impl Into<Declaration>) -> Self {
        self.topology.push(declaration.into());
        self
    }
}
