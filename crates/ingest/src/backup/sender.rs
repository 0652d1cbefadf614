//! Reads the collections of a running server for a backup. It takes no lock that ingestion needs.
//!
//! A backup first gets a snapshot of each collection, which consists of its rows and its time
//! series. The journal then follows in increments, called rounds. Changes of indexes and ingest
//! rules are sent before each round.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use menzil_base::config::IngestRule;
use menzil_cluster::GroupId;
use menzil_core::Shard;
use menzil_documents::Error;
use menzil_documents::cutter::Cutter;
use menzil_documents::document::Row;
use menzil_documents::document::description::element_index;
use menzil_documents::series::alerts::AlertPosition;
use menzil_documents::series::correction::{CorrectionId, Run};
use menzil_documents::series::{Position, Series, StablePages};
use menzil_model::{CollectionName, Name, ShardId, text_of};
use menzil_node::metadata::ingest_rules;

use super::copies::{POLL_INTERVAL, TIMEOUT, stored_sequence};
use super::frame::{Frame, Indexes, Key, ROW_OVERHEAD_BYTES, RuleChange, Snapshot};
use crate::Ingest;
use crate::cluster::corrections::ask_leader;
use crate::rules::Rules;

/// How long the first listing of indexes waits for a database connection.
const FIRST_LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long later listings wait. They delay a round of the journal.
const LIST_TIMEOUT: Duration = Duration::from_millis(100);

/// The value of [`Snapshot::ended`] if the table became unreadable before it was copied completely.
const NEVER_ENDED: u64 = u64::MAX;

/// How often a collection is copied, if a correction changes it each time.
const ATTEMPTS_MAX: usize = 5;

/// Sends one frame to the client.
type SendFrame<'a> = dyn Fn(Vec<u8>) -> io::Result<()> + 'a;

/// The server's side of one backup.
pub struct Sender<'a> {
    ingest: &'a Ingest,
    index_changes: Vec<Indexes>,
    /// The indexed paths of each collection as last recorded, for detecting changes.
    paths: BTreeMap<Key, Vec<String>>,
    rules: Vec<RuleChange>,
    /// When the rules were last read.
    rules_read_ms: u64,
    /// Whether this sender appends to the log of a continuous backup. It does not know what that
    /// log already has, so it sends the first indexes and rules that it sees as changes.
    continues_log: bool,
}

/// A virtual host that this node leads or follows.
struct Vhost {
    id: ShardId,
    name: Name,
}

/// The result of one attempt to copy a collection.
#[derive(Default)]
struct Attempt {
    is_sent: bool,
    /// Whether a correction has changed or emptied this node's copy meanwhile.
    is_outdated: bool,
}

/// The rows of one snapshot that have been sent.
#[derive(Default)]
struct RowCounts {
    rows: u64,
    /// The rows that come from the same message as the preceding row. An ingest rule can split an
    /// array into one row for each element.
    continuations: u64,
}

impl RowCounts {
    fn add(&mut self, rows: &[Row]) {
        for row in rows {
            if self.rows > 0 && element_index(row).is_some_and(|index| index > 0) {
                self.continuations += 1;
            }
            self.rows += 1;
        }
    }
}

impl<'a> Sender<'a> {
    /// Returns a sender that sends no documents, only each change of indexes and rules from now on.
    #[doc(hidden)]
    pub fn changes_only(ingest: &'a Ingest) -> Self {
        let clock = &ingest.node.clock;
        Self {
            ingest,
            index_changes: Vec::new(),
            paths: BTreeMap::new(),
            rules: Vec::new(),
            rules_read_ms: clock.to_calendar_ms(clock.now_ms()),
            continues_log: true,
        }
    }

