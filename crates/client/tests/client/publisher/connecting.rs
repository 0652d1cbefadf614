//! Logins, several addresses and TLS.

use menzil_client::{Error, ErrorKind, Event, Failure, Publisher, Queue};
use serde_json::json;

use super::wire::Listener;
use super::{assert_stored, attempts, connect, errors, patient, send, with_topology};
use crate::harness::{Broker, Menzil, menzil_command, options_for, soon};

async fn refusal(url: &str) -> Error {
    soon(Publisher::connect(options_for(url), patient()))
        .await
        .unwrap_err()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_login_fails_at_once_without_the_password() {
    let broker = Broker::shared();
    let silent = Listener::new().await;
    broker.api(
        "PUT",
        "users/known",
        &json!({"password": "secret", "tags": ""}),
    );
    for (user, path, code) in [
        ("guest", "", 403),
        ("stranger", "", 403),
        ("known", "/missing", 530),
        ("known", "", 530),
    ] {
        let url = format!("amqp://{user}:secret@127.0.0.1:{}{path}", broker.port);
        let error = refusal(&url).await;
        assert_eq!(error.reply_code, Some(code), "{error}");
        assert!(!format!("{error:?}").contains("secret"), "{error}");

        let options = options_for(&url).with_url(&silent.url()).unwrap();
        let publisher = Publisher::start(options, patient());
        let failed = errors(send(&publisher, "x", &["a"]).await).await.remove(0);
        assert_eq!(
            (failed.failure, &failed.reason),
            (Failure::Closed, &error.text)
        );
        assert_eq!(publisher.connected().await, Err(error));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conflicting_declaration_fails_at_once() {
    let broker = Broker::shared();
    let options = broker.options().declare(Queue::new("conflict"));
    let options = options.declare(Queue::new("conflict").with_argument("x-max-length", 1));
    let error = soon(Publisher::start(options, patient()).stopped()).await;
    assert_eq!(error.reply_code, Some(406));
    assert!(error.text.contains("x-max-length"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_address_is_tried_when_one_fails() {
    let broker = Broker::shared();
    let [down, wrong, proxy] = [
        Listener::new().await,
        Listener::new().await,
        Listener::new().await,
    ];
    let mut options = with_topology(down.options(), "addresses");
    for url in [&wrong.url(), &proxy.url(), &broker.url] {
        options = options.with_url(url).unwrap();
    }
    let (publisher, (mut link, _wrong)) = tokio::join!(connect(options, patient()), async {
        drop(down.accept().await);
        let mut wrong = wrong.accept().await;
        wrong.write(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        (proxy.proxy(broker.port).await, wrong)
    });
    let mut events = publisher.events();
    let sent = send(&publisher, "addresses", &["a"]).await;
    link.withhold_acks(1).await;
    drop(link);
    assert_eq!(attempts(sent).await, [2]);
    assert!(matches!(
        events.recv().await,
        Some(Event::ConnectionLost { .. })
    ));
    let direct = format!("127.0.0.1:{}", broker.port);
    assert!(
        matches!(events.recv().await, Some(Event::Connected { address, .. }) if address == direct)
    );
    assert_stored(&broker, "addresses", &["a"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_verifies_both_sides() {
    let folder = tempfile::tempdir().unwrap();
    let [own, other] = ["own", "other"].map(|name| {
        let path = format!("{}/{name}", folder.path().display());
        let made = menzil_command()
            .args(["tls", "dev", "--dir", &path])
            .output();
        assert!(made.unwrap().status.success());
        path
    });
    let settings = [
        "amqp_tls=127.0.0.1:0",
        "amqp_mechanisms=PLAIN,EXTERNAL",
        "tls_login_from=common_name",
        "tls_client_optional=amqp_tls",
        &format!("tls_certificate={own}/server.pem"),
        &format!("tls_key={own}/server.key"),
        &format!("tls_client_ca={own}/ca.pem"),
    ];
    let menzil = Menzil::spawn(&settings);
    let address = menzil.address("amqp-tls");
    let broker = Broker::from(menzil);
    let trusting = format!("amqps://{address}?cacertfile={own}/ca.pem");
    let certified = |by: &str| {
        format!(
            "{trusting}&auth_mechanism=external&certfile={by}/client-guest.pem&keyfile={by}/client-guest.key"
        )
    };
    for (id, url) in [("password", &trusting), ("certificate", &certified(&own))] {
        let publisher = connect(with_topology(options_for(url), "x"), patient()).await;
        attempts(send(&publisher, "x", &[id]).await).await;
    }
    assert_stored(&broker, "x", &["password", "certificate"]);

    for (url, kind, cause) in [
        (
            format!("amqps://{address}"),
            ErrorKind::Tls,
            "UnknownIssuer",
        ),
        (
            format!("amqps://{address}?cacertfile={other}/ca.pem"),
            ErrorKind::Tls,
            "invalid peer certificate",
        ),
        (
            format!("{trusting}&server_name_indication=other.test"),
            ErrorKind::Tls,
            "other.test",
        ),
        (
            format!("{trusting}.missing"),
            ErrorKind::Invalid,
            "cannot read cacertfile",
        ),
    ] {
        let error = refusal(&url).await;
        assert!(
            error.kind == kind && error.text.contains(cause),
            "{url}: {error:?}"
        );
    }
    // The broker's alert can be lost to a reset, so the kind varies.
    refusal(&certified(&other)).await;
    refusal(&format!(
        "amqps://127.0.0.1:{}?cacertfile={own}/ca.pem",
        broker.port
    ))
    .await;
    let error = refusal(&format!("amqp://{address}")).await;
    assert!(error.text.contains("use amqps://"), "{error}");
}
