//! Names the links that a restored server starts. Definitions are left out, because they have
//! secrets.

use menzil_model::{Name, text_of};
use menzil_node::metadata::catalog::Catalog;
use menzil_node::metadata::catalog::link::{BRIDGE, LinkState, SHOVEL, STATIC_SHOVEL, UPSTREAM};

use crate::settings::StaticLink;

/// Describes the links of the catalog and of the settings that are not paused.
pub(crate) fn describe_enabled(catalog: &Catalog, static_links: &[StaticLink]) -> Vec<String> {
    let stored = catalog.links.iter();
    let mut lines: Vec<_> = stored
        .filter_map(|(key, state)| describe_stored(key, state))
        .collect();
    for link in static_links {
        let (component, label) = if link.is_bridge {
            (BRIDGE, "MQTT bridge")
        } else {
            (STATIC_SHOVEL, "shovel")
        };
        let key = [
            link.vhost.as_bytes(),
            component.as_bytes(),
            link.name.as_bytes(),
        ];
        if catalog.links.get(key).is_none_or(|state| !state.is_paused) {
            lines.push(describe(label, &link.vhost, &link.name));
        }
    }
    lines
}

/// Describes an entry of the catalog's section `link`, as the journal has it. Returns `None` unless
/// it belongs to a shovel or an upstream that is not paused.
pub fn describe_link_record(key: &[Name], value: &[u8]) -> Option<String> {
    describe_stored(key.try_into().ok()?, &serde_json::from_slice(value).ok()?)
}

fn describe_stored([vhost, component, name]: &[Name; 3], state: &LinkState) -> Option<String> {
    let label = match text_of(component.as_bytes()).as_str() {
        SHOVEL => "shovel",
        UPSTREAM => "federation upstream",
        _ => return None,
    };
    (!state.is_paused).then(|| describe(label, vhost, name))
}

fn describe(label: &str, vhost: &Name, name: &Name) -> String {
    let [vhost, name] = [vhost, name].map(|name| text_of(name.as_bytes()));
    format!(
        "{label} '{}' in virtual host '{}'",
        name.escape_debug(),
        vhost.escape_debug()
    )
}
