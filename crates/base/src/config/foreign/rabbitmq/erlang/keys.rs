//! Converts one option of an Erlang application into the keys and values of `rabbitmq.conf`.
//!
//! Most options follow one pattern: the names of nested properties are joined with dots, and the items
//! of a list are numbered from 1. This module lists the exceptions.

use menzil_parse::erlang::{Term, Value};

/// The keys that differ from the joined names, as (start of the name, start of the key).
#[rustfmt::skip]
const RENAMED: &[(&str, &str)] = &[
    ("cluster_nodes", "cluster_formation.classic_config.nodes"),
    ("cluster_formation.peer_discovery_classic_config", "cluster_formation.classic_config"),
    ("definitions.local_path", "definitions.local.path"),
    ("definitions.url", "definitions.https.url"),
    ("definitions.ssl_options", "definitions.tls"),
    ("log.console.enabled", "log.console"),
    ("log.file.file", "log.file"),
    ("log.file.date", "log.file.rotation.date"),
    ("log.file.size", "log.file.rotation.size"),
    ("log.file.count", "log.file.rotation.count"),
    ("log.categories", "log"),
    ("log_levels.connection", "log.connection.level"),
    ("management.cors_allow_origins", "management.cors.allow_origins"),
    ("management.cors_max_age", "management.cors.max_age"),
    ("management.content_security_policy", "management.csp.policy"),
    ("management.max_http_body_size", "management.http.max_body_size"),
    ("stomp.default_user.login", "stomp.default_user"),
    ("stomp.default_user.passcode", "stomp.default_pass"),
    ("auth_oauth2.key_config", "auth_oauth2"),
    ("auth_ldap.pool_size", "auth_ldap.connection_pool_size"),
    ("auth_ldap.ssl_hostname_verification", "auth_ldap.ssl_options.hostname_verification"),
    ("auth_http.ssl_hostname_verification", "auth_http.ssl_options.hostname_verification"),
    ("management.strict_transport_security", "management.hsts.policy"),
    ("permit_deprecated_features", "deprecated_features.permit"),
    ("classic_queues_enabled", "queue_types.classic.enabled"),
    ("quorum_queues_enabled", "queue_types.quorum.enabled"),
    ("stream_queues_enabled", "queue_types.stream.enabled"),
    ("local_random_exchange_enabled", "exchange_types.local_random.enabled"),
    ("quorum_relaxed_checks_on_redeclaration", "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration"),
    ("product_name", "product.name"),
    ("product_version", "product.version"),
];

/// The options that any application can have, with their keys.
const COMMON: [(&str, &str); 6] = [
    ("tcp_listeners", "listeners.tcp"),
    ("ssl_listeners", "listeners.ssl"),
    ("tcp_config", "tcp"),
    ("ssl_config", "ssl"),
    ("num_tcp_acceptors", "num_acceptors.tcp"),
    ("num_ssl_acceptors", "num_acceptors.ssl"),
];

/// The options of a listener that only tune its sockets or its HTTP server.
#[rustfmt::skip]
const SOCKET_OPTIONS: [&str; 13] = [
    "buffer", "cowboy_opts", "delay_send", "exit_on_close", "keepalive", "linger", "nodelay",
    "num_acceptors", "recbuf", "reuseaddr", "send_timeout", "send_timeout_close", "sndbuf",
];

/// Keys with their values.
type Pairs = Vec<(String, String)>;

/// Returns the start of an application's keys, or `None` if it is not a part of RabbitMQ.
pub(super) fn prefix_of(application: &str) -> Option<String> {
    if application == "rabbit" {
        return Some(String::new());
    }
    let plugin = application.strip_prefix("rabbitmq_")?;
    Some(match plugin.strip_prefix("auth_backend_") {
        Some(backend) => format!("auth_{backend}."),
        None if plugin == "web_dispatch" => "http_dispatch.".to_owned(),
        None => format!("{plugin}."),
    })
}

