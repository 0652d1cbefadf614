//! The structure of a definitions file.
//!
//! The format is RabbitMQ's JSON export, with a few additional fields. The *catalog* holds the
//! broker-wide metadata, such as users and the list of virtual hosts. An *ingest rule* selects
//! messages to be stored as queryable documents in a *collection*.

use std::collections::BTreeMap;
use std::fmt;

use menzil_base::config::IngestRule;
use menzil_node::metadata::changes::Description;
use serde::de::{self, Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::EntryLocation;
use super::access::{CatalogSections, VirtualHost};
use super::ignored::{self, Ignored};

/// The supported sections of a file, and a list of the ignored ones.
#[derive(Default)]
pub(super) struct DefinitionsFile {
    /// The sections that the catalog stores, such as users and permissions.
    pub(super) catalog: CatalogSections,
    pub(super) objects: Objects,
    /// The description in an export of a single virtual host.
    metadata: Option<Description>,
    pub(super) ignored_entries: Vec<Ignored>,
}

/// The sections in which every entry belongs to one virtual host.
#[derive(Default, serde::Deserialize, serde::Serialize)]
#[serde(default)]
pub(super) struct Objects {
    pub(super) parameters: Vec<Parameter>,
    pub(super) policies: Vec<Policy>,
    pub(super) exchanges: Vec<Exchange>,
    pub(super) queues: Vec<Queue>,
    pub(super) bindings: Vec<Binding>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) ingest_rules: Vec<Rule>,
}

impl Objects {
    pub(super) fn append(&mut self, later: Self) {
        self.parameters.extend(later.parameters);
        self.policies.extend(later.policies);
        self.exchanges.extend(later.exchanges);
        self.queues.extend(later.queues);
        self.bindings.extend(later.bindings);
        self.ingest_rules.extend(later.ingest_rules);
    }

    /// Groups the objects by virtual host, and keeps their order.
    pub(super) fn split_by_vhost(self) -> BTreeMap<Option<String>, Self> {
        let mut by_vhost = BTreeMap::<_, Self>::new();
        for entry in self.parameters {
            let objects = by_vhost.entry(entry.vhost.clone()).or_default();
            objects.parameters.push(entry);
        }
        for entry in self.policies {
            let objects = by_vhost.entry(entry.vhost.clone()).or_default();
            objects.policies.push(entry);
        }
        for entry in self.exchanges {
            let objects = by_vhost.entry(entry.vhost.clone()).or_default();
            objects.exchanges.push(entry);
        }
        for entry in self.queues {
            let objects = by_vhost.entry(entry.vhost.clone()).or_default();
            objects.queues.push(entry);
        }
        for entry in self.bindings {
            let objects = by_vhost.entry(entry.vhost.clone()).or_default();
            objects.bindings.push(entry);
        }
        for entry in self.ingest_rules {
            let objects = by_vhost.entry(entry.rule.vhost.clone()).or_default();
            objects.ingest_rules.push(entry);
        }
        by_vhost
    }
}

/// The objects that [`DefinitionsFile::assign_vhost`] changes.
#[derive(Clone, Copy)]
pub(super) enum AssignTo {
    AllObjects,
    ObjectsWithoutVhost,
}

impl DefinitionsFile {
    /// Assigns the virtual host `name` to objects, and to the metadata if the file has any.
    pub(super) fn assign_vhost(&mut self, name: &str, scope: AssignTo) {
        let moves_all = matches!(scope, AssignTo::AllObjects);
        let objects = &mut self.objects;
        let vhosts = objects
            .parameters
            .iter_mut()
            .map(|entry| &mut entry.vhost)
            .chain(
                objects
                    .ingest_rules
                    .iter_mut()
                    .map(|entry| &mut entry.rule.vhost),
            )
            .chain(objects.policies.iter_mut().map(|entry| &mut entry.vhost))
            .chain(objects.exchanges.iter_mut().map(|entry| &mut entry.vhost))
            .chain(objects.queues.iter_mut().map(|entry| &mut entry.vhost))
            .chain(objects.bindings.iter_mut().map(|entry| &mut entry.vhost));
        for vhost in vhosts.filter(|vhost| moves_all || vhost.is_none()) {
            let previous = vhost.replace(name.to_owned());
            if previous.is_some_and(|previous| previous != name) {
                ignored::add(&mut self.ignored_entries, Ignored::other_vhost());
            }
        }
        if let Some(metadata) = self.metadata.take() {
            self.catalog.vhosts.push(VirtualHost {
                name: name.to_owned(),
                metadata,
                ..VirtualHost::default()
            });
        }
    }

    /// Adds the entries of a later file to each section.
    pub(super) fn append(&mut self, later: Self) {
        let catalog = &mut self.catalog;
        catalog.vhosts.extend(later.catalog.vhosts);
        catalog.users.extend(later.catalog.users);
        catalog.permissions.extend(later.catalog.permissions);
        catalog
            .topic_permissions
            .extend(later.catalog.topic_permissions);
        catalog
            .global_parameters
            .extend(later.catalog.global_parameters);
        self.objects.append(later.objects);
        self.ignored_entries.extend(later.ignored_entries);
    }

