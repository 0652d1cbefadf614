//! Tests of RabbitMQ's configuration in Erlang terms.

use super::load;

/// The terms must give the same settings as the keys.
#[track_caller]
fn assert_equivalent(terms: &str, keys: &str) {
    let (expected, _) = load(&[("rabbitmq.conf", keys)], "").unwrap();
    for files in [
        &[("rabbitmq.conf", ""), ("advanced.config", terms)][..],
        &[("rabbitmq.config", terms)],
    ] {
        assert_eq!(load(files, "").unwrap().0, expected, "{terms}");
    }
}

#[test]
fn terms_with_other_names_apply_as_their_keys() {
    assert_equivalent(
        r#"[{rabbit, [{product_name, "Mq"}, {quorum_queues_enabled, false},
             {permit_deprecated_features, #{global_qos => false}}]},
            {rabbitmq_management, [{strict_transport_security, "max-age=1"}]}]."#,
        "product.name = Mq\nqueue_types.quorum.enabled = false\n\
         deprecated_features.permit.global_qos = false\nmanagement.hsts.policy = max-age=1",
    );
    assert_equivalent(
        r#"[{rabbit, [{auth_backends, [rabbit_auth_backend_oauth2]}]},
            {rabbitmq_auth_backend_oauth2, [{extra_scopes_source, <<"roles">>},
             {scope_aliases, #{<<"admin">> => [<<"a">>, <<"b">>], <<"api://x">> => [<<"c">>]}}]}]."#,
        "auth_backends.1 = rabbit_auth_backend_oauth2\nauth_oauth2.additional_scopes_key = roles\n\
         auth_oauth2.scope_aliases.admin = a b\n\
         auth_oauth2.scope_aliases.1.alias = api://x\nauth_oauth2.scope_aliases.1.scope = c",
    );
}

#[test]
fn stomp_needs_a_login_without_a_default_user() {
    for user in ["", r#"{login, "guest"}"#, r#"{passcode, "guest"}"#] {
        let terms = format!("[{{rabbitmq_stomp, [{{default_user, [{user}]}}]}}].");
        let (settings, _) = load(&[("rabbitmq.config", &terms)], "").unwrap();
        assert_eq!(settings.stomp_anonymous, crate::config::Anonymous::Never);
    }
}

#[test]
fn terms_apply_as_their_keys() {
    assert_equivalent(
        r#"[{rabbit, [{heartbeat, 0}, {max_message_size, 1048576}, {consumer_timeout, undefined},
             {tcp_listeners, [5673, {"127.0.0.1", 5674}, {{0,0,0,0,0,0,0,1}, 5675}]},
             {vm_memory_high_watermark, {absolute, "1024MiB"}}, {disk_free_limit, {mem_relative, 1.5}},
             {cluster_nodes, {['a@x', b@y], disc}}, {log, [{console, [{level, debug}]}]}]}]."#,
        "heartbeat = 0\nmax_message_size = 1048576\nconsumer_timeout = undefined\n\
         listeners.tcp.1 = 5673\nlisteners.tcp.2 = 127.0.0.1:5674\nlisteners.tcp.3 = ::1:5675\n\
         vm_memory_high_watermark.absolute = 1024MiB\ndisk_free_limit.relative = 1.5\n\
         cluster_formation.target_cluster_size_hint = 2\nlog.console.level = debug",
    );
    assert_equivalent(
        r#"[{rabbit, [{default_user, <<"ada">>}, {default_user_tags, [monitoring]},
             {default_permissions, [<<"^c">>, <<"^w">>, <<"^r">>]}, {loopback_users, [<<"ada">>]},
             {auth_mechanisms, ['PLAIN']}, {ssl_listeners, [5671]},
             {ssl_options, [{certfile, "/c"}, {keyfile, "/k"}, {cacertfile, "/a"}, {verify, verify_peer},
                            {fail_if_no_peer_cert, true}, {versions, ['tlsv1.3']}]}]}]."#,
        "default_user = ada\ndefault_user_tags.monitoring = true\ndefault_permissions.configure = ^c\n\
         default_permissions.write = ^w\ndefault_permissions.read = ^r\nloopback_users.ada = true\n\
         auth_mechanisms.1 = PLAIN\nlisteners.ssl.1 = 5671\nssl_options.certfile = /c\n\
         ssl_options.keyfile = /k\nssl_options.cacertfile = /a\nssl_options.verify = verify_peer\n\
         ssl_options.fail_if_no_peer_cert = true\nssl_options.versions.1 = tlsv1.3",
    );
    assert_equivalent(
        r#"[{rabbitmq_management, [{listener, [{port, 8080}, {ip, {127,0,0,1}}]}, {path_prefix, "/q"}]},
            {rabbitmq_mqtt, [{tcp_listeners, []}, {allow_anonymous, false}, {exchange, <<"devices">>}]},
            {rabbitmq_web_mqtt, [{tcp_config, [{port, 8081}]}]},
            {rabbitmq_stomp, [{default_user, [{login, "ada"}, {passcode, "x"}]}]}]."#,
        "management.tcp.port = 8080\nmanagement.tcp.ip = 127.0.0.1\nmanagement.path_prefix = /q\n\
         mqtt.listeners.tcp = none\nmqtt.allow_anonymous = false\nmqtt.exchange = devices\n\
         web_mqtt.tcp.port = 8081\nstomp.default_user = ada\nstomp.default_pass = x",
    );
    assert_equivalent(
        r#"[{rabbitmq_management, [{tcp_config, [{port, 8080}, {ip, "127.0.0.1"}, {linger, {true, 0}},
                                                 {cowboy_opts, [{idle_timeout, 120000}]}]}]},
            {rabbit, [{ssl_listeners, [5671]}, {ssl_options, [{certfile, "/c"}, {keyfile, "/k"},
                      {ciphers, [{ecdhe_rsa, aes_256_gcm, aead, sha384}]}]}]}]."#,
        "management.tcp.port = 8080\nmanagement.tcp.ip = 127.0.0.1\nlisteners.ssl.1 = 5671\n\
         ssl_options.certfile = /c\nssl_options.keyfile = /k\n\
         ssl_options.ciphers.1 = TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    );
    assert_equivalent(
        r#"[{rabbit, [{default_user_tags, []}, {load_definitions, none}, {track_auth_attempt_source, true},
                      {ssl_listeners, [5671]}, {ssl_options, [{certfile, "/c"}, {keyfile, "/k"}, {eccs, [secp384r1]},
                      {ciphers, [#{key_exchange => ecdhe_rsa, cipher => aes_128_gcm, mac => aead, prf => sha256}]}]}]}]."#,
        "default_user_tags.administrator = false\nlisteners.ssl.1 = 5671\nssl_options.certfile = /c\n\
         ssl_options.keyfile = /k\nssl_options.ciphers.1 = TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    );
    assert_equivalent(
        r#"[{rabbit, [{auth_backends, [{rabbit_auth_backend_ldap, rabbit_auth_backend_internal}]}]},
            {rabbitmq_auth_backend_ldap, [{servers, ["ldap1"]}, {user_dn_pattern, "cn=${username},o=x"}]}]."#,
        "auth_backends.1.authn = ldap\nauth_backends.1.authz = internal\nauth_ldap.servers.1 = ldap1\n\
         auth_ldap.user_dn_pattern = cn=${username},o=x",
    );
}

#[test]
fn the_socket_option_ip_replaces_the_addresses_of_its_listeners() {
    let tls = "ssl_options.certfile = /c\nssl_options.keyfile = /k";
    assert_equivalent(
        r#"[{rabbit, [{tcp_listeners, [5673, {"0.0.0.0", 5674}]}, {ssl_listeners, [5671]},
                      {tcp_listen_options, [binary, {backlog, 128}, {ip, {10,0,0,1}}]},
                      {ssl_options, [{certfile, "/c"}, {keyfile, "/k"}]}]},
            {rabbitmq_mqtt, [{tcp_listen_options, [{ifaddr, {0,0,0,0,0,0,0,1}}]}]},
            {rabbitmq_stream, [{tcp_listeners, []}, {tcp_listen_options, [{ip, {10,0,0,1}}]}]}]."#,
        &format!(
            "listeners.tcp.1 = 10.0.0.1:5673\nlisteners.tcp.2 = 10.0.0.1:5674\n\
             listeners.ssl.1 = 10.0.0.1:5671\nmqtt.listeners.tcp.1 = ::1:1883\n\
             stream.listeners.tcp = none\n{tls}"
        ),
    );
    assert_equivalent(
        r#"[{rabbit, [{ssl_listeners, [5671]},
                      {ssl_options, [{certfile, "/c"}, {keyfile, "/k"}, {ip, {10,0,0,2}}]}]}]."#,
        &format!("listeners.ssl.1 = 10.0.0.2:5671\n{tls}"),
    );
    for unusable in ["{1,2,3}", "loopback"] {
        let terms = format!("[{{rabbit, [{{tcp_listen_options, [{{ip, {unusable}}}]}}]}}].");
        let files = [("rabbitmq.conf", ""), ("advanced.config", terms.as_str())];
        assert!(load(&files, "").is_err(), "{terms}");
    }
}

