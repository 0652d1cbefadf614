//! Tests of the translation of RabbitMQ's and mosquitto's configuration.

mod erlang;

use std::path::PathBuf;

use toml::Table;

use crate::config::{Settings, Sources, load_with_notices};

/// Loads the first of `files`. `DIR` stands for their directory, in files, variables and results.
fn load(files: &[(&str, &str)], variables: &str) -> Result<(Settings, Vec<String>), String> {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().display().to_string();
    for (name, text) in files {
        let path = directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text.replace("DIR", &root)).unwrap();
    }
    let variables = variables.lines().filter_map(|line| line.split_once('='));
    let sources = Sources {
        file: files.first().map(|(name, _)| directory.path().join(name)),
        environment: variables
            .map(|(name, value)| (name.to_owned(), value.replace("DIR", &root)))
            .collect(),
        flags: Vec::new(),
    };
    let strip_root = |text: String| text.replace(&format!("{root}/"), "");
    let (settings, notices) = load_with_notices(&sources).map_err(|e| strip_root(e.to_string()))?;
    let notices = notices.iter().map(|notice| strip_root(notice.to_string()));
    Ok((settings, notices.collect()))
}

#[track_caller]
fn assert_settings(files: &[(&str, &str)], variables: &str, expected: &str) {
    let (settings, _) = load(files, variables).unwrap();
    let found = Table::try_from(&settings).unwrap();
    for (key, value) in expected.parse::<Table>().unwrap() {
        assert_eq!(found[&key], value, "{key}");
    }
    // The printed TOML is equivalent, but for the passwords.
    let (mut reloaded, notices) = load(&[("printed", &settings.to_toml())], "").unwrap();
    reloaded.default_pass.clone_from(&settings.default_pass);
    reloaded
        .stomp_default_pass
        .clone_from(&settings.stomp_default_pass);
    reloaded
        .mqtt_anonymous_password
        .clone_from(&settings.mqtt_anonymous_password);
    reloaded
        .amqp_anonymous_password
        .clone_from(&settings.amqp_anonymous_password);
    assert_eq!((reloaded, notices), (settings, Vec::new()));
}

#[track_caller]
fn assert_gives(text: &str, expected: &str) {
    assert_settings(&[("settings", text)], "", expected);
}

#[track_caller]
fn assert_refused(text: &str, expected: &str) {
    let error = load(&[("settings", text)], "").unwrap_err();
    assert!(error.starts_with(expected), "{text}: {error}");
}

#[test]
fn the_format_is_recognised_by_content() {
    assert_gives(
        "heartbeat = 30",
        "heartbeat_seconds = 30\nmqtt_translation = 'plain'",
    );
    assert_gives(
        "default_user = app",
        "default_user = 'app'\nmqtt_translation = 'plain'",
    );
    assert_gives(
        "channel_max = 9",
        "channel_max = 9\nmqtt_translation = 'reversible'",
    );
    assert_gives(
        "listener 1884",
        "mqtt = '*:1884'\namqp = 'off'\nguest = false",
    );
    assert_refused(
        "guest = false\nheartbeat = 30",
        "settings:2: unknown setting heartbeat",
    );
    assert_refused(
        "amqp = 127.0.0.1:1",
        "settings:1: amqp has a malformed value",
    );
    let empty = [
        ("rabbitmq.conf", "# nothing"),
        ("conf.d/a.conf", "heartbeat = 7"),
    ];
    assert_settings(&empty, "", "heartbeat_seconds = 7");
    assert_settings(
        &[("mosquitto.conf", "")],
        "",
        "amqp = 'off'\nmqtt_anonymous = 'loopback'",
    );
    assert_gives(
        "% classic\n[{rabbit, [{heartbeat, 1}]}].",
        "heartbeat_seconds = 1",
    );
}