/// Returns the key of an option. The keys of its parts begin with it.
pub(super) fn key_of(prefix: &str, option: &str) -> String {
    let common = COMMON.iter().find(|(name, _)| *name == option);
    rename(format!("{prefix}{}", common.map_or(option, |(_, key)| key)))
}

fn rename(key: String) -> String {
    // Each resource server can have this option too.
    if let Some(parent) = key.strip_suffix(".extra_scopes_source") {
        return format!("{parent}.additional_scopes_key");
    }
    let renamed = RENAMED.iter().find(|(name, _)| *name == key);
    renamed.map_or(key, |(_, new)| (*new).to_owned())
}

/// Returns the pairs for the value of `key`, or `None` if `rabbitmq.conf` cannot express it.
pub(super) fn convert(key: &str, term: &Term) -> Option<Pairs> {
    let is_listeners = key.ends_with("listeners.tcp") || key.ends_with("listeners.ssl");
    let last_part = key.rsplit('.').next().unwrap_or_default();
    match last_part {
        _ if is_listeners && term.as_list()?.is_empty() => Some(single(key, "none")),
        _ if is_listeners => each_item(key, term, |key, item| Some(single(key, &listener(item)?))),
        "loopback_users" if term.as_list()?.is_empty() => Some(single(key, "none")),
        "default_user_tags" if term.as_list()?.is_empty() => {
            Some(single(&format!("{key}.administrator"), "false"))
        }
        "default_user"
            if key == "stomp.default_user" && term.as_list().is_some_and(<[Term]>::is_empty) =>
        {
            Some(single(key, ""))
        }
        // Without any entry, the defaults would apply.
        "auth_backends" | "auth_mechanisms" if term.as_list()?.is_empty() => None,
        "load_definitions" | "http_log_dir" if term.as_scalar() == Some("none") => Some(Vec::new()),
        "loopback_users" | "default_user_tags" => {
            let flag = |item: &Term| Some((format!("{key}.{}", item.as_scalar()?), "true".into()));
            term.as_list()?.iter().map(flag).collect()
        }
        "default_permissions" => named(key, &["configure", "write", "read"], term.as_list()?),
        "auth_backends" => each_item(key, term, backend),
        "vhost_access_query" if constant(term) == Some("false") => {
            Some(single("auth_ldap.vhost_groups.none", ""))
        }
        "vhost_access_query" if groups(term).is_some() => {
            group_keys("auth_ldap.vhost_groups", term)
        }
        "vhost_access_query" | "resource_access_query" | "topic_access_query" => {
            Some(match constant(term) {
                Some("true") => Vec::new(),
                Some(_) | None => single(&format!("auth_ldap.queries.{last_part}"), "set"),
            })
        }
        "tag_queries" => each_item(key, term, |_, item| {
            let (tag, query) = item.as_property()?;
            let result = constant(query).unwrap_or("query");
            group_keys(&format!("auth_ldap.tag_groups.{tag}"), query)
                .or_else(|| Some(single(&format!("{key}.{tag}"), result)))
        }),
        "cached_backend" => backend(key, term),
        "dn_lookup_bind" | "other_bind" if term.as_scalar().is_none() => {
            named(key, &["user_dn", "password"], term.as_tuple()?)
        }
        "vm_memory_high_watermark" => watermark(key, "relative", term),
        "disk_free_limit" => watermark(key, "absolute", term),
        "ciphers" if term.as_scalar().is_none() => {
            each_item(key, term, |key, item| Some(single(key, &cipher(item)?)))
        }
        // The interval of the trust store, such as `{seconds, 30}`.
        "refresh_interval" => {
            convert_plain(key, term.as_property().map_or(term, |(_, count)| count))
        }
        "signing_keys" => term
            .as_list()?
            .iter()
            .map(|item| signing_key(key, item))
            .collect(),
        "scope_aliases" => each_item(key, term, scope_alias),
        "ip" => Some(single(key, &host(term)?)),
        // The second item of `{Nodes, disc}` is the type of the node.
        "nodes" => convert_plain(key, term.as_tuple().map_or(Some(term), <[Term]>::first)?),
        _ => convert_plain(key, term),
    }
}