    /// Removes one entry.
    pub(super) fn remove(&mut self, EntryLocation(section, index): EntryLocation) {
        fn remove<T>(entries: &mut Vec<T>, index: usize) {
            if index < entries.len() {
                entries.remove(index);
            }
        }

        match section {
            "vhosts" => remove(&mut self.catalog.vhosts, index),
            "users" => remove(&mut self.catalog.users, index),
            "permissions" => remove(&mut self.catalog.permissions, index),
            "topic_permissions" => remove(&mut self.catalog.topic_permissions, index),
            "global_parameters" => remove(&mut self.catalog.global_parameters, index),
            "parameters" => remove(&mut self.objects.parameters, index),
            "ingest_rules" => remove(&mut self.objects.ingest_rules, index),
            "policies" => remove(&mut self.objects.policies, index),
            "exchanges" => remove(&mut self.objects.exchanges, index),
            "queues" => remove(&mut self.objects.queues, index),
            "bindings" => remove(&mut self.objects.bindings, index),
            _ => {}
        }
    }

    /// Removes the sections that apply to the whole broker, and reports them as ignored.
    pub(super) fn ignore_global_sections(&mut self) {
        let catalog = std::mem::take(&mut self.catalog);
        let counts = [
            ("vhosts", catalog.vhosts.len()),
            ("users", catalog.users.len()),
            ("permissions", catalog.permissions.len()),
            ("topic_permissions", catalog.topic_permissions.len()),
            ("global_parameters", catalog.global_parameters.len()),
        ];
        for (section, count) in counts {
            if count > 0 {
                self.ignored_entries
                    .push(Ignored::global_section(section, count));
            }
        }
    }
}

pub(super) type Arguments = serde_json::Map<String, serde_json::Value>;

/// An ingest rule, and the user with whose permissions it runs.
#[derive(Clone, serde::Deserialize, serde::Serialize)]
#[serde(try_from = "Arguments")]
pub(super) struct Rule {
    #[serde(flatten)]
    pub(super) rule: IngestRule,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) created_by: Option<String>,
}

/// Reads a rule in two steps, because serde's `flatten` would accept misspelled fields.
impl TryFrom<Arguments> for Rule {
    type Error = String;

    fn try_from(mut fields: Arguments) -> Result<Self, String> {
        let created_by = serde_json::from_value(fields.remove("created_by").unwrap_or_default());
        let name = fields.get("name").cloned().unwrap_or_default();
        let rule = serde_path_to_error::deserialize(serde_json::Value::Object(fields));
        Ok(Self {
            rule: rule.map_err(|error| format!("ingest rule {name}: {error}"))?,
            created_by: created_by.map_err(|_| "created_by: it must be a user name")?,
        })
    }
}

#[derive(Debug, serde::Deserialize, serde::Serialize)]
pub(crate) struct Parameter {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) vhost: Option<String>,
    pub(crate) component: String,
    pub(crate) name: String,
    pub(crate) value: serde_json::Value,
    /// Whether a shovel or federation upstream is paused. An export has it only if it is true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) paused: Option<bool>,
    /// The user with whose permissions a shovel or federation link accesses this broker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) created_by: Option<String>,
}

#[derive(Debug, serde::Deserialize, serde::Serialize)]
pub(super) struct Policy {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) vhost: Option<String>,
    pub(super) name: String,
    #[serde(flatten)]
    pub(super) parts: PolicyParts,
}

/// The unvalidated fields of a policy, from a file or a request.
#[derive(Debug, Default, serde::Deserialize, serde::Serialize)]
pub(crate) struct PolicyParts {
    pub(crate) pattern: Option<serde_json::Value>,
    #[serde(rename = "apply-to")]
    pub(crate) apply_to: Option<serde_json::Value>,
    pub(crate) priority: Option<serde_json::Value>,
    pub(crate) definition: Option<serde_json::Value>,
}

#[derive(Debug, serde::Deserialize, serde::Serialize)]
pub(super) struct Exchange {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) vhost: Option<String>,
    pub(super) name: String,
    pub(super) r#type: String,
    #[serde(default = "default_durable")]
    pub(super) durable: bool,
    #[serde(default)]
    pub(super) auto_delete: bool,
    #[serde(default)]
    pub(super) internal: bool,
    #[serde(default, deserialize_with = "arguments")]
    pub(super) arguments: Arguments,
    /// The arguments that JSON cannot represent exactly, as an AMQP field table in base64.
    #[serde(rename = "menzil_arguments", skip_serializing_if = "Option::is_none")]
    pub(super) exact: Option<String>,
}

