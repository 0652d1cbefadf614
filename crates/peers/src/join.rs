//! The new node's side of a join.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::admission::{ADMIT_TIMEOUT, Admission, Application};
use crate::credentials::{Authority, Credentials, Peer};
use crate::files::{self, ClusterFiles};
use crate::frame::{read_json, write_json};
use crate::hello::Version;
use crate::pending::HANDSHAKE_TIMEOUT;
use crate::proof::{self, Message};
use crate::roster::Roster;
use crate::socket::{self, with_timeout};
use crate::token::Token;
use crate::{PeerStream, tls};

/// How long a member that does not answer is tried again.
const RETRY_PERIOD: Duration = Duration::from_secs(10);
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Asks the token's member to admit this node, and stores the members and the credentials.
/// After a failure it can be repeated with the same token and directory.
pub async fn join(
    token: &Token,
    name: &str,
    address: &str,
    data_dir: &Path,
) -> Result<Credentials, String> {
    // A node that cannot listen must not become a member.
    socket::check_address(address)?;
    let joiner = Joiner::new(name, address, data_dir)?;
    let started_at = Instant::now();
    let reason = loop {
        match Box::pin(present_token(token, &joiner)).await {
            Ok(Admission::Admitted(authority, members)) => return joiner.store(authority, members),
            Ok(Admission::Declined(reason)) => break reason,
            Ok(Admission::Refused(refusal)) => break refusal.to_string(),
            Err(error) => match tls::describe_error(&error) {
                Some(reason) => {
                    break format!("{reason}; get a new token with `menzil cluster token`");
                }
                None if started_at.elapsed() < RETRY_PERIOD => {
                    tokio::time::sleep(RETRY_AFTER).await;
                }
                None => break format!("{error}; check that this member is running and reachable"),
            },
        }
    };
    Err(format!(
        "cannot join the cluster through {}: {reason}",
        token.address
    ))
}

/// Presents the token to its member and, if it is accepted, asks for admission.
async fn present_token(token: &Token, joiner: &Joiner) -> io::Result<Admission> {
    let connecting = tls::connect_as_joiner(&token.address, Some(token.fingerprint));
    let mut stream = with_timeout(HANDSHAKE_TIMEOUT, connecting).await?;
    let message = Message {
        kind: proof::TOKEN,
        value: token.secret,
    };
    message.write(&mut stream).await?;
    match with_timeout(HANDSHAKE_TIMEOUT, read_json(&mut stream)).await? {
        Ok(()) => joiner.request_admission(&mut stream).await,
        Err(reason) => Ok(Admission::Declined(reason)),
    }
}

/// A node that is about to join, with its request for admission.
pub(crate) struct Joiner {
    files: ClusterFiles,
    peer: Peer,
    application: Application,
}

impl Joiner {
    /// Stores the seed of the node ID first, so that every attempt uses the same ID.
    pub(crate) fn new(name: &str, address: &str, data_dir: &Path) -> Result<Self, String> {
        if Credentials::load(data_dir)?.is_some() {
            return Err(format!(
                "{} already belongs to a cluster",
                data_dir.display()
            ));
        }
        let files = ClusterFiles::in_data_dir(data_dir);
        let seed = files.read(files::SEED)?.unwrap_or_else(proof::random);
        let peer = Peer::new(&seed, name, address)?;
        files.write(files::SEED, &seed)?;
        let application = Application {
            seed,
            name: name.to_owned(),
            address: address.to_owned(),
            version: Version::current(),
        };
        Ok(Self {
            files,
            peer,
            application,
        })
    }

    /// Sends the application and waits for the member's decision.
    pub(crate) async fn request_admission(&self, stream: &mut PeerStream) -> io::Result<Admission> {
        write_json(stream, &self.application).await?;
        with_timeout(ADMIT_TIMEOUT + HANDSHAKE_TIMEOUT, read_json(stream)).await
    }

    /// Issues this node's credentials, and stores them and the members. The credentials are written
    /// last, because they make the node a member.
    pub(crate) fn store(
        &self,
        authority: Authority,
        members: Vec<Peer>,
    ) -> Result<Credentials, String> {
        let credentials = authority.issue(self.peer.clone())?;
        self.files
            .write(files::MEMBERS, &Roster::new(&credentials, members))?;
        self.files.write(files::CREDENTIALS, &credentials)?;
        self.remove_seed();
        Ok(credentials)
    }

    pub(crate) fn remove_seed(&self) {
        let _ = std::fs::remove_file(self.files.path(files::SEED));
    }
}
