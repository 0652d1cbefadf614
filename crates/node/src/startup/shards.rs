//! Starts the recovered shards and logs what was recovered.
//!
//! A *shard* is the state of one virtual host. It holds a *reference* to a journal record for each
//! queue entry that needs the record's message. The references are registered again at each start,
//! so that the journal knows which records to keep.

use std::num::NonZeroU32;
use std::sync::Arc;

use menzil_base::clock::Clock;
use menzil_base::config::{IngestRule, Settings};
use menzil_base::log;
use menzil_core::{
    InterceptorMode, ObjectLimit, ObjectLimits, PublishInterceptors, ShardRules, ShardSettings,
};
use menzil_journal::{Journal, OsDisk};
use menzil_model::Name;

use crate::auth::sessions::retained::SourceRules;
use crate::auth::sessions::{TopicAccess, session_settings};
use crate::driver::recovery::{RecoveredShard, Recovery};
use crate::driver::shard_driver::ShardDriver;
use crate::driver::shards::Shards;
use crate::metadata::catalog::Catalog;
use crate::metadata::ingest_rules;
use crate::monitoring::events;
use crate::storage::commit_log::CommitLog;
use crate::storage::pager::Pager;
use crate::storage::pager::scratch::ScratchFile;

/// Validates the recovered state against the settings, and starts a shard for each virtual host.
/// `check` runs before any shard is started, and may refuse the start.
pub(super) fn start_shards(
    rule_checker: &ingest_rules::RuleChecker<'_>,
    clock: &Clock,
    journal: &Journal<OsDisk>,
    commit_log: &CommitLog,
    mut recovery: Recovery,
    check: impl FnOnce(&[RecoveredShard]) -> Result<(), String>,
) -> Result<Shards, String> {
    let settings = rule_checker.settings;
    let mut configured = Vec::new();
    for name in &settings.virtual_hosts {
        let name = Name::new(name.as_bytes())
            .ok_or_else(|| format!("virtual host name {name:?} is too long"))?;
        configured.push(name);
    }

    let quarantined = recovery.quarantined_count();
    let recovered = recovery.finish(&configured);
    check_new_names(settings, &configured, &recovered)?;
    for vhost in &recovered {
        check_ingest_rules(settings, &recovery.catalog, vhost)?;
    }
    check(&recovered)?;

    let took_ms = clock.uptime_ms();
    for vhost in &recovered {
        register_references(journal, vhost);
    }
    // All references are registered, so the journal may now free unused files.
    journal.finish_restoring_references();

    let mut shards = Vec::new();
    for vhost in recovered {
        let driver = start_shard(rule_checker, clock, commit_log, vhost);
        driver.apply_catalog_entry(recovery.catalog.vhost(driver.name.as_bytes()));
        shards.push(Arc::new(driver));
    }

    let report = journal.report();
    log::info(
        "data directory recovered",
        &[
            ("data_dir", &settings.data_dir.display()),
            ("virtual_hosts", &shards.len()),
            ("segments", &report.segments),
            ("checkpoints", &report.checkpoints.len()),
            ("records_replayed", &report.records),
            ("quarantined", &quarantined),
            ("checkpoints_damaged", &report.checkpoints_damaged.len()),
            ("took_ms", &took_ms),
        ],
    );
    log_damage(journal);
    Ok(Shards::new(
        shards,
        recovery.vacant_shards,
        recovery.settings,
    ))
}

/// Validates the names of new virtual hosts. Stored ones are not checked, so that they still start.
fn check_new_names(
    settings: &Settings,
    configured: &[Name],
    recovered: &[RecoveredShard],
) -> Result<(), String> {
    for (text, name) in settings.virtual_hosts.iter().zip(configured) {
        let is_new = recovered
            .iter()
            .any(|vhost| vhost.is_new && vhost.name == *name);
        if is_new {
            crate::metadata::changes::check_new_name("virtual_hosts", text)?;
        }
    }
    Ok(())
}

fn check_ingest_rules(
    settings: &Settings,
    catalog: &Catalog,
    vhost: &RecoveredShard,
) -> Result<(), String> {
    let rules = ingest_rules::all(settings, catalog, &vhost.name);
    IngestRule::check_vhost_rules(&rules)
        .map_err(|reason| format!("the settings conflict with a stored ingest rule: {reason}"))?;
    let collections = rules.iter().map(|rule| rule.collection.as_str());
    if let Some((_, reason)) = ingest_rules::find_case_conflict(&vhost.shard, collections) {
        return Err(format!("ingest_rules: {reason}"));
    }
    Ok(())
}

/// Consecutive records that have the same number of references.
#[derive(Default)]
struct Run {
    first: u64,
    count: u64,
    references: u32,
}

/// Tells the journal which records a shard needs, and logs an error if any are missing.
fn register_references(journal: &Journal<OsDisk>, vhost: &RecoveredShard) {
    let mut needed = 0;
    let mut found = 0;
    let mut register = |run: &Run| {
        needed += run.count;
        found += journal.restore_references(vhost.id, run.first, run.count, run.references);
    };

    // Merge adjacent ranges, so that the journal is called less often.
    let mut run = Run::default();
    vhost
        .shard
        .for_each_reference(&mut |first, count, references| {
            if run.references == references && run.first + run.count == first {
                run.count += count;
            } else {
                register(&run);
                run = Run {
                    first,
                    count,
                    references,
                };
            }
        });
    register(&run);

    if found < needed {
        log::error(
            "records that queues need are missing; `menzil journal verify` lists them",
            &[
                ("virtual_host", &vhost.name),
                ("records", &(needed - found)),
            ],
        );
    }
}

