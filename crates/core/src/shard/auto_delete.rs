//! Durable auto-delete exchanges that lose their last binding in a restart or a failover.
//!
//! The journal has no bindings of transient queues and exchanges, so without a marker recovery
//! could not distinguish such an exchange from one that was never bound.

use menzil_model::{ExchangeId, Fact, Name};

use super::Shard;
use super::exchange::DeletedObject;
use crate::api::Context;

const SECTION: &str = "exchange-once-bound";

impl Shard {
    /// Records that a durable auto-delete exchange has had a transient binding.
    pub(super) fn record_transient_binding(&mut self, cx: &mut Context<'_>, source: ExchangeId) {
        let exchange = self.topology.exchange_by_id(source);
        if exchange.is_some_and(|exchange| exchange.durable && exchange.auto_delete)
            && !self.transiently_bound.contains(&source)
            && cx.log.has_room(0)
        {
            self.record(cx, fact(source), true);
        }
    }

    pub(super) fn apply_transient_binding_marker(&mut self, section: &Name, key: &[Name]) {
        let id = key.first().and_then(|id| id.to_string().parse().ok());
        if let Some(id) = id.map(ExchangeId)
            && section.as_bytes() == SECTION.as_bytes()
            && self.topology.exchange_by_id(id).is_some()
        {
            self.transiently_bound.insert(id);
        }
    }

    /// After recovery, deletes the auto-delete exchanges that had only transient bindings.
    pub(super) fn delete_unbound_exchanges(&mut self, cx: &mut Context<'_>) {
        for id in self.transiently_bound.clone() {
            if self.transiently_bound.contains(&id) && !self.topology.has_bindings_from(id) {
                let gone = self.cascade_deleted_exchanges(DeletedObject::Exchange(id));
                self.record_deleted(cx, None, &gone);
            }
        }
    }
}

pub(super) fn fact(exchange: ExchangeId) -> Fact {
    Fact::Catalogued {
        section: Name::from(SECTION),
        key: vec![Name::cut(exchange.to_string().as_bytes())],
        value: Some("true".into()),
    }
}
