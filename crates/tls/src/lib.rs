//! Verifies the certificates of all TLS peers (ADR 0021). This crate is internal to Menzil.
//!
//! [`ServerVerifier`] serves every outgoing connection, and [`ClientVerifier`] every listener. Both
//! take their CAs from [`Authorities`].
//!
//! Invariant: a CA outside its validity period is trusted only if the operator has allowed that.

mod authorities;
mod certificate;
mod client;
mod expiry;
#[cfg(feature = "ureq")]
mod https;
mod issuers;
mod name;
mod name_constraints;
mod path;
mod restrictions;
mod revocation;
mod server;
mod signature;
mod summary;
mod watch;

use rustls::crypto::CryptoProvider;

pub use authorities::Authorities;
pub use certificate::{can_issue, is_unusable_ca};
pub use client::{ClientPolicy, ClientVerifier};
pub use expiry::{CaValidityError, allow_expired_ca, is_expired_ca_allowed};
#[cfg(feature = "ureq")]
pub use https::https_agent;
pub use issuers::complete_chain;
pub use name::attribute_text;
pub use revocation::RevocationLists;
pub use server::{Profile, ServerVerifier, Trust};
pub use watch::{CaInUse, CaTracker, cas_in_use};

/// The cryptography of every handshake, as a server or as a client.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange: see ADR 0021"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
