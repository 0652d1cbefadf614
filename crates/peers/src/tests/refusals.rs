//! Tests of the reasons for which a member refuses a node.

use tokio::io::AsyncReadExt as _;

use super::*;
use crate::hello::Purpose;
use crate::{Peer, tls};

#[tokio::test]
async fn a_removed_node_is_disconnected_and_stays_refused() {
    let (a, mut b) = pair().await;
    a.peers.serve("hold", |_, stream| async move {
        std::future::pending::<()>().await;
        drop(stream);
    });
    let mut stream = b.peers.open(a.id(), "hold").await.unwrap();
    a.peers
        .set_members(vec![a.peers.me().clone()], vec![b.id()]);
    assert!(with_timeout(stream.read_u8()).await.is_err());
    assert_eq!(b.refusal().await, Refusal::Removed);
    let a_dir = a.stop();
    let b_dir = b.stop();
    let a = Node::start(a_dir);
    let mut b = Node::start(b_dir);
    assert_eq!(b.refusal().await, Refusal::Removed);
    assert!(a.inputs.is_empty() && a.refusals.is_empty());
}

#[tokio::test]
async fn only_the_newcomer_is_told_about_an_incompatible_version() {
    let a = Node::found();
    let dir = a.admit().await;
    let version = Version {
        release: "9.0.0".to_owned(),
        protocol_min: 8,
        protocol_max: 9,
    };
    // The member must be older by more than a verdict's time in transit.
    wait_until(|| a.peers.uptime_ms() > 2000).await;
    let mut b = Node::start_as(version.clone(), load(&dir), dir);
    let expected = Refusal::Incompatible {
        node: version,
        member: Version::current(),
    };
    assert_eq!(b.refusal().await, expected);
    let link = a.peers.link(b.id()).unwrap();
    let error = a
        .peers
        .dial(&link, Purpose::Lane(Lane::Control))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("9.0.0"), "{error}");
    assert!(a.refusals.is_empty() && !a.peers.is_connected(b.id()));
}

#[tokio::test]
async fn a_connection_verifies_the_cluster_and_the_node() {
    let (a, b) = pair().await;
    let stranger = Node::found();
    for (other, reason) in [(&stranger, "another cluster"), (&b, "another node")] {
        let listed = Peer {
            id: 7,
            ..other.peers.me().clone()
        };
        a.peers.set_members(vec![listed], Vec::new());
        let error = a.peers.open(7, "any").await.unwrap_err();
        assert!(
            tls::describe_error(&error).unwrap().contains(reason),
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_hello_must_match_its_certificate() {
    let a = Node::found();
    let dir = a.admit().await;
    let mut credentials = load(&dir);
    credentials.peer.id = 7;
    let b = Peers::bind(credentials, dir.path()).unwrap();
    let link = b.link(a.id()).unwrap();
    assert!(b.dial(&link, Purpose::Lane(Lane::Control)).await.is_err());
    assert!(a.peers.link(7).is_none());
}

#[tokio::test]
async fn a_copy_is_refused_and_the_original_can_restart() {
    let (mut a, b) = pair().await;
    b.reaches(&mut a).await;
    let mut copy = Node::start_elsewhere(copy_of(b.dir.path()));
    assert_eq!(copy.refusal().await, Refusal::Copy);
    assert!(copy.inputs.is_empty() && !copy.peers.is_connected(a.id()));
    let copy_dir = copy.stop();
    let error = Peers::bind(load(&copy_dir), copy_dir.path()).err().unwrap();
    assert!(error.contains("is a copy"), "{error}");
    let b = Node::start(b.stop());
    b.reaches(&mut a).await;
    assert!(a.refusals.is_empty() && b.refusals.is_empty());
}

#[tokio::test]
async fn an_old_copy_is_refused_after_all_have_restarted() {
    let (mut a, b) = pair().await;
    let copy_dir = copy_of(b.dir.path());
    let b = Node::start(b.stop());
    b.reaches(&mut a).await;
    let a_dir = a.stop();
    let _b_dir = b.stop();
    let a = Node::start(a_dir);
    let mut copy = Node::start(copy_dir);
    assert_eq!(copy.refusal().await, Refusal::OldCopy);
    assert!(!a.peers.is_connected(copy.id()));
}

#[tokio::test]
async fn a_restart_is_accepted_while_the_old_connection_is_half_open() {
    let mut a = Node::found();
    let dir = a.admit().await;
    let old = Peers::bind(load(&dir), dir.path()).unwrap();
    old.stop();
    let link = old.link(a.id()).unwrap();
    let _half_open = old.dial(&link, Purpose::Lane(Lane::Control)).await.unwrap();
    let b = Node::start(dir);
    b.reaches(&mut a).await;
    assert!(b.refusals.is_empty());
}

#[tokio::test]
async fn a_node_below_the_required_protocol_cannot_join() {
    let a = Node::found();
    assert_eq!(a.peers.require_protocol(4), Err(Version::current()));
    let newer = Version {
        protocol_max: 4,
        ..Version::current()
    };
    let dir = a.stop();
    let a = Node::start_as(newer, load(&dir), dir);
    a.admit().await;
    a.peers.require_protocol(4).unwrap();
    let token = a.token();
    let address = free_address();
    let dir = directory();
    let error = join(&token, "old", &address, dir.path())
        .await
        .err()
        .unwrap();
    assert!(error.contains("cluster protocol 4 to 4"), "{error}");
}
