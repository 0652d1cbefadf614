//! The shovels and MQTT bridges of the settings file.

use menzil_base::config::Settings;
use menzil_model::{Name, text_of};
use menzil_node::metadata::catalog::link::{BRIDGE, SHOVEL};
use serde_json::{Map, Value};

use crate::bridge::Bridge;
use crate::shovel::{self, Origin};

/// An entry of `[[shovels]]` or `[[mqtt_bridges]]`.
pub struct StaticLink {
    pub(crate) vhost: Name,
    pub(crate) name: Name,
    pub(crate) definition: Value,
    pub(crate) is_bridge: bool,
}

impl StaticLink {
    /// Its virtual host, component and name.
    pub fn key(&self) -> [String; 3] {
        let component = if self.is_bridge { BRIDGE } else { SHOVEL };
        [
            self.vhost.as_bytes(),
            component.as_bytes(),
            self.name.as_bytes(),
        ]
        .map(text_of)
    }
}

/// Checks and returns the links of the settings. In their keys, `_` and `-` are the same.
pub fn static_links(settings: &Settings) -> Result<Vec<StaticLink>, String> {
    let mut all: Vec<StaticLink> = Vec::new();
    for (setting, tables, is_bridge) in [
        ("shovels", &settings.shovels, false),
        ("mqtt_bridges", &settings.mqtt_bridges, true),
    ] {
        let first = all.len();
        for (number, table) in (1..).zip(tables) {
            let keys = table.iter().map(|(key, value)| {
                (
                    key.replace('_', "-"),
                    serde_json::to_value(value).unwrap_or_default(),
                )
            });
            let one = read(keys.collect(), settings, is_bridge).and_then(|one| {
                let is_taken = all
                    .iter()
                    .skip(first)
                    .any(|other| (&other.vhost, &other.name) == (&one.vhost, &one.name));
                if is_taken {
                    Err("name: another entry has it".to_owned())
                } else {
                    Ok(one)
                }
            });
            all.push(one.map_err(|why| {
                let (key, why) = why.split_once(':').unwrap_or((&why, ""));
                let key = if is_bridge {
                    key.replace('-', "_")
                } else {
                    key.to_owned()
                };
                format!("{setting}: entry {number}: {key}:{why}")
            })?);
        }
    }
    Ok(all)
}

fn read(
    mut keys: Map<String, Value>,
    settings: &Settings,
    is_bridge: bool,
) -> Result<StaticLink, String> {
    let mut take = |key, default: Option<&str>| {
        let value = keys.remove(key).or_else(|| default.map(Value::from));
        let name = value.and_then(|value| Name::new(value.as_str()?.as_bytes()));
        name.filter(|name| !name.is_empty())
            .ok_or_else(|| format!("{key}: it must be a string of 1 to 255 bytes"))
    };
    let name = take("name", None)?;
    let mut of_mqtt = [&settings.mqtt_virtual_host]
        .into_iter()
        .chain(&settings.virtual_hosts);
    let of_mqtt = of_mqtt.find(|name| is_bridge && !name.is_empty());
    let vhost = take("vhost", Some(of_mqtt.map_or("/", String::as_str)))?;
    let definition = Value::Object(keys);
    if is_bridge {
        Bridge::read(&definition, &text_of(name.as_bytes()), "host")?;
    } else {
        shovel::read(
            &definition,
            &Origin {
                is_static: true,
                ..Origin::default()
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