/// Returns the result of an LDAP query of the form `{constant, RESULT}`.
fn constant(query: &Term) -> Option<&str> {
    match query.as_property()? {
        ("constant", result) => result.as_scalar(),
        _ => None,
    }
}

/// Returns the groups of an LDAP query that holds for the members of any of them, and for nobody else.
fn groups(query: &Term) -> Option<Vec<&str>> {
    match query.as_tuple()? {
        [name, operands] if name.as_scalar()? == "or" => {
            let lists: Option<Vec<_>> = operands.as_list()?.iter().map(groups).collect();
            lists
                .map(|lists| lists.concat())
                .filter(|groups| !groups.is_empty())
        }
        [name, group, attribute @ ..] if name.as_scalar()? == "in_group" => {
            let group = group.as_scalar()?;
            let is_member = attribute
                .iter()
                .all(|name| name.as_scalar() == Some("member"));
            (is_member && !group.contains("${")).then(|| vec![group])
        }
        _ => None,
    }
}

fn group_keys(prefix: &str, query: &Term) -> Option<Pairs> {
    let mut pairs = Pairs::new();
    for (index, group) in groups(query)?.into_iter().enumerate() {
        pairs.push((format!("{prefix}.{index}"), group.to_owned()));
    }
    Some(pairs)
}

fn convert_plain(key: &str, term: &Term) -> Option<Pairs> {
    if let Some(value) = term.as_scalar() {
        return Some(single(key, value));
    }
    each_item(key, term, |numbered_key, item| match item.as_property() {
        // RabbitMQ accepts the options of an HTTPS listener with or without this level.
        Some(("ssl_opts", value)) if key.ends_with("ssl") => convert(key, value),
        Some(("ifaddr", value)) => convert(&format!("{key}.ip"), value),
        // This key is reported as having no effect, whatever its value is.
        Some((name, _)) if SOCKET_OPTIONS.contains(&name) => {
            Some(single(&format!("tcp_listen_options.{name}"), "set"))
        }
        Some((name, value)) => convert(&rename(format!("{key}.{name}")), value),
        None => Some(single(numbered_key, item.as_scalar()?)),
    })
}

fn each_item(
    key: &str,
    list: &Term,
    convert_item: impl Fn(&str, &Term) -> Option<Pairs>,
) -> Option<Pairs> {
    let mut pairs = Vec::new();
    for (item, number) in list.as_list()?.iter().zip(1_u64..) {
        pairs.extend(convert_item(&format!("{key}.{number}"), item)?);
    }
    Some(pairs)
}

fn single(key: &str, value: &str) -> Pairs {
    vec![(key.to_owned(), value.to_owned())]
}

/// Gives a name to each of a fixed number of items.
fn named(key: &str, names: &[&str], items: &[Term]) -> Option<Pairs> {
    if names.len() != items.len() {
        return None;
    }
    let pair = |(name, item): (&&str, &Term)| {
        Some((format!("{key}.{name}"), item.as_scalar()?.to_owned()))
    };
    names.iter().zip(items).map(pair).collect()
}

/// Converts `Backend` or `{Authentication, Authorization}`.
fn backend(key: &str, term: &Term) -> Option<Pairs> {
    match term.as_tuple() {
        Some(roles) => named(key, &["authn", "authz"], roles),
        None => Some(single(key, term.as_scalar()?)),
    }
}