#[test]
fn the_placement_tag_selects_the_zone() {
    let tags = "node_tags.az = west 1\nnode_tags.rack = r1";
    assert_gives(tags, "cluster_zone = ''");
    assert_gives(
        &format!("{tags}\nquorum_queue.member_placement_tag = az"),
        "cluster_zone = 'west-1'",
    );
}

#[test]
fn rabbitmq_values_are_converted() {
    assert_gives(
        "channel_max = 0\nhandshake_timeout = 1500 # ms\nconnection_max = infinity\n\
         max_message_size = 536870912\nvm_memory_high_watermark.relative = 1\n\
         disk_free_limit.absolute = 2GB\nlog.console.level = warning\ndefault_pass = 'a#b c'\n\
         loopback_users.guest = false\nloopback_users.ops = true\nmqtt.vhost = iot\n\
         default_permissions.write = ^a\\.",
        "channel_max = 65535\nhandshake_timeout_seconds = 2\nconnections_max = 1048576\n\
         message_bytes_max = '512 MiB'\nmemory_high_watermark = '1.0'\n\
         disk_free_limit = '1953125 KiB'\nlog_level = 'warn'\ndefault_pass = 'a#b c'\n\
         loopback_users = ['ops']\nvirtual_hosts = ['/', 'iot']\nmqtt_virtual_host = 'iot'\n\
         mqtt_user_selects_virtual_host = true\n\
         default_permissions = ['.*', '^a\\.', '.*']",
    );
}

#[test]
fn rabbitmq_listeners_bind_the_same_addresses() {
    assert_gives(
        "listeners.tcp.1 = 5672\nlisteners.tcp.2 = ::1:5673\nmqtt.listeners.tcp = none\n\
         management.listener.port = 80\nprometheus.tcp.ip = 10.0.0.1\nproxy_protocol = true",
        "amqp = '*:5672,[::1]:5673'\nmqtt = 'off'\nhttp = '*:80'\nmetrics = '10.0.0.1:15692'\n\
         proxy_listeners = ['amqp', 'amqp_tls']",
    );
    assert_gives("heartbeat = 1", "amqp = '127.0.0.1:5672'");
    assert_gives(
        "listeners.ssl.default = 5671\nssl_options.certfile = c\nssl_options.keyfile = k\n\
         ssl_options.cacertfile = ca\nssl_options.verify = verify_peer\n\
         ssl_options.fail_if_no_peer_cert = false\nmanagement.ssl.port = 15671\n\
         management.ssl.certfile = web\nmanagement.ssl.keyfile = k\nmanagement.ssl.cacertfile = ca",
        "amqp_tls = '*:5671'\ntls_client_ca = 'ca'\ntls_client_optional = ['amqp_tls']\n\
         http = 'off'\ntls_listeners.http_tls = {certificate = 'web', client_ca = '', issuers = 'ca'}",
    );
    let plugins = (
        "enabled_plugins",
        "[rabbitmq_management,\n rabbitmq_web_mqtt].",
    );
    assert_settings(
        &[("rabbitmq.conf", ""), plugins],
        "",
        "metrics = 'off'\nmqtt_ws = '127.0.0.1:15675'\nhttp = '127.0.0.1:15672'",
    );
}

#[test]
fn rabbitmq_backends_keep_their_order_and_defaults() {
    assert_gives(
        "auth_backends.10 = internal\nauth_backends.2.authn = ldap\n\
         auth_backends.2.authz = internal\nauth_backends.3 = cache\n\
         auth_cache.cached_backend = http\nauth_http.user_path = http://a/u\n\
         auth_ldap.servers.1 = dc\nauth_ldap.use_ssl = true\nauth_ldap.port = 636",
        "auth_backends = ['ldap+internal', 'http', 'internal']\n\
         auth_http = {http_method = 'get', user_path = 'http://a/u'}\n\
         ldap = {servers = ['ldaps://dc:636'], use_starttls = false, groups = {}, \
         user_dn_pattern = '${username}', dn_lookup_bind = 'as_user', \
         scopes = ['configure:*/*', 'write:*/*', 'read:*/*']}",
    );
    let text = "auth_backends.1 = rabbit_auth_backend_oauth2\nauth_oauth2.scope_aliases.ops = a b\n\
                auth_oauth2.scope_aliases.1.alias = api://x\nauth_oauth2.scope_aliases.1.scope = c";
    let oauth2 = load(&[("settings", text)], "").unwrap().0.oauth2;
    assert_eq!(oauth2.scope_aliases["ops"], ["a", "b"]);
    assert_eq!(oauth2.scope_aliases["api://x"], ["c"]);
    assert_eq!(oauth2.verify_iss, Some(false));
}