#[test]
fn an_option_replaces_all_its_keys() {
    let files = [
        ("rabbitmq.conf", "listeners.tcp.default = 1\nheartbeat = 5"),
        ("advanced.config", "[{rabbit, [{tcp_listeners, [2]}]}]."),
    ];
    let (settings, _) = load(&files, "").unwrap();
    assert_eq!(settings.amqp.to_string(), "*:2");
    assert_eq!(settings.heartbeat_seconds, 5);

    let variable = "RABBITMQ_SERVER_START_ARGS=-rabbit tcp_listeners [{\"127.0.0.1\", 3}]";
    let (settings, _) = load(&files, variable).unwrap();
    assert_eq!(settings.amqp.to_string(), "127.0.0.1:3");
}

#[test]
fn a_file_without_restrictions_never_stops_the_start() {
    for (terms, notice) in [
        (
            "[{rabbit, [{heartbeat, soon}]}].",
            "1: heartbeat has no effect",
        ),
        ("[{rabbit, [{hartbeat, 1}]}].", "1: hartbeat has no effect"),
        ("[{rabbit, [\n{odd, {1, 2, 3}}]}].", "2: odd has no effect"),
        (
            "[{rabbitmq_auth_backend_ldap, [{vhost_access_query, {constant, false}}]}].",
            "1: rabbitmq_auth_backend_ldap has no effect",
        ),
        (
            "[{lager, [{a, $,}, {b, fun m:f/1}, {c, [a|b]}]}].",
            "1: lager has no effect",
        ),
        (
            "[{kernel, [{net_ticktime, 9}]}].",
            "1: kernel has no effect",
        ),
        (
            "[{rabbit, [{heartbeat, 1}\n}].",
            "2: the file has no effect",
        ),
        (
            "[{rabbit, [{motd_file, \"/missing\"}]}].",
            "1: motd_file has no effect",
        ),
    ] {
        let files = [
            ("rabbitmq.conf", "heartbeat = 5"),
            ("advanced.config", terms),
        ];
        let (settings, notices) = load(&files, "").unwrap();
        assert_eq!(settings.heartbeat_seconds, 5);
        let start = format!("advanced.config:{notice}");
        assert!(
            notices.iter().any(|text| text.starts_with(&start)),
            "{notices:?}"
        );
    }
}