fn start_shard(
    rule_checker: &ingest_rules::RuleChecker<'_>,
    clock: &Clock,
    commit_log: &CommitLog,
    vhost: RecoveredShard,
) -> ShardDriver {
    let RecoveredShard {
        id,
        name,
        mut shard,
        is_new,
    } = vhost;
    let progress = commit_log.commit_progress(id);
    shard.set_arrival_time(clock.now_ms());
    let rules = rule_checker.effective_rules(&name);
    rules.apply(
        clock.now_ms(),
        &mut shard,
        &mut commit_log.shard_log(id, &progress),
    );
    shard.start(
        clock.now_ms(),
        &name,
        &mut commit_log.shard_log(id, &progress),
    );

    let objects = shard.summary();
    log::info(
        if is_new {
            "virtual host created"
        } else {
            "virtual host recovered"
        },
        &[
            ("name", &name),
            ("exchanges", &objects.exchanges),
            ("queues", &objects.queues),
            ("bindings", &objects.bindings),
            ("messages", &objects.messages),
        ],
    );
    ShardDriver::new(id, name, shard, progress)
}

/// Logs the problems that the journal found while it was opened.
fn log_damage(journal: &Journal<OsDisk>) {
    let report = journal.report();
    if let Some(torn) = &report.torn {
        log::info(
            "discarded an incomplete write left by a crash",
            &[("what", torn)],
        );
    }
    for name in &report.checkpoints_damaged {
        log::warn(
            "a checkpoint is damaged; the journal was replayed from the previous checkpoint, or \
             from its start",
            &[("file", name)],
        );
    }
    for warning in journal.warnings() {
        log::warn("check the data directory", &[("what", warning)]);
    }
    for damage in &report.harmless {
        log::warn("found damage that affects no record", &[("what", damage)]);
    }
}

/// Builds the settings that all shards share from the node's settings.
pub(super) fn shard_settings(
    settings: &Settings,
    pager: &Arc<Pager>,
    topic_access: &TopicAccess,
) -> Result<ShardSettings, String> {
    let scratch = ScratchFile::new(settings.data_dir.clone()).with_pager(pager);
    let source_rules = Arc::new(SourceRules(Arc::clone(&topic_access.rules)));
    Ok(ShardSettings {
        content_bytes_max: settings.body_cache_bytes.0,
        index_page_entries: settings.index_page_entries,
        index_bytes_max: settings.index_bytes_max.0,
        scratch: Some(Arc::new(scratch)),
        event_virtual_host: events::virtual_host(settings),
        nanoseconds: Some(menzil_base::clock::monotonic_ns),
        credit_bytes: settings.delivery_credit_bytes.0,
        transaction_bytes_max: settings.tx_bytes_max.0,
        dead_letter_counts_client_headers: settings.dead_letter_counts_client_headers,
        chunk_bytes: settings.chunk_bytes(),
        sessions: session_settings(settings),
        consumers_per_channel_max: settings.consumers_per_channel_max,
        rules: ShardRules {
            consumer_timeout_ms: Some(settings.consumer_timeout_ms).filter(|ms| *ms > 0),
            default_policies: crate::metadata::changes::default_operator_policies(settings)?,
            disabled_features: settings.disabled_features.clone(),
            publish_interceptors: publish_interceptors(&settings.message_stamps),
            reports_presence: settings.mqtt_presence,
            sessions_count_payloads: settings.mqtt_session_counts_payloads,
            upgrades_qos: settings.mqtt_upgrade_qos,
            in_flight_bytes_max: NonZeroU32::new(settings.mqtt_in_flight_bytes_max.as_u32()),
            retained_source_check: settings.mqtt_check_retain_source.then_some(source_rules),
            adds_sent_time: settings
                .message_stamps
                .iter()
                .any(|name| name == "sent_time"),
            object_limits: object_limits(settings),
            transaction_messages_max: Some(settings.tx_messages_max),
            partitions_max: Some(settings.stream_partitions_max.into()),
            batch_bytes_max: Some(settings.stream_batch_bytes_max.as_u32()),
            log_virtual_host: Name::new(settings.log_virtual_host.as_bytes())
                .filter(|name| !name.is_empty()),
            disposer: Some(crate::resources::disposal::drop_in_background),
        },
        ..ShardSettings::default()
    })
}

/// Returns the limits on queues and exchanges, or `None` if both are unlimited.
fn object_limits(settings: &Settings) -> Option<Arc<ObjectLimits>> {
    if settings.queues_max == u32::MAX && settings.exchanges_max == u32::MAX {
        return None;
    }
    Some(Arc::new(ObjectLimits {
        queues: ObjectLimit::new(settings.queues_max.into()),
        exchanges: ObjectLimit::new(settings.exchanges_max.into()),
    }))
}

/// Parses `message_stamps`, the list of values that the broker adds to published messages. Returns
/// `None` if there are none.
fn publish_interceptors(listed: &[String]) -> Option<Box<PublishInterceptors>> {
    let mode_of = |if_missing: &str, overwrite: &str| {
        if listed.iter().any(|name| name == overwrite) {
            InterceptorMode::Overwrite
        } else if listed.iter().any(|name| name == if_missing) {
            InterceptorMode::IfMissing
        } else {
            InterceptorMode::Off
        }
    };
    // `sent_time` applies to deliveries, and all other stamps to publishes.
    if listed.iter().all(|name| name == "sent_time") {
        return None;
    }
    Some(Box::new(PublishInterceptors {
        timestamp: mode_of("timestamp", "timestamp_overwrite"),
        routed_by: mode_of("node", "node_overwrite"),
        node_name: menzil_base::host::node_name().to_owned(),
        // This stamp has only one form, which always overwrites.
        mqtt_client_id: mode_of("mqtt_client_id", "mqtt_client_id"),
    }))
}
