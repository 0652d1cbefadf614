//! The member's side of a join. The new node first proves that it has a join token or the cluster
//! secret. It then sends an [`Application`], and receives an [`Admission`].

use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::credentials::{Authority, Peer};
use crate::frame::{read_json, write_json};
use crate::hello::Version;
use crate::peers::Peers;
use crate::pending::{HANDSHAKE_TIMEOUT, PendingSlot};
use crate::proof::{self, Digest, Message};
use crate::refusal::Refusal;
use crate::socket::with_timeout;
use crate::{PeerStream, token};

pub(crate) const ADMIT_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const WRONG_SECRET: &str = "it has a different cluster secret";

/// An authenticated node's request to become a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The joining node. Only the data directory that first used its ID can present that ID again.
    pub peer: Peer,
    /// How the node authenticated.
    pub proof: Proof,
}

/// How a joining node authenticated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proof {
    /// The node presented a token that the `on_token` hook accepted.
    Token {
        /// The token's digest.
        digest: String,
    },
    /// The node proved that it knows the shared secret.
    Secret,
}

/// What a joining node sends about itself once it is authenticated.
#[derive(Serialize, Deserialize)]
pub(crate) struct Application {
    /// The private random value from which the node's ID is derived.
    pub(crate) seed: Digest,
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) version: Version,
}

/// The member's answer to an [`Application`].
#[derive(Serialize, Deserialize)]
pub(crate) enum Admission {
    /// The node is admitted, and gets the certificate authority and the list of members. It creates
    /// its own key, and signs its certificate with the authority's key.
    Admitted(Authority, Vec<Peer>),
    /// The `on_join` hook has rejected the node for this reason, which may be temporary.
    Declined(String),
    /// The node is incompatible or was removed, so another attempt would not help.
    Refused(Refusal),
}

impl Peers {
    /// Authenticates a node that has no certificate, and answers its request to join.
    pub(crate) async fn accept_joiner(
        &self,
        stream: &mut PeerStream,
        slot: PendingSlot,
    ) -> io::Result<()> {
        let proof = with_timeout(HANDSHAKE_TIMEOUT, self.check_proof(stream)).await?;
        // The node is authenticated, so it no longer counts against the limit on pending
        // connections.
        drop(slot);
        let application: Application = with_timeout(HANDSHAKE_TIMEOUT, read_json(stream)).await?;
        let admission =
            with_timeout(ADMIT_TIMEOUT, self.decide_admission(&application, proof)).await?;

        let reason = match &admission {
            Admission::Admitted(..) => None,
            Admission::Declined(reason) => Some(reason.clone()),
            Admission::Refused(refusal) => Some(refusal.to_string()),
        };
        if let Some(reason) = reason {
            self.reporter
                .warn("refused a request to join", &application.name, &reason);
        }
        write_json(stream, &admission).await
    }

    async fn check_proof(&self, stream: &mut PeerStream) -> io::Result<Proof> {
        let message = Message::read(stream).await?;
        match message.kind {
            proof::TOKEN => self.check_token(stream, &message.value).await,
            proof::SECRET => self.check_secret(stream, &message).await,
            _ => Err(io::Error::other(
                "it has no certificate, join token or cluster secret",
            )),
        }
    }

    async fn check_token(&self, stream: &mut PeerStream, secret: &Digest) -> io::Result<Proof> {
        let on_token = self.hooks.lock().on_token.clone().ok_or_else(not_ready)?;
        let digest = token::digest_of(secret);
        let result = on_token(&digest);
        write_json(stream, &result).await?;
        result.map_err(io::Error::other)?;
        Ok(Proof::Token { digest })
    }

    async fn check_secret(&self, stream: &mut PeerStream, message: &Message) -> io::Result<Proof> {
        let secret = self.hooks.lock().secret.clone();
        let (kind, reason) = match secret {
            Some(secret) if secret.is_valid_proof(message, stream) => {
                secret.send_proof(proof::MEMBER, stream).await?;
                return Ok(Proof::Secret);
            }
            Some(_) => (proof::REJECTED_BY_MEMBER, WRONG_SECRET),
            None => (
                proof::NO_SECRET,
                "it presented a cluster secret, but this node has none",
            ),
        };
        Message::without_proof(kind).write(stream).await?;
        Err(io::Error::other(reason))
    }

    async fn decide_admission(
        &self,
        application: &Application,
        proof: Proof,
    ) -> io::Result<Admission> {
        let peer = match Peer::new(&application.seed, &application.name, &application.address) {
            Ok(peer) => peer,
            Err(reason) => return Ok(Admission::Declined(reason)),
        };
        if !self.version().is_compatible(&application.version) {
            return Ok(Admission::Refused(Refusal::Incompatible {
                node: application.version.clone(),
                member: self.version(),
            }));
        }
        if self.roster.lock().removed.contains(&peer.id) {
            return Ok(Admission::Refused(Refusal::Removed));
        }

        let on_join = self.hooks.lock().on_join.clone().ok_or_else(not_ready)?;
        let runtime = &self.started.get().ok_or_else(not_ready)?.runtime;
        let decision = runtime.spawn(async move { on_join(JoinRequest { peer, proof }).await });
        Ok(match decision.await? {
            Ok(members) => Admission::Admitted(self.credentials.authority.clone(), members),
            Err(reason) => Admission::Declined(reason),
        })
    }
}

/// Returns an error that closes the connection without an answer, so that the node tries again.
fn not_ready() -> io::Error {
    io::Error::other("this node is not ready to admit others")
}