#[test]
fn remote_anonymous_mqtt_needs_what_rabbitmq_needs() {
    for (text, expected) in [
        (
            "mqtt.allow_anonymous = true\nloopback_users = none",
            "always",
        ),
        ("mqtt.allow_anonymous = true", "loopback"),
        ("loopback_users = none", "loopback"),
        (
            "mqtt.allow_anonymous = true\nloopback_users = none\ndefault_pass = x",
            "loopback",
        ),
        (
            "mqtt.allow_anonymous = true\nanonymous_login_user = missing",
            "loopback",
        ),
        (
            "mqtt.allow_anonymous = true\nanonymous_login_user = none",
            "never",
        ),
        ("mqtt.allow_anonymous = false", "never"),
    ] {
        assert_gives(text, &format!("mqtt_anonymous = '{expected}'"));
    }
}

#[test]
fn later_files_and_variables_override() {
    let files = [
        (
            "rabbitmq.conf",
            "heartbeat = 1\nchannel_max = 1\ndefault_user = a\ninclude more/*.conf",
        ),
        (
            "more/a.conf",
            "frame_max = $(FRAME)\ndefault_pass = $(< DIR/secret)",
        ),
        ("conf.d/20.conf", "heartbeat = 3"),
        ("conf.d/10.conf", "heartbeat = 2"),
        ("conf.d/30.conf.bak", "heartbeat = 4"),
        ("secret", "pw\r\n"),
        ("rabbitmq-env.conf", "NODE_PORT=5673\nMNESIA_BASE=\"/srv\""),
    ];
    assert_settings(
        &files,
        "FRAME=8192\nRABBITMQ_DEFAULT_USER=b\nRABBITMQ_DEFAULT_VHOST=v\nMENZIL_DEFAULT_VHOST=w\n\
         RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=+S 1:1 -rabbit channel_max 5 loopback_users []",
        "heartbeat_seconds = 3\nframe_max = '8 KiB'\ndefault_user = 'b'\ndefault_pass = 'pw'\n\
         default_vhost = 'w'\nchannel_max = 5\nloopback_users = []\namqp = '*:5673'\n\
         data_dir = '/srv/menzil'",
    );
}

#[test]
fn variables_name_files_and_defaults() {
    let files = [
        ("own.toml", "mqtt = 'off'\ndata_dir = 'own'"),
        ("image.toml", "mqtt = '0.0.0.0:1'\namqp = '0.0.0.0:2'"),
        ("other.toml", "guest = false"),
    ];
    assert_settings(
        &files,
        "MENZIL_DEFAULTS=DIR/image.toml\nMENZIL_CONFIG=DIR/other.toml\nRABBITMQ_MNESIA_BASE=/srv",
        "mqtt = 'off'\namqp = '0.0.0.0:2'\nguest = true\ndata_dir = 'own'",
    );
    assert_settings(&[], "RABBITMQ_DEFAULT_USER=guest", "loopback_users = []");
    assert_settings(
        &[],
        "RABBITMQ_DEFAULT_USER=app",
        "loopback_users = ['guest']",
    );
    assert_settings(
        &[],
        "RABBITMQ_VM_MEMORY_HIGH_WATERMARK=40%",
        "memory_high_watermark = '0.4'",
    );
    let missing = load(&[], "MENZIL_CONFIG=/missing.toml").unwrap_err();
    assert!(
        missing.starts_with("/missing.toml: cannot read"),
        "{missing}"
    );
}