    /// Whether the node may have collections. If not, a restore need not look for documents in the
    /// journal.
    #[doc(hidden)]
    pub fn has_collections(&self) -> bool {
        let Ingest { node, store, .. } = self.ingest;
        !store.is_sqlite()
            || store.has_listed_files()
            || !node.settings.ingest.is_empty()
            || !node.settings.ingest_rules.is_empty()
            || node.catalog.read().ingest_rules.iter().len() > 0
    }

    /// Sends all documents and indexes. Call it after `Journal::backup`, and before the first
    /// round.
    pub fn start(ingest: &'a Ingest, send: &SendFrame<'_>) -> io::Result<Self> {
        let mut sender = Self {
            // The first rules that are sent apply to all earlier messages.
            rules_read_ms: 0,
            continues_log: false,
            ..Self::changes_only(ingest)
        };
        sender.send_rules(send)?;

        let mut snapshots = 0;
        let mut replaced = 0;
        let mut damage = Vec::new();
        for vhost in sender.vhosts() {
            let collections = sender.collections(&vhost)?;
            let recorded = sender.record_index_changes(&vhost, FIRST_LIST_TIMEOUT);
            sender.default_if_damaged(&vhost, recorded)?;
            // The journal's checkpoint can be past a correction that this member has yet to get.
            let corrections = LazyCell::new(|| ask_leader(ingest, &vhost.name).unwrap_or_default());
            for collection in &collections {
                let correction = corrections.get(collection.as_str()).copied();
                let sent = sender.send_collection(&vhost, collection, correction, send)?;
                if sent > 0 {
                    replaced += sent - 1;
                    snapshots += 1;
                }
            }
            damage.extend(sender.damage(&vhost));
        }

        send(Frame::Indexes(sender.index_changes.clone()).encode()?)?;
        let end = Frame::End {
            is_sqlite: ingest.store.is_sqlite(),
            snapshots,
            replaced,
            damage,
        };
        send(end.encode()?)?;
        Ok(sender)
    }

    /// Sends the indexes and rules if they have changed. Call it before each round.
    pub fn round(&mut self, send: &SendFrame<'_>) -> io::Result<()> {
        self.send_rules(send)?;
        let previous_count = self.index_changes.len();
        for vhost in self.vhosts() {
            // A failing database must not end the backup of the journal. The next round tries
            // again.
            let _ = self.record_index_changes(&vhost, LIST_TIMEOUT);
        }
        if self.index_changes.len() == previous_count {
            return Ok(());
        }
        send(Frame::Indexes(self.index_changes.clone()).encode()?)?;
        if self.continues_log {
            // The log keeps earlier frames. A backup directory replaces its file, and so needs the
            // whole list each time.
            self.index_changes.clear();
        }
        Ok(())
    }

    /// Sends the rules if they have changed. A restore uses them for the messages whose rules the
    /// journal does not record, and release 0.3.0 uses them for all messages.
    fn send_rules(&mut self, send: &SendFrame<'_>) -> io::Result<()> {
        let node = &self.ingest.node;
        let previous_count = self.rules.len();
        let now = node.clock.to_calendar_ms(node.clock.now_ms());
        for vhost in self.vhosts() {
            let seen = self
                .ingest
                .records_applied_rules()
                .then(|| node.journal.committed(vhost.id));
            let mut by_collection = BTreeMap::<_, Vec<_>>::new();
            for rule in ingest_rules::applicable(&node.settings, &node.catalog.read(), &vhost.name)
            {
                by_collection
                    .entry(rule.collection.clone())
                    .or_default()
                    .push(rule);
            }
            for (collection, rules) in by_collection {
                let key = Key::new(
                    vhost.id,
                    &vhost.name,
                    &collection.parse().map_err(io::Error::other)?,
                );
                let is_change = match self.rules.iter().rfind(|change| change.key == key) {
                    Some(last) => last.rules != rules,
                    // A restore needs a collection's first rules only if they set options such as
                    // `time_field` or `split`. Other rules produce the default documents.
                    None => self.continues_log || rules.iter().any(IngestRule::has_sensor_options),
                };
                if is_change {
                    self.rules.push(RuleChange {
                        key,
                        since_ms: self.rules_read_ms,
                        seen,
                        rules,
                    });
                }
            }
        }

        self.rules_read_ms = now;
        if self.rules.len() == previous_count {
            return Ok(());
        }
        // The log keeps earlier frames, and each base has the rules of its time. A backup directory
        // replaces its file, and so needs the whole list.
        let sent_count = if self.continues_log {
            previous_count
        } else {
            0
        };
        send(Frame::Rules(self.rules.iter().skip(sent_count).cloned().collect()).encode()?)
    }