#[test]
fn a_restriction_that_cannot_apply_stops_the_start() {
    for terms in [
        "[{rabbit, [{loopback_users, [<<\"a\">>]}]}",
        "[{rabbit, [{default_user, <<\"a\">>}, {default_pass, {encrypted, <<\"x\">>}}]}].",
        "[{rabbit, [{tcp_listeners, [{\"nowhere\", 1}]}]}].",
        "[{rabbit, [{default_pass, <<\"x\">>},]}].",
        "[{rabbit, [{loopback_users, []}, {default_pass, {encrypted, <<\"x\">>}}]}].",
        "[{rabbit, [{auth_backends, []}]}].",
        "[{rabbit, [{auth_mechanisms, []}]}].",
        "[{rabbit, [{default_permissions, [<<\"a\">>]}]}].",
        "[{rabbitmq_management, [{tcp_config, [{ip, \"::1\"}, {odd, {1, 2, 3}}]}]}].",
        "[{rabbit, [{auth_backends, [rabbit_auth_backend_ldap]}]}, \
          {rabbitmq_auth_backend_ldap, [{vhost_access_query, {in_group, \"cn=${vhost}\"}}]}].",
        "[{rabbitmq_mqtt, [{allow_anonymous, perhaps}]}].",
    ] {
        let error = load(&[("rabbitmq.conf", ""), ("advanced.config", terms)], "").unwrap_err();
        assert!(error.starts_with("advanced.config:1: "), "{terms}: {error}");
    }
}

#[test]
fn an_unreadable_file_with_any_restriction_is_an_error() {
    for option in [
        "{rabbit, [{anonymous_login_user, none}]}",
        r#"{rabbitmq_mqtt, [{exchange, <<"iot">>}]}"#,
        "{rabbitmq_management, [{disable_basic_auth, true}]}",
        "{rabbitmq_prometheus, [{authentication, [{enabled, true}]}]}",
    ] {
        let terms = format!("[{option},].");
        let error = load(&[("rabbitmq.conf", ""), ("advanced.config", &terms)], "").unwrap_err();
        assert!(error.contains("invalid Erlang terms"), "{error}");
    }
}

#[test]
fn arguments_can_name_files_and_have_spaces_in_strings() {
    let files = [
        ("rabbitmq.conf", ""),
        (
            "extra.config",
            r#"[{rabbit, [{default_user, <<"ada">>}]}]."#,
        ),
    ];
    let arguments =
        r#"RABBITMQ_SERVER_START_ARGS=-config DIR/extra -rabbit default_pass <<"b c">>"#;
    let (settings, _) = load(&files, arguments).unwrap();
    assert_eq!(
        [settings.default_user, settings.default_pass],
        ["ada", "b c"]
    );
    let error = load(&files[..1], arguments).unwrap_err();
    assert!(error.starts_with("extra.config"), "{error}");
}
