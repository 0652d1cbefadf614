//! Silences, which keep alerts from being sent to `alert_url` for a time.

use std::collections::BTreeMap;

use menzil_model::Name;
use menzil_node::driver::Node;
use menzil_node::metadata::catalog::Catalog;
use menzil_node::metadata::changes::{CatalogDraft, ChangeError};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::alert::{Alert, calendar_ms};
use super::key::{Key, Scope};

const PER_USER_MAX: usize = 1000;

/// A period in which some alerts are not sent to `alert_url`.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Silence {
    /// The key of an alert, or its first parts.
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) key: Key,
    /// The start, in milliseconds since 1970.
    pub(crate) since: u64,
    /// The end, in milliseconds since 1970.
    pub(crate) until: u64,
    pub(crate) user: String,
    pub(crate) reason: String,
    /// Whether the caller may change and end the silence.
    #[serde(rename = "may_silence", skip_serializing_if = "Option::is_none")]
    pub(crate) may_change: Option<bool>,
}

/// The silences at one moment.
#[derive(Default)]
pub(crate) struct Silences {
    pub(crate) active: BTreeMap<String, Silence>,
}

impl Silences {
    pub(crate) fn read(node: &Node) -> Self {
        let now_ms = calendar_ms(node);
        let mut silences = Self::default();
        for silence in stored(&node.catalog.read()) {
            if silence.until > now_ms {
                silences
                    .active
                    .insert(silence.key.as_str().to_owned(), silence);
            }
        }
        silences
    }

    /// When the last silence of an alert ends.
    pub(crate) fn until(&self, key: &Key) -> Option<u64> {
        self.covering(key).map(|silence| silence.until).max()
    }

    /// Whether a start, or the end of a finding, is withheld. The end of one that began before its
    /// silence is sent, because the receiver has the start.
    pub(super) fn mutes(&self, alert: &Alert) -> bool {
        self.covering(&alert.key)
            .any(|silence| alert.is_firing() || alert.since > silence.since)
    }

    pub(super) fn mutes_start(&self, alert: &Alert) -> bool {
        alert.is_firing() && self.mutes(alert)
    }

    /// Whether an alert has a silence that began before a time on the server's clock.
    pub(super) fn began_before(&self, key: &Key, time_ms: u64) -> bool {
        self.covering(key).any(|silence| silence.since < time_ms)
    }

    fn covering(&self, key: &Key) -> impl Iterator<Item = &Silence> {
        key.prefixes().filter_map(|prefix| self.active.get(prefix))
    }
}

impl Silence {
    /// Stores a silence that begins now. If its key is already silenced, that start is kept.
    pub(crate) fn store(mut self, draft: &mut CatalogDraft<'_>) -> Result<(), ChangeError> {
        if let Scope::Vhost(vhost) = self.key.scope()
            && !draft.vhosts.contains(vhost.as_bytes())
        {
            return Err(ChangeError::VirtualHostNotFound(vhost));
        }
        let catalog = &mut draft.catalog;
        let now_ms = self.since;
        let mut count = 0;
        for other in stored(catalog) {
            if other.until <= now_ms {
                catalog.silences.remove(entry_key(&other.key));
            } else if other.key != self.key {
                count += usize::from(other.user == self.user);
            } else {
                self.since = other.since;
            }
        }
        if count >= PER_USER_MAX {
            return Err(ChangeError::Invalid(format!(
                "a user can have at most {PER_USER_MAX} silences"
            )));
        }
        catalog.silences.set(entry_key(&self.key), json!(self));
        Ok(())
    }

    /// Ends the silence that has exactly this key.
    pub(crate) fn end(catalog: &mut Catalog, key: &Key, now_ms: u64) -> Result<(), ChangeError> {
        catalog
            .silences
            .get(entry_key(key))
            .and_then(decode)
            .filter(|silence| silence.until > now_ms)
            .ok_or(ChangeError::NotFound)?;
        catalog.silences.remove(entry_key(key));
        Ok(())
    }
}

fn stored(catalog: &Catalog) -> Vec<Silence> {
    catalog
        .silences
        .iter()
        .filter_map(|(_, value)| decode(value))
        .collect()
}

fn decode(value: &Value) -> Option<Silence> {
    Silence::deserialize(value).ok()
}

fn entry_key(key: &Key) -> [Name; 2] {
    let vhost = match key.scope() {
        Scope::Vhost(name) => Name::truncated_from(name.as_bytes()),
        Scope::Node(_) | Scope::Cluster => Name::empty(),
    };
    [vhost, key.catalog_name()]
}
