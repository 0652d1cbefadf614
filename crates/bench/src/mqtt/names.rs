//! Topic names, filters and client identifiers of a run.
//!
//! A topic name ends with its number in three levels of three digits, as in
//! `bench/1a2b3c4d/000/000/007`. All messages therefore have the same length, and a publisher
//! changes the topic by overwriting nine digits.

use std::hash::{BuildHasher, RandomState};

/// The number of topics that nine digits can distinguish.
pub(crate) const TOPICS_MAX: u64 = 1_000_000_000;
/// The length of a topic's number, with its slashes.
pub(crate) const NUMBER_BYTES: usize = 11;

/// The purpose of a client. Each kind has its own series of client identifiers.
#[derive(Clone, Copy)]
pub(crate) enum ClientKind {
    Publisher,
    Subscriber,
    /// A client with a persistent session.
    Persistent,
    Idle,
    /// A client that only checks that the broker accepts the login.
    Probe,
}

/// The name of a run, from which all its other names are built.
#[derive(Debug, Clone)]
pub(crate) struct Names(String);

impl Names {
    /// Uses `name`, or else a random one.
    pub(crate) fn new(name: Option<&str>) -> Self {
        let random = RandomState::new().hash_one(std::process::id()) & 0xFFFF_FFFF;
        Self(name.map_or_else(|| format!("{random:08x}"), str::to_owned))
    }

    pub(crate) fn topic(&self, number: u64) -> String {
        let mut text = format!("bench/{}/", self.0);
        text.extend(format_topic_number(number).map(char::from));
        text
    }

    /// Returns the topic filter that matches all topics of the run.
    pub(crate) fn all_topics_filter(&self) -> String {
        format!("bench/{}/#", self.0)
    }

    /// A filter that matches none of the topics.
    pub(crate) fn non_matching_filter(&self, number: u64) -> String {
        match number % 3 {
            0 => format!("bench/{}/+/other/{number}", self.0),
            1 => format!("bench/{}/other/{number}/#", self.0),
            _ => format!("bench/{}/000/000/000/{number}", self.0),
        }
    }

    /// Returns the filter of a shared subscription of `group`.
    pub(crate) fn shared_filter(&self, group: u64, filter: &str) -> String {
        format!("$share/{}{group}/{filter}", self.0)
    }

    /// Returns a client identifier. With a randomly chosen run name, the identifier has at most 23
    /// letters and digits (MQTT-3.1.3-5).
    pub(crate) fn client_id(&self, kind: ClientKind, number: u64) -> String {
        let letter = match kind {
            ClientKind::Publisher => 'p',
            ClientKind::Subscriber => 's',
            ClientKind::Persistent => 'd',
            ClientKind::Idle => 'i',
            ClientKind::Probe => 'c',
        };
        format!("b{}{letter}{number}", self.0)
    }
}

/// Formats a topic's number as in `012/345/678`.
#[inline]
pub(crate) fn format_topic_number(number: u64) -> [u8; NUMBER_BYTES] {
    let mut text = *b"000/000/000";
    let mut remaining = number;
    for byte in text.iter_mut().rev() {
        if *byte != b'/' {
            *byte += u8::try_from(remaining % 10).unwrap_or(0);
            remaining /= 10;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_one_length_and_a_run_its_own() {
        let names = Names::new(Some("mine"));
        assert_eq!(names.topic(0), "bench/mine/000/000/000");
        assert_eq!(names.topic(12_345_678), "bench/mine/012/345/678");
        assert_eq!(
            names.shared_filter(1, &names.all_topics_filter()),
            "$share/mine1/bench/mine/#"
        );
        assert_eq!(&format_topic_number(TOPICS_MAX - 1), b"999/999/999");
        let client = Names::new(None).client_id(ClientKind::Subscriber, 1_000_000);
        assert!(client.len() <= 23 && client.bytes().all(|b| b.is_ascii_alphanumeric()));
    }
}
