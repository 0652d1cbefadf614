//! Explains why publishers are blocked or throttled, and what holds the memory or disk space.
//!
//! A *holder* is a backlog or a connection that uses much of the resource.
//!
//! A *finding* describes a problem and suggests a fix.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;

use menzil_core::{BacklogKind, BacklogName, QUEUE_MEMORY_BYTES, QueueView, Resource};
use menzil_ingest::Ingest;
use menzil_model::{Map, Name};
use menzil_node::driver::Node;
use menzil_node::monitoring::views;
use menzil_node::resources::alarms::{Alarm, ResourceUsage};
use menzil_node::resources::link_memory;
use menzil_node::resources::monitor::watermarks::volume_bytes;

use super::finding::{Finding, Kind};
use super::report::{Audience, Report};
use super::words::{format_count, format_duration, format_size, quoted};

/// The maximum number of holders that a finding names.
const HOLDERS_MAX: usize = 3;
/// A connection counts as a holder only if it buffers at least this many bytes.
const CONNECTION_BYTES_MIN: u64 = 1 << 20;
/// A volume should have room for this many segments of the journal.
const SEGMENTS_MIN: u64 = 8;

/// From this number on, the queues of a virtual host are named together.
const MANY_QUEUES: u64 = 1000;

/// A smaller backlog is listed only if it is a queue.
const BACKLOG_BYTES_MIN: u64 = 1 << 20;

/// When each active alarm was first seen, by its name.
#[derive(Default)]
pub(super) struct AlarmCheck {
    raised_at: Map<&'static str, u64>,
}

/// The largest queues, each as its size in bytes and its description.
pub(super) struct LargestQueues {
    /// Whether the queues are collected, which is needed only near or beyond a resource limit.
    pub(super) is_collecting: bool,
    by_memory: Vec<(u64, String)>,
    by_disk: Vec<(u64, String)>,
    queue_counts: Map<Name, u64>,
}

impl LargestQueues {
    pub(super) fn new(node: &Node) -> Self {
        Self {
            is_collecting: node.alarms.is_near_limit() || node.alarms.has_capacity_alarm(),
            by_memory: Vec::new(),
            by_disk: Vec::new(),
            queue_counts: Map::default(),
        }
    }

    pub(super) fn observe(&mut self, vhost: &Name, queue: &QueueView) {
        if !self.is_collecting {
            return;
        }
        *self.queue_counts.entry(vhost.clone()).or_default() += 1;
        if queue.ready + queue.unsettled == 0 {
            return;
        }
        let noun = if queue.stream.is_some() {
            "stream"
        } else {
            "queue"
        };
        let name = || {
            format!(
                "{noun} {} in {}",
                quoted(&queue.definition.name),
                quoted(vhost)
            )
        };
        insert_if_largest(&mut self.by_memory, queue.memory_bytes, name);
        insert_if_largest(
            &mut self.by_disk,
            queue.ready_bytes + queue.unsettled_bytes,
            name,
        );
    }

    pub(super) fn observe_collections(&mut self, ingest: &Ingest) {
        if self.is_collecting {
            for (vhost, file) in ingest.files() {
                insert_if_largest(&mut self.by_disk, file.disk_bytes(), || {
                    format!("the documents and series in {}", quoted(&vhost))
                });
            }
        }
    }

    /// Returns a sentence that lists the largest holders, with a leading space; empty without any.
    fn describe(&self, node: &Node, resource: Resource) -> String {
        let mut largest = match resource {
            Resource::Memory => self.largest_in_memory(node),
            Resource::Disk => self.largest_on_disk(node),
        };
        insert_blocked_backlogs(&mut largest, node, resource);
        if largest.is_empty() {
            return String::new();
        }
        let holders: Vec<_> = largest
            .iter()
            .map(|(bytes, name)| format!("{name} ({})", format_size(*bytes)))
            .collect();
        let scope = if node.cluster.is_some() {
            " among this node's files and the virtual hosts that it leads"
        } else {
            ""
        };
        format!(" The largest{scope}: {}.", holders.join(", "))
    }

    /// Adds the largest backlog of each virtual host. It may be no queue, or consist mostly of headers.
    fn largest_on_disk(&self, node: &Node) -> Vec<(u64, String)> {
        let mut largest = self.by_disk.clone();
        for shard in node.shards.all() {
            if let Some((backlog, bytes)) = shard.largest_backlog()
                && bytes >= BACKLOG_BYTES_MIN
            {
                insert_backlog(&mut largest, &shard.name, &backlog, bytes);
            }
        }
        largest
    }

