//! Derives the links of a virtual host from its definitions. There is one link for each shovel, for
//! each MQTT bridge, and for each pair of a federated exchange or queue and an upstream.
//!
//! A *plan* describes one link. Dynamic definitions are runtime parameters in the *catalog*, the
//! broker's store of metadata, and static ones are in the settings file. A *set* is a named list of
//! upstreams, which may override their keys.
//!
//! A definition's *creator* is the user who set it, and an [`Owner`] holds that user's current
//! permissions. A link is *suspended* while its creator lacks a permission. The *shard* is the
//! state of the virtual host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use menzil_core::{Applied, Pattern, Shard};
use menzil_model::{Name, Value as Field, text_of};
use menzil_node::auth::access::Owner;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::catalog::link::{
    BRIDGE, LinkState, SHOVEL, STATIC_SHOVEL, UPSTREAM, UPSTREAM_SET,
};
use menzil_node::metadata::catalog::{CLUSTER_NAME, Catalog};
use menzil_node::monitoring::views;
use serde_json::{Map, Value, json};

use crate::bridge::Bridge;
use crate::federation::Bindings;
use crate::permit::{authorize_link, authorize_set_member};
use crate::settings::StaticLink;
use crate::shovel::{self, ROUTE_KEYS, ShovelContext};
use crate::spec::{Source, Spec};
use crate::status::{Kind, LinkKey};
use crate::upstream::{DownstreamContext, Upstream, parse_upstream_set};
use crate::uri::has_http_destination;

/// The error of a link begins with this while its creator lacks a right that it needs.
const SUSPENDED: &str = "it is suspended";

/// Everything that a link's task starts from. A link restarts when its plan changes.
#[derive(Clone, PartialEq)]
pub(crate) struct Plan {
    /// What the task does, or why the definition is not valid. An import of definitions or an
    /// earlier release may have stored an invalid definition.
    pub(crate) task_kind: Result<TaskKind, String>,
    /// The parameter's value, for a dynamic shovel.
    pub(crate) definition: Value,
    /// The names of the link's queues and exchanges, as its status shows them.
    pub(crate) route: Map<String, Value>,
    pub(crate) creator: Option<Name>,
    /// The creator's tags and permissions as text. The text is only compared, so that a change
    /// restarts the link.
    rights: String,
    /// The reason that the link must not connect, if its creator lacks a permission.
    pub(crate) suspension_reason: Option<String>,
    pub(crate) is_paused: bool,
    /// Whether the link has ever run. If it has not, it must not delete its queue on the source,
    /// because another broker may be using a queue of that name.
    pub(crate) has_run: bool,
    pub(crate) shard: ShardInstance,
}

#[derive(Clone, PartialEq)]
pub(crate) enum TaskKind {
    /// A shovel or a federation link moves messages.
    Forward(Arc<Spec>),
    Bridge(Arc<Bridge>),
    /// A new shovel of the settings file must first store its state in the catalog. That gives it
    /// an identifier, after which it is planned again.
    Register,
}

impl Plan {
    pub(crate) fn spec(&self) -> Option<&Arc<Spec>> {
        match &self.task_kind {
            Ok(TaskKind::Forward(spec)) => Some(spec),
            Ok(TaskKind::Bridge(_) | TaskKind::Register) | Err(_) => None,
        }
    }
}

/// A shard that is compared by identity, because a shard is replaced when its leadership ends.
#[derive(Clone)]
pub(crate) struct ShardInstance(pub(crate) Arc<ShardDriver>);

impl PartialEq for ShardInstance {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// The plan of each link, with the bindings that an exchange federation link copies upstream.
pub(crate) type Plans = BTreeMap<LinkKey, (Plan, Bindings)>;

/// An upstream as a policy selects it.
struct SelectedUpstream<'a> {
    name: &'a Name,
    /// The keys that a set replaces.
    overrides: Map<String, Value>,
    /// Whether the upstream was selected through a set that is paused.
    is_paused: bool,
    /// The name and the creator of the set that selected the upstream, if that set has a creator.
    set: Option<(Name, &'a str)>,
}

pub(crate) struct Planner<'a> {
    pub(crate) node: &'a Node,
    pub(crate) catalog: &'a Catalog,
    pub(crate) shard: &'a Arc<ShardDriver>,
}

