//! The shovels and MQTT bridges of the settings file.

use menzil_base::config::Settings;
use menzil_model::{Name, text_of};
use menzil_node::metadata::catalog::link::{BRIDGE, SHOVEL};
use serde_json::{Map, Value};

use crate::bridge::Bridge;
use crate::keys::levels;
use crate::shovel::{self, ShovelContext};

/// An entry of `[[shovels]]` or `[[mqtt_bridges]]`.
pub struct StaticLink {
    pub(crate) vhost: Name,
    pub(crate) name: Name,
    pub(crate) definition: Value,
    pub(crate) is_bridge: bool,
}

impl StaticLink {
    /// Returns the link's virtual host, its kind as a parameter component, and its name.
    pub fn key(&self) -> [String; 3] {
        let component = if self.is_bridge { BRIDGE } else { SHOVEL };
        [
            self.vhost.as_bytes(),
            component.as_bytes(),
            self.name.as_bytes(),
        ]
        .map(text_of)
    }

    /// Fails if the link has a key that some member of the cluster cannot apply.
    pub(crate) fn check_key_levels(&self, cluster_level: u32) -> Result<(), String> {
        levels::check_key_levels(&self.definition, cluster_level).map_err(|error| {
            let text = error.to_string();
            if self.is_bridge {
                text.replace('-', "_")
            } else {
                text
            }
        })
    }
}

/// Checks and returns the links of the settings. In their keys, `_` and `-` are the same.
pub fn static_links(settings: &Settings) -> Result<Vec<StaticLink>, String> {
    crate::webhook::check_origins(settings)?;
    let mut links: Vec<StaticLink> = Vec::new();
    for (setting, tables, is_bridge) in [
        ("shovels", &settings.shovels, false),
        ("mqtt_bridges", &settings.mqtt_bridges, true),
    ] {
        // Names must be unique only among the entries of the same setting, which start here.
        let first = links.len();
        for (number, table) in (1..).zip(tables) {
            let keys = table.iter().map(|(key, value)| {
                (
                    key.replace('_', "-"),
                    serde_json::to_value(value).unwrap_or_default(),
                )
            });
            let describe_error = |error: &str| {
                format!(
                    "{setting}: entry {number}: {}",
                    respell_key(error, is_bridge)
                )
            };
            let link = parse_entry(keys.collect(), settings, is_bridge)
                .map_err(|error| describe_error(&error))?;
            let is_duplicate = links
                .iter()
                .skip(first)
                .any(|other| other.vhost == link.vhost && other.name == link.name);
            if is_duplicate {
                return Err(describe_error("name: another entry has it"));
            }
            links.push(link);
        }
    }
    Ok(links)
}

/// Spells the key at the start of an error with `_` if it is a bridge's, as mosquitto does.
fn respell_key(error: &str, is_bridge: bool) -> String {
    let (key, reason) = error.split_once(':').unwrap_or((error, ""));
    if is_bridge {
        format!("{}:{reason}", key.replace('-', "_"))
    } else {
        format!("{key}:{reason}")
    }
}

fn default_bridge_vhost(settings: &Settings) -> &str {
    std::iter::once(&settings.mqtt_virtual_host)
        .chain(&settings.virtual_hosts)
        .find(|name| !name.is_empty())
        .map_or("/", String::as_str)
}

/// Takes the name and the virtual host from an entry, and validates the rest as a definition.
fn parse_entry(
    mut keys: Map<String, Value>,
    settings: &Settings,
    is_bridge: bool,
) -> Result<StaticLink, String> {
    let mut take_name = |key, default: Option<&str>| {
        let value = keys.remove(key).or_else(|| default.map(Value::from));
        let name = value.and_then(|value| Name::new(value.as_str()?.as_bytes()));
        name.filter(|name| !name.is_empty())
            .ok_or_else(|| format!("{key}: it must be a string of 1 to 255 bytes"))
    };
    let name = take_name("name", None)?;
    let default_vhost = if is_bridge {
        default_bridge_vhost(settings)
    } else {
        "/"
    };
    let vhost = take_name("vhost", Some(default_vhost))?;

    let definition = Value::Object(keys);
    // The definition is parsed only to validate it, so the host name and the context are
    // placeholders.
    if is_bridge {
        Bridge::parse(&definition, &text_of(name.as_bytes()), "host")?;
    } else {
        shovel::parse_definition(
            &definition,
            &ShovelContext {
                is_static: true,
                ..ShovelContext::default()
            },
        )?;
    }
    Ok(StaticLink {
        vhost,
        name,
        definition,
        is_bridge,
    })
}
