//! Adds the audit records of a catalog change to that change, so that both commit together.

use menzil_base::log::Field;
use menzil_model::Fact;

use super::audit::for_each_change;
use super::details::add_changed_values;
use crate::driver::Node;
use crate::metadata::catalog::Catalog;
use crate::metadata::catalog::audit::{Actor, Record};

/// The most audit records for one change, which may be a whole import.
const RECORDS_MAX: u64 = 1000;
const RECORDS_ON_FULL_DISK_MAX: usize = 4;
/// The approximate journal space for a record and the eviction that it causes.
const RECORD_BYTES: usize = 512;
/// Space is reserved for this many records more than are stored.
const SPARE_RECORDS: usize = 8;

/// Adds the audit records for the changes in `changed` to `catalog`, and their facts to `facts`.
///
/// Returns the number of bytes that the caller must not count towards the size of the change. That
/// is the size of these facts if the disk is full, and otherwise 0. Only a small change may use a
/// full disk's reserved space, and auditing must not prevent that.
pub(super) fn record_changes(
    node: &Node,
    actor: &Actor,
    before: &Catalog,
    changed: &Catalog,
    catalog: &mut Catalog,
    facts: &mut Vec<Fact>,
) -> usize {
    // An actor without a protocol is the broker itself, whose changes are not recorded.
    if actor.protocol.is_none() || !node.is_auditing() {
        return 0;
    }
    let records_max = node.settings.audit_records_max;

    // One change may use only half of the limit, so that it does not evict all earlier records.
    let limit = RECORDS_MAX.min(records_max.div_ceil(2));
    let (mut records, change_count) = list_records(actor, before, changed, limit);
    let bytes = (records.len() + SPARE_RECORDS) * RECORD_BYTES;
    let is_disk_full = change_count > 0 && !node.journal.make_room(bytes as u64);
    if is_disk_full {
        records.truncate(RECORDS_ON_FULL_DISK_MAX);
    }

    let omitted = change_count - records.len() as u64;
    // One summary, without a virtual host or an object, stands for the omitted records.
    if omitted > 0
        && let Some(mut summary) = actor.new_record("audit.omitted", None, b"")
    {
        summary.add_detail("changes", omitted);
        records.push(summary);
    }

    // Evictions are written to the journal too, so they are limited on a full disk.
    let evictions_max = if is_disk_full {
        records.len()
    } else {
        usize::MAX
    };
    for record in records {
        catalog.audit.append(record);
    }
    catalog.audit.trim(records_max, evictions_max);

    let mut encoded_facts = Vec::new();
    for fact in catalog.take_changes() {
        if is_disk_full {
            fact.encode(&mut encoded_facts);
        }
        facts.push(fact);
    }
    encoded_facts.len()
}

/// The records of the first `limit` changes, and the number of all changes.
fn list_records(
    actor: &Actor,
    before: &Catalog,
    changed: &Catalog,
    limit: u64,
) -> (Vec<Record>, u64) {
    let mut records = Vec::new();
    let mut change_count = 0;
    let mut add = |action: &'static str, fields: &[Field<'_>]| {
        change_count += 1;
        if change_count <= limit {
            records.extend(record_of(actor, action, fields));
        }
    };

    // In a cluster, a virtual host from the settings may have a group and no entry.
    for ([name], group) in changed.groups.changes() {
        if group.is_none() && before.vhosts.get([name]).is_none() {
            add("vhost.deleted", &[("name", name)]);
        }
    }
    for_each_change(before, changed, &mut add);
    for record in &mut records {
        add_changed_values(record, before, changed);
    }
    (records, change_count)
}

fn record_of(actor: &Actor, action: &str, fields: &[Field<'_>]) -> Option<Record> {
    let text = |wanted: &str| {
        let field = fields.iter().find(|(name, _)| *name == wanted);
        field.map(|(_, value)| value.text())
    };
    let object = text("name").or_else(|| text("user"))?;
    let vhost = text("vhost").or_else(|| action.starts_with("vhost.").then(|| object.clone()));
    let vhost = vhost.as_deref().map(str::as_bytes);
    let mut record = actor.new_record(action, vhost, object.as_bytes())?;
    for (name, value) in fields {
        if !["name", "user", "vhost"].contains(name) {
            record.add_detail(name, value.text());
        }
    }
    Some(record)
}
