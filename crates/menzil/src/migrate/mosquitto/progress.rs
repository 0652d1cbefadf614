//! Records which items of a mosquitto persistence file have not been imported yet. The record is a
//! global parameter on the server, so that it outlasts one invocation of the command (a *run*).
//!
//! Without the record, a later run would restore items that clients have since removed. A later run
//! also could not tell whether a session on the server was imported from the file, or was created
//! by its client and has prevented the import.
//!
//! Items are identified by their position in the file: first the sessions, then the retained
//! messages.
//!
//! The reasons for leaving an item out, such as `exists` and `occupied`, are the IDs of the entries
//! in `findings::REASONS`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use base64ct::{Base64, Encoding as _};
use menzil_ctl::{Client as Api, Error};
use menzil_mqtt::mosquitto_db::Database;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::super::source::{number_field, text_field};
use super::findings::{SkippedItem, SkippedItems, is_blocker};

/// The maximum size of `Record::partial`, which keeps the record within the size limit of a
/// request. Further sessions count as wholly missing.
const PARTIAL_MAX: usize = 20_000;

pub(super) struct Progress<'a> {
    target: &'a Api,
    vhost: &'a str,
    database: &'a Database<'a>,
    /// The name of the global parameter, which includes the file's digest.
    parameter: String,
    /// The records of the other virtual hosts.
    other_vhost_records: BTreeMap<String, Record>,
    record: Record,
    /// Whether the previous run began but did not finish.
    was_interrupted: bool,
    /// The number of messages in each session that Menzil had before this run.
    server_message_counts: BTreeMap<String, u64>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Record {
    /// The items that the last finished run left out for a reason that the user can fix. It is
    /// `None` if no run has finished.
    missing: Option<Positions>,
    /// The number of missing messages of each session that was imported in part.
    partial: BTreeMap<usize, u64>,
    /// The sessions that Menzil already had when the run began. It is `None` once the run finishes.
    existing: Option<Positions>,
}

/// A set with one bit for each position.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
struct Positions(Vec<u8>);

impl<'a> Progress<'a> {
    pub(super) fn load(
        target: &'a Api,
        vhost: &'a str,
        database: &'a Database<'a>,
        digest: u128,
    ) -> Result<Self, Error> {
        let parameter = format!("mosquitto-db-{digest:032x}");
        let stored = match target.get(&["global-parameters", &parameter]) {
            Ok(known) => known.get("value").cloned(),
            Err(error) if error.status == Some(404) => None,
            Err(error) => return Err(error),
        };
        let mut other_vhost_records: BTreeMap<String, Record> = stored
            .and_then(|value| serde_json::from_value(value).ok())
            .unwrap_or_default();
        let record = other_vhost_records.remove(vhost).unwrap_or_default();
        Ok(Self {
            target,
            vhost,
            database,
            parameter,
            other_vhost_records,
            was_interrupted: record.existing.is_some(),
            record,
            server_message_counts: BTreeMap::new(),
        })
    }

    pub(super) fn has_finished_a_run(&self) -> bool {
        self.record.missing.is_some()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.record
            .missing
            .as_ref()
            .is_some_and(|missing| missing.0.is_empty())
    }

    pub(super) fn is_missing(&self, position: usize) -> bool {
        self.record
            .missing
            .as_ref()
            .is_none_or(|missing| missing.contains(position))
    }

    /// Records which sessions exist, before anything is sent.
    pub(super) fn begin(&mut self) -> Result<(), Error> {
        let listed = self.target.get(&["mqtt", "sessions", self.vhost])?;
        for session in listed.as_array().into_iter().flatten() {
            let counts =
                ["queued", "in_flight"].map(|field| number_field(session, field).unwrap_or(0));
            let client_id = text_field(session, "client_id").to_owned();
            self.server_message_counts
                .insert(client_id, counts.iter().sum());
        }
        if self.was_interrupted {
            // Keep the interrupted run's list, which excludes the sessions that it imported.
            return Ok(());
        }
        let mut existing = Positions::default();
        for (position, id) in self.database.sessions.keys().enumerate() {
            if self
                .server_message_counts
                .contains_key(&*String::from_utf8_lossy(id))
            {
                existing.insert(position);
            }
        }
        self.record.existing = Some(existing);
        self.save()
    }