impl Planner<'_> {
    pub(crate) fn plans(&self, static_links: &[StaticLink]) -> Plans {
        let mut plans = self.shovel_plans(self.parameters(SHOVEL).map(|(name, _)| name));
        for link in static_links
            .iter()
            .filter(|link| link.vhost == self.shard.name)
        {
            let kind = if link.is_bridge {
                self.add_bridge(link, &mut plans);
                Kind::Bridge
            } else {
                self.add_shovel(
                    Kind::StaticShovel,
                    &link.name,
                    &link.definition,
                    self.stored_state(STATIC_SHOVEL, &link.name),
                    &mut plans,
                );
                Kind::StaticShovel
            };
            // The settings are read before the cluster's level is known, so it is checked here.
            if let Err(reason) = link.check_key_levels(self.catalog.feature_level())
                && let Some((plan, _)) = plans.get_mut(&self.link_key(kind, &link.name))
            {
                plan.task_kind = Err(reason);
            }
        }
        if self.has_upstreams() {
            self.add_federation(&mut plans);
        }
        plans
    }

    /// The plans of the named dynamic shovels. Unknown names are skipped.
    pub(crate) fn shovel_plans<'n>(&self, names: impl IntoIterator<Item = &'n Name>) -> Plans {
        let mut plans = Plans::new();
        for name in names {
            if let Some(value) = self.catalog.parameters.get(self.catalog_key(SHOVEL, name)) {
                let state = self.stored_state(SHOVEL, name);
                self.add_shovel(Kind::DynamicShovel, name, value, state, &mut plans);
            }
        }
        plans
    }

    pub(crate) fn has_upstreams(&self) -> bool {
        self.parameters(UPSTREAM).next().is_some()
    }

    fn parameters(&self, wanted: &'static str) -> impl Iterator<Item = (&Name, &Value)> {
        self.catalog
            .parameters
            .iter_pair(self.shard.name.as_bytes(), wanted.as_bytes())
            .map(|([.., name], value)| (name, value))
    }

    fn catalog_key<'k>(&'k self, component: &'k str, name: &'k Name) -> [&'k [u8]; 3] {
        [
            self.shard.name.as_bytes(),
            component.as_bytes(),
            name.as_bytes(),
        ]
    }

    fn stored_state(&self, component: &str, name: &Name) -> Option<&LinkState> {
        self.catalog.links.get(self.catalog_key(component, name))
    }

    /// Builds the parts of a plan that all links share, and checks the creator's permissions.
    fn base_plan(
        &self,
        mut spec: Result<Spec, String>,
        state: Option<&LinkState>,
        route: Map<String, Value>,
    ) -> Plan {
        let creator = state.and_then(|state| state.creator.as_deref());
        let owner = Owner::from_creator(&self.node.users, creator);
        let denial = spec.as_mut().ok().and_then(|spec| {
            authorize_link(&owner, &self.shard.name, spec, &self.node.settings).err()
        });
        let creator = creator.map(|user| Name::truncated_from(user.as_bytes()));
        let rights = creator
            .as_ref()
            .map_or_default(|user| self.encode_rights(user.as_bytes(), spec.as_ref().ok()));
        Plan {
            suspension_reason: denial.map(|reason| format!("{SUSPENDED}: {reason}")),
            task_kind: spec
                .map(|spec| TaskKind::Forward(Arc::new(spec)))
                .map_err(|reason| format!("its definition is not valid: {reason}")),
            definition: Value::Null,
            route,
            rights,
            creator,
            // A link without a stored state has no identifier yet, and does not run.
            is_paused: state.is_none_or(|state| state.is_paused),
            has_run: state.is_some_and(|state| state.has_run),
            shard: ShardInstance(Arc::clone(self.shard)),
        }
    }

    /// Encodes the user's tags and permissions as text that changes whenever the link must restart.
    fn encode_rights(&self, user: &[u8], spec: Option<&Spec>) -> String {
        let tags = self.node.users.with_directory(|users| {
            users
                .account(user)
                .map(menzil_node::auth::users::Account::tags)
        });
        // A shovel that imports from another broker does not restart when permissions change. A
        // restart returns messages to the source, whose delivery limit could discard them. The
        // shovel's destination reloads the permissions for each batch instead.
        if spec.is_some_and(Spec::imports_from_remote_source) {
            return json!(tags).to_string();
        }
        let permissions: Vec<_> = self
            .catalog
            .permissions
            .iter_prefix(user)
            .map(|([_, vhost], permission)| (vhost.to_string(), permission))
            .collect();
        let topics: Vec<_> = self
            .catalog
            .topic_permissions
            .iter_prefix(user)
            .map(|(key, permission)| (format!("{key:?}"), permission))
            .collect();
        let rules = format!("{:?}", self.node.users.topic_access.user_rights(user));
        json!([tags, permissions, topics, rules]).to_string()
    }

    fn add_bridge(&self, link: &StaticLink, plans: &mut Plans) {
        let state = self.stored_state(BRIDGE, &link.name);
        let host = menzil_node::auth::sessions::bridges::host_name(self.node);
        let bridge = Bridge::parse(&link.definition, &text_of(link.name.as_bytes()), host);
        // A bridge has no `Spec`. The empty error below is a placeholder, which `task_kind` replaces.
        let plan = Plan {
            task_kind: bridge.map(|bridge| TaskKind::Bridge(Arc::new(bridge))),
            is_paused: state.is_some_and(|state| state.is_paused),
            ..self.base_plan(Err(String::new()), state, Map::new())
        };
        plans.insert(
            self.link_key(Kind::Bridge, &link.name),
            (plan, Bindings::default()),
        );
    }

    fn add_shovel(
        &self,
        kind: Kind,
        name: &Name,
        value: &Value,
        state: Option<&LinkState>,
        plans: &mut Plans,
    ) {
        let context = ShovelContext {
            cluster: self.catalog.cluster_name(),
            vhost: &text_of(self.shard.name.as_bytes()),
            name: &text_of(name.as_bytes()),
            id: state.map_or(0, |state| state.id),
            is_static: kind == Kind::StaticShovel,
            is_predeclared: self.node.settings.shovel_predeclared,
        };
        let route = shovel_route(value);

        let spec =
            shovel::parse_definition(value, &context).and_then(shovel::check_source_exchange);
        let mut plan = Plan {
            definition: value.clone(),
            ..self.base_plan(spec, state, route)
        };
        if context.is_static && state.is_none() {
            plan.task_kind = Ok(TaskKind::Register);
            plan.is_paused = false;
        }
        plans.insert(self.link_key(kind, name), (plan, Bindings::default()));
    }

    fn link_key(&self, kind: Kind, name: &Name) -> LinkKey {
        LinkKey {
            vhost: self.shard.name.clone(),
            kind,
            name: name.clone(),
            upstream: Name::empty(),
            remote_name: Name::empty(),
        }
    }

    fn add_federation(&self, plans: &mut Plans) {
        let policies = self.shard.inspect(Shard::view_policies);
        let definitions = self.shard.collect_definitions();
        for exchange in &definitions.exchanges {
            // RabbitMQ does not federate internal exchanges either.
            let selected = if exchange.internal {
                Vec::new()
            } else {
                self.select_upstreams(&policies.of_exchange(&exchange.name))
            };
            let bindings = if selected.is_empty() {
                Bindings::default()
            } else {
                self.bindings(&exchange.name)
            };
            for selection in selected {
                let (key, plan) = self.plan_federation_link(
                    Kind::Exchange,
                    &exchange.name,
                    &selection,
                    |upstream, context| upstream.exchange_link_spec(context, exchange),
                );
                plans.insert(key, (plan, Arc::clone(&bindings)));
            }
        }

        let is_link_queue = |queue: &&menzil_model::fact::QueueDefinition| {
            queue.arguments.find(b"x-internal-purpose").is_some()
        };
        for queue in definitions
            .queues
            .iter()
            .filter(|queue| !is_link_queue(queue))
        {
            for selection in self.select_upstreams(&policies.of_queue(queue)) {
                let (key, plan) = self.plan_federation_link(
                    Kind::Queue,
                    &queue.name,
                    &selection,
                    |upstream, context| upstream.queue_link_spec(context, queue),
                );
                plans.insert(key, (plan, Bindings::default()));
            }
        }
    }

    fn bindings(&self, exchange: &Name) -> Bindings {
        let filter = menzil_core::Bindings::From(exchange.clone());
        let bindings = views::bindings_at_least_once(self.shard, &filter)
            .map(|binding| (binding.key, binding.arguments.as_bytes().to_vec()));
        Arc::new(bindings.collect::<BTreeSet<_>>())
    }

    /// Returns the upstreams that a policy selects by name, by pattern or by set.
    fn select_upstreams(&self, policy: &Applied) -> Vec<SelectedUpstream<'_>> {
        let policy_value = |name: &str| match policy.definition.find(name.as_bytes()) {
            Some(Field::LongString(text)) => Some(text),
            _ => None,
        };

        match (
            policy_value("federation-upstream"),
            policy_value("federation-upstream-pattern"),
            policy_value("federation-upstream-set"),
        ) {
            (Some(wanted), ..) => self.select_by_name(&|name| name == wanted),
            (_, Some(pattern), _) => {
                let pattern = Pattern::stored(pattern);
                self.select_by_name(&|name| pattern.is_match(name))
            }
            (.., Some(b"all")) => self.select_by_name(&|_| true),
            (.., Some(set)) => self.select_set(&Name::truncated_from(set)),
            (None, None, None) => Vec::new(),
        }
    }

    fn select_by_name(&self, wanted: &dyn Fn(&[u8]) -> bool) -> Vec<SelectedUpstream<'_>> {
        self.parameters(UPSTREAM)
            .filter(|(name, _)| wanted(name.as_bytes()))
            .map(|(name, _)| SelectedUpstream {
                name,
                overrides: Map::new(),
                is_paused: false,
                set: None,
            })
            .collect()
    }

    fn select_set(&self, set: &Name) -> Vec<SelectedUpstream<'_>> {
        let is_paused = self
            .stored_state(UPSTREAM_SET, set)
            .is_some_and(|state| state.is_paused);
        let members = self
            .catalog
            .parameters
            .get(self.catalog_key(UPSTREAM_SET, set))
            .and_then(|value| parse_upstream_set(value).ok())
            .unwrap_or_default();
        let creator = self.catalog.creator(self.catalog_key(UPSTREAM_SET, set));
        let select = |(wanted, overrides): (String, _)| {
            let upstream = self
                .select_by_name(&|name| name == wanted.as_bytes())
                .pop()?;
            Some(SelectedUpstream {
                overrides,
                is_paused,
                set: creator.map(|creator| (set.clone(), creator)),
                ..upstream
            })
        };
        members.into_iter().filter_map(select).collect()
    }

    /// Plans the federation link between the exchange or queue `name` and one upstream.
    fn plan_federation_link(
        &self,
        kind: Kind,
        name: &Name,
        selected: &SelectedUpstream<'_>,
        build_spec: impl FnOnce(&Upstream, &DownstreamContext<'_>) -> Result<Spec, String>,
    ) -> (LinkKey, Plan) {
        let mut value = self
            .catalog
            .parameters
            .get(self.catalog_key(UPSTREAM, selected.name))
            .cloned()
            .unwrap_or_default();
        if let Some(keys) = value.as_object_mut() {
            keys.extend(selected.overrides.clone());
        }

        let state = self.stored_state(UPSTREAM, selected.name);
        let context = DownstreamContext {
            cluster: self.catalog.cluster_name(),
            has_cluster_name: self.catalog.global_parameters.get([CLUSTER_NAME]).is_some(),
            vhost: &self.shard.name,
            upstream: &text_of(selected.name.as_bytes()),
            id: state.map_or(0, |state| state.id),
        };
        let upstream = Upstream::parse(&value, &text_of(self.shard.name.as_bytes()));
        let mut spec = upstream.and_then(|upstream| build_spec(&upstream, &context));

        let set_suspension = self.authorize_set(selected, spec.as_mut().ok());

        let route = federation_route(kind, name, spec.as_ref().ok());
        let remote_name = selected.overrides.get(kind.name()).and_then(Value::as_str);
        let key = LinkKey {
            upstream: selected.name.clone(),
            remote_name: Name::truncated_from(remote_name.unwrap_or_default().as_bytes()),
            ..self.link_key(kind, name)
        };
        let mut plan = self.base_plan(spec, state, route);
        plan.is_paused |= selected.is_paused;
        plan.suspension_reason = plan.suspension_reason.or(set_suspension);
        (key, plan)
    }

    /// Restricts `spec` to the rights of the creator of the set that selected the upstream. Returns
    /// the reason for suspending the link if those rights are not enough.
    fn authorize_set(
        &self,
        selected: &SelectedUpstream<'_>,
        spec: Option<&mut Spec>,
    ) -> Option<String> {
        let (set, creator) = selected.set.as_ref()?;
        let owner = Owner::from_creator(&self.node.users, Some(creator));
        let reason = authorize_set_member(
            &owner,
            &self.shard.name,
            &selected.overrides,
            spec?,
            &self.node.settings,
        )
        .err()?;
        Some(format!(
            "{SUSPENDED}: set '{set}' replaces keys of the upstream, and {reason}"
        ))
    }
}