    /// Returns the queues, sessions and connections that use the most memory.
    fn largest_in_memory(&self, node: &Node) -> Vec<(u64, String)> {
        let mut largest = self.by_memory.clone();
        for (vhost, count) in &self.queue_counts {
            if *count >= MANY_QUEUES {
                insert_if_largest(&mut largest, count * QUEUE_MEMORY_BYTES, || {
                    let queues = format_count(*count, "queue");
                    format!("the {queues} in {} without their messages", quoted(vhost))
                });
            }
        }
        for shard in node.shards.all() {
            let bytes = shard.offline_session_memory_bytes();
            if bytes >= BACKLOG_BYTES_MIN {
                insert_if_largest(&mut largest, bytes, || {
                    format!("the offline MQTT sessions in {}", quoted(&shard.name))
                });
            }
        }
        for connection in views::connections(node) {
            let handle = &connection.handle;
            let bytes = handle.assembling_bytes.load(Ordering::Relaxed)
                + handle.pending_bytes.load(Ordering::Relaxed);
            if bytes >= CONNECTION_BYTES_MIN {
                let name = || {
                    connection
                        .client_name()
                        .unwrap_or_else(|| connection.name())
                };
                insert_if_largest(&mut largest, bytes, || {
                    format!("connection {}", quoted(name()))
                });
            }
        }
        largest
    }
}

/// Adds the blocked backlogs that are not listed as queues, such as sessions and collections.
fn insert_blocked_backlogs(largest: &mut Vec<(u64, String)>, node: &Node, resource: Resource) {
    for shard in node.shards.all() {
        for blocked in shard.block_report().largest {
            if blocked.resource == resource && blocked.cause == blocked.backlog {
                insert_backlog(largest, &shard.name, &blocked.cause, blocked.bytes);
            }
        }
    }
}

/// Adds a backlog, unless it is listed with about that size already.
fn insert_backlog(
    largest: &mut Vec<(u64, String)>,
    vhost: &Name,
    backlog: &BacklogName,
    bytes: u64,
) {
    let mut backlog = backlog.clone();
    if backlog.kind == BacklogKind::SharedSubscription {
        backlog.kind = BacklogKind::Queue;
    }
    let name = format!(
        "{} in {}",
        backlog.describe(|name| quoted(name)),
        quoted(vhost)
    );
    largest.retain(|(listed_bytes, listed)| *listed != name || *listed_bytes > bytes / 2);
    if largest.iter().all(|(_, listed)| *listed != name) {
        insert_if_largest(largest, bytes, || name);
    }
}

/// Adds a holder to the sorted list if it is among the [`HOLDERS_MAX`] largest.
fn insert_if_largest(largest: &mut Vec<(u64, String)>, bytes: u64, name: impl FnOnce() -> String) {
    if largest
        .get(HOLDERS_MAX - 1)
        .is_none_or(|(least, _)| bytes > *least)
    {
        largest.push((bytes, name()));
        largest.sort_by_key(|(bytes, _)| Reverse(*bytes));
        largest.truncate(HOLDERS_MAX);
    }
}

impl AlarmCheck {
    pub(super) fn examine(
        &mut self,
        node: &Node,
        now: u64,
        holders: &LargestQueues,
        report: &mut Report,
    ) {
        let previously_raised_at = std::mem::take(&mut self.raised_at);
        let usage = node.alarms.usage();
        for alarm in node.alarms.raised() {
            let since = previously_raised_at
                .get(alarm.name())
                .copied()
                .unwrap_or(now);
            self.raised_at.insert(alarm.name(), since);
            // A stalled disk is reported from its second sample on, so that one slow write is
            // ignored.
            if alarm == Alarm::DiskStalled && since == now {
                continue;
            }
            report_alarm(node, alarm, now - since, &usage, holders, report);
        }
        // Throttling is reported only while no memory or disk alarm blocks the publishers.
        if node.alarms.is_near_limit() && !node.alarms.has_capacity_alarm() {
            report.add(
                Audience::MonitoringUsers,
                throttling_finding(node, &usage, holders),
            );
        }
    }
}

fn report_alarm(
    node: &Node,
    alarm: Alarm,
    age_seconds: u64,
    usage: &ResourceUsage,
    holders: &LargestQueues,
    report: &mut Report,
) {
    let Shortage {
        resource,
        setting,
        cause,
        fix,
    } = alarm_shortage(alarm, usage);
    let connections = views::connections(node);
    let blocked =
        connections.filter(|connection| connection.handle.flow.is_blocked.load(Ordering::Relaxed));
    let time = format_duration(age_seconds);
    let blocked = blocked.count() as u64;
    let text = format!(
        "Publishers have been blocked for {time} ({} waiting), because {cause}.{}",
        format_count(blocked, "connection"),
        holders.describe(node, resource),
    );
    let finding = Finding::new(
        Kind::Alarm,
        setting,
        text,
        fix_for_volume(node, resource, fix),
    );
    report.add(Audience::MonitoringUsers, finding.serious_if(true));

    // Users without the `monitoring` tag get a version without figures or other users'
    // queues.
    let text = format!(
        "Publishers have been blocked for {time} by a {} alarm. Consumers continue.",
        alarm.resource()
    );
    let fix = "Consume the queues that have a backlog, and tell an administrator.";
    let finding = Finding::new(Kind::Alarm, setting, text, fix.to_owned());
    report.add(Audience::OtherUsers, finding.serious_if(true));
}

