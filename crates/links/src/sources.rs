//! Tells each virtual host which of its queues are *sources*, which shovels or federation links
//! consume from. A source must not be deleted as unused while its link is disconnected (ADR 0043).
//!
//! Every node derives the sources of all shovels from the catalog, so a new leader knows them
//! before it serves. Federation links depend on policies, which only the leader of their virtual
//! host knows. That leader sends the other nodes a *report* of these links' sources, and each node
//! keeps the latest report until a leader replaces it.
//!
//! A *shard* is the state of a virtual host, and the *catalog* is the metadata that all nodes
//! share. A *claim* says that a link reads a certain queue of this broker on behalf of its
//! *creator*, the user who defined the link. An [`Owner`] holds that user's current permissions.

pub(crate) mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use menzil_core::{Right, Subject};
use menzil_model::{Name, text_of};
use menzil_node::auth::access::Owner;
use menzil_node::driver::{LinkSources, Node, SourceQueues};
use menzil_node::feature_level;
use menzil_node::metadata::catalog::Catalog;
use menzil_node::metadata::catalog::link::{SHOVEL, STATIC_SHOVEL, UPSTREAM};
use serde_json::Value;

use self::report::Reports;
use crate::settings::StaticLink;
use crate::shovel::{self, ShovelContext};
use crate::spec::Spec;
use crate::upstream::Upstream;
use crate::uri::Protocol;

/// A virtual host and the name of a queue.
type QueueAddress = (Name, Name);

/// A queue that a link reads, and the link's creator.
type Claim = (QueueAddress, Option<String>);

#[derive(Default)]
pub(crate) struct Sources {
    /// The claims of the shovels in the settings file.
    static_claims: Vec<Claim>,
    /// The catalog that `shovels` reflects.
    catalog: Option<Arc<Catalog>>,
    /// The claims of each dynamic shovel, by its virtual host, component and name.
    shovels: BTreeMap<[Name; 3], Vec<Claim>>,
    /// For each virtual host that federates from this same broker, the virtual hosts that its
    /// upstreams name.
    upstreams: BTreeMap<Name, BTreeSet<Name>>,
    /// The latest reported claims of each virtual host's federation links.
    reports: Reports,
    /// The claims whose creators could not read the queue at the last check.
    refused: BTreeSet<Claim>,
}

/// The sources of one virtual host. Building its maps at once is faster than inserting each queue.
#[derive(Default)]
struct AcceptedClaims {
    names: Vec<Name>,
    creators: Vec<(Name, Name)>,
}

impl AcceptedClaims {
    fn into_source_queues(self) -> SourceQueues {
        SourceQueues {
            names: Arc::new(self.names.into_iter().collect()),
            creators: Arc::new(self.creators.into_iter().collect()),
        }
    }
}

impl Sources {
    /// Derives the sources from a catalog. Only the dynamic shovels that have changed are parsed
    /// again.
    pub(crate) fn update_shovels(
        &mut self,
        node: &Node,
        catalog: &Arc<Catalog>,
        static_links: &[StaticLink],
    ) {
        let old = self.catalog.replace(Arc::clone(catalog));
        if old.as_ref().is_some_and(|old| Arc::ptr_eq(old, catalog)) {
            return;
        }

        self.static_claims.clear();
        for link in static_links.iter().filter(|link| !link.is_bridge) {
            let key = [link.vhost.clone(), STATIC_SHOVEL.into(), link.name.clone()];
            self.static_claims
                .extend(claims_of_shovel(catalog, &key, &link.definition));
        }

        // The cluster name is an input of parsing, so a new name invalidates all earlier results.
        let old = old.filter(|old| old.cluster_name() == catalog.cluster_name());
        let changed = if let Some(old) = &old {
            let mut keys = catalog.parameters.all_changed_since(&old.parameters);
            keys.extend(catalog.links.all_changed_since(&old.links));
            keys.sort_unstable();
            keys.dedup();
            keys
        } else {
            self.shovels.clear();
            catalog.parameters.iter().map(|(key, _)| key).collect()
        };
        let mut have_upstreams_changed = old.is_none();
        for key @ [_, component, _] in changed {
            if component.as_bytes() == SHOVEL.as_bytes() {
                self.update_shovel(catalog, key);
            }
            have_upstreams_changed |= component.as_bytes() == UPSTREAM.as_bytes();
        }

        if have_upstreams_changed {
            self.upstreams = local_upstreams(catalog);
            self.reports
                .retain(|vhost, _| self.upstreams.contains_key(vhost));
        }
        self.apply_to_shards(node);
    }

    fn update_shovel(&mut self, catalog: &Catalog, key: &[Name; 3]) {
        if let Some(definition) = catalog.parameters.get(key.each_ref()) {
            let claims = claims_of_shovel(catalog, key, definition);
            self.shovels.insert(key.clone(), claims);
        } else {
            self.shovels.remove(key);
        }
    }

    pub(crate) fn has_local_upstreams(&self, vhost: &Name) -> bool {
        self.upstreams.contains_key(vhost)
    }

    /// Stores the reports that have changed, and updates the shards if there are any.
    pub(crate) fn add_reports(&mut self, node: &Node, mut reports: Reports) {
        reports.retain(|vhost, report| {
            self.has_local_upstreams(vhost) && self.reports.get(vhost) != Some(&*report)
        });
        if !reports.is_empty() {
            self.reports.extend(reports);
            self.apply_to_shards(node);
        }
    }

