//! Exports the readable messages of a virtual host whose state `menzil journal repair` cannot
//! recover, and builds the empty state that replaces it.
//!
//! A *shard* is the state of a virtual host, or the *catalog* of users and permissions. A *fact* is
//! the content of a journal record. An *entry* is a message's place in a queue, and is *settled*
//! once the message has left that queue.
//!
//! Invariant: a lost catalog never grants access. It is replaced by one without users, in which
//! `guest` is deleted.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::ops::RangeInclusive;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use base64ct::{Base64, Encoding as _};
use bytes::Bytes;
use menzil_base::config::ANONYMOUS;
use menzil_cluster::write_checkpoint_fact;
use menzil_core::TopicNotes;
use menzil_journal::LostShard;
use menzil_model::fact::{Content, Origin, Published, read_chunk};
use menzil_model::wire::Reader;
use menzil_model::{Fact, Name, QueueId, Sequence, ShardId, text_of};
use menzil_node::auth::users::GUEST;
use serde_json::{Value, json};

use crate::http::messaging::properties;

/// The outcome for one shard.
#[derive(Debug)]
#[non_exhaustive]
pub struct Salvaged {
    /// The content of the new checkpoint, which is the saved state from which the shard restarts.
    pub checkpoint: Vec<u8>,
    /// What is lost, what was saved, and what the operator does next.
    pub summary: String,
}

/// Exports the readable messages of a lost shard to a new file in `data_dir`.
pub fn salvage(data_dir: &Path, lost: &LostShard<'_>) -> io::Result<Salvaged> {
    if lost.shard == ShardId::CATALOG {
        return Ok(empty_catalog());
    }
    // The first pass finds the queues' names and the settled entries. The second exports messages.
    let recovered = RecoveredState::read(lost)?;
    let (path, file) = create_export_file(data_dir, lost.shard)?;
    let ExportCounts {
        exported,
        settled,
        incomplete,
    } = export_messages(lost, &recovered, &file)?;

    let vhost = recovered.name.map_or_else(
        || format!("the virtual host in shard {} (name unknown)", lost.shard),
        |name| format!("virtual host {:?}", text_of(name.as_bytes())),
    );
    // The replacement state says only that the virtual host was deleted.
    let mut checkpoint = Vec::new();
    write_checkpoint_fact(&Fact::VirtualHostDeleted, &mut checkpoint);
    let summary = format!(
        "{vhost} has lost its exchanges, queues, bindings, policies and sessions, and starts \
         empty; if `menzil ctl list_vhosts` does not show it, create it again. \
         {exported} messages were exported to {} ({settled} of them are known to be \
         settled); {incomplete} could not be exported because part of the body is missing",
        path.display()
    );
    Ok(Salvaged {
        checkpoint,
        summary,
    })
}

#[derive(Default)]
struct ExportCounts {
    exported: u64,
    /// The exported messages that had already left all of their queues.
    settled: u64,
    /// The messages that were not exported because part of the body is missing.
    incomplete: u64,
}

/// Writes a JSON line for each readable message, and syncs the file.
fn export_messages(
    lost: &LostShard<'_>,
    recovered: &RecoveredState,
    file: &File,
) -> io::Result<ExportCounts> {
    let mut out = BufWriter::new(file);
    let mut counts = ExportCounts::default();
    for index in lost.records {
        let Ok(fact) = Fact::decode(&(lost.read)(*index)?, Content::Keep) else {
            continue;
        };
        // One record can hold several facts, so a message is identified by record and part.
        for (part, fact) in (0..).zip(fact.parts()) {
            let Fact::Published(published) = fact else {
                continue;
            };
            let origin = Origin {
                index: *index,
                part,
            };
            match recovered.message_line(lost, origin, published)? {
                Some(line) => {
                    counts.exported += 1;
                    if recovered.is_settled(origin, published) {
                        counts.settled += 1;
                    }
                    writeln!(out, "{line}")?;
                }
                None => counts.incomplete += 1,
            }
        }
    }
    out.flush()?;
    file.sync_all()?;
    Ok(counts)
}

fn empty_catalog() -> Salvaged {
    let mut checkpoint = Vec::new();
    for user in [GUEST, ANONYMOUS] {
        // The section `retired` lists the built-in users that have been deleted.
        let retired = Fact::Catalogued {
            section: Name::from("retired"),
            key: vec![Name::truncated_from(user.as_bytes())],
            value: Some(Bytes::from_static(b"null")),
        };
        write_checkpoint_fact(&retired, &mut checkpoint);
    }
    let summary = format!(
        "users, permissions, limits and parameters are lost. The users {GUEST} and {ANONYMOUS} \
         are disabled; users in the configuration file can access every virtual host. Start the \
         server, then run `menzil ctl import_definitions FILE` or `menzil ctl add_user`"
    );
    Salvaged {
        checkpoint,
        summary,
    }
}

