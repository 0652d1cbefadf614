//! Lost connections: every unconfirmed message becomes unknown, and is sent again in order.

use menzil_client::{Event, Failure, Message, MessageState, Publisher};
use serde_json::json;

use super::wire::{ACK, Listener, RETURN};
use super::{
    assert_stored, attempts, connect, errors, expect_events, finish, message, open, patient, send,
    send_all, with_topology,
};
use crate::harness::{Broker, options_for, soon, until};

#[tokio::test(flavor = "multi_thread")]
async fn the_broker_is_frozen_before_a_publish_and_then_killed() {
    let broker = Broker::new();
    let publisher = connect(with_topology(broker.options(), "x"), patient()).await;
    let mut events = publisher.events();
    assert_eq!(attempts(send(&publisher, "x", &["a"]).await).await, [1]);
    broker.freeze();
    let mut sent = send(&publisher, "x", &["b", "c"]).await;
    until(|| publisher.counts().pending == 2).await;
    assert_eq!(open(&publisher), ["b Pending 2", "c Pending 3"]);

    broker.kill();
    expect_events(&mut events, &["lost Network None, 2 unknown"]).await;
    sent.extend(send(&publisher, "x", &["d"]).await);
    assert_eq!(
        open(&publisher),
        ["b Unknown 2", "c Unknown 3", "d Waiting 0"]
    );
    let snapshot = publisher.snapshot();
    assert!(!snapshot.is_connected && snapshot.error.is_some());
    assert!(snapshot.ids(MessageState::Unknown).eq(&["b", "c"]));
    assert_eq!((snapshot.counts.unknown, snapshot.counts.waiting), (2, 1));

    broker.start();
    assert_eq!(attempts(sent).await, [2, 2, 1]);
    finish(&publisher, events, &["connected", "b 2->1", "c 3->2"]).await;
    assert_eq!(assert_stored(&broker, "x", &["a", "b", "c", "d"]).len(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_broker_is_killed_between_commit_and_confirm() {
    let broker = Broker::new();
    let proxy = Listener::new().await;
    let publisher = Publisher::start(with_topology(proxy.options(), "x"), patient());
    let mut events = publisher.events();
    let mut link = proxy.proxy(broker.port).await;
    let sent = send(&publisher, "x", &["a", "b"]).await;
    link.withhold_acks(2).await;
    assert_eq!(open(&publisher), ["a Pending 1", "b Pending 2"]);

    broker.kill();
    drop(link);
    expect_events(&mut events, &["connected", "lost Network None, 2 unknown"]).await;
    assert_eq!(open(&publisher), ["a Unknown 1", "b Unknown 2"]);

    broker.start();
    proxy.proxy(broker.port).await.relay();
    assert_eq!(attempts(sent).await, [2, 2]);
    finish(&publisher, events, &["connected", "a 1->1", "b 2->2"]).await;
    assert_eq!(
        assert_stored(&broker, "x", &["a", "b"]),
        ["a", "b", "a", "b"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connection_is_cut_at_every_byte_of_a_confirm() {
    const ACK_BYTES: usize = 21;
    let broker = Broker::shared();
    let proxy = Listener::new().await;
    let name = "cut-confirm";
    let publisher = Publisher::start(with_topology(proxy.options(), name), patient());
    let mut events = publisher.events();
    let mut link = proxy.proxy(broker.port).await;
    let mut sequence = 1;
    let ids: Vec<_> = (0..=ACK_BYTES).map(|cut| cut.to_string()).collect();
    expect_events(&mut events, &["connected"]).await;
    for (cut, id) in ids.iter().enumerate() {
        let sent = send(&publisher, name, &[id]).await;
        let ack = link.take().await;
        assert_eq!((ack.len(), &ack[7..11]), (ACK_BYTES, &ACK[..]));
        link.pass(&ack[..cut]).await;
        drop(link);
        if cut == ACK_BYTES {
            assert_eq!(attempts(sent).await, [1]);
            expect_events(&mut events, &["lost Network None, 0 unknown"]).await;
            break;
        }
        expect_events(&mut events, &["lost Network None, 1 unknown"]).await;
        assert_eq!(open(&publisher), [format!("{id} Unknown {sequence}")]);
        link = proxy.proxy(broker.port).await;
        let ack = link.take().await;
        link.pass(&ack).await;
        assert_eq!(attempts(sent).await, [2]);
        expect_events(&mut events, &["connected", &format!("{id} {sequence}->1")]).await;
        sequence = 2;
    }
    finish(&publisher, events, &[]).await;
    assert_eq!(assert_stored(&broker, name, &ids).len(), 2 * ACK_BYTES + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connection_is_cut_at_every_byte_of_a_return() {
    let broker = Broker::shared();
    let proxy = Listener::new().await;
    let publisher = Publisher::start(proxy.options(), patient());
    let mut events = publisher.events();
    let sent = send_all(&publisher, [Message::new("", "nowhere", "a").with_id("a")]).await;
    for cut in 0.. {
        let mut link = proxy.proxy(broker.port).await;
        let frames = [link.take().await, link.take().await, link.take().await].concat();
        assert_eq!(frames[7..11], RETURN);
        link.pass(&frames[..cut]).await;
        drop(link);
        expect_events(&mut events, &["connected", "a 1->1"][..=cut.min(1)]).await;
        if cut == frames.len() {
            break;
        }
        expect_events(&mut events, &["lost Network None, 1 unknown"]).await;
        assert_eq!(open(&publisher), ["a Unknown 1"]);
    }
    assert_eq!(errors(sent).await[0].failure, Failure::Returned);
    expect_events(
        &mut events,
        &["returned a 312", "lost Network None, 0 unknown"],
    )
    .await;
    finish(&publisher, events, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_reconnects_in_a_row_keep_the_order() {
    let broker = Broker::shared();
    let proxy = Listener::new().await;
    let name = "twice";
    let publisher = Publisher::start(with_topology(proxy.options(), name), patient());
    let mut events = publisher.events();
    let mut link = proxy.proxy(broker.port).await;
    let mut sent = send(&publisher, name, &["a"]).await;
    let ack = link.take().await;
    link.pass(&ack).await;
    sent.extend(send(&publisher, name, &["b"]).await);
    link.take().await;
    drop(link);
    expect_events(&mut events, &["connected", "lost Network None, 1 unknown"]).await;
    sent.extend(send(&publisher, name, &["c"]).await);
    assert_eq!(open(&publisher), ["b Unknown 2", "c Waiting 0"]);

    proxy.proxy(broker.port).await.withhold_acks(2).await;
    expect_events(
        &mut events,
        &["connected", "b 2->1", "lost Network None, 2 unknown"],
    )
    .await;
    sent.extend(send(&publisher, name, &["d"]).await);
    assert_eq!(
        open(&publisher),
        ["b Unknown 1", "c Unknown 2", "d Waiting 0"]
    );

    proxy.proxy(broker.port).await.relay();
    assert_eq!(attempts(sent).await, [1, 3, 2, 1]);
    finish(&publisher, events, &["connected", "b 1->1", "c 2->2"]).await;
    assert_eq!(publisher.counts().republished, 3);
    let copies = assert_stored(&broker, name, &["a", "b", "c", "d"]);
    assert_eq!(copies, ["a", "b", "b", "c", "b", "c", "d"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_close_by_the_operator_is_reported_with_its_code_and_cause() {
    let broker = Broker::shared();
    broker.api("PUT", "vhosts/closing", &json!({}));
    let all = json!({"configure": ".*", "write": ".*", "read": ".*"});
    broker.api("PUT", "permissions/closing/guest", &all);
    let options = options_for(&format!("{}/closing", broker.url));
    let publisher = connect(with_topology(options, "x"), patient()).await;
    let mut events = publisher.events();
    broker.api("DELETE", "vhosts/closing", &json!(null));
    let event = soon(events.recv()).await;
    let Some(Event::ConnectionLost { error, .. }) = event else {
        panic!("{event:?}");
    };
    assert_eq!(error.reply_code, Some(320));
    assert!(error.text.contains("CONNECTION_FORCED"), "{error}");

    // A refusal after the first connection is retried.
    let sent = send_all(&publisher, [message("x", "a")]).await;
    until(|| {
        publisher
            .snapshot()
            .error
            .is_some_and(|error| error.reply_code == Some(530))
    })
    .await;
    broker.api("PUT", "vhosts/closing", &json!({}));
    broker.api("PUT", "permissions/closing/guest", &all);
    assert_eq!(attempts(sent).await, [1]);
}
