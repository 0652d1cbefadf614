//! Starts the recovered shards and logs what was recovered.

use std::sync::Arc;

use menzil_base::clock::Clock;
use menzil_base::config::{IngestRule, Settings};
use menzil_base::log;
use menzil_core::{ObjectLimit, ObjectLimits, ShardRules, ShardSettings, Stamp, Stamps};
use menzil_journal::{Journal, OsDisk};
use menzil_model::Name;

use crate::auth::sessions::session_settings;
use crate::driver::recovery::{Recovered, Recovery};
use crate::driver::shard_driver::ShardDriver;
use crate::driver::shards::Shards;
use crate::metadata::ingest_rules;
use crate::monitoring::events;
use crate::storage::commit_log::CommitLog;
use crate::storage::pager::Pager;
use crate::storage::pager::scratch::ScratchFile;

/// Starts the recovered shards and logs what was recovered.
pub(super) fn start_shards(
    rule_checker: &ingest_rules::Checker<'_>,
    clock: &Clock,
    journal: &Journal<OsDisk>,
    commit_log: &CommitLog,
    mut recovery: Recovery,
    check: impl FnOnce(&[Recovered]) -> Result<(), String>,
) -> Result<Shards, String> {
    let settings = rule_checker.settings;
    let mut configured = Vec::new();
    for name in &settings.virtual_hosts {
        let name = Name::new(name.as_bytes())
            .ok_or_else(|| format!("virtual host name {name:?} is too long"))?;
        configured.push(name);
    }
    let quarantined = recovery.quarantined();
    let mut shards = Vec::new();
    let recovered = recovery.finish(&configured);
    for (text, name) in settings.virtual_hosts.iter().zip(&configured) {
        if recovered.iter().any(|one| one.is_new && one.name == *name) {
            crate::metadata::changes::check_new_name("virtual_hosts", text)?;
        }
    }
    for one in &recovered {
        let rules = ingest_rules::all(settings, &recovery.catalog, &one.name);
        IngestRule::check_together(&rules)
            .map_err(|why| format!("the settings conflict with a stored ingest rule: {why}"))?;
        let collections = rules.iter().map(|rule| rule.collection.as_str());
        if let Some((_, why)) = ingest_rules::case_conflict(&one.shard, collections) {
            return Err(format!("ingest_rules: {why}"));
        }
    }
    check(&recovered)?;
    let took_ms = clock.uptime_ms();
    for one in &recovered {
        let mut run = (0, 0, 0);
        let mut needed = 0;
        let mut found = 0;
        one.shard.needs(&mut |first, count, references| {
            let (of, records, each) = run;
            if each == references && of + records == first {
                run.1 += count;
                return;
            }
            needed += records;
            found += journal.need(one.id, of, records, each);
            run = (first, count, references);
        });
        let (first, count, references) = run;
        needed += count;
        found += journal.need(one.id, first, count, references);
        if found < needed {
            log::error(
                "records that queues need are missing; `menzil journal verify` lists them",
                &[("virtual_host", &one.name), ("records", &(needed - found))],
            );
        }
    }
    journal.needs_known();
    for mut one in recovered {
        let marks = commit_log.marks(one.id);
        one.shard.set_arrival_time(clock.now_ms());
        let rules = rule_checker.in_effect(&one.name);
        rules.apply(
            clock.now_ms(),
            &mut one.shard,
            &mut commit_log.of(one.id, &marks),
        );
        one.shard.start(
            clock.now_ms(),
            &one.name,
            &mut commit_log.of(one.id, &marks),
        );
        let objects = one.shard.summary();
        log::info(
            if one.is_new {
                "virtual host created"
            } else {
                "virtual host recovered"
            },
            &[
                ("name", &one.name),
                ("exchanges", &objects.exchanges),
                ("queues", &objects.queues),
                ("bindings", &objects.bindings),
                ("messages", &objects.messages),
            ],
        );
        let driver = ShardDriver::new(
            one.id,
            one.name.clone(),
            one.shard,
            commit_log.marks(one.id),
        );
        driver.apply_catalog_entry(recovery.catalog.vhost(one.name.as_bytes()));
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
    Ok(Shards::new(shards, recovery.vacant, recovery.settings))
}

pub(super) fn shard_settings(
    settings: &Settings,
    pager: &Arc<Pager>,
) -> Result<ShardSettings, String> {
    let scratch = ScratchFile::new(settings.data_dir.clone()).with_pager(pager);
    Ok(ShardSettings {
        content_bytes_max: settings.body_cache_bytes.0,
        index_page_entries: settings.index_page_entries,
        index_bytes_max: settings.index_bytes_max.0,
        scratch: Some(Arc::new(scratch)),
        event_virtual_host: events::virtual_host(settings),
        nanoseconds: Some(menzil_base::clock::nanoseconds),
        credit_bytes: settings.delivery_credit_bytes.0,
        transaction_bytes_max: settings.tx_bytes_max.0,
        dead_letter_counts_client_headers: settings.dead_letter_counts_client_headers,
        chunk_bytes: settings.chunk_bytes(),
        sessions: session_settings(settings),
        consumers_per_channel_max: settings.consumers_per_channel_max,
        rules: ShardRules {
            consumer_timeout_ms: Some(settings.consumer_timeout_ms).filter(|ms| *ms > 0),
            first_policies: crate::metadata::changes::first_policies(settings)?,
            disabled: settings.disabled_features.clone(),
            stamps: stamps(&settings.message_stamps),
            stamps_deliveries: settings.message_stamps.iter().any(|one| one == "sent_time"),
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

fn object_limits(settings: &Settings) -> Option<Arc<ObjectLimits>> {
    (settings.queues_max.min(settings.exchanges_max) < u32::MAX).then(|| {
        Arc::new(ObjectLimits {
            queues: ObjectLimit::new(settings.queues_max.into()),
            exchanges: ObjectLimit::new(settings.exchanges_max.into()),
        })
    })
}

fn stamps(listed: &[String]) -> Option<Box<Stamps>> {
    let stamp = |if_missing: &str, overwrite: &str| {
        if listed.iter().any(|one| one == overwrite) {
            Stamp::Overwrite
        } else if listed.iter().any(|one| one == if_missing) {
            Stamp::IfMissing
        } else {
            Stamp::Off
        }
    };
    listed.iter().any(|one| one != "sent_time").then(|| {
        Box::new(Stamps {
            timestamp: stamp("timestamp", "timestamp_overwrite"),
            node: stamp("node", "node_overwrite"),
            node_name: menzil_base::host::node_name().to_owned(),
            mqtt_client_id: stamp("mqtt_client_id", "mqtt_client_id"),
        })
    })
}