const MEMORY_FIX: &str = "Consume the largest queues, or add memory. Purging a queue is faster, \
                          and deletes its messages. Delete unused queues if there are thousands; \
                          the policy key `expires` and the limit `max-queues` prevent that.";
const LOW_WATERMARK_FIX: &str = "Consume the largest queues; purging them is faster, and deletes \
    their messages. If the machine has memory to spare, raise the watermark: `menzil ctl \
    set_vm_memory_high_watermark 0.8` (`memory_high_watermark` in the configuration).";
const LINK_MEMORY_FIX: &str = "Shovels, federation links or bridges hold much of this memory in \
    messages that their destinations have not accepted. Repair those destinations, or raise \
    `memory_high_watermark`.";
const DISK_FIX: &str = "Consume the largest queues, or free space outside the data directory; \
                        deleting its files loses messages. Purging a queue frees space too, and \
                        deletes its messages.";
const HIGH_DISK_LIMIT_FIX: &str = "Consume the largest queues, or free space outside the data \
    directory; deleting its files loses messages. Purging a queue frees space too, and deletes \
    its messages. If the limit is too high, lower it: `menzil ctl set_disk_free_limit 50MB` \
    (`disk_free_limit` in the configuration).";
/// The limit that [`HIGH_DISK_LIMIT_FIX`] suggests.
const ADVISED_DISK_LIMIT_BYTES: u64 = 50_000_000;

/// The parts of a finding about a resource.
struct Shortage {
    resource: Resource,
    setting: &'static str,
    cause: String,
    fix: &'static str,
}

fn alarm_shortage(alarm: Alarm, usage: &ResourceUsage) -> Shortage {
    match alarm {
        // An alarm ends only at some distance from its limit.
        Alarm::Memory if usage.memory_used <= usage.memory_limit => {
            memory_shortage(usage, "still close to")
        }
        Alarm::DiskLow if usage.disk_free >= usage.disk_free_limit => {
            disk_shortage(usage, "still close to")
        }
        Alarm::Memory => memory_shortage(usage, "above"),
        Alarm::DiskLow => disk_shortage(usage, "below"),
        Alarm::DiskFull => Shortage {
            resource: Resource::Disk,
            setting: "data_dir",
            cause: "the disk is full".to_owned(),
            fix: DISK_FIX,
        },
        Alarm::DiskStalled => Shortage {
            resource: Resource::Disk,
            setting: "data_dir",
            cause: "writes to the disk take longer than a second".to_owned(),
            fix: "Check the disk's health, and its load from other processes.",
        },
    }
}

fn throttling_finding(node: &Node, usage: &ResourceUsage, holders: &LargestQueues) -> Finding {
    let Shortage {
        resource,
        setting,
        cause,
        fix,
    } = if node.alarms.is_memory_near_limit() {
        let is_above = usage.memory_used > usage.memory_limit;
        memory_shortage(usage, if is_above { "above" } else { "near" })
    } else {
        disk_shortage(usage, "near")
    };
    let largest = holders.describe(node, resource);
    let text = format!("Publishers to growing queues are throttled, because {cause}.{largest}");
    Finding::new(
        Kind::LowLimit,
        setting,
        text,
        fix_for_volume(node, resource, fix),
    )
}

/// On a small volume, the journal's preallocated segments take most of the space.
fn fix_for_volume(node: &Node, resource: Resource, fix: &str) -> String {
    let segment_bytes = node.settings.segment_bytes.0;
    if resource == Resource::Disk && volume_bytes(node) / SEGMENTS_MIN < segment_bytes {
        format!(
            "The volume is small for journal segments of {}: enlarge it, or lower `segment_bytes` \
             and restart the server. {fix}",
            format_size(segment_bytes)
        )
    } else {
        fix.to_owned()
    }
}

fn memory_shortage(usage: &ResourceUsage, relation: &str) -> Shortage {
    let used = format_size(usage.memory_used);
    let limit = format_size(usage.memory_limit);
    let are_links_large = link_memory::held_bytes() > usage.memory_used / 4;
    Shortage {
        resource: Resource::Memory,
        setting: "memory_high_watermark",
        cause: format!("memory use ({used}) is {relation} the high watermark ({limit})"),
        fix: if are_links_large {
            LINK_MEMORY_FIX
        } else if usage.memory_limit < usage.memory_total / 4 * 3 {
            LOW_WATERMARK_FIX
        } else {
            MEMORY_FIX
        },
    }
}

fn disk_shortage(usage: &ResourceUsage, relation: &str) -> Shortage {
    let free = format_size(usage.disk_free);
    let limit = format_size(usage.disk_free_limit);
    Shortage {
        resource: Resource::Disk,
        setting: "disk_free_limit",
        cause: format!("free disk space ({free}) is {relation} the limit ({limit})"),
        fix: if usage.disk_free_limit > ADVISED_DISK_LIMIT_BYTES {
            HIGH_DISK_LIMIT_FIX
        } else {
            DISK_FIX
        },
    }
}