    /// Saves which items are still missing, given the items that the upload `reported` as left out.
    /// Returns those items with the number of messages that each lacks. Messages that an earlier
    /// run imported are not counted.
    pub(super) fn finish(&mut self, reported: &SkippedItems) -> Result<SkippedItems, Error> {
        let sessions = self.index_sessions();
        let topics = self.index_retained_topics();
        let omitted_sessions: BTreeSet<_> = reported
            .keys()
            .filter(|item| item.kind == "session")
            .map(|item| &item.name)
            .collect();

        let mut left_out = SkippedItems::new();
        let mut missing = Positions::default();
        let mut partial = BTreeMap::new();
        for (item, count) in reported {
            let SkippedItem {
                reason,
                kind,
                name,
                filter,
            } = item;
            let session = sessions.get(name.as_str());
            let topic = topics.get(name.as_str());
            let (position, (reason, messages)) = match (kind.as_str(), session, topic) {
                ("retained", _, Some(position)) => {
                    (*position, self.explain_retained(reason, *position))
                }
                ("session", Some(&(position, queued)), _) => (
                    position,
                    self.explain_session(reason, name, position, queued),
                ),
                // The content of an omitted session is already counted with that session.
                _ if omitted_sessions.contains(name) => continue,
                ("message", Some((position, _)), _) => (*position, (reason.as_str(), *count)),
                ("subscription", Some((position, _)), _) => (*position, (reason.as_str(), 0)),
                _ => continue,
            };
            if is_blocker(reason) {
                missing.insert(position);
                let is_partial =
                    reason == "partial" || matches!(kind.as_str(), "message" | "subscription");
                if is_partial && partial.len() < PARTIAL_MAX {
                    *partial.entry(position).or_default() += messages;
                }
            }
            let key = SkippedItem {
                reason: reason.to_owned(),
                kind: kind.clone(),
                name: name.clone(),
                filter: filter.clone(),
            };
            left_out.insert(key, messages);
        }
        self.record = Record {
            missing: Some(missing),
            partial,
            existing: None,
        };
        self.save().map(|()| left_out)
    }

    /// Maps the client ID of each session to its position and its number of queued messages.
    fn index_sessions(&self) -> BTreeMap<Cow<'a, str>, (usize, u64)> {
        let mut sessions = BTreeMap::new();
        for (position, (id, session)) in self.database.sessions.iter().enumerate() {
            let queued = session.queue.len() as u64;
            sessions.insert(String::from_utf8_lossy(id), (position, queued));
        }
        sessions
    }

    /// Maps the topic of each retained message to its position.
    fn index_retained_topics(&self) -> BTreeMap<Cow<'a, str>, usize> {
        let first_position = self.database.sessions.len();
        self.database
            .retained
            .keys()
            .map(|topic| String::from_utf8_lossy(topic))
            .zip(first_position..)
            .collect()
    }

    /// Returns the reason to report for a retained message, and the number of messages left out.
    /// That number is 0 if the server already has a message on the topic, and an earlier run has
    /// probably imported it.
    fn explain_retained<'r>(&self, reason: &'r str, position: usize) -> (&'r str, u64) {
        let is_imported = self.was_interrupted || !self.is_missing(position);
        if reason == "exists" && is_imported {
            (reason, 0)
        } else {
            (reason, 1)
        }
    }

    /// Returns the reason to report for a session, and the number of its messages that were left
    /// out. A session that appeared during an interrupted run counts as imported, unless it has
    /// fewer than the `queued` messages of the file.
    fn explain_session<'r>(
        &self,
        reason: &'r str,
        name: &str,
        position: usize,
        queued: u64,
    ) -> (&'r str, u64) {
        let appeared_during_run = self
            .record
            .existing
            .as_ref()
            .is_some_and(|existing| !existing.contains(position));
        let is_imported = match self.server_message_counts.get(name) {
            Some(&on_server) => {
                !self.is_missing(position) || (appeared_during_run && on_server >= queued)
            }
            None => false,
        };
        match (reason, self.record.partial.get(&position)) {
            _ if is_imported => ("exists", 0),
            ("exists", Some(messages)) => ("partial", *messages),
            ("exists", None) if queued > 0 => ("occupied", queued),
            _ => (reason, queued),
        }
    }

    fn save(&self) -> Result<(), Error> {
        let mut records = self.other_vhost_records.clone();
        records.insert(self.vhost.to_owned(), self.record.clone());
        let path = ["global-parameters", self.parameter.as_str()];
        self.target.put(&path, &json!({ "value": records }))
    }
}

impl Positions {
    fn contains(&self, position: usize) -> bool {
        self.0
            .get(position / 8)
            .is_some_and(|byte| byte & (1 << (position % 8)) != 0)
    }

    fn insert(&mut self, position: usize) {
        self.0.resize(self.0.len().max(position / 8 + 1), 0);
        if let Some(byte) = self.0.get_mut(position / 8) {
            *byte |= 1 << (position % 8);
        }
    }
}

impl From<Positions> for String {
    fn from(positions: Positions) -> Self {
        Base64::encode_string(&positions.0)
    }
}

impl TryFrom<String> for Positions {
    type Error = base64ct::Error;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Base64::decode_vec(&text).map(Self)
    }
}
