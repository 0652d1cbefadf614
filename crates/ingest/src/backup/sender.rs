//! Reads the collections of a running server for a backup. It takes no lock that ingestion needs.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use menzil_base::config::IngestRule;
use menzil_cluster::GroupId;
use menzil_core::Shard;
use menzil_documents::Error;
use menzil_documents::document::description::element;
use menzil_documents::series::{Position, Series};
use menzil_model::{CollectionName, Name, ShardId, text_of};
use menzil_node::metadata::ingest_rules;

use super::copies::{POLL_EVERY, TIMEOUT};
use super::frame::{Frame, Indexes, Key, RuleChange, Snapshot};
use crate::Ingest;
use crate::rules::Rules;

/// How long the list of indexes waits for a connection: at first, and when it delays a round.
const FIRST_LIST_TIMEOUT: Duration = Duration::from_secs(30);
const LIST_TIMEOUT: Duration = Duration::from_millis(100);

/// Sends one frame to the client.
type Post<'a> = dyn Fn(Vec<u8>) -> io::Result<()> + 'a;

/// The server's side of one backup.
pub struct Sender<'a> {
    ingest: &'a Ingest,
    changes: Vec<Indexes>,
    /// The paths of each collection's last change.
    paths: BTreeMap<Key, Vec<String>>,
    rules: Vec<RuleChange>,
    /// When the rules were last read.
    rules_read_ms: u64,
    /// Whether it continues a log, whose last indexes and rules are unknown.
    is_follower: bool,
}

/// A virtual host that this node leads or follows.
struct Source {
    id: ShardId,
    name: Name,
}

impl<'a> Sender<'a> {
    /// A sender of only the indexes and rules from now on, each change once.
    #[doc(hidden)]
    pub fn follow(ingest: &'a Ingest) -> Self {
        let clock = &ingest.node.clock;
        Self {
            ingest,
            changes: Vec::new(),
            paths: BTreeMap::new(),
            rules: Vec::new(),
            rules_read_ms: clock.by_calendar(clock.now_ms()),
            is_follower: true,
        }
    }

    /// False if a restore need not look for documents in the journal.
    #[doc(hidden)]
    pub fn has_collections(&self) -> bool {
        let Ingest { node, store, .. } = self.ingest;
        !store.is_sqlite()
            || store.has_listed_files()
            || !node.settings.ingest.is_empty()
            || !node.settings.ingest_rules.is_empty()
            || node.catalog.read().ingest_rules.iter().len() > 0
    }

    /// Sends all documents and indexes. Call it after `Journal::backup`, and before the first round.
    pub fn start(ingest: &'a Ingest, post: &Post<'_>) -> io::Result<Self> {
        let mut sender = Self {
            rules_read_ms: 0,
            is_follower: false,
            ..Self::follow(ingest)
        };
        sender.send_rules(post)?;
        let mut snapshots = 0;
        let mut damage = Vec::new();
        for shard in sender.shards() {
            let collections = sender.collections(&shard)?;
            let noted = sender.note_indexes(&shard, FIRST_LIST_TIMEOUT);
            sender.unless_damaged(&shard, noted)?;
            for collection in &collections {
                snapshots += usize::from(sender.snapshot(&shard, collection, post)?);
            }
            damage.extend(sender.damage(&shard));
        }
        post(Frame::Indexes(sender.changes.clone()).encode()?)?;
        let end = Frame::End {
            is_sqlite: ingest.store.is_sqlite(),
            snapshots,
            damage,
        };
        post(end.encode()?)?;
        Ok(sender)
    }

    /// Sends the indexes and rules if they have changed. Call it before each round.
    pub fn round(&mut self, post: &Post<'_>) -> io::Result<()> {
        self.send_rules(post)?;
        let before = self.changes.len();
        for shard in self.shards() {
            // A failing sink must not end the backup of the journal. The next round tries again.
            let _ = self.note_indexes(&shard, LIST_TIMEOUT);
        }
        if self.changes.len() == before {
            return Ok(());
        }
        post(Frame::Indexes(self.changes.clone()).encode()?)?;
        if self.is_follower {
            self.changes.clear();
        }
        Ok(())
    }

    /// A restore makes documents from the journal's messages, and needs the rules that shaped them.
    /// The time of a change is known only to within one round.
    fn send_rules(&mut self, post: &Post<'_>) -> io::Result<()> {
        let node = &self.ingest.node;
        let before = self.rules.len();
        let now = node.clock.by_calendar(node.clock.now_ms());
        for shard in self.shards() {
            let mut by_collection = BTreeMap::<_, Vec<_>>::new();
            for rule in ingest_rules::all(&node.settings, &node.catalog.read(), &shard.name) {
                by_collection
                    .entry(rule.collection.clone())
                    .or_default()
                    .push(rule);
            }
            for (collection, rules) in by_collection {
                let key = Key::new(
                    shard.id,
                    &shard.name,
                    &collection.parse().map_err(io::Error::other)?,
                );
                let is_change = match self.rules.iter().rfind(|change| change.key == key) {
                    Some(last) => last.rules != rules,
                    None => self.is_follower || rules.iter().any(IngestRule::describes_readings),
                };
                let since_ms = self.rules_read_ms;
                self.rules.extend(is_change.then_some(RuleChange {
                    key,
                    since_ms,
                    rules,
                }));
            }
        }
        self.rules_read_ms = now;
        if self.rules.len() == before {
            return Ok(());
        }
        post(Frame::Rules(self.rules.clone()).encode()?)
    }