/// Converts `Alias => Scopes`, where the scopes are a list or one text.
fn scope_alias(key: &str, item: &Term) -> Option<Pairs> {
    let [alias, scopes] = item.as_tuple()? else {
        return None;
    };
    let scopes: Vec<_> = match scopes.as_scalar() {
        Some(text) => vec![text],
        None => scopes
            .as_list()?
            .iter()
            .map(Term::as_scalar)
            .collect::<Option<_>>()?,
    };
    Some(vec![
        (format!("{key}.alias"), alias.as_scalar()?.to_owned()),
        (format!("{key}.scope"), scopes.join(" ")),
    ])
}

/// Converts `Id => {Kind, Key}`, where the kind is `pem_file`, `pem`, `json` or `map`.
fn signing_key(key: &str, item: &Term) -> Option<(String, String)> {
    let [id, definition] = item.as_tuple()? else {
        return None;
    };
    let id = id.as_scalar()?;
    let text = match definition.as_property()? {
        ("pem_file", path) => return Some((format!("{key}.{id}"), path.as_scalar()?.to_owned())),
        ("pem" | "json", text) => text.as_scalar()?.to_owned(),
        ("map", members) => {
            // Members that are lists, such as `x5c`, are not needed to verify a signature.
            let member = |item: &Term| match item.as_tuple()? {
                [name, value] => Some((name.as_scalar()?.to_owned(), value.as_scalar()?.into())),
                _ => None,
            };
            let members = members.as_list()?.iter().filter_map(member);
            serde_json::Value::Object(members.collect()).to_string()
        }
        _ => return None,
    };
    let prefix = key.strip_suffix("signing_keys")?;
    Some((format!("{prefix}signing_key_texts.{id}"), text))
}

fn watermark(key: &str, default_kind: &str, term: &Term) -> Option<Pairs> {
    let (kind, amount) = match term.as_property() {
        Some(("absolute", amount)) => ("absolute", amount),
        Some(("relative" | "mem_relative", amount)) => ("relative", amount),
        Some(_) | None => (default_kind, term),
    };
    Some(single(&format!("{key}.{kind}"), amount.as_scalar()?))
}

/// Converts a name, a map, or a tuple such as `{ecdhe_rsa, aes_256_gcm, aead, sha384}` to its IANA name.
fn cipher(term: &Term) -> Option<String> {
    let field = |key: &str| {
        let mut properties = term.as_list()?.iter().filter_map(Term::as_property);
        properties.find_map(|(name, value)| (name == key).then_some(value))
    };
    let [exchange, cipher, hash] = match term.as_tuple() {
        Some([exchange, cipher, .., hash]) => [exchange, cipher, hash],
        _ if term.as_list().is_some() => [field("key_exchange")?, field("cipher")?, field("prf")?],
        _ => return term.as_scalar().map(str::to_owned),
    };
    let [exchange, cipher, hash] = [exchange, cipher, hash].map(Term::as_scalar);
    Some(format!("TLS_{}_WITH_{}_{}", exchange?, cipher?, hash?).to_ascii_uppercase())
}

/// Converts `Port` or `{Host, Port}`.
fn listener(term: &Term) -> Option<String> {
    let Some([address, port, ..]) = term.as_tuple() else {
        return term.as_scalar().map(str::to_owned);
    };
    let port = port.as_scalar()?;
    Some(match host(address)?.as_str() {
        "auto" => port.to_owned(),
        address => format!("{address}:{port}"),
    })
}

/// Converts `"127.0.0.1"`, `{127,0,0,1}`, or the eight numbers of an IPv6 address.
fn host(term: &Term) -> Option<String> {
    let Value::Tuple(parts) = &term.value else {
        return term.as_scalar().map(str::to_owned);
    };
    let numbers = parts.iter().map(|part| part.as_scalar()?.parse().ok());
    match numbers.collect::<Option<Vec<u16>>>()?.as_slice() {
        [a, b, c, d] => Some(format!("{a}.{b}.{c}.{d}")),
        numbers => Some(std::net::Ipv6Addr::from(<[u16; 8]>::try_from(numbers).ok()?).to_string()),
    }
}
