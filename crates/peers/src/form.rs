//! Forms a cluster unattended, from a shared secret and a list of peers.
//!
//! Invariant: only the first listed peer founds a cluster, and only after all the others have
//! answered in one round that they belong to no cluster either.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::admission::{Admission, WRONG_SECRET};
use crate::credentials::Credentials;
use crate::join::{Joiner, RETRY_AFTER};
use crate::pending::{self, HANDSHAKE_TIMEOUT, PendingSlot};
use crate::proof::{self, Message, SharedSecret};
use crate::report::Reporter;
use crate::socket::{self, with_timeout};
use crate::worker::Worker;
use crate::{PeerStream, tls};

/// The result of [`form`].
pub enum Formed {
    /// The node has joined, and its credentials are stored.
    Joined(Credentials),
    /// No cluster exists, and the caller must found it.
    Found,
}

/// A listed peer's answer to the proof of the secret.
enum Answer {
    Member(Box<PeerStream>),
    NonMember,
    WrongSecret { is_member: bool },
}

/// Waits until this node has joined a listed peer's cluster, or may found one. `me` is the node's
/// name and address. The cluster port is in use until this returns.
pub async fn form(
    secret: &str,
    peers: &[String],
    me: (&str, &str),
    data_dir: &Path,
) -> Result<Formed, String> {
    let (name, address) = me;
    let secret = SharedSecret::new(secret)?;
    let mut other_peers = peers.to_vec();
    let position = position_among_peers(address, peers).await?;
    let local_entry = other_peers.remove(position);
    other_peers.retain(|peer| *peer != local_entry);
    let founder = if position == 0 {
        None
    } else {
        other_peers.first().cloned()
    };

    let forming = Forming {
        joiner: Joiner::new(name, address, data_dir)?,
        founder,
        other_peers,
        secret,
        reporter: Arc::default(),
    };
    // The port stays open for as long as this worker lives.
    let _listening = forming.listen(name, address)?;
    loop {
        if let Some(formed) = Box::pin(forming.try_join_or_found()).await? {
            return Ok(formed);
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// The state of a node that repeatedly queries its peers until it can join or found a cluster.
struct Forming {
    joiner: Joiner,
    other_peers: Vec<String>,
    /// The first listed peer, unless that is this node.
    founder: Option<String>,
    secret: SharedSecret,
    reporter: Arc<Reporter>,
}

impl Forming {
    /// Opens the cluster port with a temporary certificate, and answers the other peers' queries.
    fn listen(&self, name: &str, address: &str) -> Result<Worker, String> {
        let acceptor = tls::acceptor_for_joiners(&Credentials::found(name, address)?)?;
        let listener = socket::listen(address)?;
        let secret = self.secret.clone();
        let handle = move |socket, slot| {
            with_timeout(
                HANDSHAKE_TIMEOUT,
                answer_query(acceptor.clone(), secret.clone(), socket, slot),
            )
        };
        let worker = Worker::start("cluster-port")?;
        worker
            .handle
            .spawn(pending::accept_all(listener, self.reporter.clone(), handle));
        Ok(worker)
    }

    /// Queries all other peers once. Returns `None` if this node can neither join nor found yet.
    async fn try_join_or_found(&self) -> Result<Option<Formed>, String> {
        let mut queries = self.spawn_queries();
        let mut non_member_count = 0;
        let mut peer_with_other_secret = None;
        while let Some(Ok((answer, peer))) = queries.join_next().await {
            let is_founder = self.founder.as_ref() == Some(&peer);
            match answer {
                Ok(Answer::Member(mut stream)) => {
                    if let Some(credentials) = self.join(&peer, &mut stream).await? {
                        return Ok(Some(Formed::Joined(credentials)));
                    }
                }
                Ok(Answer::NonMember) if is_founder => {
                    self.report_wait(&peer, "it has not founded the cluster yet");
                }
                Ok(Answer::NonMember) => non_member_count += 1,
                // A mismatch with a member or the founder is fatal. A mismatch with any other
                // peer is not, because that peer's secret may be the wrong one.
                Ok(Answer::WrongSecret { is_member }) if is_member || is_founder => {
                    peer_with_other_secret = Some(peer);
                }
                Ok(Answer::WrongSecret { .. }) => self.report_wait(&peer, WRONG_SECRET),
                Err(error) => self.report_wait(
                    &peer,
                    &tls::describe_error(&error).unwrap_or_else(|| error.to_string()),
                ),
            }
        }

        if let Some(peer) = peer_with_other_secret {
            return Err(format!(
                "cannot join the cluster through {peer}: {WRONG_SECRET}; give all nodes the same secret"
            ));
        }
        let is_listed_first = self.founder.is_none();
        if !is_listed_first || non_member_count < self.other_peers.len() {
            return Ok(None);
        }
        // The stored seed of the node ID is needed only for joining.
        self.joiner.remove_seed();
        Ok(Some(Formed::Found))
    }

    /// Queries the other peers concurrently. Each task returns the answer and the peer's address.
    fn spawn_queries(&self) -> JoinSet<(io::Result<Answer>, String)> {
        let mut queries = JoinSet::new();
        for peer in self.other_peers.clone() {
            let secret = self.secret.clone();
            queries.spawn(async move {
                let answer = with_timeout(HANDSHAKE_TIMEOUT, query_peer(&peer, &secret)).await;
                (answer, peer)
            });
        }

        queries
    }

    /// Asks a member for admission. Returns `None` if the attempt should be repeated later.
    async fn join(
        &self,
        peer: &str,
        stream: &mut PeerStream,
    ) -> Result<Option<Credentials>, String> {
        match self.joiner.request_admission(stream).await {
            Ok(Admission::Admitted(authority, members)) => {
                return self.joiner.store(authority, members).map(Some);
            }
            Ok(Admission::Refused(refusal)) => {
                return Err(format!("cannot join the cluster through {peer}: {refusal}"));
            }
            Ok(Admission::Declined(reason)) => self.report_wait(peer, &reason),
            Err(error) => self.report_wait(peer, &error.to_string()),
        }
        Ok(None)
    }

    fn report_wait(&self, peer: &str, reason: &str) {
        self.reporter
            .warn("waiting for a peer to form the cluster", peer, reason);
    }
}

/// Proves the secret to a peer, and returns whether it is a member.
async fn query_peer(peer: &str, secret: &SharedSecret) -> io::Result<Answer> {
    // No certificate fingerprint is known yet, so only the secret authenticates the peer.
    let mut stream = tls::connect_as_joiner(peer, None).await?;
    secret.send_proof(proof::SECRET, &mut stream).await?;
    let message = Message::read(&mut stream).await?;
    match (message.kind, secret.is_valid_proof(&message, &stream)) {
        (proof::MEMBER, true) => Ok(Answer::Member(Box::new(stream))),
        (proof::NON_MEMBER, true) => Ok(Answer::NonMember),
        (proof::REJECTED_BY_MEMBER, _) => Ok(Answer::WrongSecret { is_member: true }),
        (proof::REJECTED_BY_NON_MEMBER, _) => Ok(Answer::WrongSecret { is_member: false }),
        (proof::NO_SECRET, _) => Err(io::Error::other("it is a member without a cluster secret")),
        _ => Err(io::Error::other("it did not prove the cluster secret")),
    }
}

/// Tells a peer that proves the secret that this node is not a member. `_slot` counts the
/// connection as unauthenticated until it ends.
async fn answer_query(
    acceptor: TlsAcceptor,
    secret: SharedSecret,
    socket: TcpStream,
    _slot: PendingSlot,
) -> io::Result<()> {
    socket::set_options(&socket)?;
    let mut stream = match acceptor.accept(socket).await {
        // Members connect as soon as they have admitted this node. That is no error, and they retry
        // until it has reopened the port as a member.
        Err(error) if tls::is_certificate_withheld(&error) => return Ok(()),
        accepted => accepted?.into(),
    };
    let message = Message::read(&mut stream).await?;
    if message.kind == proof::SECRET && secret.is_valid_proof(&message, &stream) {
        return secret.send_proof(proof::NON_MEMBER, &mut stream).await;
    }
    Message::without_proof(proof::REJECTED_BY_NON_MEMBER)
        .write(&mut stream)
        .await?;
    Err(io::Error::other(WRONG_SECRET))
}

/// Finds `address` in `peers`, first by its text and then by the IP addresses that both resolve to.
async fn position_among_peers(address: &str, peers: &[String]) -> Result<usize, String> {
    for peer in peers {
        socket::split_address(peer)?;
    }
    if let Some(position) = peers.iter().position(|peer| peer == address) {
        return Ok(position);
    }
    let local_addresses = resolve(address).await;
    for (position, peer) in peers.iter().enumerate() {
        if resolve(peer)
            .await
            .iter()
            .any(|resolved| local_addresses.contains(resolved))
        {
            return Ok(position);
        }
    }
    Err(format!(
        "this node's cluster address {address} is not among the peers ({}); add it to the list",
        peers.join(", ")
    ))
}

async fn resolve(address: &str) -> Vec<SocketAddr> {
    lookup_host(address).await.into_iter().flatten().collect()
}
