//! Tests of forming a cluster from a list of peers.

use super::*;
use crate::{Formed, form};

struct Started {
    node: Node,
    has_founded: bool,
}

async fn start(peers: &[String], position: usize) -> Started {
    let dir = directory();
    let address = &peers[position];
    match with_timeout(form(SECRET, peers, ("node", address), dir.path()))
        .await
        .unwrap()
    {
        Formed::Found => Started {
            node: Node::found_at(address, dir),
            has_founded: true,
        },
        Formed::Joined(_) => Started {
            node: Node::start(dir),
            has_founded: false,
        },
    }
}

#[tokio::test]
async fn the_first_peer_founds_once_and_joins_after_a_wipe() {
    let peers = [free_address(), free_address(), free_address()];
    let (a, mut b, c) = tokio::join!(start(&peers, 0), start(&peers, 1), start(&peers, 2));
    assert_eq!(
        [a.has_founded, b.has_founded, c.has_founded],
        [true, false, false]
    );
    c.node.reaches(&mut b.node).await;
    drop(a);
    drop(c);

    let wiped = start(&peers, 0).await;
    assert!(!wiped.has_founded);
    wiped.node.reaches(&mut b.node).await;
}

#[tokio::test]
async fn nobody_founds_while_a_peer_does_not_answer() {
    let absent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peers = [
        free_address(),
        free_address(),
        absent.local_addr().unwrap().to_string(),
    ];
    let several_rounds = async {
        for _ in 0..8 {
            absent.accept().await.unwrap();
        }
    };
    tokio::select! {
        _ = start(&peers, 0) => panic!("the first peer did not wait"),
        _ = start(&peers, 1) => panic!("the second peer did not wait"),
        () = several_rounds => {}
    }
}

#[tokio::test]
async fn bad_settings_are_errors() {
    let a = Node::found();
    let dir = directory();
    let address = free_address();
    let peers = [address.clone(), a.peers.me().address.clone()];
    for (secret, peers, expected) in [
        (
            "another long secret",
            &peers[..],
            "different cluster secret",
        ),
        ("short", &peers[..], "at least 16 characters"),
        (SECRET, &peers[1..], "not among the peers"),
    ] {
        let error = with_timeout(form(secret, peers, ("node", &address), dir.path()))
            .await
            .err()
            .unwrap();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(a.peers.members().len(), 1);
}
