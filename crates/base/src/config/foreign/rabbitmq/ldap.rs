//! Translates the servers and queries of RabbitMQ's LDAP backend.

use std::collections::BTreeMap;

use super::super::entry::Entries;
use super::super::translation::format_address;
use super::Translation;
use super::backends::take_values;
use crate::config::ConfigError;

const EVERY_PERMISSION: [&str; 3] = ["configure:*/*", "write:*/*", "read:*/*"];

pub(super) fn translate(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    let is_tls = entries.take_boolean("auth_ldap.use_ssl")? == Some(true);
    let scheme = if is_tls { "ldaps" } else { "ldap" };
    let port = entries
        .take("auth_ldap.port")
        .map_or(Ok(389), |entry| entry.parse_port(&entry.value))?;
    let url = |host: &String| format!("{scheme}://{}", format_address(host, port));
    let servers = take_values(entries, "auth_ldap.servers");
    out.set_in_table(
        "ldap",
        "servers",
        servers.iter().map(url).collect::<Vec<_>>(),
    );
    if let Some(is_on) = entries.take_boolean("auth_ldap.use_starttls")? {
        out.set_in_table("ldap", "use_starttls", is_on);
    }

    // By RabbitMQ's default, the login name is the DN.
    out.set_in_table("ldap", "user_dn_pattern", "${username}");
    out.set_in_table("ldap", "dn_lookup_bind", "as_user");
    translate_queries(entries, out);

    let attribute = entries.take("auth_ldap.dn_lookup_attribute");
    if let Some(attribute) = attribute.filter(|entry| entry.value != "none") {
        let base = entries
            .take("auth_ldap.dn_lookup_base")
            .ok_or_else(|| attribute.error("set auth_ldap.dn_lookup_base too"))?;
        out.set_in_table("ldap", "dn_lookup_attribute", attribute.value);
        out.set_in_table("ldap", "dn_lookup_base", base.value);
    }
    Ok(())
}

/// Turns the queries that are constants or name groups into scopes. These entries come from Erlang terms.
fn translate_queries(entries: &mut Entries, out: &mut Translation) {
    let everything = Vec::from(EVERY_PERMISSION.map(str::to_owned));
    let mut groups: BTreeMap<_, _> = take_values(entries, "auth_ldap.vhost_groups")
        .into_iter()
        .map(|group| (group, everything.clone()))
        .collect();
    // As in RabbitMQ, every user may use all resources if there is no query.
    let mut scopes = if groups.is_empty() {
        everything
    } else {
        Vec::new()
    };
    // An empty name stands for a query that admits nobody.
    groups.remove("");

    for (name, entry) in entries.take_with_prefix("auth_ldap.tag_groups") {
        if let Some((tag, _number)) = name.rsplit_once('.') {
            groups
                .entry(entry.value)
                .or_default()
                .push(format!("tag:{tag}"));
        }
    }
    // A tag only grants access, so omitting one is safe.
    for (tag, entry) in entries.take_with_prefix("auth_ldap.tag_queries") {
        match entry.value.as_str() {
            "true" => scopes.push(format!("tag:{tag}")),
            "false" => {}
            _ => out.report_ignored(&entry, "only constant, in_group and 'or' apply, so no user gets this tag; map groups with [ldap] in Menzil's settings"),
        }
    }
    out.set_in_table("ldap", "scopes", scopes);
    if !groups.is_empty() {
        out.set_in_table("ldap", "groups", groups);
        // This is RabbitMQ's default for `other_bind`.
        out.set_in_table("ldap", "group_bind", "as_user");
    }
}
