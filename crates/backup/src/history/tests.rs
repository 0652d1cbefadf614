//! Compares the choice of a history with a model in which each server is a set of writes.

use std::collections::BTreeSet;
use std::fmt::Display;

use super::descent::OTHERS_MAX;
use super::*;
use crate::error::Error;

#[derive(Clone, Default)]
struct Server {
    id: String,
    state: State,
    writes: BTreeSet<u64>,
    given_up: BTreeSet<u64>,
}

impl Server {
    fn empty(id: impl Display) -> Self {
        let mut server = Self::unrecorded(id, 1);
        server.state.history = Some(History::default());
        server.boot();
        server
    }

    fn unrecorded(id: impl Display, time_ms: u64) -> Self {
        let state = State {
            time_ms,
            ..State::default()
        };
        Self {
            id: id.to_string(),
            state,
            ..Self::default()
        }
    }

    fn boot(&mut self) -> &mut History {
        let mut history = History::of(&self.state);
        self.state.mark.last_batch += 1;
        history.counted_batch += 1;
        self.state.history.insert(history)
    }

    fn write(&mut self, number: u64) {
        let history = self.boot();
        history.writes.add(1, history.counted_batch, 0);
        self.writes.insert(number);
    }

    fn summary(&self) -> Summary {
        Summary::of_states([(&*self.id, &self.state)])
    }

    fn restore(&self, id: impl Display, against: &[Self]) -> Self {
        let mut history = Descent::new(Origin::Restore, &self.summary())
            .give_up(&summaries(against))
            .finish();
        history.counted_batch = self.state.mark.last_batch;
        let mut server = Self {
            id: id.to_string(),
            ..self.clone()
        };
        server.state.history = Some(history);
        server.given_up.extend(
            against
                .iter()
                .flat_map(|other| other.writes.union(&other.given_up)),
        );
        server
    }

    fn accounts_for(&self, all: &[Self]) -> bool {
        all.iter()
            .flat_map(|other| &other.writes)
            .all(|write| self.writes.contains(write) || self.given_up.contains(write))
    }
}

fn summaries(servers: &[Server]) -> Vec<Summary> {
    servers.iter().map(Server::summary).collect()
}

fn default_of(all: &[Summary]) -> Option<String> {
    match choose(all) {
        Choice::One(history) => Some(history.id.clone()),
        Choice::Nothing | Choice::Conflict(_) => None,
    }
}

#[test]
fn there_is_a_default_exactly_if_one_history_accounts_for_every_write() {
    for seed in 0..1000_u64 {
        let mut random = seed;
        let mut below = |bound: usize| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            usize::try_from(random >> 33).unwrap() % bound
        };
        let mut servers = vec![Server::empty(0)];
        for step in 1..25 {
            let at = below(servers.len());
            servers[at].state.time_ms = below(1000) as u64;
            match below(8) {
                0 | 1 => servers[at].write(step),
                2 => _ = servers[at].boot(),
                3 => servers.push(Server::empty(step)),
                4 => servers.push(servers[at].restore(step, &servers)),
                5 if servers.len() > 1 => drop(servers.remove(at)),
                _ => servers.push(servers[at].restore(step, &[])),
            }
            let all = summaries(&servers);
            let right: Vec<_> = servers
                .iter()
                .filter(|one| one.accounts_for(&servers))
                .map(|one| &one.id)
                .collect();
            let is_right = default_of(&all).map_or(right.is_empty(), |id| right.contains(&&id));
            assert!(is_right, "seed {seed}, step {step}");
            let other = below(servers.len());
            for (server, summary) in servers.iter().zip(&all) {
                let has_all = server.writes.is_superset(&servers[other].writes);
                assert_eq!(
                    summary.contains(&all[other]),
                    has_all,
                    "seed {seed}, step {step}"
                );
            }
        }
    }
}

#[test]
fn a_chain_beyond_the_limit_has_a_default_until_its_oldest_server_writes() {
    let mut servers = vec![Server::empty(0)];
    for step in 0..2 * OTHERS_MAX + 10 {
        servers[step].write(step as u64);
        servers.push(servers[step].restore(step + 1, &[]));
    }
    let last = servers.last().unwrap().clone();
    assert_eq!(History::of(&last.state).others.len(), OTHERS_MAX);
    assert_eq!(default_of(&summaries(&servers)), Some(last.id.clone()));
    servers[0].write(9999);
    assert_eq!(default_of(&summaries(&servers)), None);
    servers.push(last.restore("chosen", &servers));
    assert_eq!(default_of(&summaries(&servers)).unwrap(), "chosen");
}

#[test]
fn without_descent_the_newest_wins_and_an_upgrade_does_not_make_a_backup_newer() {
    let mut servers = vec![
        Server::unrecorded("old", 10),
        Server::unrecorded("new", 20),
        Server::empty("empty"),
    ];
    for is_upgraded in [false, true] {
        if is_upgraded {
            servers[0].boot();
            servers[0].state.time_ms = 30;
        }
        let all = summaries(&servers);
        assert_eq!(default_of(&all).unwrap(), "new");
        assert!(all[1].warnings(&all)[0].contains("0.3.0") && !all[1].replaces(&all[0]));
    }
    servers.push(servers[1].restore("restored", &[]));
    assert_eq!(default_of(&summaries(&servers)).unwrap(), "restored");
    servers[0].write(1);
    assert_eq!(default_of(&summaries(&servers)), None);
}

#[test]
fn an_unreadable_history_needs_a_choice_again_if_it_continues() {
    let unreadable = |time_ms| Summary::unreadable("other", time_ms, &Error::PointNotCovered);
    let mut server = Server::empty("own");
    assert_eq!(default_of(&[server.summary(), unreadable(5)]), None);
    server.state.history = Some(
        Descent::amend(History::of(&server.state))
            .give_up(&[unreadable(5)])
            .finish(),
    );
    assert_eq!(
        default_of(&[server.summary(), unreadable(5)]).unwrap(),
        "own"
    );
    assert_eq!(default_of(&[server.summary(), unreadable(6)]), None);
}

#[test]
fn an_unused_copy_loses_to_a_server_whose_consumers_went_on() {
    let mut original = Server::empty("original");
    original.write(1);
    let copy = original.restore("copy", &[]).summary();
    assert_eq!(
        default_of(&[original.summary(), copy.clone()]).unwrap(),
        "copy"
    );
    let history = original.boot();
    history.writes.minor_batch = history.counted_batch;
    assert_eq!(default_of(&[original.summary(), copy]).unwrap(), "original");
}

#[test]
fn a_single_backup_matters_only_if_it_is_newer_than_every_continuous_one_with_data() {
    let mut single = Server::unrecorded("single", 20);
    single.state.is_single = true;
    let mut server = Server::empty("server");
    server.state.time_ms = 30;
    assert_eq!(
        default_of(&[single.summary(), server.summary()]).unwrap(),
        "single"
    );
    server.write(1);
    assert_eq!(
        default_of(&[single.summary(), server.summary()]).unwrap(),
        "server"
    );
    server.state.time_ms = 10;
    assert_eq!(default_of(&[single.summary(), server.summary()]), None);
}