/// The names and protocols that the status of a shovel shows.
fn shovel_route(value: &Value) -> Map<String, Value> {
    let mut route = Map::new();
    for key in ["src-protocol", "dest-protocol"]
        .into_iter()
        .chain(ROUTE_KEYS)
    {
        let default = key.ends_with("protocol").then_some("amqp091");
        if let Some(text) = value.get(key).and_then(Value::as_str).or(default) {
            route.insert(key.replace('-', "_"), text.into());
        }
    }
    if has_http_destination(value) {
        route.insert("dest_protocol".to_owned(), "http".into());
    }
    route
}

/// The names that the status of a federation link shows.
fn federation_route(kind: Kind, name: &Name, spec: Option<&Spec>) -> Map<String, Value> {
    let mut route = Map::new();
    let mut add = |key: &str, name: &Name| {
        route.insert(key.to_owned(), text_of(name.as_bytes()).into());
    };
    add(kind.name(), name);
    if let Some(spec) = spec {
        match &spec.source {
            Source::Upstream(upstream) => add("upstream_exchange", &upstream.exchange.name),
            Source::Queue(queue) => {
                add("upstream_queue", &queue.name);
                add("consumer_tag", &spec.consumer.tag);
            }
            Source::Exchange { .. } => {}
        }
    }
    route
}
