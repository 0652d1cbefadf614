//! A connection's slot in a virtual host: the permission and limits checked when it opens, and the
//! conditions that close it. Invariant: it counts against the limits until it is dropped.

pub(crate) mod cluster;

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_amqp::OpenError;
use menzil_model::{ChannelId, Name};

use crate::auth::access::{Identity, PermissionCheck};
use crate::driver::Node;
use crate::driver::link::ConnectionHandle;
use crate::driver::shard_driver::ShardDriver;
use crate::metadata::catalog::Limits;

/// A connection's share of the connection and channel limits, released when it is dropped.
pub struct ConnectionSlot {
    node: Arc<Node>,
    user: Name,
    shard: Arc<ShardDriver>,
    /// `None` in protocols without channels.
    channels: Option<Box<OpenChannels>>,
}

#[derive(Default)]
struct OpenChannels(BTreeSet<ChannelId>);

impl ConnectionSlot {
    /// Admits a connection to a virtual host if permissions and limits allow it.
    /// [`OpenError::Down`] means that the authorization backend is unreachable, or that this node
    /// no longer leads the virtual host. Any refusal renews the queues that the user has read.
    pub async fn take(
        node: &Arc<Node>,
        link: &ConnectionHandle,
        identity: &Identity,
        ask: PermissionCheck<'_>,
    ) -> Result<Self, OpenError> {
        let shard = node.shards.get(ask.vhost).ok_or_else(|| {
            let group = node
                .cluster
                .as_ref()
                .and_then(|one| one.group_of(ask.vhost));
            group.map_or(OpenError::NotFound, |_| OpenError::Down)
        })?;
        let slot = Self::admit(node, &shard, identity, ask).await;
        if slot.is_ok() {
            link.set_shard(shard);
        } else if !link.protocol.is_mqtt() {
            shard.batch(node).renew_queues_of(identity.name.clone());
        }
        slot
    }

    async fn admit(
        node: &Arc<Node>,
        shard: &Arc<ShardDriver>,
        identity: &Identity,
        ask: PermissionCheck<'_>,
    ) -> Result<Self, OpenError> {
        if !identity
            .may(&node.users, ask)
            .await
            .ok_or(OpenError::Down)?
        {
            return Err(OpenError::Refused);
        }
        let user = limited_user(identity);
        let of_user = user_limit(node, &user, Limits::CONNECTIONS);
        let (slot, here) = Self::count(node, user, shard, of_user)?;
        if node.cluster.is_some() && node.catalog.read().user_limits.get([&slot.user]).is_some() {
            let elsewhere = Box::pin(cluster::refresh(node, &slot.user)).await;
            if let Some(limit) = of_user.filter(|limit| here + elsewhere.connections > *limit) {
                return Err(OpenError::UserLimit(limit));
            }
        }
        Ok(slot)
    }

    /// Counts a connection that comes from the previous leader, where the limits have admitted it.
    pub fn resume(
        node: &Arc<Node>,
        link: &ConnectionHandle,
        identity: &Identity,
        shard: &Arc<ShardDriver>,
    ) -> Self {
        let user = limited_user(identity);
        let mut taken = node.connection_counts.0.lock();
        taken.vhosts.add(&shard.name);
        taken.users.add(&user);
        link.set_shard(Arc::clone(shard));
        Self {
            node: Arc::clone(node),
            user,
            shard: Arc::clone(shard),
            channels: None,
        }
    }

    /// As [`ConnectionSlot::resume`], for one of its channels.
    pub fn resume_channel(&mut self, channel: ChannelId) {
        if self.channels.get_or_insert_default().0.insert(channel) {
            let mut taken = self.node.connection_counts.0.lock();
            taken.channels.add(&self.user);
        }
    }

    /// Counts the connection on this node. Also returns how many its user then has here.
    fn count(
        node: &Arc<Node>,
        user: Name,
        shard: &Arc<ShardDriver>,
        of_user: Option<u64>,
    ) -> Result<(Self, u64), OpenError> {
        let vhost = &shard.name;
        let of_vhost = vhost_limit(node, vhost);
        let mut taken = node.connection_counts.0.lock();
        taken
            .vhosts
            .check(vhost, of_vhost)
            .map_err(OpenError::VhostLimit)?;
        taken
            .users
            .check(&user, of_user)
            .map_err(OpenError::UserLimit)?;
        taken.vhosts.add(vhost);
        taken.users.add(&user);
        let here = taken.users.of(&user);
        let slot = Self {
            node: Arc::clone(node),
            user,
            shard: Arc::clone(shard),
            channels: None,
        };
        Ok((slot, here))
    }