#[test]
fn service_variables_of_kubernetes_are_not_settings() {
    let variables = "MENZIL_PORT=tcp://10.0.0.1:5672\nMENZIL_SERVICE_HOST=10.0.0.1\n\
                     MENZIL_METRICS_SERVICE_PORT=1\nMENZIL_SERVICE_PORT_AMQP=1\n\
                     MENZIL_HEADLESS_PORT=tcp://a:1\nMENZIL_PORT_5672_TCP_ADDR=a\n\
                     RABBITMQ_PORT=tcp://a:1";
    assert_eq!(load(&[], variables), Ok((Settings::default(), Vec::new())));
    assert!(load(&[], "MENZIL_AMQP_PORT=5673").is_err());
}

#[test]
fn keys_without_effect_are_reported_once() {
    let text = "listeners.tcp.1 = 1\nlog.dir = a\nlog.dir = b\nframe_max = 1\nnew_key = 1";
    assert_eq!(
        load(&[("f", text)], "RABBITMQ_FORCE_BOOT=a").unwrap().1,
        [
            "f:3: log.dir has no effect: log.file names no file",
            "f:4: frame_max is applied as frame_max = 4096, the nearest valid value",
            "f:5: new_key has no effect: Menzil does not know this key",
            "RABBITMQ_FORCE_BOOT has no effect: cluster nodes start in any order",
        ]
    );
    let text = "log_dest stdout\nlog_dest dlt\nconnection up\naddress a:1\nlocal_username a";
    assert_eq!(
        load(&[("f", text)], "").unwrap().1,
        [
            "f:2: log_dest has no effect: Menzil writes one log in its own format, to standard error, a file, syslog and topics",
            "f:5: local_username has no effect: only its topic lines restrict a bridge",
        ]
    );
}

#[test]
fn the_scope_of_a_unix_socket_does_not_depend_on_its_place() {
    let scope = |earlier: &str| {
        let text = format!(
            "per_listener_settings true\nlistener 1\n{earlier}listener 0 a.sock\nacl_file a"
        );
        let (settings, _) = load(&[("mosquitto.conf", &text)], "").unwrap();
        let listeners = settings.listeners().unwrap();
        let mut sockets = listeners.into_iter();
        sockets
            .find(|one| one.address.to_string() == "unix:./a.sock")
            .unwrap()
            .scope
    };
    assert_eq!(scope(""), scope("listener 0 b.sock\nacl_file b\n"));
}

#[test]
fn the_scopes_of_listeners_with_one_port_do_not_depend_on_their_order() {
    let first = "listener 1 127.0.0.1\nacl_file /a\n";
    let second = "listener 1 127.0.0.2\nacl_file /b\n";
    let scopes = |listeners: String| {
        let text = format!("per_listener_settings true\n{listeners}");
        let (settings, _) = load(&[("mosquitto.conf", &text)], "").unwrap();
        let scoped = settings.scoped_listeners().unwrap().into_iter();
        let mut scopes: Vec<_> = scoped
            .map(|one| (one.address.to_string(), one.scope))
            .collect();
        scopes.sort();
        scopes
    };
    let in_order = scopes(format!("{first}{second}"));
    assert_eq!(in_order.len(), 2);
    assert_eq!(in_order, scopes(format!("{second}{first}")));
}

#[test]
fn a_value_in_rabbitmq_env_conf_may_span_lines() {
    let variables = r#"SERVER_ADDITIONAL_ERL_ARGS="+P 1048576 \
        -rabbit default_user <<\"admin\">>
        -rabbit default_pass <<\"p#w\">>" # It's a comment.
        if [ "$A" = 'b' ]; then
        NODE_PORT='5673'"#;
    let files = [("rabbitmq.conf", ""), ("rabbitmq-env.conf", variables)];
    assert_settings(
        &files,
        "",
        "default_user = 'admin'\ndefault_pass = 'p#w'\namqp = '*:5673'",
    );
    let unclosed = [
        ("rabbitmq.conf", ""),
        ("rabbitmq-env.conf", "NODE_PORT=\"1\n"),
    ];
    assert!(load(&unclosed, "").is_err());
}