    /// Sends the series of a collection, and returns whether it has sent all.
    fn series(
        &self,
        shard: &Source,
        name: &CollectionName,
        rules: &Rules,
        post: &Post<'_>,
    ) -> io::Result<bool> {
        let node = &self.ingest.node;
        let sink = self.ingest.store.sink(&text_of(shard.name.as_bytes()));
        let series = Series::new(sink.database().map_err(io::Error::other)?, name);
        let is_expected =
            rules.has_series() && ingest_rules::supports_readings(&node.catalog.read());
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.unless_damaged(shard, series.state())? {
                Some(state) if !state.has_gap || node.cluster.is_none() => break,
                None if !is_expected || node.cluster.is_none() => return Ok(true),
                Some(_) | None if Instant::now() < deadline => std::thread::sleep(POLL_EVERY),
                Some(_) | None => {
                    return Err(io::Error::other(format!(
                        "this node's series of collection {name} are behind: try again, or use another node"
                    )));
                }
            }
        }
        let mut next = Some(Position::default());
        while let Some(position) = next {
            let Some(page) = self.unless_damaged(shard, series.page(position))? else {
                return Ok(false);
            };
            next = page.next;
            post(Frame::Series(page.into()).encode()?)?;
        }
        Ok(true)
    }

    /// The virtual hosts that can have collections in SQLite.
    fn shards(&self) -> Vec<Source> {
        if !self.ingest.store.is_sqlite() {
            return Vec::new();
        }
        let node = &self.ingest.node;
        let Some(cluster) = &node.cluster else {
            let sources = node
                .shards
                .all()
                .filter(|shard| !shard.inspect(Shard::backlogs).is_empty())
                .map(|shard| Source {
                    id: shard.id,
                    name: shard.name.clone(),
                });
            return sources.collect();
        };
        let catalog = node.catalog.read();
        let replicas = catalog.groups.iter().filter_map(|([name], group)| {
            Some(Source {
                id: cluster.engine().locate(GroupId(group.id), 0)?.shard,
                name: name.clone(),
            })
        });
        replicas.collect()
    }

    fn collections(&self, source: &Source) -> io::Result<Vec<CollectionName>> {
        let node = &self.ingest.node;
        if let Some(cluster) = &node.cluster {
            return super::copies::wait(self.ingest, cluster, &source.name);
        }
        let shard = node.shards.get(source.name.as_bytes());
        let backlogs = shard.map_or_else(Vec::new, |shard| shard.inspect(Shard::backlogs));
        Ok(backlogs.into_iter().map(|one| one.collection).collect())
    }

    fn damage(&self, source: &Source) -> Option<String> {
        self.ingest.file(&source.name)?.damage()
    }

    /// Damage on a single node must not prevent the backup of everything else, so its error counts
    /// as nothing more to read. In a cluster, another node has the documents.
    fn unless_damaged<T: Default>(&self, source: &Source, read: Result<T, Error>) -> io::Result<T> {
        match read {
            Err(_) if self.ingest.node.cluster.is_none() && self.damage(source).is_some() => {
                Ok(T::default())
            }
            read => read.map_err(io::Error::other),
        }
    }

    fn note_indexes(&mut self, shard: &Source, timeout: Duration) -> Result<(), Error> {
        if self.ingest.is_being_deleted(&shard.name) {
            return Ok(());
        }
        let vhost = text_of(shard.name.as_bytes());
        let collections = self.ingest.store.export_list(&vhost, timeout)?;
        let seen = self.ingest.node.journal.appended(shard.id);
        for collection in collections {
            let key = Key::new(shard.id, &shard.name, &collection.name);
            let paths = collection.indexes;
            let known = self.paths.get(&key);
            if known.map_or(self.is_follower || !paths.is_empty(), |known| {
                *known != paths
            }) {
                self.paths.insert(key.clone(), paths.clone());
                self.changes.push(Indexes { key, seen, paths });
            }
        }
        Ok(())
    }

    /// Returns false, and sends nothing, if the collection has no table.
    fn snapshot(&self, shard: &Source, name: &CollectionName, post: &Post<'_>) -> io::Result<bool> {
        let Ingest { node, store, .. } = self.ingest;
        let key = Key::new(shard.id, &shard.name, name);
        let page = |after| self.unless_damaged(shard, store.export(&key.vhost, name, after));
        let began = node.journal.appended(shard.id);
        if self.ingest.is_being_deleted(&shard.name) {
            return Ok(false);
        }
        let mut next = page(0)?;
        let Some((cursor, _)) = next else {
            return Ok(false);
        };
        let rules = ingest_rules::all(&node.settings, &node.catalog.read(), &shard.name);
        let rules = Rules::new(&rules, name.as_str());
        let mut count = 0;
        let mut continuations = 0;
        let ended = loop {
            let Some((_, mut rows)) = next else {
                break u64::MAX;
            };
            rows.retain(|row| row.id <= cursor.last_id);
            let Some(last) = rows.last().map(|row| row.id) else {
                // After the rows, so that they have counted every row that retention has deleted.
                let is_complete = self.series(shard, name, &rules, post)?;
                break if is_complete {
                    node.journal.appended(shard.id)
                } else {
                    u64::MAX
                };
            };
            let later = rows.iter().skip(usize::from(count == 0));
            continuations += later.filter(|row| element(row) > Some(0)).count() as u64;
            count += rows.len() as u64;
            post(Frame::Rows(rows).encode()?)?;
            next = page(last)?;
        };
        let snapshot = Snapshot {
            is_capped: rules
                .iter()
                .any(|rule| rule.max_documents.or(rule.max_bytes).is_some()),
            key,
            began,
            ended,
            sequence: cursor.sequence,
            last_id: cursor.last_id,
            rows: count,
            continuations,
        };
        post(Frame::Snapshot(snapshot).encode()?)?;
        Ok(true)
    }
}
