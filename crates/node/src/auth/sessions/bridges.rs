//! Finds the local sessions of MQTT bridges.
//!
//! By default, the client identifier of such a session is `local.HOST.NAME`. A bridge that has no
//! session under the current host name continues the one that it had under an earlier name.

use menzil_core::{SessionOwner, SessionSummary, Shard};
use menzil_model::text_of;

use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;

/// The bridges of the settings in one virtual host.
pub struct Bridges<'a> {
    shard: &'a ShardDriver,
    all: Vec<Bridge>,
}

struct Bridge {
    client_id: String,
    /// `.NAME`, if the identifier contains the host name.
    suffix: Option<String>,
}

impl<'a> Bridges<'a> {
    /// Reads them from the settings, which were checked at the start.
    pub fn of(node: &Node, shard: &'a ShardDriver) -> Self {
        let settings = &node.settings;
        let usual = std::iter::once(&settings.mqtt_virtual_host)
            .chain(&settings.virtual_hosts)
            .find(|name| !name.is_empty())
            .map_or("/", String::as_str);
        let all = settings.mqtt_bridges.iter().filter_map(|table| {
            let text = |key: &str| {
                let value = table.get(key).or_else(|| table.get(&key.replace('_', "-")));
                value?.as_str()
            };
            let (client_id, suffix) = match (text("local_clientid"), text("remote_clientid")) {
                (Some(local), _) => (local.to_owned(), None),
                (None, Some(remote)) => (format!("local.{remote}"), None),
                (None, None) => {
                    let suffix = format!(".{}", text("name")?);
                    (format!("local.{}{suffix}", host_name(node)), Some(suffix))
                }
            };
            let is_here = text("vhost").unwrap_or(usual).as_bytes() == shard.name.as_bytes();
            is_here.then_some(Bridge { client_id, suffix })
        });
        Self {
            shard,
            all: all.collect(),
        }
    }

    /// The session of the bridge whose settings give it this local client identifier.
    pub fn session_of(&self, client_id: &str) -> String {
        let stored = self.stored();
        let session = self.find(&stored, client_id);
        session.map_or_else(|| client_id.to_owned(), |one| text_of(&one.client_id))
    }

    /// The sessions of bridges that no bridge of the settings uses.
    pub fn unused(&self) -> Vec<SessionSummary> {
        let stored = self.stored();
        let used: Vec<_> = self
            .all
            .iter()
            .filter_map(|one| self.find(&stored, &one.client_id))
            .collect();
        stored
            .iter()
            .filter(|one| !used.contains(one))
            .cloned()
            .collect()
    }

    /// Whether the settings give a bridge this local client identifier.
    pub(super) fn contains(&self, client_id: &str) -> bool {
        self.all.iter().any(|one| one.client_id == client_id)
    }

    /// Whether the bridge that would continue a session with this identifier already has one.
    pub(super) fn is_occupied(&self, client_id: &str) -> bool {
        self.bridge_for(client_id.as_bytes())
            .is_some_and(|bridge| self.find(&self.stored(), &bridge.client_id).is_some())
    }

    fn stored(&self) -> Vec<SessionSummary> {
        let owner = SessionOwner::bridge().encode();
        self.shard.inspect(|shard: &Shard| {
            shard
                .sessions_of(|user| *user == owner)
                .into_iter()
                .filter_map(|id| shard.view_session(&shard.session_client(id)?.client_id))
                .collect()
        })
    }

    /// Of several sessions from earlier host names, a bridge takes the one that was used last.
    fn find<'s>(
        &self,
        stored: &'s [SessionSummary],
        client_id: &str,
    ) -> Option<&'s SessionSummary> {
        let is_own = |one: &&SessionSummary| {
            self.bridge_for(&one.client_id)
                .is_some_and(|bridge| bridge.client_id == client_id)
        };
        stored.iter().filter(is_own).max_by_key(|one| {
            let is_current = one.client_id == client_id.as_bytes();
            (is_current, one.connection.is_some(), one.left_at)
        })
    }

    /// Host names and bridge names can both contain dots, so the longest bridge name wins.
    fn bridge_for(&self, client_id: &[u8]) -> Option<&Bridge> {
        let exact = self
            .all
            .iter()
            .find(|one| one.client_id.as_bytes() == client_id);
        exact.or_else(|| {
            let rest = client_id.strip_prefix(b"local.")?;
            let fits = |suffix: &String| rest.ends_with(suffix.as_bytes());
            self.all
                .iter()
                .filter(|one| one.suffix.as_ref().is_some_and(fits))
                .max_by_key(|one| one.client_id.len())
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
