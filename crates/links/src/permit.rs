//! Checks the permissions of the user who defines a shovel or a federation link, both when the link
//! is defined and while it runs. That user is the *creator*, and an [`Owner`] holds the creator's
//! current tags and permissions. A source or destination on this broker also checks each request,
//! as for any client.
//!
//! A federation upstream *set* may override keys of its upstreams. The set and the upstream can
//! have different creators, so overrides are checked against the set's creator.

use menzil_base::config::Settings;
use menzil_core::{Right, Subject};
use menzil_model::Name;
use menzil_node::auth::access::{Denial, Owner};
use menzil_node::auth::users::Tag;
use menzil_node::driver::Node;
use menzil_node::metadata::catalog::link::{SHOVEL, UPSTREAM};
use serde_json::{Map, Value};

use crate::keys::parse_bool;
use crate::restrictions::Restrictions;
use crate::shovel;
use crate::spec::{Source, Spec};
use crate::upstream::{Upstream, parse_upstream_set};
use crate::uri::{Protocol, Uri};

/// The keys that a set may override without a check of its creator's permissions. They change
/// neither which messages are taken nor whether they are kept.
const TUNING_KEYS: [&str; 6] = [
    "prefetch-count",
    "reconnect-delay",
    "rate-limit",
    "consumer-tag",
    "bind-nowait",
    "channel-use-mode",
];

/// Checks that a user may set a definition that [`crate::validate_definition`] has accepted.
pub fn authorize_definition(
    node: &Node,
    creator: &Owner,
    vhost: &str,
    component: &str,
    value: &Value,
) -> Result<(), Denial> {
    let settings = &node.settings;
    if component == SHOVEL {
        let spec = shovel::parse_definition(value, &shovel::ShovelContext::default())
            .map_err(Denial::Refused)?;
        check_uris(creator, &spec.source_uris, settings)?;
        return check_uris(creator, &spec.destination_uris, settings);
    }
    if component == UPSTREAM {
        let upstream = Upstream::parse(value, vhost).map_err(Denial::Refused)?;
        return check_uris(creator, upstream.uris(), settings);
    }
    // The definition is that of an upstream set.
    let catalog = node.catalog.read();
    for (name, overrides) in parse_upstream_set(value).map_err(Denial::Refused)? {
        let upstream = catalog.parameters.get([vhost, UPSTREAM, &name]);
        if let Some(Ok(upstream)) = upstream.map(|value| Upstream::parse(value, vhost))
            && needs_override_check(creator, &overrides)
        {
            check_overrides(creator, upstream.uris(), &overrides, settings)?;
        }
    }
    Ok(())
}

/// Checks a link against the current rights of its creator, and restricts the files and addresses
/// that a non-administrator's link may use.
pub(crate) fn authorize_link(
    creator: &Owner,
    vhost: &Name,
    spec: &mut Spec,
    settings: &Settings,
) -> Result<(), Denial> {
    creator.check_can_create_definitions(vhost.as_bytes())?;
    if creator.is_administrator() {
        return Ok(());
    }
    let restrictions = Restrictions::for_non_administrator(settings);
    for uris in [&mut spec.source_uris, &mut spec.destination_uris] {
        check_uris(creator, uris, settings)?;
        for uri in uris {
            uri.restrictions = restrictions.clone();
        }
    }
    Ok(())
}

/// As [`authorize_link`], for the creator of a set that replaces keys of the link's upstream.
pub(crate) fn authorize_set_member(
    creator: &Owner,
    vhost: &Name,
    overrides: &Map<String, Value>,
    spec: &mut Spec,
    settings: &Settings,
) -> Result<(), Denial> {
    if !needs_override_check(creator, overrides) {
        return Ok(());
    }
    authorize_link(creator, vhost, spec, settings)?;
    check_overrides(creator, &spec.source_uris, overrides, settings)?;
    for vhost in local_vhosts(&spec.source_uris) {
        match &mut spec.source {
            Source::Queue(queue) => {
                let name = queue.name.as_bytes();
                creator.check(vhost, Subject::Queue(name, Right::Read))?;
                let configure_check = creator.check(vhost, Subject::Queue(name, Right::Configure));
                // Without the configure permission, the link may use the queue but must not create
                // it.
                queue.is_predeclared |= configure_check.is_err();
            }
            Source::Upstream(upstream) => {
                // Federation may bind with any key, so the wildcard `#` must be permitted.
                creator.check_can_bind(vhost, upstream.exchange.name.as_bytes(), b"#")?;
            }
            Source::Exchange { exchange, key, .. } => {
                creator.check_can_bind(vhost, exchange.as_bytes(), key.as_bytes())?;
            }
        }
    }
    Ok(())
}

/// Whether the overrides must be checked against the permissions of the set's creator.
fn needs_override_check(creator: &Owner, overrides: &Map<String, Value>) -> bool {
    !creator.is_administrator()
        && overrides
            .keys()
            .any(|key| !TUNING_KEYS.contains(&key.as_str()))
}

/// Checks that the set's creator may use the upstream's URIs and the objects that the set names.
fn check_overrides(
    creator: &Owner,
    uris: &[Uri],
    overrides: &Map<String, Value>,
    settings: &Settings,
) -> Result<(), Denial> {
    check_uris(creator, uris, settings)?;
    if overrides.get("trust-user-id").and_then(parse_bool) == Some(true) {
        creator.check_tag(Tag::Impersonator)?;
    }
    let overridden_name = |key: &str| overrides.get(key)?.as_str().filter(|name| !name.is_empty());
    for vhost in local_vhosts(uris) {
        if let Some(queue) = overridden_name("queue") {
            creator.check(vhost, Subject::Queue(queue.as_bytes(), Right::Read))?;
        }
        if let Some(exchange) = overridden_name("exchange") {
            // The link declares a missing exchange, and binds to it with any key.
            creator.check(
                vhost,
                Subject::exchange(exchange.as_bytes(), Right::Configure),
            )?;
            creator.check_can_bind(vhost, exchange.as_bytes(), b"#")?;
        }
    }
    Ok(())
}

/// Checks that the user may use the local virtual hosts, HTTP servers and TLS files of the URIs.
fn check_uris(creator: &Owner, uris: &[Uri], settings: &Settings) -> Result<(), Denial> {
    if creator.is_administrator() {
        return Ok(());
    }
    local_vhosts(uris).try_for_each(|vhost| creator.check_vhost_access(vhost))?;
    let mut webhooks = uris.iter().filter_map(|uri| uri.webhook.as_deref());
    if let Some(webhook) = webhooks.find(|webhook| !webhook.is_listed(settings)) {
        return Err(creator.denial(format_args!(
            "is not an administrator, and so may not send messages to {}: add its scheme, host \
             and port to the setting shovel_http_origins",
            webhook.redacted
        )));
    }
    let restrictions = Restrictions::for_non_administrator(settings);
    let mut files = uris.iter().flat_map(Uri::tls_files);
    match files.find(|file| !restrictions.permits_path_lexically(file)) {
        Some(file) => Err(creator.denial(format_args!(
            "is not an administrator, and so may not use the file {file:?}: put it in a directory \
             that the setting link_file_directories lists"
        ))),
        None => Ok(()),
    }
}

fn local_vhosts(uris: &[Uri]) -> impl Iterator<Item = &[u8]> {
    uris.iter()
        .filter(|uri| uri.protocol == Protocol::Local)
        .map(|uri| uri.vhost.as_bytes())
}
