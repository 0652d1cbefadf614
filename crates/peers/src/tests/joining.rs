//! Tests of joining with a token.

use std::os::unix::fs::PermissionsExt as _;

use super::*;

async fn failure(token: &Token) -> String {
    let dir = directory();
    let error = join(token, "next", &free_address(), dir.path())
        .await
        .err()
        .unwrap();
    assert!(Credentials::load(dir.path()).unwrap().is_none());
    error
}

#[test]
fn a_token_is_one_word_and_damage_is_noticed() {
    let token = Credentials::found("first", "[::1]:25672").unwrap().token();
    let text = token.to_string();
    assert!(
        text.bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    );
    assert_eq!(text.parse::<Token>().unwrap().digest(), token.digest());
    for end in 0..text.len() {
        assert!(
            text[..end]
                .parse::<Token>()
                .unwrap_err()
                .contains("menzil cluster token")
        );
    }
}

#[test]
fn bad_addresses_are_refused() {
    for address in [
        "",
        "node1",
        "node1:0",
        ":1",
        "a b:1",
        "::1:1",
        "0.0.0.0:25672",
    ] {
        assert!(Credentials::found("first", address).is_err(), "{address}");
    }
}

#[tokio::test]
async fn a_wrong_token_never_reaches_the_admit_hook() {
    let a = Node::found();
    let mut token = a.token();
    token.secret[0] ^= 1;
    assert!(failure(&token).await.contains("unknown token"));
    let mut token = a.token();
    token.fingerprint[0] ^= 1;
    assert!(failure(&token).await.contains("another cluster"));
    assert_eq!(a.peers.members().len(), 1);
}

#[tokio::test]
async fn a_retry_keeps_the_node_id() {
    let a = Node::found();
    let token = a.token();
    let dir = directory();
    let address = free_address();
    let (seen, mut requests) = unbounded_channel();
    let answers = Mutex::new(vec![Ok(Vec::new()), Err("no quorum".to_owned())]);
    a.peers.on_join(move |request| {
        seen.send(request).unwrap();
        std::future::ready(answers.lock().pop().unwrap())
    });
    let error = join(&token, "next", &address, dir.path())
        .await
        .err()
        .unwrap();
    assert!(error.ends_with("no quorum"), "{error}");
    let credentials = join(&token, "next", &address, dir.path()).await.unwrap();
    assert_eq!(credentials.cluster_id(), a.peers.credentials().cluster_id());
    assert!(credentials.peer().id < 1 << 53);
    for _ in 0..2 {
        let request = requests.recv().await.unwrap();
        assert_eq!(request.peer, credentials.peer());
        assert_eq!(
            request.proof,
            Proof::Token {
                digest: token.digest()
            }
        );
    }
    let stored = dir
        .path()
        .join("cluster/credentials.json")
        .metadata()
        .unwrap();
    assert_eq!(stored.permissions().mode() & 0o777, 0o600);
}