    /// Sends the series of a collection, and returns whether they were sent completely.
    fn send_series(
        &self,
        vhost: &Vhost,
        name: &CollectionName,
        rules: &Rules,
        send: &SendFrame<'_>,
    ) -> io::Result<bool> {
        let node = &self.ingest.node;
        let sink = self.ingest.store.sink(&text_of(vhost.name.as_bytes()));
        let series = Series::new(sink.database().map_err(io::Error::other)?, name);
        let is_expected =
            rules.has_series() && ingest_rules::supports_sensor_readings(&node.catalog.read());

        // A cluster member may not have received the series yet, or they may have a gap (documents
        // that were deleted before the series included them). Wait for the leader to send them.
        let deadline = Instant::now() + TIMEOUT;
        let is_single_node = node.cluster.is_none();
        loop {
            match self.default_if_damaged(vhost, series.state())? {
                Some(state) if !state.has_gap || is_single_node => break,
                None if !is_expected || is_single_node => return Ok(true),
                Some(_) | None if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
                Some(_) | None => {
                    return Err(io::Error::other(format!(
                        "this node's series of collection {name} are behind, or lack disk space: \
                         run `menzil doctor`, and try again later or use another node"
                    )));
                }
            }
        }

        let mut pages = StablePages::default();
        let mut next = Some(Position::default());
        while let Some(position) = next {
            let Some(page) = self.default_if_damaged(vhost, series.read_page(position))? else {
                return Ok(false);
            };
            next = page.next;
            for page in pages.push(page) {
                send(Frame::Series(page.into()).encode()?)?;
            }
        }

        // The alerts are read last, so that they cover every document that the series do.
        let mut next = Some(AlertPosition::default());
        while let Some(position) = next
            && let Some((page, following)) =
                self.default_if_damaged(vhost, series.read_alert_page(position))?
        {
            send(Frame::Series(Box::new(page.into())).encode()?)?;
            next = following;
        }
        Ok(true)
    }

    /// The virtual hosts that can have collections in SQLite.
    fn vhosts(&self) -> Vec<Vhost> {
        if !self.ingest.store.is_sqlite() {
            return Vec::new();
        }
        let node = &self.ingest.node;
        let Some(cluster) = &node.cluster else {
            let vhosts = node
                .shards
                .all()
                .filter(|shard| !shard.inspect(Shard::backlogs).is_empty())
                .map(|shard| Vhost {
                    id: shard.id,
                    name: shard.name.clone(),
                });
            return vhosts.collect();
        };
        let catalog = node.catalog.read();
        let replicas = catalog.groups.iter().filter_map(|([name], group)| {
            Some(Vhost {
                // Position 0 of a replicated log always counts as applied, so locating it gives the
                // journal's ID for any virtual host that has a replica on this node.
                id: cluster.engine().locate_fact(GroupId(group.id), 0)?.shard,
                name: name.clone(),
            })
        });
        replicas.collect()
    }

    /// Lists the collections to copy. A cluster member first waits until its copies are current.
    fn collections(&self, vhost: &Vhost) -> io::Result<Vec<CollectionName>> {
        let node = &self.ingest.node;
        if let Some(cluster) = &node.cluster {
            return super::copies::wait_until_caught_up(self.ingest, cluster, &vhost.name);
        }
        let shard = node.shards.get(vhost.name.as_bytes());
        let backlogs = shard.map_or_else(Vec::new, |shard| shard.inspect(Shard::backlogs));
        Ok(backlogs
            .into_iter()
            .map(|backlog| backlog.collection)
            .collect())
    }