#[test]
fn ldap_queries_stop_the_start_only_if_they_restrict_access() {
    let with = |backends: &str, queries: &str| {
        let conf = format!("{backends}\nauth_ldap.servers.1 = localhost");
        let terms = format!("[{{rabbitmq_auth_backend_ldap, [{queries}]}}].");
        load(&[("rabbitmq.conf", &conf), ("advanced.config", &terms)], "")
    };
    let group = r#"{in_group, "cn=a"}"#;
    let harmless = format!(
        "{{vhost_access_query, {{constant, true}}}}, {{tag_queries, [{{administrator, {group}}}, {{management, {{constant, true}}}}, {{monitoring, {{constant, false}}}}]}}"
    );
    let (settings, _) = with("auth_backends.1 = ldap", &harmless).unwrap();
    let tags = settings
        .ldap
        .scopes
        .iter()
        .filter(|scope| scope.starts_with("tag:"));
    assert_eq!(tags.collect::<Vec<_>>(), ["tag:management"]);

    assert_eq!(settings.ldap.groups["cn=a"], ["tag:administrator"]);

    let either =
        format!(r#"{{vhost_access_query, {{'or', [{group}, {{in_group, "cn=b", "member"}}]}}}}"#);
    let (settings, _) = with("auth_backends.1 = ldap", &either).unwrap();
    assert!(settings.ldap.scopes.is_empty());
    assert_eq!(settings.ldap.groups.len(), 2);
    assert_eq!(
        settings.ldap.groups["cn=b"],
        ["configure:*/*", "write:*/*", "read:*/*"]
    );
    for query in [r#"{in_group, "cn=a", "uniqueMember"}"#, "{'or', []}"] {
        let restriction = format!("{{vhost_access_query, {query}}}");
        assert!(with("auth_backends.1 = ldap", &restriction).is_err());
    }

    let nobody = "{vhost_access_query, {constant, false}}, {other_bind, {\"cn=s\", \"pw\"}}";
    let (settings, _) = with("auth_backends.1 = ldap", nobody).unwrap();
    assert!(settings.ldap.scopes.is_empty() && settings.ldap.groups.is_empty());
    assert_eq!(settings.ldap.group_bind_dn.as_deref(), Some("cn=s"));

    let restriction = r#"{vhost_access_query, {in_group, "cn=${vhost}"}}"#.to_owned();
    assert!(with("auth_backends.1 = ldap", &restriction).is_err());
    assert!(
        with(
            "auth_backends.1.authn = ldap\nauth_backends.1.authz = internal",
            &restriction
        )
        .is_ok()
    );
}

#[test]
fn the_anonymous_amqp_user_needs_its_password() {
    for (keys, variables, password) in [
        ("", "", ""),
        ("anonymous_login_user = app", "", "guest"),
        ("anonymous_login_pass = pw", "", "pw"),
        (
            "anonymous_login_user = app",
            "MENZIL_AMQP_ANONYMOUS_USER=app",
            "",
        ),
    ] {
        let (settings, notices) = load(&[("rabbitmq.conf", keys)], variables).unwrap();
        assert_eq!(settings.amqp_anonymous_password, password, "{keys}");
        assert!(!notices.concat().contains("anonymous_login"), "{notices:?}");
    }
}

#[test]
fn the_password_of_the_default_stomp_user_applies() {
    let files = [(
        "rabbitmq.conf",
        "stomp.default_user = app\nstomp.default_pass = pw",
    )];
    let (settings, _) = load(&files, "").unwrap();
    assert_eq!(settings.stomp_default_pass, "pw");
}

#[test]
fn the_variable_for_plugins_adds_to_their_file() {
    let files = [
        ("rabbitmq.conf", "stomp.listeners.tcp.1 = 61614"),
        ("enabled_plugins", "[]."),
    ];
    assert_settings(
        &files,
        "RABBITMQ_ENABLED_PLUGINS=rabbitmq_stomp",
        "stomp = '*:61614'\nmqtt = 'off'",
    );
}

#[test]
fn an_absolute_persistence_file_selects_the_data_directory() {
    let (settings, _) = load(&[("mosquitto.conf", "persistence_file /volume/m.db")], "").unwrap();
    assert_eq!(settings.data_dir.to_str(), Some("/volume/menzil"));
}

#[test]
fn an_unusable_listener_costs_only_itself() {
    let text = "allow_anonymous true\ntls_version tlsv1.2\nprotocol mqtt\nlistener 1\n\
                listener 2\ncertfile c\nkeyfile k\nuse_identity_as_username true\nlistener 0 m.sock";
    let (settings, notices) = load(&[("f", text)], "").unwrap();
    let listeners = settings.listeners().unwrap();
    let addresses = listeners
        .iter()
        .map(|listener| listener.address.to_string());
    let open: Vec<_> = addresses.filter(|address| address != "off").collect();
    assert_eq!(open, ["*:1", "unix:./m.sock"]);
    assert_eq!(notices.len(), 3, "{notices:?}");
}

#[test]
fn restrictions_that_cannot_be_enforced_stop_the_start() {
    for line in [
        "trust_store.url = https://a.example",
        "auth_backends.1 = amqp",
        "http_dispatch.auth_backends.1 = amqp",
        "plugin /usr/lib/mosquitto_dynamic_security.so",
        "psk_file a",
    ] {
        let error = load(&[("f", &format!("# comment\n{line}"))], "").unwrap_err();
        assert!(
            error.starts_with("f:2: ") && error.contains("restricts access"),
            "{error}"
        );
    }
    let advanced = ("advanced.config", "[{rabbit, [\n{auth_backends, [x]}]}].");
    let error = load(&[("rabbitmq.conf", ""), advanced], "").unwrap_err();
    assert!(
        error.starts_with("advanced.config:2: auth_backends.1: this restricts"),
        "{error}"
    );
    assert_refused(
        "listener 1\nremote_password=secret",
        "settings:2: remote_password: write the key",
    );
}

#[test]
fn unknown_keys_beside_restrictions_stop_the_start() {
    for line in [
        "auth_ldap.use_sssl = true",
        "auth_ldap.vhost_access_query = {constant,false}",
        "auth_ldap.ssl_options.crl_check = peer",
        "ssl_options.verify_peer = true",
        "management.tcp.ipp = 127.0.0.1",
        "management.disable_basic_auht = true",
    ] {
        assert_refused(&format!("auth_backends.1 = ldap\n{line}"), "settings:2: ");
    }
    assert_gives(
        "auth_backends.1 = ldap\nauth_ldap.log = true\nssl_options.depth = 2\n\
         amqp_client.ssl_options.verify = verify_peer\nmax_channels_per_connection = 5",
        "channel_max = 5",
    );
}

#[test]
fn errors_name_the_line_and_the_fix() {
    for (text, expected) in [
        (
            "heartbeat = soon",
            "1: heartbeat: \"soon\" is invalid: write a whole number",
        ),
        (
            "heartbeat = 1\ndefault_pass secret",
            "2: expected KEY = VALUE",
        ),
        (
            "heartbeat = 1\nheartbeet = 1",
            "2: heartbeet: unknown key; did you mean heartbeat?",
        ),
        (
            "mqtt.alow_anonymous = false",
            "1: mqtt.alow_anonymous: unknown key; did you mean",
        ),
        (
            "listeners.ssl.1 = 5671",
            "1: listeners.ssl.1: TLS needs a file: set ssl_options.certfile",
        ),
        (
            "default_user = $(UNSET)",
            "1: default_user: the variable \"UNSET\" is not set",
        ),
        (
            "heartbeat = 1\ninclude settings",
            "2: includes are nested too deeply",
        ),
        (
            "listener 1\nalow_anonymous false",
            "2: alow_anonymous: unknown key; did you mean",
        ),
        (
            "listener 70000",
            "1: listener: \"70000\" is invalid: write a port",
        ),
        (
            "acl_file a\nacl_file b",
            "2: acl_file: already set at settings:1",
        ),
        (
            "protocol websockets\nlistener 1",
            "1: protocol: move this key below",
        ),
        (
            "listener 1\nrequire_certificate true",
            "2: require_certificate: set cafile",
        ),
    ] {
        assert_refused(text, &format!("settings:{expected}"));
    }
}

#[test]
fn mosquitto_listeners_keep_their_own_options() {
    assert_gives(
        "per_listener_settings true\nlistener 1\nacl_file a\nallow_anonymous true\n\
         listener 2\npassword_file p\nmount_point m/",
        "mqtt = 'off'\nmqtt_anonymous = 'never'\nmqtt_acl_file = ''\n\
         mqtt_listeners.port_1 = {address = '*:1', transport = 'tcp', tls = false, \
         acl_file = 'a', anonymous = 'always', unverified_users = true}\n\
         mqtt_listeners.port_2 = {address = '*:2', transport = 'tcp', tls = false, \
         password_file = 'p', mount_point = 'm/'}",
    );
    assert_gives(
        "per_listener_settings true\nlistener 1883 127.0.0.1\nallow_anonymous true\n\
         listener 9001\nprotocol websockets\nsocket_domain ipv4\nallow_anonymous true\n\
         listener 8883\npassword_file p\nmax_connections 5\ncertfile c\nkeyfile k\ncafile ca\n\
         require_certificate true\nuse_identity_as_username true\ntls_version tlsv1.3",
        "mqtt = '127.0.0.1:1883'\nmqtt_ws = '0.0.0.0:9001'\nmqtt_anonymous = 'always'\n\
         mqtt_unverified_users = true\nmqtt_password_file = 'p'\ntls_client_ca = 'ca'\n\
         tls_login_from = 'common_name'\ntls_versions = ['1.3']\n\
         mqtt_listeners.port_8883 = {address = '*:8883', transport = 'tcp', tls = true, \
         anonymous = 'never', unverified_users = false, connections_max = 5, \
         certificate_login = true, certificate_any_user = true}",
    );
    assert_gives(
        "port 1\nbind_address 127.0.0.2\npersistent_client_expiration 2w\nmax_queued_messages 0\n\
         persistence_location /srv/\nallow_anonymous true\npassword_file my passwords",
        "mqtt = '127.0.0.2:1'\nmqtt_session_expiry_max = 1209600\ndata_dir = '/srv/menzil'\n\
         mqtt_session_messages_max = 4294967296\nmqtt_unverified_users = false\n\
         mqtt_password_file = 'my passwords'",
    );
}

#[test]
fn mosquitto_includes_a_directory_in_order() {
    let files = [
        ("mosquitto.conf", "include_dir conf.d\nmax_qos 1"),
        ("conf.d/B.conf", "allow_anonymous true\nacl_file acl"),
        ("conf.d/a.conf", "listener 1\nallow_anonymous false"),
        ("conf.d/README", "text"),
        ("conf.d/acl", ""),
    ];
    let (settings, _) = load(&files, "").unwrap();
    assert_eq!(settings.mqtt_anonymous, crate::config::Anonymous::Always);
    assert_eq!(settings.mqtt_qos_max, 1);
    assert!(
        settings
            .mqtt_acl_file
            .ends_with(PathBuf::from("conf.d/acl"))
    );
}

#[test]
fn verify_none_applies_only_to_its_own_backend() {
    let conf = "auth_backends.1 = ldap\nauth_backends.2 = http\nauth_ldap.servers.1 = localhost\n\
                auth_ldap.ssl_options.verify = verify_none\nauth_http.ssl_options.verify = verify_peer";
    let (settings, notices) = load(&[("rabbitmq.conf", conf)], "").unwrap();
    assert_eq!(settings.auth_unverified, ["ldap"]);
    assert!(notices.concat().contains("accepts any certificate"));
}

#[test]
fn rabbitmq_env_conf_has_the_same_effect_with_and_without_a_shell() {
    let plain = "export MQ_PASS=secret\nRABBITMQ_NODE_PORT=5673\nRABBITMQ_MNESIA_BASE=/file";
    for script in [plain.to_owned(), format!("{plain}\nOTHER=$HOME")] {
        let files = [
            ("rabbitmq.conf", "default_pass = $(MQ_PASS)"),
            ("rabbitmq-env.conf", &script),
        ];
        let variables = "RABBITMQ_CONFIG_FILE=DIR/rabbitmq.conf\nRABBITMQ_NODE_PORT=1\nRABBITMQ_MNESIA_BASE=/srv";
        assert_settings(
            &files,
            variables,
            "default_pass = 'secret'\namqp = '*:5673'\ndata_dir = '/srv/menzil'",
        );
    }
}

#[test]
fn a_further_node_has_no_plugins_by_default() {
    let files = [("rabbitmq.conf", "")];
    let (settings, _) = load(&files, "_MENZIL_IS_FURTHER_NODE=1").unwrap();
    let (expected, _) = load(&[files[0], ("enabled_plugins", "[].")], "").unwrap();
    assert_eq!(settings, expected);
    assert_ne!(settings, load(&files, "").unwrap().0);
}

#[test]
fn a_misspelt_unverified_backend_is_refused() {
    let error = load(&[], "MENZIL_AUTH_UNVERIFIED=lpad").unwrap_err();
    assert!(error.contains("use ldap, auth_http"), "{error}");
}

#[test]
fn numbers_and_sizes_are_read_as_in_the_originals() {
    let text = "listener 1884, 127.0.0.1\nmax_inflight_messages 20-30\nmax_keepalive 120s\nsys_interval 10.0\nmax_queued_bytes 10000";
    let (settings, _) = load(&[("mosquitto.conf", text)], "").unwrap();
    assert_eq!(settings.mqtt.host_and_port(), Some("127.0.0.1:1884"));
    assert_eq!(settings.mqtt_in_flight_max, 20);
    assert_eq!(settings.mqtt_keep_alive_max, 120);
    assert_eq!(settings.mqtt_sys_interval_seconds, 10);
    assert_eq!(settings.mqtt_session_bytes_max.0, 10_000);

    let text = "listener 1884\nmax_connections unlimited\nmax_queued_messages -5\nmax_inflight_messages +7";
    let (settings, _) = load(&[("mosquitto.conf", text)], "").unwrap();
    assert_eq!(settings.mqtt_session_messages_max, 1 << 32);
    assert_eq!(settings.mqtt_in_flight_max, 7);

    let load_size = |size: &str| {
        let text = format!(
            "disk_free_limit.absolute = {size}\nvm_memory_high_watermark.absolute = {size}"
        );
        load(&[("rabbitmq.conf", &text)], "").unwrap().0
    };
    assert_eq!(load_size("1.5GB"), load_size("1500MB"));
}

#[test]
fn the_suites_of_tls_1_3_apply_alone() {
    let text = "listener 8883\ncertfile /c\nkeyfile /k\nciphers_tls1.3 TLS_AES_256_GCM_SHA384";
    let printed = load(&[("mosquitto.conf", text)], "").unwrap().0.to_toml();
    assert!(printed.contains("TLS_AES_256_GCM_SHA384") && printed.contains("TLS_ECDHE_RSA"));
    assert!(!printed.contains("TLS_AES_128_GCM_SHA256"));
}