    /// Gives each shard the names of its source queues. A queue counts as a source while the link's
    /// creator may read it.
    fn apply_to_shards(&mut self, node: &Node) {
        let mut accepted = BTreeMap::<&Name, AcceptedClaims>::new();
        let mut refused = BTreeSet::new();
        let mut owners = BTreeMap::new();
        let shovels = self.shovels.values().flatten().chain(&self.static_claims);
        for claim @ ((vhost, queue), creator) in shovels.chain(self.reports.values().flatten()) {
            let owner = owners
                .entry(creator)
                .or_insert_with(|| Owner::from_creator(&node.users, creator.as_deref()));
            let read = Subject::Queue(queue.as_bytes(), Right::Read);
            let may_read = owner.check(vhost.as_bytes(), read).is_ok();
            if may_read || owner.is_administrator() {
                let sources = accepted.entry(vhost).or_default();
                sources.names.push(queue.clone());
                if may_read && let Some(creator) = creator {
                    let creator = Name::truncated_from(creator.as_bytes());
                    sources.creators.push((queue.clone(), creator));
                }
            } else {
                refused.insert(claim.clone());
            }
        }

        let mut new_sources: LinkSources = accepted
            .into_iter()
            .map(|(vhost, claims)| (vhost.clone(), claims.into_source_queues()))
            .collect();
        self.hold_newly_refused(node, &refused, &new_sources);
        self.refused = refused;
        self.mark_unreported(node, &mut new_sources);

        let old = std::mem::replace(&mut *node.link_sources.lock(), new_sources.clone());
        for shard in node.shards.all() {
            if old.get(&shard.name) != new_sources.get(&shard.name) {
                shard.apply_link_sources(node);
            }
        }
    }

    /// Puts a queue on hold when it stops being a source because the link's creator has lost the
    /// permission to read it. The hold keeps the queue from being deleted as unused.
    fn hold_newly_refused(
        &self,
        node: &Node,
        refused: &BTreeSet<Claim>,
        new_sources: &LinkSources,
    ) {
        for ((vhost, queue), _) in refused.difference(&self.refused) {
            let contains_queue = |sources: &LinkSources| {
                sources
                    .get(vhost)
                    .is_some_and(|queues| queues.names.contains(queue))
            };
            let was_source = contains_queue(&node.link_sources.lock());
            if was_source
                && !contains_queue(new_sources)
                && let Some(shard) = node.shards.get(vhost.as_bytes())
            {
                shard.hold_queue(node, queue);
            }
        }
    }

    /// Marks the virtual hosts that may have sources of federation links that are not reported yet.
    fn mark_unreported(&self, node: &Node, new_sources: &mut LinkSources) {
        for (downstream, vhosts) in &self.upstreams {
            if !self.reports.contains_key(downstream)
                && node.has_feature_level(feature_level::RELEASE_0_4)
            {
                for vhost in vhosts {
                    // The downstream's leader has not reported yet. The empty name tells the shard
                    // that it may have sources that are still unknown.
                    Arc::make_mut(&mut new_sources.entry(vhost.clone()).or_default().names)
                        .insert(Name::empty());
                }
            }
        }
    }
}

/// Returns, for each virtual host, the virtual hosts of this broker that its upstreams name.
fn local_upstreams(catalog: &Catalog) -> BTreeMap<Name, BTreeSet<Name>> {
    let mut upstreams = BTreeMap::<Name, BTreeSet<Name>>::new();
    for ([vhost, component, _], value) in catalog.parameters.iter() {
        if component.as_bytes() == UPSTREAM.as_bytes()
            && let Ok(upstream) = Upstream::parse(value, &text_of(vhost.as_bytes()))
        {
            for uri in upstream.uris() {
                if uri.protocol == Protocol::Local {
                    upstreams
                        .entry(vhost.clone())
                        .or_default()
                        .insert(uri.vhost.clone());
                }
            }
        }
    }
    upstreams
}

fn link_id(catalog: &Catalog, key: &[Name; 3]) -> u32 {
    catalog
        .links
        .get(key.each_ref())
        .map_or(0, |state| state.id)
}

fn claims_of_shovel(catalog: &Catalog, key: &[Name; 3], definition: &Value) -> Vec<Claim> {
    let [vhost, component, name] = key;
    let context = ShovelContext {
        cluster: catalog.cluster_name(),
        vhost: &text_of(vhost.as_bytes()),
        name: &text_of(name.as_bytes()),
        id: link_id(catalog, key),
        is_static: component.as_bytes() == STATIC_SHOVEL.as_bytes(),
        is_predeclared: false,
    };
    let creator = catalog.creator(key.each_ref()).map(str::to_owned);
    match shovel::parse_definition(definition, &context).and_then(shovel::check_source_exchange) {
        Ok(spec) => local_source_queues(&spec)
            .into_iter()
            .map(|address| (address, creator.clone()))
            .collect(),
        Err(_) => Vec::new(),
    }
}

/// Returns the queues of this broker that a link may consume from.
fn local_source_queues(spec: &Spec) -> Vec<QueueAddress> {
    spec.source_uris
        .iter()
        .filter(|uri| uri.protocol == Protocol::Local)
        .map(|uri| (uri.vhost.clone(), spec.source.queue(&uri.vhost).name))
        .collect()
}
