//! A connection's slot in a virtual host: the permission and limits checked when it opens, and the
//! conditions that close it. Invariant: it counts against the limits until it is dropped.

pub(crate) mod cluster;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use menzil_amqp::OpenError;
use menzil_model::{ChannelId, Name};

use crate::auth::access::{Identity, PermissionCheck};
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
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
struct OpenChannels {
    ids: BTreeSet<ChannelId>,
}

impl ConnectionSlot {
    /// Admits a connection to a virtual host if permissions and limits allow it.
    /// [`OpenError::Down`] means that the authorization backend is unreachable, or that this node
    /// no longer leads the virtual host.
    pub async fn acquire(
        node: &Arc<Node>,
        connection: &ConnectionHandle,
        identity: &Identity,
        check: PermissionCheck<'_>,
    ) -> Result<Self, OpenError> {
        let Some(shard) = node.shards.get(check.vhost) else {
            if exists_in_cluster(node, check.vhost) {
                return Err(OpenError::Down);
            }
            return Err(OpenError::NotFound);
        };
        let slot = Self::admit(node, &shard, identity, check).await;
        if slot.is_ok() {
            connection.set_shard(shard);
        } else if !connection.protocol.is_mqtt() {
            // Restart the expiry of the queues that the user has read, so that they are not deleted
            // while their client is being refused.
            shard
                .batch(node)
                .renew_queue_expiry_for_user(identity.name.clone());
        }
        slot
    }

    async fn admit(
        node: &Arc<Node>,
        shard: &Arc<ShardDriver>,
        identity: &Identity,
        check: PermissionCheck<'_>,
    ) -> Result<Self, OpenError> {
        match identity.is_permitted(&node.users, check).await {
            Some(true) => {}
            Some(false) => return Err(OpenError::Refused),
            None => return Err(OpenError::Down),
        }
        let user = limited_user(identity);
        let user_max = user_limit(node, &user, Limits::CONNECTIONS);
        let (slot, local_count) = Self::acquire_locally(node, user, shard, user_max)?;
        // A user's limits apply to the whole cluster. The connection is counted here before the
        // other nodes are asked, so that two logins cannot both take the last slot.
        let has_cluster_limits =
            node.cluster.is_some() && node.catalog.read().user_limits.get([&slot.user]).is_some();
        if has_cluster_limits {
            let remote_usage = Box::pin(cluster::refresh(node, &slot.user)).await;
            if let Some(limit) = user_max
                && local_count + remote_usage.connections > limit
            {
                return Err(OpenError::UserLimit(limit));
            }
        }
        Ok(slot)
    }

    /// Counts a connection that comes from the previous leader, where the limits have admitted it.
    pub fn resume(
        node: &Arc<Node>,
        connection: &ConnectionHandle,
        identity: &Identity,
        shard: &Arc<ShardDriver>,
    ) -> Self {
        let user = limited_user(identity);
        let mut counts = node.connection_counts.lock();
        counts.vhosts.add(&shard.name);
        counts.users.add(&user);
        connection.set_shard(Arc::clone(shard));
        Self {
            node: Arc::clone(node),
            user,
            shard: Arc::clone(shard),
            channels: None,
        }
    }

    /// Counts a channel of a resumed connection, without checking the limits.
    pub fn resume_channel(&mut self, channel: ChannelId) {
        if self.channels.get_or_insert_default().ids.insert(channel) {
            let mut counts = self.node.connection_counts.lock();
            counts.channels.add(&self.user);
        }
    }

    /// Counts the connection on this node. Returns the slot, and the user's number of connections
    /// on this node, including the new one.
    fn acquire_locally(
        node: &Arc<Node>,
        user: Name,
        shard: &Arc<ShardDriver>,
        user_max: Option<u64>,
    ) -> Result<(Self, u64), OpenError> {
        let vhost = &shard.name;
        let vhost_max = vhost_limit(node, vhost);
        let mut counts = node.connection_counts.lock();
        counts
            .vhosts
            .check_limit(vhost, vhost_max)
            .map_err(OpenError::VhostLimit)?;
        counts
            .users
            .check_limit(&user, user_max)
            .map_err(OpenError::UserLimit)?;
        counts.vhosts.add(vhost);
        counts.users.add(&user);
        let local_count = counts.users.get(&user);
        let slot = Self {
            node: Arc::clone(node),
            user,
            shard: Arc::clone(shard),
            channels: None,
        };
        Ok((slot, local_count))
    }

    /// Whether its virtual host or its user is near the limit of connections.
    pub fn is_near_limit(&self) -> bool {
        let vhost_max = vhost_limit(&self.node, &self.shard.name);
        let user_max = user_limit(&self.node, &self.user, Limits::CONNECTIONS);
        let counts = self.node.connection_counts.lock();
        let cluster_count =
            counts.users.get(&self.user) + counts.remote_usage(&self.user).connections;
        vhost_max
            .is_some_and(|limit| uses_reserved_slots(counts.vhosts.get(&self.shard.name), limit))
            || user_max.is_some_and(|limit| uses_reserved_slots(cluster_count, limit))
    }

