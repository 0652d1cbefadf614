//! Finds document collections whose *sink*, the database that stores them, is damaged, failing or
//! too slow. A collection's *backlog* is the messages that wait to be written to the sink.
//!
//! A *collection* stores published messages as queryable documents. A *finding* describes a problem
//! and suggests a fix. [`Host`] is the virtual host that is being checked.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use menzil_base::host::node_name;
use menzil_documents::sink::{is_disk_full_message, is_schema_not_owned};
use menzil_ingest::{Backlog, Ingest};
use menzil_model::{Name, text_of};
use menzil_node::driver::Node;

use super::Host;
use super::finding::{Finding, Kind};
use super::report::{Audience, Report};
use super::words::{format_count, format_number, quoted, vhost_option};

pub(super) fn examine(host: &Host<'_>, ingest: &Ingest, report: &mut Report) {
    let mut backlogs = ingest.backlogs(host.shard);
    let mut delayed = BTreeSet::new();
    for (name, flaws) in ingest.flaws(host.shard) {
        if flaws
            .alerts_wait_since
            .is_some_and(|since| since.elapsed() >= ALERT_DELAY_MIN)
        {
            delayed.insert(name);
        }
    }
    backlogs.sort_by_key(|backlog| Reverse(backlog.messages));
    for backlog in backlogs {
        let is_half_full = backlog
            .messages_max
            .is_some_and(|max| 2 * backlog.messages > max);
        // A small backlog can fill up between two writes of a healthy sink.
        let is_behind = is_half_full && backlog.messages >= MESSAGES_MIN;
        if backlog.error.is_none() && delayed.contains(&backlog.collection) {
            report.add(
                host.audience(),
                correction_finding(&backlog).serious_if(is_half_full),
            );
        } else if backlog.error.is_some() || is_behind {
            // Each collection has its own finding, because silences and permissions apply to it alone.
            report.add(
                host.audience(),
                describe(&backlog, &host.shard.name).serious_if(is_half_full),
            );
        }
    }
}

/// Examines the SQLite files of this node, whether or not it leads their virtual hosts.
pub(super) fn examine_files(node: &Node, ingest: &Ingest, report: &mut Report) {
    let repair = "`menzil journal repair` on its data directory";
    let member = node_name();
    for (vhost, file) in ingest.files() {
        let name = quoted(&vhost);
        let damage = file.damage();
        let (text, fix) = match &damage {
            Some(damage) if node.cluster.is_none() => (
                format!(
                    "The documents of virtual host {name} cannot be queried, and new ones wait in \
                     the journal: {damage}."
                ),
                format!(
                    "Stop the server. If the file was moved, put it back. Otherwise run {repair}, \
                     which keeps the intact documents, and gives up the damaged or missing ones. \
                     Restoring a backup instead gets those back, but rolls back all queues too."
                ),
            ),
            None if !file.is_fetching() => continue,
            Some(_) | None => (
                format!(
                    "Node {member} has an incomplete copy of the documents or series of virtual \
                     host {name}, and is fetching them from the other nodes."
                ),
                format!(
                    "Start all nodes, make sure that node {member} has disk space for the series, \
                     and wait. Only if queries then say that a majority has lost its file, stop \
                     that node and run {repair}, which gives up the documents that no node has."
                ),
            ),
        };
        let finding = Finding {
            is_of_local_file: true,
            ..Finding::new(
                Kind::CollectionDamage,
                &text_of(vhost.as_bytes()),
                text,
                fix,
            )
        };
        report.add(
            Audience::VirtualHost(vhost),
            finding.serious_if(damage.is_some()),
        );
    }
}

/// The smallest backlog that is reported while the sink has no error.
const MESSAGES_MIN: u64 = 1000;

const ALERTS_WAIT: &str = "Any alerts on its readings wait too.";

/// The shortest delay of alerts by a correction that is reported.
const ALERT_DELAY_MIN: Duration = Duration::from_secs(10);

fn correction_finding(backlog: &Backlog) -> Finding {
    let name = backlog.collection.as_str();
    let text = format!(
        "Collection {} raises no alerts on readings until a deletion or a rebuild has removed its \
         data. It has a backlog of {}.",
        quoted(name),
        format_count(backlog.messages, "message")
    );
    let fix = "Watch the devices in another way until then. Their readings are evaluated afterwards. \
               In a cluster, check that a majority of the nodes is running.";
    Finding::new(Kind::CollectionBacklog, name, text, fix.to_owned())
}

fn describe(backlog: &Backlog, vhost: &Name) -> Finding {
    let limit = backlog
        .messages_max
        .map(|max| format!(" of at most {}", format_number(max)));
    let state = format!(
        "Collection {} has a backlog of {}{}",
        quoted(backlog.collection.as_str()),
        format_count(backlog.messages, "message"),
        limit.unwrap_or_default()
    );
    let (text, fix) = match &backlog.error {
        Some(error) if is_schema_not_owned(error) => (
            format!("{state}, and its PostgreSQL schema belongs to another broker."),
            format!(
                "If that broker is still in use, give this one its own database in `ingest_url`. \
                 Otherwise run `menzil documents take-over{}`. Documents that exceed the limits of \
                 this broker's ingest rules are then deleted.",
                vhost_option(vhost)
            ),
        ),
        Some(error) if is_disk_full_message(error) => (
            format!("{state}, and cannot be written: the disk is full. {ALERTS_WAIT}"),
            format!(
                "Add disk space, or lower the retention of documents or rollups, which deletes the \
                 oldest ones. `menzil documents list{}` shows their sizes.",
                vhost_option(vhost)
            ),
        ),
        Some(error) => (
            format!("{state}, and cannot be written: {error}. {ALERTS_WAIT}"),
            "Remove that cause. The backlog is stored as soon as the database accepts writes."
                .to_owned(),
        ),
        None => (
            format!("{state}, because its sink is slower than its publishers."),
            "Delete unused indexes, publish less, or raise the rule's `backlog_max`.".to_owned(),
        ),
    };
    let name = backlog.collection.as_str();
    Finding::new(Kind::CollectionBacklog, name, text, fix)
}
