//! Random revocations, reconnections and restarts, with the invariants checked after each step.

use std::collections::{BTreeSet, VecDeque};

use menzil_core::{Command, ShardSettings};
use menzil_model::ConnectionId;
use proptest::prelude::*;

use crate::sessions::{Clients, clean, lasting, lines};

const PUBLISHER: u64 = 9;

#[derive(Default)]
struct Member {
    is_connected: bool,
    is_revoked: bool,
    unacknowledged: VecDeque<(u16, String)>,
}

/// Clients 2 and 3 share `jobs`, and each subscribes to `own` and, with QoS 0, to `noise`.
struct Scene {
    clients: Clients,
    members: [Member; 2],
    /// Jobs that were accepted and that no member has acknowledged.
    jobs: BTreeSet<String>,
}

impl Scene {
    fn new() -> Self {
        let mut clients = Clients::with(ShardSettings {
            credit_bytes: 1000,
            index_page_entries: 4,
            ..ShardSettings::default()
        });
        for client in [2, 3] {
            clients.connect(client, lasting());
            for (filter, qos) in [("$share/g/jobs", 1), ("own", 1), ("noise", 0)] {
                clients.subscribe(client, filter, qos);
            }
            clients.leave(client, false);
        }
        clients.connect(PUBLISHER, clean());
        let (members, jobs) = Default::default();
        Self {
            clients,
            members,
            jobs,
        }
    }

    fn observe(&mut self, seen: Vec<String>) {
        for line in seen {
            let words: Vec<&str> = line.split(' ').collect();
            if let [client, "copy", qos, packet_id, _, body, ..] = words[..] {
                let member = &mut self.members[usize::from(client == "3:")];
                assert!(!member.is_revoked, "{line}");
                if qos == "q1" {
                    let packet_id = packet_id[1..].parse().unwrap();
                    member
                        .unacknowledged
                        .push_back((packet_id, body.to_owned()));
                }
            }
        }
    }

    fn set_connected(&mut self, who: usize, is_connected: bool) {
        let member = &mut self.members[who];
        let client = who as u64 + 2;
        let seen = match (member.is_connected, is_connected) {
            (false, true) => self.clients.connect(client, lasting().receives(2)),
            (true, false) => {
                member.unacknowledged.clear();
                self.clients.leave(client, false)
            }
            _ => Vec::new(),
        };
        member.is_connected = is_connected;
        self.observe(seen);
    }

    fn set_revoked(&mut self, who: usize, is_revoked: bool) {
        self.members[who].is_revoked = is_revoked;
        let world = &mut self.clients.world;
        let mut effects = Vec::new();
        let id = world.shard.session_id(format!("c{}", who + 2).as_bytes());
        let mut may = |_, _: &[u8]| Some(!is_revoked);
        let shard = &mut world.shard;
        shard.review_permissions(
            world.now,
            (id.unwrap(), &mut may),
            &mut world.log,
            &mut effects,
        );
        shard.finish(&mut world.log);
        shard.check_invariants();
        let seen = lines(&world.answered(effects));
        self.observe(seen);
    }

    /// The client reads its socket and acknowledges one message. False if it had none.
    fn read(&mut self, who: usize) -> bool {
        let client = who as u64 + 2;
        let connection = ConnectionId(client);
        let bytes = 1 << 20;
        let effects = self
            .clients
            .world
            .execute(Command::Drained { connection, bytes });
        let mut seen = lines(&effects);
        let next = self.members[who].unacknowledged.pop_front();
        if let Some((packet_id, body)) = &next {
            self.jobs.remove(body);
            seen.extend(self.clients.puback(client, *packet_id));
        }
        let has_any = next.is_some() || !seen.is_empty();
        self.observe(seen);
        has_any
    }

    fn publish(&mut self, qos: u8, topic: &str, body: String) {
        self.clients.world.shard.set_qos0_bytes_max(1500);
        let mut seen = self.clients.publish(PUBLISHER, qos, topic, &body);
        // New backlogs are spared: two messages of at most 365 bytes in each session.
        assert!(self.clients.world.shard.qos0_bytes() <= 1500 + 4 * 365);
        seen.extend(self.clients.pass(0));
        let is_permitted = self.members.iter().any(|member| !member.is_revoked);
        if qos > 0 {
            let is_accepted = seen.iter().any(|line| line == "9: puback 7");
            assert_eq!(is_accepted, is_permitted, "{seen:?}");
        }
        if topic == "jobs" && is_permitted {
            self.jobs.insert(body);
        }
        self.observe(seen);
    }

    fn restart(&mut self, round: usize) {
        self.clients.each_restart(round);
        self.clients.connect(PUBLISHER, clean());
        for member in &mut self.members {
            member.is_connected = false;
            member.unacknowledged.clear();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_revoked_client_gets_nothing_and_its_group_loses_nothing(
        steps in prop::collection::vec((0..16_u8, 0..2_usize), 0..120),
    ) {
        let mut scene = Scene::new();
        for (number, (step, who)) in steps.into_iter().enumerate() {
            match step {
                0..=2 => scene.set_connected(who, step > 0),
                3..=4 => scene.set_revoked(who, step == 3),
                5 => scene.restart(who),
                6..=7 => _ = scene.read(who),
                8..=10 => scene.publish(1, "jobs", format!("job{number}")),
                11 => scene.publish(1, "own", String::from("own")),
                _ => (0..4).for_each(|_| scene.publish(0, "noise", "n".repeat(100))),
            }
        }
        scene.set_connected(0, false);
        scene.set_revoked(0, true);
        scene.set_revoked(1, false);
        scene.set_connected(1, true);
        while scene.read(1) {}
        prop_assert_eq!(scene.jobs, BTreeSet::new());
    }
}