/// Creates the export file under an unused name.
fn create_export_file(data_dir: &Path, shard: ShardId) -> io::Result<(PathBuf, File)> {
    let mut number = 1_u64;
    loop {
        let path = data_dir.join(format!("quarantine-messages-{shard}-{number}.jsonl"));
        let mut options = File::options();
        match options.write(true).create_new(true).mode(0o600).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            file => return Ok((path, file?)),
        }
    }
}

/// What the readable facts say about the messages.
#[derive(Default)]
struct RecoveredState {
    name: Option<Name>,
    queues: BTreeMap<QueueId, Name>,
    /// The entries that no readable fact settles, each with the journal position of its message.
    unsettled: BTreeMap<(QueueId, Sequence), Origin>,
}

impl RecoveredState {
    fn read(lost: &LostShard<'_>) -> io::Result<Self> {
        let mut recovered = Self::default();
        // Only names are taken from the damaged checkpoint, and one of them may be wrong.
        let mut reader = Reader::new(lost.damaged_checkpoint);
        while let Ok(bytes) = reader.long_string() {
            if let Ok(fact) = Fact::decode(bytes, Content::Skip) {
                recovered.recover_name(&fact);
            }
        }
        for index in lost.records {
            let Ok(fact) = Fact::decode(&(lost.read)(*index)?, Content::Skip) else {
                continue;
            };
            for (part, fact) in (0..).zip(fact.parts()) {
                let index = *index;
                recovered.recover_name(fact);
                recovered.recover_entries(Origin { index, part }, fact);
            }
        }
        Ok(recovered)
    }

    fn recover_name(&mut self, fact: &Fact) {
        if let Fact::VirtualHostCreated { name } = fact {
            self.name = Some(name.clone());
        } else if let Fact::QueueDeclared(queue) = fact {
            self.queues.insert(queue.id, queue.name.clone());
        }
    }

    fn recover_entries(&mut self, origin: Origin, fact: &Fact) {
        if let Fact::Published(published) = fact {
            let entries = published.entries.iter();
            self.unsettled
                .extend(entries.map(|entry| ((entry.queue, entry.sequence), origin)));
        } else if let Fact::Settled { queue, ranges, .. } = fact {
            for range in ranges.iter().filter(|range| range.first <= range.last) {
                self.settle(*queue, range.first..=range.last);
            }
        } else if let Fact::QueueDeleted { id } = fact {
            self.settle(*id, Sequence(0)..=Sequence(u64::MAX));
        } else if matches!(fact, Fact::VirtualHostDeleted) {
            *self = Self::default();
        }
    }

    fn settle(&mut self, queue: QueueId, sequences: RangeInclusive<Sequence>) {
        let (first, last) = sequences.into_inner();
        let removed = self
            .unsettled
            .extract_if((queue, first)..=(queue, last), |_, _| true);
        removed.for_each(drop);
    }

    /// Returns the queues that may still have had the message.
    fn unsettled_queues(&self, origin: Origin, published: &Published) -> Vec<QueueId> {
        published
            .entries
            .iter()
            .filter(|entry| self.unsettled.get(&(entry.queue, entry.sequence)) == Some(&origin))
            .map(|entry| entry.queue)
            .collect()
    }

    /// Whether every entry of the message is settled. False for a retained message, which has none.
    fn is_settled(&self, origin: Origin, published: &Published) -> bool {
        !published.entries.is_empty() && self.unsettled_queues(origin, published).is_empty()
    }

    /// Builds the JSON line of a message. Returns `None` if a part of its body is lost.
    fn message_line(
        &self,
        lost: &LostShard<'_>,
        origin: Origin,
        published: &Published,
    ) -> io::Result<Option<Value>> {
        let Some(message) = &published.message else {
            return Ok(None);
        };
        let mut body: Vec<Bytes> = message.body_parts().collect();
        // A large body is stored in separate records, of which some may be unreadable.
        for index in published.extent.chunks.indexes() {
            if lost.records.binary_search(&index).is_ok() {
                body.extend(read_chunk(&(lost.read)(index)?));
            }
        }
        let body = body.concat();
        if body.len() as u64 != published.extent.body_bytes {
            return Ok(None);
        }
        let name = |id: QueueId| {
            let name = self.queues.get(&id);
            name.map_or_else(|| json!(id.0), |name| json!(text_of(name.as_bytes())))
        };
        let queues = self
            .unsettled_queues(origin, published)
            .into_iter()
            .map(name);
        Ok(Some(json!({
            "record": format!("{}:{}", lost.shard, origin.index),
            "settled": self.is_settled(origin, published),
            "queues": queues.collect::<Vec<_>>(),
            "exchange": text_of(message.exchange()),
            "mqtt_topic": TopicNotes::read(message.notes()).map(|notes| text_of(notes.topic)),
            "message": {
                "routing_key": text_of(message.routing_key()),
                "properties": properties::json(message.properties()),
                "payload": Base64::encode_string(&body),
                "payload_encoding": "base64",
            },
        })))
    }
}