#[derive(Debug, serde::Deserialize, serde::Serialize)]
pub(super) struct Queue {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) vhost: Option<String>,
    pub(super) name: String,
    /// The queue's type on the exporting broker. RabbitMQ reads only the argument `x-queue-type`.
    pub(super) r#type: Option<String>,
    #[serde(default = "default_durable")]
    pub(super) durable: bool,
    #[serde(default)]
    pub(super) auto_delete: bool,
    #[serde(default, deserialize_with = "arguments")]
    pub(super) arguments: Arguments,
    /// The arguments that JSON cannot represent exactly, as in [`Exchange::exact`].
    #[serde(rename = "menzil_arguments", skip_serializing_if = "Option::is_none")]
    pub(super) exact: Option<String>,
}

#[derive(Debug, serde::Deserialize, serde::Serialize)]
pub(super) struct Binding {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) vhost: Option<String>,
    pub(super) source: String,
    pub(super) destination: String,
    pub(super) destination_type: String,
    #[serde(default)]
    pub(super) routing_key: String,
    #[serde(default, deserialize_with = "arguments")]
    pub(super) arguments: Arguments,
    /// The arguments that JSON cannot represent exactly, as in [`Exchange::exact`].
    #[serde(rename = "menzil_arguments", skip_serializing_if = "Option::is_none")]
    pub(super) exact: Option<String>,
}

fn default_durable() -> bool {
    true
}

/// The keys that describe the export itself. An import skips them without a report.
const EXPORT_HEADER_KEYS: [&str; 10] = [
    // An export of a single virtual host repeats its limits among the parameters.
    "limits",
    "rabbit_version",
    "rabbitmq_version",
    "rabbitmq_definition_format",
    "product_name",
    "product_version",
    "original_cluster_name",
    "original_vhost_name",
    "explanation",
    "description",
];

impl<'de> Deserialize<'de> for DefinitionsFile {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(FileVisitor)
    }
}

struct FileVisitor;

impl<'de> Visitor<'de> for FileVisitor {
    type Value = DefinitionsFile;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object, as exported by RabbitMQ")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<DefinitionsFile, A::Error> {
        let mut file = DefinitionsFile::default();
        while let Some(section) = map.next_key::<String>()? {
            match section.as_str() {
                "vhosts" => file.catalog.vhosts.append(&mut map.next_value()?),
                "users" => file.catalog.users.append(&mut map.next_value()?),
                "permissions" => file.catalog.permissions.append(&mut map.next_value()?),
                "topic_permissions" => file
                    .catalog
                    .topic_permissions
                    .append(&mut map.next_value()?),
                "global_parameters" => file
                    .catalog
                    .global_parameters
                    .append(&mut map.next_value()?),
                "metadata" => file.metadata = map.next_value()?,
                "parameters" => file.objects.parameters.append(&mut map.next_value()?),
                "ingest_rules" => file.objects.ingest_rules.append(&mut map.next_value()?),
                "policies" => file.objects.policies.append(&mut map.next_value()?),
                "exchanges" => file.objects.exchanges.append(&mut map.next_value()?),
                "queues" => file.objects.queues.append(&mut map.next_value()?),
                "bindings" => file.objects.bindings.append(&mut map.next_value()?),
                name if EXPORT_HEADER_KEYS.contains(&name) => {
                    map.next_value::<IgnoredAny>()?;
                }
                _ => {
                    let ElementCount(count) = map.next_value()?;
                    if count > 0 {
                        file.ignored_entries.push(Ignored::section(section, count));
                    }
                }
            }
        }
        Ok(file)
    }
}

/// The number of elements in an ignored section.
struct ElementCount(usize);

impl<'de> Deserialize<'de> for ElementCount {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = serde_json::Value::deserialize(deserializer)?;
        Ok(Self(match value {
            serde_json::Value::Null => 0,
            serde_json::Value::Array(items) => items.len(),
            serde_json::Value::Object(fields) => fields.len(),
            serde_json::Value::Bool(_)
            | serde_json::Value::Number(_)
            | serde_json::Value::String(_) => 1,
        }))
    }
}

/// Reads an object of arguments. Like RabbitMQ, it accepts the empty list that some exporters
/// write.
fn arguments<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arguments, D::Error> {
    deserializer.deserialize_any(ArgumentsVisitor)
}

/// Reads any object, and accepts an empty list or null as an empty object.
pub(super) fn object<'de, D: Deserializer<'de>, T: de::DeserializeOwned>(
    deserializer: D,
) -> Result<T, D::Error> {
    serde_json::from_value(arguments(deserializer)?.into()).map_err(de::Error::custom)
}

struct ArgumentsVisitor;

impl<'de> Visitor<'de> for ArgumentsVisitor {
    type Value = Arguments;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object of arguments")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Arguments, A::Error> {
        Arguments::deserialize(de::value::MapAccessDeserializer::new(map))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Arguments, A::Error> {
        match list.next_element::<IgnoredAny>()? {
            None => Ok(Arguments::new()),
            Some(_) => Err(de::Error::invalid_type(de::Unexpected::Seq, &self)),
        }
    }

    fn visit_unit<E: de::Error>(self) -> Result<Arguments, E> {
        Ok(Arguments::new())
    }
}