    /// Describes the damage of the virtual host's SQLite file, if any is known.
    fn damage(&self, vhost: &Vhost) -> Option<String> {
        self.ingest.file(&vhost.name)?.damage()
    }

    /// Replaces the error of a damaged file on a single node by an empty result, so that everything
    /// else is still backed up. In a cluster the error remains, because another node has the
    /// documents.
    fn default_if_damaged<T: Default>(
        &self,
        vhost: &Vhost,
        read: Result<T, Error>,
    ) -> io::Result<T> {
        match read {
            Err(_) if self.ingest.node.cluster.is_none() && self.damage(vhost).is_some() => {
                Ok(T::default())
            }
            read => read.map_err(io::Error::other),
        }
    }

    fn record_index_changes(&mut self, vhost: &Vhost, timeout: Duration) -> Result<(), Error> {
        if self.ingest.is_being_deleted(&vhost.name) {
            return Ok(());
        }
        let vhost_name = text_of(vhost.name.as_bytes());
        let collections = self.ingest.store.export_list(&vhost_name, timeout)?;
        let seen = self.ingest.node.journal.appended(vhost.id);
        for collection in collections {
            let key = Key::new(vhost.id, &vhost.name, &collection.name);
            let paths = collection.indexes;
            let is_change = match self.paths.get(&key) {
                Some(known) => *known != paths,
                None => self.continues_log || !paths.is_empty(),
            };
            if is_change {
                self.paths.insert(key.clone(), paths.clone());
                self.index_changes.push(Indexes { key, seen, paths });
            }
        }
        Ok(())
    }

    fn read_correction(&self, vhost: &Vhost, name: &CollectionName) -> io::Result<Option<Run>> {
        let sink = self.ingest.store.sink(&text_of(vhost.name.as_bytes()));
        match Series::new(sink.database().map_err(io::Error::other)?, name).correction() {
            Err(Error::NotFound(_)) => Ok(None),
            read => self.default_if_damaged(vhost, read),
        }
    }

