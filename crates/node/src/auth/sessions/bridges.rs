//! Finds the local sessions of MQTT bridges.
//!
//! By default, the client identifier of such a session is `local.HOST.NAME`. A bridge that has no
//! session under the current host name continues the one that it had under an earlier name.

use menzil_core::{SessionOwner, SessionSummary, Shard};
use menzil_model::text_of;

use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;

/// The bridges that the settings define for one virtual host.
pub struct Bridges<'a> {
    shard: &'a ShardDriver,
    bridges: Vec<Bridge>,
}

struct Bridge {
    client_id: String,
    /// The end of the client identifier, `.NAME`, by which a session from an earlier host name is
    /// recognized. It is `None` if the identifier is configured explicitly.
    suffix: Option<String>,
}

impl<'a> Bridges<'a> {
    /// Reads the bridges from the settings, which were checked at the start.
    pub fn from_settings(node: &Node, shard: &'a ShardDriver) -> Self {
        let settings = &node.settings;
        let default_vhost = std::iter::once(&settings.mqtt_virtual_host)
            .chain(&settings.virtual_hosts)
            .find(|name| !name.is_empty())
            .map_or("/", String::as_str);
        let mut bridges = Vec::new();
        for table in &settings.mqtt_bridges {
            let setting = |key: &str| {
                let value = table.get(key).or_else(|| table.get(&key.replace('_', "-")));
                value?.as_str()
            };
            if setting("vhost").unwrap_or(default_vhost).as_bytes() != shard.name.as_bytes() {
                continue;
            }
            if let Some(local) = setting("local_clientid") {
                bridges.push(Bridge {
                    client_id: local.to_owned(),
                    suffix: None,
                });
            } else if let Some(remote) = setting("remote_clientid") {
                bridges.push(Bridge {
                    client_id: format!("local.{remote}"),
                    suffix: None,
                });
            } else if let Some(name) = setting("name") {
                bridges.push(Bridge {
                    client_id: format!("local.{}.{name}", host_name(node)),
                    suffix: Some(format!(".{name}")),
                });
            }
        }
        Self { shard, bridges }
    }

    /// Returns the client identifier under which a bridge opens its session. That is the identifier
    /// of its stored session if it has one, and otherwise the configured `client_id`.
    pub fn session_client_id(&self, client_id: &str) -> String {
        let stored_sessions = self.stored_sessions();
        match self.find_session(&stored_sessions, client_id) {
            Some(session) => text_of(&session.client_id),
            None => client_id.to_owned(),
        }
    }

    /// Returns the stored bridge sessions that no configured bridge uses.
    pub fn unused_sessions(&self) -> Vec<SessionSummary> {
        let stored_sessions = self.stored_sessions();
        let used: Vec<_> = self
            .bridges
            .iter()
            .filter_map(|bridge| self.find_session(&stored_sessions, &bridge.client_id))
            .collect();
        stored_sessions
            .iter()
            .filter(|session| !used.contains(session))
            .cloned()
            .collect()
    }

    /// Whether the settings give a bridge this local client identifier.
    pub(super) fn contains(&self, client_id: &str) -> bool {
        self.bridges
            .iter()
            .any(|bridge| bridge.client_id == client_id)
    }

    /// Whether the bridge that would continue a session with this identifier already has a stored
    /// session.
    pub(super) fn has_session(&self, client_id: &str) -> bool {
        self.bridge_for(client_id.as_bytes()).is_some_and(|bridge| {
            self.find_session(&self.stored_sessions(), &bridge.client_id)
                .is_some()
        })
    }

    /// Returns all stored sessions of the virtual host that belong to bridges.
    fn stored_sessions(&self) -> Vec<SessionSummary> {
        let owner = SessionOwner::bridge().encode();
        self.shard.inspect(|shard: &Shard| {
            shard
                .sessions_of(|user| *user == owner)
                .into_iter()
                .filter_map(|id| shard.view_session(&shard.session_client(id)?.client_id))
                .collect()
        })
    }

    /// Finds the stored session of a bridge. Of several sessions from earlier host names, a bridge
    /// takes the one that was used last.
    fn find_session<'s>(
        &self,
        stored_sessions: &'s [SessionSummary],
        client_id: &str,
    ) -> Option<&'s SessionSummary> {
        let belongs_to_bridge = |session: &&SessionSummary| {
            self.bridge_for(&session.client_id)
                .is_some_and(|bridge| bridge.client_id == client_id)
        };
        stored_sessions
            .iter()
            .filter(belongs_to_bridge)
            .max_by_key(|session| {
                let is_current = session.client_id == client_id.as_bytes();
                (is_current, session.connection.is_some(), session.left_at)
            })
    }

    /// Finds the bridge to which a session's client identifier belongs. Host names and bridge names
    /// can both contain dots, so the longest bridge name wins.
    fn bridge_for(&self, client_id: &[u8]) -> Option<&Bridge> {
        let exact = self
            .bridges
            .iter()
            .find(|bridge| bridge.client_id.as_bytes() == client_id);
        exact.or_else(|| {
            let rest = client_id.strip_prefix(b"local.")?;
            let is_suffix = |suffix: &String| rest.ends_with(suffix.as_bytes());
            self.bridges
                .iter()
                .filter(|bridge| bridge.suffix.as_ref().is_some_and(is_suffix))
                .max_by_key(|bridge| bridge.client_id.len())
        })
    }
}

/// The host name in bridges' client identifiers, on which the nodes of a cluster must agree.
pub fn host_name(node: &Node) -> &'static str {
    if node.cluster.is_some() {
        "menzil"
    } else {
        menzil_base::host::name()
    }
}
