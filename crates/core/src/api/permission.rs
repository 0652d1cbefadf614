//! The permissions that an operation needs. The driver knows which users have them.

/// What may be done with a queue, an exchange or a routing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Right {
    /// Declare and delete it.
    Configure,
    /// Let messages go into it.
    Write,
    /// Take messages from it.
    Read,
}

impl Right {
    /// As refusals, scopes and the HTTP API spell it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Configure => "configure",
            Self::Write => "write",
            Self::Read => "read",
        }
    }
}

/// What is asked about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Subject<'a> {
    /// Coming in at all.
    VirtualHost,
    /// A queue by name.
    Queue(&'a [u8], Right),
    /// An exchange by name.
    Exchange(&'a [u8], Right),
    /// A routing key or binding key of a topic exchange.
    Topic {
        /// Its name.
        exchange: &'a [u8],
        /// The key.
        key: &'a [u8],
        /// Writing to publish, reading to bind.
        right: Right,
    },
}

impl<'a> Subject<'a> {
    /// The default exchange is asked about as `amq.default`.
    pub fn exchange(name: &'a [u8], right: Right) -> Self {
        Self::Exchange(
            if name.is_empty() {
                b"amq.default"
            } else {
                name
            },
            right,
        )
    }
}