    /// Whether its virtual host or its user is near the limit of connections.
    pub fn is_crowded(&self) -> bool {
        let of_vhost = vhost_limit(&self.node, &self.shard.name);
        let of_user = user_limit(&self.node, &self.user, Limits::CONNECTIONS);
        let taken = self.node.connection_counts.0.lock();
        let of_cluster = taken.users.of(&self.user) + taken.elsewhere(&self.user).connections;
        of_vhost.is_some_and(|most| takes_last_places(taken.vhosts.of(&self.shard.name), most))
            || of_user.is_some_and(|most| takes_last_places(of_cluster, most))
    }

    /// Counts a channel against the limits of the user and the node. The error is RabbitMQ's text.
    pub fn open_channel(&mut self, channel: ChannelId) -> Result<(), String> {
        self.close_channel(channel);
        let user = &self.user;
        let limit = user_limit(&self.node, user, Limits::CHANNELS);
        let mut taken = self.node.connection_counts.0.lock();
        let open = || taken.channels.of(user) + taken.elsewhere(user).channels;
        if let Some(limit) = limit.filter(|limit| open() >= *limit) {
            return Err(format!(
                "number of channels opened for user '{user}' has reached the maximum allowed user limit of {limit}"
            ));
        }
        let limit = self.node.settings.channels_per_node_max;
        if limit > 0 && taken.channels.total() >= limit {
            return Err(format!(
                "number of channels opened on node '{}' has reached the maximum allowed limit of {limit}",
                menzil_base::host::node_name()
            ));
        }
        taken.channels.add(user);
        self.channels.get_or_insert_default().0.insert(channel);
        Ok(())
    }

    pub fn close_channel(&mut self, channel: ChannelId) {
        if self
            .channels
            .as_mut()
            .is_some_and(|open| open.0.remove(&channel))
        {
            self.node
                .connection_counts
                .0
                .lock()
                .channels
                .subtract(&self.user, 1);
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut taken = self.node.connection_counts.0.lock();
        taken.vhosts.subtract(&self.shard.name, 1);
        taken.users.subtract(&self.user, 1);
        let channels = self.channels.as_ref().map_or(0, |open| open.0.len());
        taken.channels.subtract(&self.user, channels as u64);
    }
}

/// The user whose limits apply; empty for none.
fn limited_user(identity: &Identity) -> Name {
    let limited = identity.has_user_limits.then(|| identity.name.clone());
    limited.unwrap_or_else(Name::empty)
}

fn vhost_limit(node: &Node, vhost: &Name) -> Option<u64> {
    let catalog = node.catalog.read();
    catalog
        .vhost(vhost.as_bytes())
        .limits
        .of(Limits::CONNECTIONS)
}

fn user_limit(node: &Node, user: &Name, limit: &str) -> Option<u64> {
    node.catalog.read().user_limits.get([user])?.of(limit)
}

/// The reason why the connection must be closed, if any, in RabbitMQ's words.
pub fn close_reason(node: &Node, link: &ConnectionHandle, identity: &Identity) -> Option<String> {
    if let Some(shard) = link.shard().filter(|shard| shard.is_deleted()) {
        let deleted = || format!("vhost '{}' is deleted", shard.name);
        return Some(failover_reason(node, link).unwrap_or_else(deleted));
    }
    if identity.stamp.is_some()
        && node
            .users
            .look(|all| all.account(identity.name.as_bytes()).is_none())
    {
        return Some(format!("user '{}' is deleted", identity.name));
    }
    identity
        .has_expired(&node.clock)
        .then(|| "credential expired".to_owned())
}

/// The reason to close a connection whose virtual host this node has stopped leading.
pub fn failover_reason(node: &Node, link: &ConnectionHandle) -> Option<String> {
    let shard = link.shard().filter(|shard| shard.is_deleted())?;
    let group = node.cluster.as_ref()?.group_of(shard.name.as_bytes())?;
    (group == shard.marks.leadership()?.group).then(|| lost_leader_text(&shard.name))
}

/// Whether the virtual host exists in the cluster, and this node does not lead it.
pub fn is_led_elsewhere(node: &Node, vhost: &Name) -> bool {
    let group = node
        .cluster
        .as_ref()
        .and_then(|one| one.group_of(vhost.as_bytes()));
    group.is_some() && node.shards.get(vhost.as_bytes()).is_none()
}

/// What a client is told when it is closed by a failover.
pub fn lost_leader_text(vhost: &Name) -> String {
    format!("vhost '{vhost}' has lost its leader; reconnect")
}

/// Whether `open` connections reach into the last fifth of the limit `most`, which is reserved for
/// consumers. A limit of one reserves nothing.
pub fn takes_last_places(open: u64, most: u64) -> bool {
    open > (most - most.div_ceil(5)).max(1)
}