    /// Waits until this node's copy has the result of the correction `wanted` or a later one, and
    /// returns that correction. A member's copy may have been emptied for it.
    fn finished_correction(
        &self,
        vhost: &Vhost,
        name: &CollectionName,
        wanted: Option<CorrectionId>,
    ) -> io::Result<Option<Run>> {
        let mut deadline = Instant::now() + TIMEOUT;
        let mut seen = None;
        loop {
            match self.read_correction(vhost, name)? {
                None if wanted.is_none() => return Ok(None),
                Some(run) if Some(run.correction.id) >= wanted && !run.is_running() => {
                    if !self.is_emptied(vhost, name)? {
                        return Ok(Some(run));
                    }
                }
                Some(run) if seen.as_ref().is_none_or(|seen| !run.is_at_step_of(seen)) => {
                    deadline = Instant::now() + TIMEOUT;
                    seen = Some(run);
                }
                Some(_) | None => {}
            }
            if Instant::now() >= deadline {
                return Err(being_corrected(name));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends snapshots of a collection until no correction outdates one. Returns their number.
    fn send_collection(
        &self,
        vhost: &Vhost,
        name: &CollectionName,
        mut leaders_correction: Option<CorrectionId>,
        send: &SendFrame<'_>,
    ) -> io::Result<usize> {
        let mut sent = 0;
        for _ in 0..ATTEMPTS_MAX {
            let attempt = self.send_snapshot(vhost, name, leaders_correction.take(), send)?;
            sent += usize::from(attempt.is_sent);
            if !attempt.is_outdated || !self.collections(vhost)?.contains(name) {
                return Ok(sent);
            }
        }
        Err(being_corrected(name))
    }

    /// Whether this member's copy was emptied after [`Self::collections`] had listed it.
    fn is_emptied(&self, vhost: &Vhost, name: &CollectionName) -> io::Result<bool> {
        Ok(self.ingest.node.cluster.is_some()
            && stored_sequence(self.ingest, &vhost.name, name)? == 0)
    }

    /// Sends the rows and series of a collection, or nothing if it has no table.
    fn send_snapshot(
        &self,
        vhost: &Vhost,
        name: &CollectionName,
        leaders_correction: Option<CorrectionId>,
        send: &SendFrame<'_>,
    ) -> io::Result<Attempt> {
        let Ingest { node, store, .. } = self.ingest;
        let key = Key::new(vhost.id, &vhost.name, name);
        let read_page =
            |after| self.default_if_damaged(vhost, store.export(&key.vhost, name, after));
        let began = node.journal.appended(vhost.id);
        if self.ingest.is_being_deleted(&vhost.name) {
            return Ok(Attempt::default());
        }
        let correction = self.finished_correction(vhost, name, leaders_correction)?;
        let mut next = read_page(0)?;
        let Some((cursor, _)) = next else {
            return Ok(Attempt {
                is_sent: false,
                is_outdated: node.cluster.is_some(),
            });
        };

        let rules_in_use = self.ingest.rules_in_use(&vhost.name, name);
        let vhost_rules = ingest_rules::all(&node.settings, &node.catalog.read(), &vhost.name);
        let rules = Rules::new(&vhost_rules, name.as_str());
        let mut counts = RowCounts::default();
        let mut cutter = Cutter::default();
        let send_part =
            |part: Option<Vec<Row>>| part.map_or(Ok(()), |rows| send(Frame::Rows(rows).encode()?));
        let has_all_rows = loop {
            let Some((_, mut rows)) = next else {
                break false;
            };
            // Rows that were stored after the snapshot began are restored from the journal.
            rows.retain(|row| row.id <= cursor.last_id);
            let Some(last_id) = rows.last().map(|row| row.id) else {
                break true;
            };
            counts.add(&rows);
            for row in rows {
                let bytes = ROW_OVERHEAD_BYTES + row.topic.len() + row.doc.len();
                send_part(cutter.push(row.id, bytes, row))?;
            }
            next = read_page(last_id)?;
        };
        send_part(cutter.end_part())?;

        // The series are read last, so that they include the values of any rows that retention
        // deleted before they could be sent.
        let has_series = if has_all_rows {
            self.send_series(vhost, name, &rules, send)
        } else {
            Ok(false)
        };
        let is_emptied = self.is_emptied(vhost, name)?;
        let id = |run: Option<&Run>| run.map(|run| run.correction.id);
        let last = self.read_correction(vhost, name)?;
        // A damaged file on a single node also reports no correction.
        let is_readable =
            last.is_some() || node.cluster.is_some() || matches!(has_series, Ok(true));
        let is_outdated =
            is_emptied || (is_readable && id(last.as_ref()) != id(correction.as_ref()));
        // Reading the series can fail during a correction.
        let is_complete = !is_outdated && has_series?;
        // `began` and `ended` are journal indexes, by which a restore checks that the collection
        // existed for the whole snapshot.
        let ended = if is_complete {
            node.journal.appended(vhost.id)
        } else {
            NEVER_ENDED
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
            rows: counts.rows,
            continuations: counts.continuations,
            rules: rules_in_use,
            correction: correction.map(Box::new),
        };
        send(Frame::Snapshot(snapshot).encode()?)?;
        Ok(Attempt {
            is_sent: true,
            is_outdated,
        })
    }
}

fn being_corrected(name: &CollectionName) -> io::Error {
    io::Error::other(format!(
        "a correction has changed collection {name} during the backup: try again"
    ))
}
