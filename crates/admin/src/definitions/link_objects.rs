//! Recognises the queues and exchanges that this broker's *links* (shovels and federation links)
//! declare for themselves. An export omits them, because an imported link uses other names, and
//! nobody would consume from the old queue.

use std::collections::BTreeSet;

use menzil_core::Outline;
use menzil_model::{Name, text_of};
use menzil_node::metadata::catalog::{CLUSTER_NAME, Catalog};

/// Removes these objects, and with them their bindings. The objects of other brokers' links stay.
pub(super) fn omit(outline: &mut Outline, catalog: &Catalog) {
    let ids: BTreeSet<_> = catalog
        .links
        .iter()
        .map(|(_, link)| format!("{:08x}", link.id))
        .collect();
    // Federation names its objects `federation: NAME -> CLUSTER`, with an optional suffix.
    let site = format!(" -> {}", catalog.cluster_name());
    let is_named = catalog.global_parameters.get([CLUSTER_NAME]).is_some();
    // A link's ID follows `shovel` or the default cluster name, as a hyphen and 8 hex digits.
    let has_own_id = |rest: &str| {
        let id = rest.strip_prefix('-').and_then(|rest| rest.get(..8));
        id.is_some_and(|id| ids.contains(id))
    };
    let is_own = |name: &Name| {
        let name = text_of(name.as_bytes());
        if let Some(rest) = name.strip_prefix("shovel") {
            return has_own_id(rest);
        }
        let parts = name.strip_prefix("federation: ");
        match parts.and_then(|rest| rest.rsplit_once(&site)) {
            // An explicit cluster name identifies this broker, so no link ID follows it.
            Some((_, rest)) if is_named => {
                matches!(rest, "" | " A" | " B") || rest.starts_with(':')
            }
            Some((_, rest)) => has_own_id(rest),
            None => false,
        }
    };
    outline.queues.retain(|queue| !is_own(&queue.name));
    outline.exchanges.retain(|exchange| !is_own(&exchange.name));
}
