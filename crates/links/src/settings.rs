//! The shovels of the settings file.

use menzil_base::config::Settings;
use menzil_model::Name;
use serde_json::Value;

use crate::shovel::{self, Origin};

/// An entry of `[[shovels]]`.
pub struct StaticShovel {
    pub(crate) vhost: Name,
    pub(crate) name: Name,
    pub(crate) definition: Value,
}

/// Checks and returns the shovels of the settings. Their keys may have `_` for `-`.
pub fn static_shovels(settings: &Settings) -> Result<Vec<StaticShovel>, String> {
    let mut all: Vec<StaticShovel> = Vec::new();
    for (number, table) in (1..).zip(&settings.shovels) {
        let keys = table
            .iter()
            .map(|(key, value)| Ok((key.replace('_', "-"), serde_json::to_value(value)?)));
        let read = keys
            .collect::<Result<_, serde_json::Error>>()
            .map_err(|error| error.to_string());
        let one = read.and_then(read_one);
        let one = one.map_err(|why| format!("shovels: entry {number}: {why}"))?;
        if all
            .iter()
            .any(|other| (&other.vhost, &other.name) == (&one.vhost, &one.name))
        {
            return Err(format!(
                "shovels: entry {number}: name: another entry has it"
            ));
        }
        all.push(one);
    }
    Ok(all)
}

fn read_one(mut keys: serde_json::Map<String, Value>) -> Result<StaticShovel, String> {
    let mut take = |key, default: Option<&str>| {
        let value = keys.remove(key).or_else(|| default.map(Value::from));
        let name = value.and_then(|value| Name::new(value.as_str()?.as_bytes()));
        (name.filter(|name| !name.is_empty()))
            .ok_or_else(|| format!("{key}: it must be a string of 1 to 255 bytes"))
    };
    let (name, vhost) = (take("name", None)?, take("vhost", Some("/"))?);
    let definition = Value::Object(keys);
    shovel::read(
        &definition,
        &Origin {
            is_static: true,
            ..Origin::default()
        },
    )?;
    Ok(StaticShovel {
        vhost,
        name,
        definition,
    })
}
