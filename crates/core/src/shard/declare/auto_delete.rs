//! Durable auto-delete exchanges that lose their last binding in a restart or a failover.
//!
//! The journal has no bindings of transient queues and exchanges, so without a marker recovery
//! could not distinguish such an exchange from one that was never bound.

use menzil_model::{ExchangeId, Fact, Name};

use super::exchange::{DeletedObject, cascade_deleted_exchanges};
use crate::api::Context;
use crate::shard::Shard;
use crate::topology::Topology;

/// The section of the metadata records (`Fact::Catalogued`) that store the markers.
const SECTION: &str = "exchange-once-bound";

impl Shard {
    /// Records that a durable auto-delete exchange has had a transient binding.
    pub(crate) fn record_transient_binding(&mut self, cx: &mut Context<'_>, source: ExchangeId) {
        let exchange = self.topology.exchange_by_id(source);
        if exchange.is_some_and(|exchange| exchange.durable && exchange.auto_delete)
            && !self.transiently_bound_exchanges.contains(&source)
            && cx.log.has_room(0)
        {
            self.journal_and_apply(cx, transient_binding_marker(source), true);
        }
    }

    /// After recovery, deletes the auto-delete exchanges that had only transient bindings.
    pub(crate) fn delete_unbound_exchanges(&mut self, cx: &mut Context<'_>) {
        for id in self.transiently_bound_exchanges.clone() {
            // An earlier iteration may already have deleted this exchange as part of a cascade.
            if self.transiently_bound_exchanges.contains(&id)
                && !self.topology.has_bindings_from(id)
            {
                let deleted =
                    cascade_deleted_exchanges(&self.topology, DeletedObject::Exchange(id));
                self.record_cascading_deletion(cx, None, &deleted);
            }
        }
    }
}

/// Builds the fact that marks an exchange as having had a transient binding.
pub(crate) fn transient_binding_marker(exchange: ExchangeId) -> Fact {
    Fact::Catalogued {
        section: Name::from(SECTION),
        key: vec![Name::truncated_from(exchange.to_string().as_bytes())],
        value: Some("true".into()),
    }
}

/// If this journal key was written by [`transient_binding_marker`], returns the auto-delete
/// exchange that it names, provided the exchange still exists.
pub(crate) fn parse_transient_binding_marker(
    topology: &Topology,
    section: &Name,
    key: &[Name],
) -> Option<ExchangeId> {
    if section.as_bytes() != SECTION.as_bytes() {
        return None;
    }
    let id = ExchangeId(key.first()?.to_string().parse().ok()?);
    topology.exchange_by_id(id).map(|exchange| exchange.id)
}
