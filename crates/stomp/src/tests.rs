//! Tests of a session together with a shard.

mod rig;

use proptest::prelude::*;

use self::rig::Rig;
use crate::queue::durable_queue_name;

/// A frame from its lines, which are separated by spaces. `#` stands for the session in an id.
fn frame(head: &str, body: &str) -> Vec<u8> {
    let head = head.replace('#', "@@session-AAAAAAAAAAAAAAAAAAAAAA@@");
    format!("{}\n\n{body}\0", head.replace(' ', "\n")).into_bytes()
}

fn run(rig: &mut Rig, frames: &[(&str, &str)]) -> Vec<String> {
    for (head, body) in frames {
        rig.receive(&frame(head, body));
    }
    rig.output(rig.records())
}

#[test]
fn a_durable_subscription_has_the_queue_name_of_rabbitmq() {
    // These are the names of queues that RabbitMQ 4.2.5 declared.
    for (key, id, suffix) in [
        ("news.eu", "sub-1", "GRDeLs0KH32ugUep1D_0NA"),
        ("", "7", "1zVT0ROg_e1G45s1tF3Fpg"),
        ("ça/va", "é", "CBCDIW_xz4JKf8rOFeFWcQ"),
    ] {
        let name = durable_queue_name(key.as_bytes(), id.as_bytes());
        assert_eq!(name.to_string(), format!("stomp-subscription-{suffix}"));
    }
}

#[test]
fn a_receipt_waits_for_the_commit_of_its_frame() {
    let mut rig = Rig::new(false);
    let send = "SEND destination:q persistent:true";
    let subscribe = "SUBSCRIBE destination:q id:s ack:client";
    assert_eq!(run(&mut rig, &[(subscribe, ""), (send, "m")]).len(), 1);
    for head in [send, "ACK id:T_s#1", "SUBSCRIBE destination:other"] {
        let before = rig.records();
        rig.receive(&frame(&format!("{head} receipt:r"), ""));
        let receipt = "RECEIPT|r|".to_owned();
        assert!(!rig.output(before).contains(&receipt), "{head}");
        assert!(rig.output(rig.records()).contains(&receipt), "{head}");
    }
}

#[test]
fn a_transaction_is_one_record() {
    let mut rig = Rig::new(false);
    let frames = [
        ("SEND destination:a persistent:true", "in"),
        ("SUBSCRIBE destination:a id:s ack:client", ""),
        ("BEGIN transaction:t", ""),
        ("ACK id:T_s#1 transaction:t", ""),
        (
            "SEND destination:b persistent:true transaction:t receipt:1",
            "",
        ),
        ("SEND destination:c persistent:true transaction:t", ""),
    ];
    assert_eq!(run(&mut rig, &frames), ["MESSAGE||in"]);
    let before = rig.records();
    rig.receive(&frame("COMMIT transaction:t receipt:2", ""));
    assert_eq!((rig.records(), rig.output(before)), (before + 1, vec![]));
    assert_eq!(rig.output(before + 1), ["RECEIPT|1|", "RECEIPT|2|"]);
}

fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let destination = "destination:(a|/queue/b|/topic/k|/exchange/amq\\.fanout|/x/y)";
    let head = format!(
        "(SEND {destination}( reply-to:/temp-queue/[rs])?( persistent:true)?( transaction:t)?\
         |SUBSCRIBE {destination} id:[1-9]( ack:client(-individual)?)?( prefetch-count:1)?\
         ( durable:true)?|UNSUBSCRIBE id:[1-9]( durable:true)?\
         |N?ACK id:T_[1-9]#[1-4]( transaction:t)?|(BEGIN|COMMIT|ABORT) transaction:t)( receipt:[a-z])?"
    );
    let head = prop::string::string_regex(&head).unwrap();
    let size = prop_oneof![9 => 0_usize..4, 1 => Just(5000)];
    (head, size).prop_map(|(head, size)| frame(&head, &"x".repeat(size)))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn waits_and_split_input_do_not_change_the_output(
        frames in prop::collection::vec(any_frame(), 1..30),
        piece in 1_usize..300,
    ) {
        let input = frames.concat();
        let mut plain = Rig::new(false);
        let mut slow = Rig::new(true);
        plain.receive(&input);
        input.chunks(piece).for_each(|piece| slow.receive(piece));
        prop_assert_eq!(plain.output(plain.records()), slow.output(slow.records()));
    }
}
