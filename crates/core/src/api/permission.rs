//! The permissions that an operation needs. The server, not the shard, knows which users have them.

/// A permission on a queue, an exchange or a routing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Right {
    /// Declare and delete the resource.
    Configure,
    /// Send messages to the resource.
    Write,
    /// Receive messages from the resource.
    Read,
}

impl Right {
    /// Returns the name used in errors, scopes and the HTTP API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Configure => "configure",
            Self::Write => "write",
            Self::Read => "read",
        }
    }
}

/// The resource and permission that a check is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Subject<'a> {
    /// Access to the virtual host.
    VirtualHost,
    /// A queue by name.
    Queue(&'a [u8], Right),
    /// An exchange by name.
    Exchange(&'a [u8], Right),
    /// A routing key or binding key of a topic exchange.
    Topic {
        /// The exchange name.
        exchange: &'a [u8],
        /// The key.
        key: &'a [u8],
        /// `Write` to publish, `Read` to bind.
        right: Right,
    },
}

impl<'a> Subject<'a> {
    /// Returns the subject for an exchange. The default exchange is checked as `amq.default`.
    pub fn exchange(name: &'a [u8], right: Right) -> Self {
        if name.is_empty() {
            Self::Exchange(b"amq.default", right)
        } else {
            Self::Exchange(name, right)
        }
    }
}
