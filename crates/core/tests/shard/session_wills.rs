//! A will is published once, wherever a crash cuts the log.

use crate::sessions::{Clients, Connect, clean, lasting};
use crate::support::Crash;

/// Crashes after each record that `ends` writes for client 2, and checks that the will arrives
/// once.
fn comes_once(connect: &Connect, ends: fn(&mut Clients)) {
    for more in 0.. {
        let mut clients = Clients::new();
        clients.world.declare("q");
        clients.world.bind("q", "amq.topic", "gone");
        clients.connect(3, lasting());
        clients.subscribe(3, "gone", 1);
        clients.leave(3, false);
        clients.connect(2, connect.clone());
        let kept = clients.world.log.records.len() + more;
        ends(&mut clients);
        clients.connect(202, lasting());
        if kept > clients.world.log.records.len() {
            return;
        }
        let checkpoint = None;
        clients.world.crash(Crash { kept, checkpoint });
        clients.world.pass_time(10_000);
        let seen = clients.connect(3, lasting());
        assert_eq!(seen[1..], ["3: copy q1 #1 gone will"], "{more}");
        assert_eq!(clients.world.drain("q"), ["will"], "{more}");
    }
}

#[test]
fn a_will_is_published_once_when_the_connection_is_lost() {
    for (connect, delay) in [(clean(), 0), (lasting(), 0), (lasting(), 5)] {
        comes_once(&connect.will("gone", delay), |clients| {
            clients.leave(2, true);
            clients.world.pass_time(5000);
        });
    }
}

#[test]
fn a_will_is_published_once_when_a_clean_start_ends_the_session() {
    comes_once(&lasting().will("gone", 5), |clients| {
        clients.connect(102, clean());
    });
}