    /// Counts a channel against the limits of the user and the node.
    pub fn open_channel(&mut self, channel: ChannelId) -> Result<(), ChannelLimit> {
        // A channel number that is opened again must not count twice.
        self.close_channel(channel);
        let user = &self.user;
        let limit = user_limit(&self.node, user, Limits::CHANNELS);
        let mut counts = self.node.connection_counts.lock();
        if let Some(limit) = limit
            && counts.channels.get(user) + counts.remote_usage(user).channels >= limit
        {
            return Err(ChannelLimit::User {
                user: user.clone(),
                limit,
            });
        }

        let limit = self.node.settings.channels_per_node_max;
        if limit > 0 && counts.channels.total() >= limit {
            return Err(ChannelLimit::Node { limit });
        }
        counts.channels.add(user);
        self.channels.get_or_insert_default().ids.insert(channel);
        Ok(())
    }

    pub fn close_channel(&mut self, channel: ChannelId) {
        if let Some(open) = &mut self.channels
            && open.ids.remove(&channel)
        {
            self.node
                .connection_counts
                .lock()
                .channels
                .subtract(&self.user, 1);
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = self.node.connection_counts.lock();
        counts.vhosts.subtract(&self.shard.name, 1);
        counts.users.subtract(&self.user, 1);
        let channels = self.channels.as_ref().map_or(0, |open| open.ids.len());
        counts.channels.subtract(&self.user, channels as u64);
    }
}

/// The user whose limits apply; empty for none.
fn limited_user(identity: &Identity) -> Name {
    if identity.has_user_limits {
        identity.name.clone()
    } else {
        Name::empty()
    }
}

fn vhost_limit(node: &Node, vhost: &Name) -> Option<u64> {
    let catalog = node.catalog.read();
    catalog
        .vhost(vhost.as_bytes())
        .limits
        .get(Limits::CONNECTIONS)
}

fn user_limit(node: &Node, user: &Name, limit: &str) -> Option<u64> {
    node.catalog.read().user_limits.get([user])?.get(limit)
}

/// The limit that prevents another channel. The texts are RabbitMQ's.
#[derive(Debug)]
pub enum ChannelLimit {
    User { user: Name, limit: u64 },
    Node { limit: u64 },
}

impl fmt::Display for ChannelLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User { user, limit } => write!(
                f,
                "number of channels opened for user '{user}' has reached the maximum allowed \
                 user limit of {limit}"
            ),
            Self::Node { limit } => write!(
                f,
                "number of channels opened on node '{}' has reached the maximum allowed limit of \
                 {limit}",
                menzil_base::host::node_name()
            ),
        }
    }
}

/// Why a connection can no longer use its virtual host. The texts match RabbitMQ's wherever
/// RabbitMQ has the same error.
#[derive(Debug)]
pub enum AccessLoss {
    /// This node has stopped leading the virtual host.
    LostLeader(Name),
    VirtualHostDeleted(Name),
    UserDeleted(Name),
    Expired,
}

impl fmt::Display for AccessLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LostLeader(vhost) => f.write_str(&lost_leader_text(vhost)),
            Self::VirtualHostDeleted(vhost) => write!(f, "vhost '{vhost}' is deleted"),
            Self::UserDeleted(user) => write!(f, "user '{user}' is deleted"),
            Self::Expired => f.write_str("credential expired"),
        }
    }
}

/// The reason why the connection must be closed, if any.
pub fn close_reason(
    node: &Node,
    connection: &ConnectionHandle,
    identity: &Identity,
) -> Option<AccessLoss> {
    if let Some(shard) = connection.shard().filter(|shard| shard.is_deleted()) {
        let vhost = shard.name.clone();
        if failover_reason(node, connection).is_some() {
            return Some(AccessLoss::LostLeader(vhost));
        }
        return Some(AccessLoss::VirtualHostDeleted(vhost));
    }
    // Users of external backends have no fingerprint, and are not in the directory.
    let is_internal_user = identity.password_fingerprint.is_some();
    if is_internal_user
        && node
            .users
            .with_directory(|directory| directory.account(identity.name.as_bytes()).is_none())
    {
        return Some(AccessLoss::UserDeleted(identity.name.clone()));
    }
    identity
        .has_expired(&node.clock)
        .then_some(AccessLoss::Expired)
}

/// The reason to close a connection whose virtual host this node has stopped leading.
pub fn failover_reason(node: &Node, connection: &ConnectionHandle) -> Option<String> {
    // A shard is also marked as deleted when its leadership is lost. In that case, the virtual host
    // still has the same Raft group.
    let shard = connection.shard().filter(|shard| shard.is_deleted())?;
    let group = node.cluster.as_ref()?.group_of(shard.name.as_bytes())?;
    (group == shard.commit_progress.leadership()?.group).then(|| lost_leader_text(&shard.name))
}

/// Whether the virtual host exists in the cluster, and this node does not lead it.
pub fn is_led_elsewhere(node: &Node, vhost: &Name) -> bool {
    exists_in_cluster(node, vhost.as_bytes()) && node.shards.get(vhost.as_bytes()).is_none()
}

fn exists_in_cluster(node: &Node, vhost: &[u8]) -> bool {
    node.cluster
        .as_ref()
        .is_some_and(|cluster| cluster.group_of(vhost).is_some())
}

/// What a client is told when it is closed by a failover.
pub fn lost_leader_text(vhost: &Name) -> String {
    format!("vhost '{vhost}' has lost its leader; reconnect")
}

/// Whether `open` connections reach into the last fifth of `limit`, which is reserved for
/// consumers. A limit of one reserves nothing.
pub fn uses_reserved_slots(open: u64, limit: u64) -> bool {
    let reserved = limit.div_ceil(5);
    open > (limit - reserved).max(1)
}
