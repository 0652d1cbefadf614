//! Tells the shards which of their queues defined links read, so that they keep them (ADR 0043).
//!
//! Every node derives the sources of all shovels from the catalog, so a new leader knows them before
//! it serves. Federation links depend on policies, which only their own leader knows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use menzil_model::{Name, text_of};
use menzil_node::catalog::Catalog;
use menzil_node::catalog::link::{SHOVEL, STATIC_SHOVEL};
use menzil_node::driver::{LinkSources, Node};
use serde_json::Value;

use crate::plan::Plan;
use crate::settings::StaticLink;
use crate::shovel::{self, Origin};
use crate::spec::Spec;
use crate::status::{Key, Kind};
use crate::uri::Protocol;

/// A virtual host and the name of a queue.
type Address = (Name, Name);

#[derive(Default)]
pub(crate) struct Sources {
    configured: Vec<Address>,
    /// The catalog that `shovels` reflects.
    catalog: Option<Arc<Catalog>>,
    shovels: BTreeMap<[Name; 3], Vec<Address>>,
    federated: Vec<Address>,
}

impl Sources {
    /// Parses only the definitions that have changed.
    pub(crate) fn update_shovels(
        &mut self,
        node: &Node,
        catalog: &Arc<Catalog>,
        configured: &[StaticLink],
    ) {
        let old = self.catalog.replace(Arc::clone(catalog));
        if old.as_ref().is_some_and(|old| Arc::ptr_eq(old, catalog)) {
            return;
        }
        self.configured.clear();
        for link in configured.iter().filter(|link| !link.is_bridge) {
            let key = [link.vhost.clone(), STATIC_SHOVEL.into(), link.name.clone()];
            self.configured
                .extend(of_shovel(catalog, &key, &link.definition));
        }
        let mut known = std::mem::take(&mut self.shovels);
        for (key @ [_, component, _], value) in catalog.parameters.iter() {
            if component.as_bytes() != SHOVEL.as_bytes() {
                continue;
            }
            let is_unchanged = old.as_ref().is_some_and(|old| {
                old.parameters.get(key.each_ref()) == Some(value)
                    && id_of(old, key) == id_of(catalog, key)
                    && old.cluster_name() == catalog.cluster_name()
            });
            let addresses = match known.remove(key) {
                Some(addresses) if is_unchanged => addresses,
                _ => of_shovel(catalog, key, value),
            };
            self.shovels.insert(key.clone(), addresses);
        }
        self.publish(node);
    }

    pub(crate) fn set_federated(&mut self, node: &Node, addresses: Vec<Address>) {
        if self.federated != addresses {
            self.federated = addresses;
            self.publish(node);
        }
    }

    fn publish(&self, node: &Node) {
        let mut new = LinkSources::default();
        let shovels = self.shovels.values().flatten().chain(&self.configured);
        for (vhost, queue) in shovels.chain(&self.federated) {
            Arc::make_mut(new.entry(vhost.clone()).or_default()).insert(queue.clone());
        }
        let old = std::mem::replace(&mut *node.link_sources.lock(), new.clone());
        for shard in node.shards.all() {
            if old.get(&shard.name) != new.get(&shard.name) {
                shard.apply_link_sources(node);
            }
        }
    }
}

/// The local sources of the federation links among these. A source that is itself federated is left
/// out, because two such queues would keep each other forever.
pub(crate) fn of_federation<'a>(links: impl Iterator<Item = (&'a Key, &'a Plan)>) -> Vec<Address> {
    let mut addresses = Vec::new();
    let mut federated = BTreeSet::new();
    for (key, plan) in links.filter(|(key, _)| matches!(key.kind, Kind::Queue | Kind::Exchange)) {
        let local = plan.spec().map(|spec| of_spec(spec)).unwrap_or_default();
        if key.kind == Kind::Queue && !local.is_empty() {
            federated.insert((key.vhost.clone(), key.name.clone()));
        }
        addresses.extend(local);
    }
    addresses.retain(|address| !federated.contains(address));
    addresses
}

fn id_of(catalog: &Catalog, key: &[Name; 3]) -> u32 {
    catalog
        .links
        .get(key.each_ref())
        .map_or(0, |state| state.id)
}

fn of_shovel(catalog: &Catalog, key: &[Name; 3], definition: &Value) -> Vec<Address> {
    let [vhost, component, name] = key;
    let origin = Origin {
        cluster: catalog.cluster_name(),
        vhost: &text_of(vhost.as_bytes()),
        name: &text_of(name.as_bytes()),
        id: id_of(catalog, key),
        is_static: component.as_bytes() == STATIC_SHOVEL.as_bytes(),
        is_predeclared: false,
    };
    match shovel::read(definition, &origin).and_then(shovel::runnable) {
        Ok(spec) => of_spec(&spec),
        Err(_) => Vec::new(),
    }
}

fn of_spec(spec: &Spec) -> Vec<Address> {
    spec.source_uris
        .iter()
        .filter(|uri| uri.protocol == Protocol::Local)
        .map(|uri| (uri.vhost.clone(), spec.source.queue(&uri.vhost).name))
        .collect()
}
