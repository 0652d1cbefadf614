//! Tests on loopback sockets, and the nodes that they share.

mod forming;
mod joining;
mod refusals;
mod transport;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::{Credentials, Input, Lane, Peers, Proof, Refusal, Token, Version, join};

const SECRET: &str = "sixteen characters";

struct Node {
    peers: Arc<Peers>,
    inputs: UnboundedReceiver<Input>,
    refusals: UnboundedReceiver<Refusal>,
    dir: Arc<TempDir>,
}

impl Node {
    fn found() -> Self {
        Self::found_at(&free_address(), directory())
    }

    fn found_at(address: &str, dir: Arc<TempDir>) -> Self {
        Credentials::found("first", address)
            .unwrap()
            .store(dir.path())
            .unwrap();
        Self::start(dir)
    }

    fn start(dir: Arc<TempDir>) -> Self {
        Self::start_as(Version::current(), load(&dir), dir)
    }

    /// Starts a directory at a new address.
    fn start_elsewhere(dir: Arc<TempDir>) -> Self {
        let credentials = load(&dir).with_address(&free_address()).unwrap();
        Self::start_as(Version::current(), credentials, dir)
    }

    fn start_as(version: Version, credentials: Credentials, dir: Arc<TempDir>) -> Self {
        let peers = Peers::bind_as(version, credentials, dir.path()).unwrap();
        let (input, inputs) = unbounded_channel();
        let (refused, refusals) = unbounded_channel();
        peers.on_refused(move |refusal| {
            let _ = refused.send(refusal);
        });
        peers.set_secret(SECRET).unwrap();
        let member = peers.clone();
        peers.on_join(move |request| {
            let mut members = member.members();
            members.retain(|known| known.id != request.peer.id);
            members.push(request.peer);
            member.set_members(members.clone(), Vec::new());
            async { Ok(members) }
        });
        peers.start(&tokio::runtime::Handle::current(), move |events| {
            for event in events {
                let _ = input.send(event);
            }
        });
        Self {
            peers,
            inputs,
            refusals,
            dir,
        }
    }

    fn id(&self) -> u64 {
        self.peers.me().id
    }

    fn token(&self) -> Token {
        let token = self.peers.credentials().token();
        let expected = token.digest();
        self.peers.on_token(move |digest| {
            if digest == expected {
                Ok(())
            } else {
                Err("unknown token".to_owned())
            }
        });
        token.to_string().parse().unwrap()
    }

    /// The directory of a new member that has not started yet.
    async fn admit(&self) -> Arc<TempDir> {
        let dir = directory();
        join(&self.token(), "next", &free_address(), dir.path())
            .await
            .unwrap();
        dir
    }

    fn stop(self) -> Arc<TempDir> {
        self.dir.clone()
    }

    async fn input(&mut self) -> Input {
        with_timeout(self.inputs.recv()).await.unwrap()
    }

    async fn refusal(&mut self) -> Refusal {
        with_timeout(self.refusals.recv()).await.unwrap()
    }

    /// Sends until a frame arrives, because a lane drops frames while it reconnects.
    async fn reaches(&self, other: &mut Self) {
        let from = self.id();
        let to = other.id();
        let bytes = crate::proof::random::<8>().to_vec();
        let expected = Input::Frame {
            from,
            bytes: bytes.clone().into(),
        };
        wait_until(|| {
            self.peers.send(to, Lane::Control, bytes.clone());
            std::iter::from_fn(|| other.inputs.try_recv().ok()).any(|input| input == expected)
        })
        .await;
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.peers.stop();
    }
}

async fn pair() -> (Node, Node) {
    let a = Node::found();
    let b = Node::start(a.admit().await);
    wait_until(|| a.peers.is_connected(b.id()) && b.peers.is_connected(a.id())).await;
    (a, b)
}

fn directory() -> Arc<TempDir> {
    Arc::new(TempDir::new().unwrap())
}

fn load(dir: &TempDir) -> Credentials {
    Credentials::load(dir.path()).unwrap().unwrap()
}

fn copy_of(dir: &Path) -> Arc<TempDir> {
    let copy = directory();
    std::fs::create_dir(copy.path().join("cluster")).unwrap();
    for name in ["credentials.json", "members.json", "starts"] {
        let file = Path::new("cluster").join(name);
        std::fs::copy(dir.join(&file), copy.path().join(&file)).unwrap();
    }
    copy
}

/// A port that is free, and that no other test of this process gets.
fn free_address() -> String {
    static TAKEN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    loop {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        if TAKEN.lock().insert(address.clone()) {
            return address;
        }
    }
}

async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(90), work)
        .await
        .unwrap()
}

async fn wait_until(mut condition: impl FnMut() -> bool) {
    with_timeout(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}
