//! The fixed-size messages with which nodes without a certificate authenticate each other.
//!
//! ```text
//! kind: 1 | a token's secret, or HMAC-SHA256(shared secret, kind | TLS exporter): 32
//! ```
//!
//! The exporter ties an HMAC to one TLS connection, so it cannot be replayed or relayed.

use std::fmt::Write as _;
use std::io;

use menzil_base::entropy::entropy;
use ring::{digest, hmac};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::PeerStream;

pub(crate) type Digest = [u8; 32];

// The kinds of message with which a joining node starts.
pub(crate) const TOKEN: u8 = 1;
pub(crate) const SECRET: u8 = 2;

// The answers to `SECRET`, from a member or from a node that belongs to no cluster yet.
// Only the first two carry an HMAC.
pub(crate) const MEMBER: u8 = 3;
pub(crate) const NON_MEMBER: u8 = 4;
pub(crate) const REJECTED_BY_MEMBER: u8 = 5;
pub(crate) const REJECTED_BY_NON_MEMBER: u8 = 6;
pub(crate) const NO_SECRET: u8 = 7;

const SECRET_CHARACTERS_MIN: usize = 16;

pub(crate) struct Message {
    pub(crate) kind: u8,
    pub(crate) value: Digest,
}

impl Message {
    /// Returns a message that carries no secret or HMAC.
    pub(crate) fn without_proof(kind: u8) -> Self {
        Self {
            kind,
            value: [0; 32],
        }
    }

    pub(crate) async fn read(stream: &mut PeerStream) -> io::Result<Self> {
        let mut bytes = [0; 1 + size_of::<Digest>()];
        stream.read_exact(&mut bytes).await?;
        let [kind, value @ ..] = bytes;
        Ok(Self { kind, value })
    }

    pub(crate) async fn write(&self, stream: &mut PeerStream) -> io::Result<()> {
        let mut bytes = vec![self.kind];
        bytes.extend_from_slice(&self.value);
        stream.write_all(&bytes).await?;
        stream.flush().await
    }
}

/// The secret that all nodes of an unattended cluster share.
#[derive(Clone)]
pub(crate) struct SharedSecret(hmac::Key);

impl SharedSecret {
    pub(crate) fn new(secret: &str) -> Result<Self, String> {
        if secret.chars().count() < SECRET_CHARACTERS_MIN {
            return Err(format!(
                "the cluster secret must have at least {SECRET_CHARACTERS_MIN} characters; \
                 generate one with `openssl rand -hex 32`"
            ));
        }
        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())))
    }

    /// Sends a message of this kind with the HMAC that proves knowledge of the secret.
    pub(crate) async fn send_proof(&self, kind: u8, stream: &mut PeerStream) -> io::Result<()> {
        let tag = hmac::sign(&self.0, &signed_bytes(kind, stream)?);
        let value = tag.as_ref().try_into().map_err(io::Error::other)?;
        Message { kind, value }.write(stream).await
    }

    pub(crate) fn is_valid_proof(&self, message: &Message, stream: &PeerStream) -> bool {
        signed_bytes(message.kind, stream)
            .is_ok_and(|bytes| hmac::verify(&self.0, &bytes, &message.value).is_ok())
    }
}

/// Returns the input of the HMAC: the kind, and 32 bytes that are unique to the TLS session.
fn signed_bytes(kind: u8, stream: &PeerStream) -> io::Result<Vec<u8>> {
    const LABEL: &[u8] = b"EXPERIMENTAL menzil cluster secret";
    let exported = match stream {
        PeerStream::Client(tls) => {
            let (_, session) = tls.get_ref();
            session.export_keying_material([0; 32], LABEL, None)
        }
        PeerStream::Server(tls) => {
            let (_, session) = tls.get_ref();
            session.export_keying_material([0; 32], LABEL, None)
        }
    };
    let mut bytes = vec![kind];
    bytes.extend_from_slice(&exported.map_err(io::Error::other)?);
    Ok(bytes)
}

pub(crate) fn sha256(bytes: &[u8]) -> Digest {
    let digest = digest::digest(&digest::SHA256, bytes);
    digest.as_ref().try_into().unwrap_or_default()
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = std::iter::repeat_with(|| entropy().to_ne_bytes()).flatten();
    std::array::from_fn(|_| bytes.next().unwrap_or_default())
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        let _ = write!(text, "{byte:02x}");
    }
    text
}
