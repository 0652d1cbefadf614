//! Recognises the queues and exchanges that this broker's *links* (shovels and federation links)
//! declare for themselves. An export omits them, because an imported link uses other names, and
//! nobody would consume from the old queue.

use std::collections::BTreeSet;

use menzil_core::Outline;
use menzil_model::{Name, text_of};
use menzil_node::metadata::catalog::{CLUSTER_NAME, Catalog};

/// Removes these objects, and with them their bindings. The objects of other brokers' links stay.
pub(super) fn omit(topology: &mut Outline, catalog: &Catalog) {
    let link_ids: BTreeSet<_> = catalog
        .links
        .iter()
        .map(|(_, link)| format!("{:08x}", link.id))
        .collect();
    // Federation names its objects `federation: NAME -> CLUSTER`, with an optional suffix.
    let cluster_suffix = format!(" -> {}", catalog.cluster_name());
    let has_explicit_cluster_name = catalog.global_parameters.get([CLUSTER_NAME]).is_some();
    // A link's ID follows `shovel` or the default cluster name, as a hyphen and 8 hex digits.
    let starts_with_link_id = |rest: &str| {
        let id = rest.strip_prefix('-').and_then(|rest| rest.get(..8));
        id.is_some_and(|id| link_ids.contains(id))
    };
    let belongs_to_local_link = |name: &Name| {
        let name = text_of(name.as_bytes());
        if let Some(rest) = name.strip_prefix("shovel") {
            return starts_with_link_id(rest);
        }
        let parts = name.strip_prefix("federation: ");
        match parts.and_then(|rest| rest.rsplit_once(&cluster_suffix)) {
            // An explicit cluster name identifies this broker, so no link ID follows it.
            Some((_, rest)) if has_explicit_cluster_name => {
                matches!(rest, "" | " A" | " B") || rest.starts_with(':')
            }
            Some((_, rest)) => starts_with_link_id(rest),
            None => false,
        }
    };
    topology
        .queues
        .retain(|queue| !belongs_to_local_link(&queue.name));
    topology
        .exchanges
        .retain(|exchange| !belongs_to_local_link(&exchange.name));
}
