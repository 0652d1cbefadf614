//! Certificates and the mutual-TLS transport between the nodes of a cluster.
//!
//! Every connection to the cluster port is TLS 1.3. What follows the handshake depends on whether
//! the connecting side presented a certificate of the cluster:
//!
//! ```text
//! member:  hello →  ← verdict with the other's hello   then a lane's frames, or a service's bytes
//! joiner:  proof →  ← status   application →  ← admission
//! ```
//!
//! Invariant: nothing but TLS and the fixed-size proof is read from an unauthenticated peer.

mod accept;
mod admission;
mod credentials;
mod dial;
mod files;
mod form;
mod frame;
mod hello;
mod join;
mod lane;
mod link;
mod outbox;
mod peers;
mod pending;
mod proof;
mod refusal;
mod report;
mod roster;
mod screening;
mod services;
mod socket;
#[cfg(test)]
mod tests;
mod tls;
mod token;
mod worker;

pub use admission::{JoinRequest, Proof};
pub use credentials::{Credentials, Peer};
pub use form::{Formed, form};
pub use frame::{FRAME_BYTES_MAX, read_frame, write_frame};
pub use hello::Version;
pub use join::join;
pub use lane::{Input, Lane};
pub use peers::Peers;
pub use refusal::Refusal;
pub use socket::check_address;
pub use token::Token;

/// A connection to another member. The accepting side always has the `Server` variant.
pub type PeerStream = tokio_rustls::TlsStream<tokio::net::TcpStream>;
