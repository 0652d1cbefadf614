//! The declaration of every setting, in the order in which `--print-config` prints them.
//!
//! ```text
//! /// Description.
//! name: Type = default, rule, property, …;
//! ```
//!
//! The [`Rule`] gives the valid values, and each [`Property`] is optional. Tests compare the
//! declarations with `docs/reference/configuration.md`. `packaging/helm/generate` reads this file,
//! so write the bounds of a `Rule::Number` and the words of a `Rule::OneOf` as literals.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::declaration::{Declaration, Property, declare_settings};
use super::rules::Rule;
use super::{
    ANONYMOUS, Address, Anonymous, AuthHttpSettings, DefaultLimits, DefaultPolicy, DefaultUser,
    DownloadTls, IngestRule, LdapSettings, LogFormat, LogLevel, LoginFrom, MQTT_VERSIONS, Network,
    OAuth2Settings, Redirect, SanType, SessionLimit, SharedStrategy, Size, TLS_VERSIONS, TopicRule,
    Translation, Unanswered, User, Watermark,
};
use crate::password::Hashing;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

declare_settings! {
    // Paths

    /// Directory for all stored data. It is created if it is missing.
    data_dir: PathBuf = PathBuf::from("./data"), Rule::Text;
    /// Where to create a symbolic link to the control socket, so that commands find the server
    /// without knowing `data_dir`.
    socket_link: PathBuf = PathBuf::new(), Rule::Text;
    /// Where to write the ID of the server's process.
    pid_file: PathBuf = PathBuf::new(), Rule::Text;

    // Listeners of the messaging protocols

    /// AMQP 0-9-1 and 1.0 listener: `ADDRESS:PORT`, or `off`. Port 0 picks a free port.
    amqp: Address = Address::on("127.0.0.1:5672"), Rule::Listener;
    /// MQTT listener.
    mqtt: Address = Address::on("127.0.0.1:1883"), Rule::Listener;
    /// Listener for MQTT over WebSocket, at the path `/mqtt`.
    mqtt_ws: Address = Address::off(), Rule::Listener;
    /// STOMP listener; the usual port is 61613.
    stomp: Address = Address::off(), Rule::Listener;
    /// Listener for STOMP over WebSocket; the usual port is 15674.
    stomp_ws: Address = Address::off(), Rule::Listener;
    /// Listener for Redis publish/subscribe clients; the usual port is 6379.
    resp: Address = Address::off(), Rule::Listener;
    /// Listener for the RabbitMQ stream protocol. If the default address is in use, the server
    /// starts without this listener.
    stream: Address = Address::on("127.0.0.1:5552"), Rule::Listener;

    // The stream protocol

    /// Host name that stream clients are told to connect to. If empty, they get the address that
    /// they reached.
    stream_advertised_host: String = String::new(), Rule::Text;
    /// Port that stream clients without TLS are told to connect to; 0 means the port that they
    /// reached.
    stream_advertised_port: u16 = 0, Rule::Number(0, 65_535);
    /// Port that stream clients with TLS are told to connect to; 0 means the port that they
    /// reached.
    stream_advertised_tls_port: u16 = 0, Rule::Number(0, 65_535);
    /// Maximum frame size of the stream protocol, which limits its messages.
    stream_frame_max: Size = Size::mib(20), Rule::Bytes(4 * KIB, 64 * MIB);
    /// Maximum frame size of the stream protocol before the login; 0 means `initial_frame_max`.
    stream_initial_frame_max: Size = Size(0), Rule::Bytes(0, 64 * MIB);
    /// Heartbeat proposed to stream clients; 0 means `heartbeat_seconds`, and 65 535 means no
    /// heartbeat.
    stream_heartbeat_seconds: u16 = 0, Rule::Number(0, 65_535);
    /// Maximum uncompressed size of a sub-entry batch.
    stream_batch_bytes_max: Size = Size::mib(64), Rule::Bytes(0, 64 * MIB);
    /// Maximum partitions of a super stream.
    stream_partitions_max: u16 = 1000, Rule::Number(0, 10_000);

    // AMQP 1.0

    /// Maximum number of sessions of an AMQP 1.0 connection.
    amqp1_sessions_max: u16 = 64, Rule::Number(1, 2047);
    /// Maximum number of links of an AMQP 1.0 session.
    amqp1_links_max: u16 = 256, Rule::Number(1, 65_535);
    /// Whether AMQP 1.0 links may use RabbitMQ's addresses of version 1, some of which create
    /// queues.
    amqp1_address_v1: bool = false, Rule::Boolean;
    /// Whether AMQP 1.0 receivers may send stream filters without descriptors. If not, their links
    /// are refused.
    amqp1_bare_filters: bool = true, Rule::Boolean;

    // HTTP and metrics

    /// Management API listener, which also serves MQTT over WebSocket at `/mqtt`.
    http: Address = Address::on("127.0.0.1:15672"), Rule::Listener;
    /// Prometheus listener, without authentication.
    metrics: Address = Address::on("127.0.0.1:15692"), Rule::Listener;
    /// Whether remote clients get MQTT over WebSocket from the management API even if no MQTT
    /// listener without TLS binds every address.
    http_mqtt_always: bool = true, Rule::Boolean;
    /// Lifetime of a token from `/api/login`, in seconds.
    http_session_seconds: u64 = 28_800, Rule::Number(1, 2_592_000);
    /// An additional path under which the API and the console are served.
    http_path_prefix: String = String::new(), Rule::Text;
    /// Headers of every response of the API, each `NAME=VALUE`.
    http_headers: Vec<String> = Vec::new(), Rule::Headers;
    /// Origins whose pages may use the API, or `*`.
    http_origins: Vec<String> = Vec::new(), Rule::Names;
    /// Authentication backends for logins over HTTP. If empty, `auth_backends` applies.
    http_auth_backends: Vec<String> = Vec::new(), Rule::Names;
    /// Maximum size of a request body, except on the control socket. A route may have a lower
    /// limit.
    http_body_bytes_max: Size = Size::mib(256), Rule::Bytes(KIB, 256 * MIB);
    /// A second path for `/metrics` on the metrics listener.
    metrics_path: String = String::new(), Rule::Text;
    /// Whether the metrics listener answers `/metrics` as `/metrics/per-object`.
    metrics_per_object: bool = false, Rule::Boolean;
    /// Whether the metrics listener requires a user with the `monitoring` tag.
    metrics_login: bool = false, Rule::Boolean;
    /// Memory for the history of rates and queue lengths; 0 disables it.
    history_bytes_max: Size = Size::mib(32), Rule::Bytes(0, 4096 * MIB);

    // Definitions, virtual hosts and compatibility

    /// File or URL of definitions in RabbitMQ's JSON format, imported at every start.
    definitions: PathBuf = PathBuf::new(), Rule::Text;
    /// Virtual hosts to create at startup if they are missing.
    virtual_hosts: Vec<String> = vec!["/".to_owned()], Rule::Names;
    /// The `product` reported to clients: `Menzil`, or `RabbitMQ` for tools that check it.
    product: String = "Menzil".to_owned(), Rule::OneOf(&["Menzil", "RabbitMQ"]);
    /// The product name in the API. If empty, `product` is used.
    product_name: String = String::new(), Rule::Text;
    /// The product version in the API. If empty, Menzil's version is used.
    product_version: String = String::new(), Rule::Text;
    /// Whether `definitions` are imported only if they have changed.
    definitions_skip_unchanged: bool = false, Rule::Boolean;
    /// Features that are turned off; see `docs/reference/rabbitmq-conf.md`.
    disabled_features: Vec<String> = Vec::new(), Rule::Names;
    /// Metadata that is added to messages, such as `timestamp`; see
    /// `docs/reference/configuration.md`.
    message_stamps: Vec<String> = Vec::new(), Rule::Names;
    /// The default queue type of new virtual hosts.
    default_queue_type: String = "classic".to_owned(),
        Rule::OneOf(&["classic", "quorum", "stream"]);
    /// Maximum virtual hosts. Each costs a file, and a check after every commit.
    virtual_hosts_max: usize = 4096, Rule::Number(1, 4096);
    /// Maximum queues in all virtual hosts together; `u32::MAX` is unlimited.
    queues_max: u32 = u32::MAX, Rule::Number(0, 4_294_967_295);
    /// Maximum exchanges in all virtual hosts together, including the predeclared ones; `u32::MAX`
    /// is unlimited.
    exchanges_max: u32 = u32::MAX, Rule::Number(0, 4_294_967_295);
    /// Maximum parameters of a component, each `COMPONENT=NUMBER`.
    parameters_max: Vec<String> = Vec::new(), Rule::Headers;

    // Users and passwords

    /// Whether the user `guest` with password `guest` exists.
    guest: bool = true, Rule::Boolean, Reloadable;
    /// The user that an empty data directory gets instead of `guest`; empty for none.
    default_user: String = "guest".to_owned(), Rule::Text;
    /// The password of `default_user`, or its argon2id hash in PHC form.
    default_pass: String = "guest".to_owned(), Rule::Passphrase;
    /// The virtual host that is created with `default_user`. If empty, the first of `virtual_hosts`
    /// is used.
    default_vhost: String = String::new(), Rule::Text;
    /// The tags of `default_user`.
    default_user_tags: Vec<String> = vec!["administrator".to_owned()], Rule::Names;
    /// The configure, write and read patterns of `default_user`.
    default_permissions: Vec<String> = vec![".*".to_owned(); 3], Rule::Names;
    /// Users that may log in over loopback addresses only.
    loopback_users: Vec<String> = vec!["guest".to_owned()], Rule::Names, Reloadable;
    /// Maximum concurrent password checks. Each uses 19 MiB, kept for reuse.
    password_checks_max: usize = 2, Rule::Number(1, 256);
    /// Hash for passwords set through the API: `argon2id`, or RabbitMQ's `sha256` or `sha512`.
    password_hashing: Hashing = Hashing::Argon2id, Rule::OneOf(&["argon2id", "sha256", "sha512"]);
    /// Whether a hash of another algorithm is replaced when its user logs in.
    password_rehash: bool = false, Rule::Boolean;
    /// Minimum length of a password that is set through the API.
    password_bytes_min: usize = 0, Rule::Number(0, 1024);
    /// A regular expression that a password must match when it is set through the API.
    password_pattern: String = String::new(), Rule::Text;
    /// Distinct wrong passwords allowed per address and user in a minute; 0 is unlimited.
    login_failures_max: usize = 30, Rule::Number(0, 1000);

    // Connections and AMQP 0-9-1

    /// Maximum concurrent connections; further ones are closed on arrival.
    connections_max: usize = 10_000, Rule::Number(1, 1 << 20);
    /// Maximum concurrent connections by protocol, each `PROTOCOL=NUMBER`.
    protocol_connections_max: Vec<String> = Vec::new(), Rule::Headers;
    /// Maximum channels per connection, offered in `connection.tune`.
    channel_max: u16 = 2047, Rule::Number(1, 65_535);
    /// Maximum AMQP 0-9-1 channels of all connections; 0 is unlimited.
    channels_per_node_max: u64 = 0, Rule::Number(0, 1 << 32);
    /// Maximum consumers per channel.
    consumers_per_channel_max: usize = 65_535, Rule::Number(1, 65_535);
    /// Acknowledgement timeout for queues that set none; 0 disables it.
    consumer_timeout_ms: u64 = 0, Rule::Number(0, 1 << 40);
    /// Maximum frame size, offered in `connection.tune`.
    frame_max: Size = Size(128 * KIB), Rule::Bytes(4 * KIB, 16 * MIB);
    /// Maximum frame size before `connection.tune`, which limits the size of a token.
    initial_frame_max: Size = Size(8 * KIB), Rule::Bytes(4 * KIB, MIB);
    /// Heartbeat timeout offered in `connection.tune`; 0 disables heartbeats.
    heartbeat_seconds: u16 = 60, Rule::Number(0, 65_535);
    /// Seconds a client has to log in and open its virtual host.
    handshake_timeout_seconds: u64 = 10, Rule::Number(1, 3600);
    /// Maximum size of a message body.
    message_bytes_max: Size = Size::mib(128), Rule::Bytes(1, 512 * MIB);
    /// Maximum size of an open transaction, which must fit in one record of the journal.
    tx_bytes_max: Size = Size::mib(64), Rule::Bytes(64 * KIB, 256 * MIB);
    /// Maximum messages in an open transaction.
    tx_messages_max: u64 = 50_000, Rule::Number(1, 1 << 32);
    /// Whether counts in client-supplied `x-death` headers are continued, as before RabbitMQ 4.
    dead_letter_counts_client_headers: bool = false, Rule::Boolean;
    /// Limit on partly received messages per connection, including properties.
    assembling_bytes_per_connection: Size = Size::mib(256), Rule::Bytes(64 * KIB, 1024 * GIB);
    /// Limit on partly received messages across all connections.
    assembling_bytes_per_node: Size = Size::mib(1024), Rule::Bytes(64 * KIB, 1024 * GIB);
    /// Limit on deliveries buffered for one connection.
    delivery_credit_bytes: Size = Size::mib(1), Rule::Bytes(4 * KIB, GIB);
    /// Size of unsent replies at which the server stops reading from a client.
    outbox_bytes_max: Size = Size::mib(1), Rule::Bytes(4 * KIB, GIB);
    /// Whether a rapid stream of small writes is read about once a millisecond.
    gather_small_writes: bool = true, Rule::Boolean;
    /// Whether the API gives a client's host name instead of its address.
    reverse_dns_lookups: bool = false, Rule::Boolean;

    // MQTT

    /// Virtual host of MQTT clients. If empty, the first of `virtual_hosts` is used.
    mqtt_virtual_host: String = String::new(), Rule::Text;
    /// Whether the user name `VHOST:USER` selects a virtual host even if `mqtt_virtual_host` is
    /// set, as in RabbitMQ.
    mqtt_user_selects_virtual_host: bool = false, Rule::Boolean;
    /// Topic exchange that connects MQTT and AMQP.
    mqtt_exchange: String = "amq.topic".to_owned(), Rule::Text;
    /// Mapping between topics and routing keys: `reversible`, with escapes, or `plain`, which swaps
    /// `/` and `.` as RabbitMQ does.
    mqtt_translation: Translation = Translation::Reversible, Rule::OneOf(&["reversible", "plain"]);
    /// Whether the `plain` translation turns the namespace `spBv1.0` into `spBv1___0` in a routing
    /// key.
    mqtt_sparkplug: bool = false, Rule::Boolean;
    /// Whether AMQP consumers get the headers `x-mqtt-client-id`, `x-mqtt-user`, `x-mqtt-topic` and
    /// `x-mqtt-qos`.
    mqtt_sender_headers: bool = false, Rule::Boolean;
    /// Where MQTT clients may connect from without a user name: `never`, `loopback` or `always`.
    mqtt_anonymous: Anonymous = Anonymous::Loopback,
        Rule::OneOf(&["never", "loopback", "always"]), Reloadable;
    /// The user whose permissions and limits apply to anonymous clients, if it exists; empty for
    /// none.
    mqtt_anonymous_user: String = ANONYMOUS.to_owned(), Rule::Text;
    /// If set, anonymous clients are admitted only while their user has this password.
    mqtt_anonymous_password: String = String::new(), Rule::Passphrase, Redacted;
    /// Whether an MQTT client with an unknown user name is treated as anonymous, whatever its
    /// password.
    mqtt_unknown_as_anonymous: bool = false, Rule::Boolean, Reloadable;
    /// As `mqtt_unknown_as_anonymous`, but topic rules apply by the name that the client gives, as
    /// in mosquitto without a password file.
    mqtt_unverified_users: bool = false, Rule::Boolean, Reloadable;
    /// A mosquitto password file; its users may log in over MQTT only.
    mqtt_password_file: PathBuf = PathBuf::new(), Rule::Text, Reloadable;
    /// A mosquitto ACL file; its rules apply in addition to `mqtt_topics`.
    mqtt_acl_file: PathBuf = PathBuf::new(), Rule::Text, Reloadable;
    /// The JSON file of mosquitto's dynamic security plugin; its clients may log in over MQTT only.
    mqtt_dynamic_security_file: PathBuf = PathBuf::new(), Rule::Text, Reloadable;
    /// Response to an unauthorised publish in MQTT 3.1 and 3.1.1: `close` the connection, or stay
    /// `silent`.
    mqtt_denied_before_5: Unanswered = Unanswered::Close, Rule::OneOf(&["close", "silent"]);
    /// Whether an unauthorised publish is acknowledged and discarded, as in mosquitto, if
    /// `mqtt_denied_before_5` is `silent`.
    mqtt_acknowledges_denied: bool = false, Rule::Boolean;
    /// As `mqtt_denied_before_5`, for a publish refused because a queue, the retained message store
    /// or the disk is full.
    mqtt_refused_before_5: Unanswered = Unanswered::Close, Rule::OneOf(&["close", "silent"]);
    /// Maximum size of an MQTT packet. The range ends at 256 MiB because the Remaining Length has
    /// 28 bits.
    mqtt_packet_bytes_max: Size = Size::mib(16), Rule::Bytes(256, 256 * MIB), Reloadable;
    /// A publish with a larger payload is treated as denied, as with mosquitto's
    /// `message_size_limit`; 0 is unlimited.
    mqtt_payload_bytes_max: Size = Size(0), Rule::Bytes(0, 256 * MIB), Reloadable;
    /// Maximum QoS 1 and 2 messages in flight from a client.
    mqtt_receive_max: u16 = 1000, Rule::Number(1, 65_535);
    /// Maximum QoS 1 and 2 messages in flight to a client, unless it sets fewer.
    mqtt_in_flight_max: u16 = 1000, Rule::Number(1, 65_535), Reloadable;
    /// A client gets no further QoS 1 or 2 message while this much is in flight to it; 0 is
    /// unlimited.
    mqtt_in_flight_bytes_max: Size = Size(0), Rule::Bytes(0, GIB), Reloadable;
    /// Maximum logins per second on an MQTT listener; 0 is unlimited.
    mqtt_connects_per_second: u32 = 0, Rule::Number(0, 1_000_000);
    /// Maximum messages read per second from an MQTT connection; 0 is unlimited.
    mqtt_publishes_per_second: u32 = 0, Rule::Number(0, 1_000_000);
    /// Maximum bytes read per second from an MQTT connection; 0 is unlimited.
    mqtt_bytes_per_second: Size = Size(0), Rule::Bytes(0, GIB);
    /// Maximum MQTT sessions per virtual host, connected or offline; 0 is unlimited.
    mqtt_sessions_max: u64 = 0, Rule::Number(0, 1 << 32);
    /// Maximum topic aliases per MQTT connection, in each direction.
    mqtt_topic_alias_max: u16 = 10, Rule::Number(0, 65_535);
    /// Maximum keep alive of an MQTT 5.0 client, in seconds; 0 allows any value, including no keep
    /// alive.
    mqtt_keep_alive_max: u16 = 0, Rule::Number(0, 65_535), Reloadable;
    /// Accepted MQTT versions.
    mqtt_versions: Vec<String> = MQTT_VERSIONS.map(str::to_owned).to_vec(),
        Rule::SomeOf(&MQTT_VERSIONS);
    /// Highest QoS that is accepted and granted.
    mqtt_qos_max: u8 = 2, Rule::Number(0, 2);
    /// Whether clients may publish retained messages.
    mqtt_retain: bool = true, Rule::Boolean, Reloadable;
    /// Whether topic filters may have `+` and `#`.
    mqtt_wildcards: bool = true, Rule::Boolean;
    /// Whether subscriptions may be shared.
    mqtt_shared_subscriptions: bool = true, Rule::Boolean;
    /// Whether subscriptions may have identifiers.
    mqtt_subscription_ids: bool = true, Rule::Boolean;
    /// Whether a client that sends no client identifier is assigned one.
    mqtt_assigns_client_ids: bool = true, Rule::Boolean, Reloadable;
    /// The start of each assigned client identifier.
    mqtt_assigned_id_prefix: String = "auto-".to_owned(), Rule::Text, Reloadable;
    /// If it is set, only client identifiers that begin with it are admitted.
    mqtt_client_id_prefix: String = String::new(), Rule::Text, Reloadable;
    /// Whether the user name in CONNECT replaces the client identifier, and is required.
    mqtt_user_as_client_id: bool = false, Rule::Boolean;
    /// Maximum size of a CONNECT packet; `mqtt_packet_bytes_max` also applies.
    mqtt_connect_bytes_max: Size = Size::mib(1), Rule::Bytes(256, 256 * MIB);
    /// Maximum levels in a topic name or filter.
    mqtt_topic_levels_max: u16 = 200, Rule::Number(1, 1000);
    /// Whether MQTT strings may contain control characters and non-characters, except U+0000.
    mqtt_control_characters: bool = false, Rule::Boolean;
    /// Whether a payload marked as UTF-8 is refused with 0x99 if it is not valid UTF-8.
    mqtt_checks_payload_format: bool = false, Rule::Boolean;
    /// Whether PUBREC reports no matching subscribers (0x10), and PUBREL and PUBCOMP report an
    /// unknown packet identifier (0x92).
    mqtt_optional_codes: bool = true, Rule::Boolean;
    /// Whether a subscription identifier in a client's PUBLISH is ignored, although MQTT-3.3.4-6
    /// forbids it.
    mqtt_ignores_published_ids: bool = false, Rule::Boolean;
    /// Response Information for MQTT 5.0 clients that request it.
    mqtt_response_information: String = String::new(), Rule::PacketText;
    /// Server Reference sent to MQTT 5.0 clients by `mqtt_redirect` and at shutdown.
    mqtt_server_reference: String = String::new(), Rule::PacketText, Reloadable;
    /// Redirects all MQTT clients: `off`, `temporary` (0x9C) or `permanent` (0x9D).
    mqtt_redirect: Redirect = Redirect::Off,
        Rule::OneOf(&["off", "temporary", "permanent"]), Reloadable;
    /// Maximum session expiry interval, in seconds; `u32::MAX` allows sessions that never expire.
    mqtt_session_expiry_max: u32 = u32::MAX, Rule::Number(0, 4_294_967_295), Reloadable;
    /// Maximum messages queued in an MQTT session.
    mqtt_session_messages_max: u64 = 100_000, Rule::Number(1, 1 << 32), Reloadable;
    /// Maximum size of a session's queued payloads, topics and properties.
    mqtt_session_bytes_max: Size = Size::mib(1024), Rule::Bytes(1, 1024 * GIB), Reloadable;
    /// Whether `mqtt_session_bytes_max` counts only payloads, and admits the message that exceeds
    /// it, as in mosquitto.
    mqtt_session_counts_payloads: bool = false, Rule::Boolean;
    /// Action when a session is full: `drop-oldest`, `drop-newest`, or `disconnect`, which drops
    /// the newest message and closes the connection.
    mqtt_session_limit: SessionLimit = SessionLimit::DropOldest,
        Rule::OneOf(&["drop-oldest", "drop-newest", "disconnect"]);
    /// Whether QoS 0 messages are queued in memory for offline clients.
    mqtt_queue_qos0: bool = false, Rule::Boolean, Reloadable;
    /// Whether subscribers get an MQTT client's message with the QoS of their subscription, even
    /// if it was published with a lower one.
    mqtt_upgrade_qos: bool = false, Rule::Boolean, Reloadable;
    /// Whether a new subscription gets a retained message only if the topic rules still let its
    /// publisher publish it.
    mqtt_check_retain_source: bool = false, Rule::Boolean;
    /// How a shared subscription picks a member: `round-robin`, `least-in-flight` or `sticky`.
    mqtt_shared_strategy: SharedStrategy = SharedStrategy::RoundRobin,
        Rule::OneOf(&["round-robin", "least-in-flight", "sticky"]);
    /// Maximum subscriptions per MQTT session.
    mqtt_subscriptions_max: usize = 10_000, Rule::Number(1, 1 << 24);
    /// Maximum number of retained messages.
    mqtt_retained_max: u64 = 10_000_000, Rule::Number(0, 1 << 32);
    /// Seconds between updates of the `$SYS/` topics; 0 disables them.
    mqtt_sys_interval_seconds: u64 = 10, Rule::Number(0, 86_400), Reloadable;
    /// Whether MQTT clients' arrivals and departures are published under `$SYS/brokers/`.
    mqtt_presence: bool = false, Rule::Boolean;
    /// Maximum total size of retained messages.
    mqtt_retained_bytes_max: Size = Size::mib(4096), Rule::Bytes(0, 1024 * GIB);
    /// Whether errors sent to MQTT 5.0 clients include a Reason String.
    mqtt_reason_strings: bool = true, Rule::Boolean;
    /// Whether MQTT clients may publish to topics that begin with `$`, except `$SYS`.
    mqtt_dollar_topics: bool = false, Rule::Boolean;
    /// Seconds an MQTT client has to log in; 0 means `handshake_timeout_seconds`.
    mqtt_login_timeout_seconds: u64 = 0, Rule::Number(0, 3600);
    /// The path of the listeners for MQTT over WebSocket. If empty, any path is accepted.
    mqtt_ws_path: String = String::new(), Rule::Text;
    /// The origins whose pages may use MQTT over WebSocket. If empty, any origin may.
    mqtt_ws_origins: Vec<String> = Vec::new(), Rule::Names;

    // STOMP

    /// Virtual host of STOMP clients that name none. If empty, the first of `virtual_hosts` is
    /// used.
    stomp_virtual_host: String = String::new(), Rule::Text;
    /// The exchange of `/topic/` destinations.
    stomp_exchange: String = "amq.topic".to_owned(), Rule::Text;
    /// Where STOMP clients may connect from without a login: `never`, `loopback` or `always`.
    stomp_anonymous: Anonymous = Anonymous::Loopback, Rule::OneOf(&["never", "loopback", "always"]);
    /// The user of STOMP clients that send no login. No password is checked, except that `guest`
    /// must have the password `guest`.
    stomp_default_user: String = "guest".to_owned(), Rule::Text;
    /// The password with which such clients log in. If it is empty, only `guest`'s is checked.
    stomp_default_pass: String = String::new(), Rule::Passphrase, Redacted;
    /// Whether a STOMP client with a certificate and no login is that certificate's user.
    stomp_certificate_login: bool = false, Rule::Boolean;
    /// Whether a first frame other than CONNECT connects without a login.
    stomp_implicit_connect: bool = false, Rule::Boolean;
    /// Whether a NACK without a `requeue` header requeues the message.
    stomp_nack_requeue: bool = true, Rule::Boolean;
    /// Whether the `server` header names RabbitMQ too, by which some libraries choose their dialect.
    stomp_names_rabbitmq: bool = false, Rule::Boolean;
    /// Whether CONNECTED omits the `server` header.
    stomp_hide_server: bool = false, Rule::Boolean;
    /// Maximum size of a STOMP frame.
    stomp_frame_max: Size = Size::mib(4), Rule::Bytes(64, 512 * MIB);
    /// Maximum size of a STOMP frame before the login.
    stomp_initial_frame_max: Size = Size(64 * KIB), Rule::Bytes(64, 4 * MIB);
    /// Seconds a STOMP client has to log in.
    stomp_login_timeout_seconds: u64 = 10, Rule::Number(1, 3600);
    /// The path of STOMP over WebSocket.
    stomp_ws_path: String = "/ws".to_owned(), Rule::Text;
    /// The type of WebSocket messages to STOMP clients: `text` or `binary`.
    stomp_ws_frame: String = "text".to_owned(), Rule::OneOf(&["text", "binary"]);
    /// Whether the Basic credentials of a WebSocket upgrade replace those in CONNECT.
    stomp_ws_http_auth: bool = false, Rule::Boolean;
    /// The origins whose pages may use STOMP over WebSocket. If empty, any origin may.
    stomp_ws_origins: Vec<String> = Vec::new(), Rule::Names;

    // TLS, login mechanisms and proxies

    /// As `amqp`, with TLS; the usual port is 5671.
    amqp_tls: Address = Address::off(), Rule::Listener;
    /// As `mqtt`, with TLS; the usual port is 8883.
    mqtt_tls: Address = Address::off(), Rule::Listener;
    /// As `mqtt_ws`, with TLS.
    mqtt_wss: Address = Address::off(), Rule::Listener;
    /// As `stomp`, with TLS; the usual port is 61614.
    stomp_tls: Address = Address::off(), Rule::Listener;
    /// As `stomp_ws`, with TLS; the usual port is 15673.
    stomp_wss: Address = Address::off(), Rule::Listener;
    /// As `resp`, with TLS.
    resp_tls: Address = Address::off(), Rule::Listener;
    /// As `stream`, with TLS.
    stream_tls: Address = Address::off(), Rule::Listener;
    /// As `http`, with TLS; the usual port is 15671.
    http_tls: Address = Address::off(), Rule::Listener;
    /// As `metrics`, with TLS; the usual port is 15691.
    metrics_tls: Address = Address::off(), Rule::Listener;
    /// PEM file with the server's certificate, followed by its issuers.
    tls_certificate: PathBuf = PathBuf::new(), Rule::Text, Reloadable;
    /// A PEM file or a directory with the issuers that `tls_certificate` lacks.
    tls_issuers: PathBuf = PathBuf::new(), Rule::Text, Reloadable;
    /// PEM file with the private key of `tls_certificate`.
    tls_key: PathBuf = PathBuf::new(), Rule::Text, Reloadable;
    /// Passphrase of `tls_key`, if that is encrypted.
    tls_key_password: String = String::new(), Rule::Passphrase, Reloadable;
    /// PEM file or directory of CAs. If set, clients must present a certificate from one of them.
    tls_client_ca: PathBuf = PathBuf::new(), Rule::Text, Reloadable;
    /// PEM file with one revocation list for each issuing CA.
    tls_client_crl: PathBuf = PathBuf::new(), Rule::Text, Reloadable;
    /// Directory of client certificates that are trusted regardless of issuer. If set, clients must
    /// present a certificate.
    tls_client_certificates: PathBuf = PathBuf::new(), Rule::Text, Reloadable;
    /// Maximum intermediate CAs between a client's certificate and its root.
    tls_client_depth: u8 = u8::MAX, Rule::Number(0, 255), Reloadable;
    /// Whether a trusted CA is accepted outside its validity period, by listeners and by outgoing
    /// connections.
    tls_allow_expired_ca: bool = false, Rule::Boolean, Reloadable;
    /// The certificate field that an MQTT client's identifier must equal: `distinguished_name`, or
    /// an alternative name as `TYPE:INDEX`, such as `uri:0`.
    tls_client_id_from: String = String::new(), Rule::Text, Reloadable;
    /// Seconds for a TLS handshake; 0 means `handshake_timeout_seconds`.
    tls_handshake_timeout_seconds: u64 = 0, Rule::Number(0, 3600);
    /// Listeners on which a client certificate is optional, such as `["http_tls"]`.
    tls_client_optional: Vec<String> = Vec::new(), Rule::Names, Reloadable;
    /// Accepted TLS versions.
    tls_versions: Vec<String> = TLS_VERSIONS.map(str::to_owned).to_vec(),
        Rule::SomeOf(&TLS_VERSIONS), Reloadable;
    /// Cipher suites by IANA or OpenSSL name. If empty, all nine are enabled.
    tls_ciphers: Vec<String> = Vec::new(), Rule::Names, Reloadable;
    /// Seconds between checks for changed TLS files; with 0 they reload only on SIGHUP.
    tls_watch_seconds: u64 = 10, Rule::Number(0, 86_400);
    /// The certificate field that gives the user name: `distinguished_name`, `common_name` or
    /// `subject_alternative_name`.
    tls_login_from: LoginFrom = LoginFrom::DistinguishedName,
        Rule::OneOf(&["distinguished_name", "common_name", "subject_alternative_name"]), Reloadable;
    /// Type of the subject alternative name that gives the user name.
    tls_login_san_type: SanType = SanType::Dns,
        Rule::OneOf(&["dns", "ip", "email", "uri", "other_name"]), Reloadable;
    /// Index of the user name among the alternative names of `tls_login_san_type`, from 0.
    tls_login_san_index: usize = 0, Rule::Number(0, 255), Reloadable;
    /// Whether an MQTT client with a certificate logs in as that certificate's user, whatever its
    /// CONNECT contains.
    mqtt_certificate_login: bool = false, Rule::Boolean;
    /// Whether a client that sends a user name logs in with its password despite `mqtt_certificate_login`.
    mqtt_password_first: bool = false, Rule::Boolean;
    /// Whether `mqtt_certificate_login` also accepts a certificate whose name is not a user.
    mqtt_certificate_any_user: bool = false, Rule::Boolean;
    /// SASL mechanisms of AMQP. `EXTERNAL` is for clients with a certificate.
    amqp_mechanisms: Vec<String> = ["AMQPLAIN", "PLAIN", "ANONYMOUS"].map(str::to_owned).to_vec(),
        Rule::SomeOf(&["AMQPLAIN", "PLAIN", "ANONYMOUS", "EXTERNAL"]);
    /// The user that `ANONYMOUS` logs in as, without a password. If empty, the login is treated as
    /// `guest` with password `guest`.
    amqp_anonymous_user: String = String::new(), Rule::Text;
    /// If set, the mechanism ANONYMOUS succeeds only while its user has this password.
    amqp_anonymous_password: String = String::new(), Rule::Passphrase, Redacted;
    /// Listeners whose connections begin with a PROXY header, such as `amqp_tls` or
    /// `mqtt_listeners.edge`.
    proxy_listeners: Vec<String> = Vec::new(), Rule::Names;
    /// Addresses and networks of the proxies; only they may connect to `proxy_listeners`.
    proxy_trusted: Vec<Network> = Vec::new(), Rule::Names;

    // Authentication backends

    /// Authentication backends, tried in order: `internal`, `oauth2`, `http`, `ldap`. In
    /// `ldap+internal`, the first checks the password and the second provides permissions.
    auth_backends: Vec<String> = vec!["internal".to_owned()], Rule::Names;
    /// The backends that accept no login although they are configured, and `EXTERNAL` for that
    /// mechanism.
    auth_disabled: Vec<String> = Vec::new(), Rule::Names, Reloadable;
    /// The tables whose servers may have any certificate: `ldap`, `auth_http`, `oauth2` and
    /// `definitions_tls`.
    auth_unverified: Vec<String> = Vec::new(), Rule::Names;
    /// PEM file of CAs for the backends that have no `ca` of their own. If empty, the system's CAs
    /// are used.
    auth_ca: PathBuf = PathBuf::new(), Rule::Text;
    /// Timeout for a backend's response, in seconds.
    auth_timeout_seconds: u64 = 5, Rule::Number(1, 600);

    // Collections and backups

    /// Ingest rules for the virtual host of MQTT clients, as `FILTER:COLLECTION`, separated by
    /// commas.
    ingest: String = String::new(), Rule::Text;
    /// URL of the PostgreSQL database that stores collections. If empty, they are stored in SQLite
    /// files in the data directory.
    ingest_url: String = String::new(), Rule::Text;
    /// Where the server backs itself up continuously: `s3://BUCKET/PREFIX`, or a directory.
    backup_url: String = String::new(), Rule::Text;
    /// File with the key, in 64 hexadecimal digits, that encrypts backups.
    backup_key_file: PathBuf = PathBuf::new(), Rule::Text;
    /// Seconds for which the backup can be restored to any point in time.
    backup_retention_seconds: u64 = 7 * 24 * 3600, Rule::Number(1, 1 << 32);
    /// The format of new objects: 1, which 0.3.0 can read, or 2, which is compressed. With 0, the
    /// backup keeps the format that the store already has, and uses 2 in an empty store.
    backup_format: u8 = 0, Rule::Number(0, 2);
    /// Milliseconds between two uploads of the journal's new records.
    backup_interval_ms: u64 = 1000, Rule::Number(100, 30_000);
    /// Seconds between two comparisons of the store's listing with the uploaded objects.
    backup_verify_seconds: u64 = 60, Rule::Number(1, 86_400);
    /// Bytes per second at which the server reads its backup back to verify it; 0 turns that off.
    backup_verify_bytes_per_second: u64 = 1_048_576, Rule::Number(0, 1 << 32);
    /// Whether an encrypted backup may continue without `backup_key_file`.
    backup_allow_unencrypted: bool = false, Rule::Boolean;
    /// Whether a server with an empty data directory first restores `backup_url`.
    restore_if_empty: bool = false, Rule::Boolean;
    /// The backup that this server follows, without serving clients, until it is promoted.
    standby: String = String::new(), Rule::Text;
    /// The ID of the backup to follow, if `standby` has several. If empty, the standby follows the
    /// backup that a restore would choose.
    standby_from: String = String::new(), Rule::Text;
    /// The longest wait, in milliseconds, between two requests of a standby whose backup is idle.
    standby_poll_ms_max: u64 = 10_000, Rule::Number(100, 60_000);
    /// Seconds that a query waits for acknowledged messages to reach their collection.
    ingest_wait_seconds: u64 = 5, Rule::Number(1, 600);

    // The journal

    /// Size of a journal segment file. The default is smaller on a volume of less than 1 GiB.
    segment_bytes: Size = Size::mib(64), Rule::Bytes(64 * KIB, 2 * GIB);
    /// Size of pending journal writes at which publishers are paused.
    journal_pending_bytes_max: Size = Size::mib(32), Rule::Bytes(64 * KIB, 16 * GIB);
    /// A checkpoint starts after this many journal bytes plus twice the size of the last
    /// checkpoint.
    checkpoint_bytes: Size = Size::mib(64), Rule::Bytes(64 * KIB, 1024 * GIB);
    /// Seconds after which a checkpoint is made if anything was written.
    checkpoint_seconds: u64 = 300, Rule::Number(1, 1 << 32);

    // The cluster

    /// The address at which other cluster nodes reach this one, when it joins.
    cluster: String = String::new(), Rule::Text;
    /// The token with which an empty node joins a cluster.
    cluster_join: String = String::new(), Rule::Passphrase, Redacted;
    /// The addresses of the nodes that form a cluster unattended, including this one.
    cluster_peers: Vec<String> = Vec::new(), Rule::Names;
    /// The secret with which nodes join without a token.
    cluster_secret: String = String::new(), Rule::Passphrase, Redacted;
    /// A file that contains the cluster secret, as an alternative to `cluster_secret`.
    cluster_secret_file: PathBuf = PathBuf::new(), Rule::Text;
    /// The node's name, or empty for `menzil@HOST`. A cluster member keeps its first name.
    node_name: String = String::new(), Rule::Text;
    /// The node's tags in the API, each `NAME=VALUE`.
    node_tags: Vec<String> = Vec::new(), Rule::Headers;
    /// The node's availability zone. Replicas are placed in distinct zones.
    cluster_zone: String = String::new(), Rule::Text;
    /// The cluster name, which is set at every start.
    cluster_name: String = String::new(), Rule::Text;
    /// The cluster's tags, each `NAME=VALUE`, which are set at every start.
    cluster_tags: Vec<String> = Vec::new(), Rule::Headers;
    /// The number of members that the health check `reached-target-cluster-size` requires.
    cluster_size_hint: usize = 1, Rule::Number(1, 1000);
    /// Size of the log that is kept for an absent cluster node.
    cluster_log_bytes: Size = Size::mib(1024), Rule::Bytes(0, 1024 * GIB);
    /// Milliseconds without a message from a cluster node after which it counts as down.
    cluster_node_timeout_ms: u64 = 1000, Rule::Number(500, 5000);
    /// Whether AMQP 0-9-1 and MQTT connections stay open when their leader changes.
    cluster_keep_connections: bool = true, Rule::Boolean;
    /// Seconds that a connection waits for a new leader, with `cluster_keep_connections`.
    cluster_leader_wait_seconds: u64 = 30, Rule::Number(1, 3600);
    /// Maximum size of the transient messages and client state that a planned change of leader
    /// moves.
    cluster_move_bytes_max: Size = Size::mib(256), Rule::Bytes(0, 2 * GIB);

    // Memory and disk space

    /// Memory for queued messages per virtual host, capped at a third of the memory watermark.
    body_cache_bytes: Size = Size::mib(64), Rule::Bytes(0, 1024 * GIB);
    /// Disk space for queued messages that are not in the journal; 0 keeps them all in memory.
    paging_bytes_max: Size = Size(1024 * GIB), Rule::Bytes(0, 1024 * 1024 * GIB);
    /// Entries per index page. A long queue keeps this many unpacked at each end and packs the rest
    /// into pages.
    index_page_entries: usize = 256, Rule::Number(4, 65_536);
    /// Memory for packed index pages per virtual host; the excess goes to a scratch file in the
    /// data directory.
    index_bytes_max: Size = Size::mib(32), Rule::Bytes(0, 1024 * GIB);
    /// Threads that read message bodies back from disk.
    read_threads: usize = 2, Rule::Number(1, 64);
    /// Resident memory at which publishers are blocked: a size, or a fraction of the machine's or
    /// control group's memory.
    memory_high_watermark: Watermark = Watermark::Relative(0.6), Rule::Watermark;
    /// The total memory that fractional watermarks refer to; with 0 it is detected.
    memory_bytes: Size = Size(0), Rule::Bytes(0, 1024 * 1024 * GIB);
    /// Free space on the data directory's disk below which publishers are blocked: a size, or a
    /// fraction of total memory.
    disk_free_limit: Watermark = Watermark::Absolute(50_000_000), Rule::Watermark;

    // Events and the audit trail

    /// The virtual host whose `amq.rabbitmq.event` gets the events of all virtual hosts.
    event_virtual_host: String = String::new(), Rule::Text;
    /// Maximum audit records of one user in one virtual host and category; 0 stops recording.
    audit_records_max: u64 = 5000, Rule::Number(0, 100_000);

    // Closing connections

    /// Seconds that the input of a blocked publisher waits for the alarm to clear after the
    /// publisher has disconnected. The publisher's will and unacknowledged deliveries wait as long.
    blocked_linger_seconds: u64 = 5, Rule::Number(0, 86_400);
    /// Seconds that clients have to answer `connection.close` at shutdown.
    stop_seconds: u64 = 5, Rule::Number(0, 3600);

    // Logs and traces

    /// Lowest level that is logged: `error`, `warn`, `info` or `debug`.
    log_level: LogLevel = LogLevel::Info,
        Rule::OneOf(&["error", "warn", "info", "debug"]), Reloadable;
    /// The format of log lines.
    log_format: LogFormat = LogFormat::Text, Rule::OneOf(&["text", "json"]);
    /// A file that gets a copy of the log.
    log_file: PathBuf = PathBuf::new(), Rule::Text, Reloadable;
    /// The size at which a log file is rotated; 0 disables rotation by size.
    log_file_bytes_max: Size = Size::mib(100), Rule::Bytes(0, 1024 * GIB);
    /// The number of rotated log files that are kept.
    log_files_kept: u16 = 5, Rule::Number(0, 1000);
    /// When log files are rotated, in UTC and RabbitMQ's notation, such as `$D0`.
    log_rotation_date: String = String::new(), Rule::Text;
    /// Levels of categories and destinations, each `NAME=LEVEL`.
    log_levels: Vec<String> = Vec::new(), Rule::Headers, Reloadable;
    /// A syslog server that gets the log, as a list of `NAME=VALUE`.
    log_syslog: Vec<String> = Vec::new(), Rule::Headers, Reloadable;
    /// The virtual host whose `amq.rabbitmq.log` gets the log.
    log_virtual_host: String = String::new(), Rule::Text;
    /// Whether to publish the log under `$SYS/broker/log/`, as mosquitto's `log_dest topic` does.
    log_mqtt_topics: bool = false, Rule::Boolean;
    /// A file that gets a line for each request to the HTTP listeners.
    log_http_file: PathBuf = PathBuf::new(), Rule::Text;
    /// A file whose text is logged at the start.
    motd_file: PathBuf = PathBuf::new(), Rule::Text;
    /// URL of an OpenTelemetry collector for the log; needs the `otlp` feature.
    log_otlp_url: String = String::new(), Rule::Text;
    /// Headers of requests to OpenTelemetry collectors, each `NAME=VALUE`.
    log_otlp_headers: Vec<String> = Vec::new(), Rule::Headers;
    /// PEM file of CAs for verifying OpenTelemetry collectors. If empty, the system's CAs and
    /// `auth_ca` are used.
    log_otlp_ca: PathBuf = PathBuf::new(), Rule::Text;
    /// URL of an OpenTelemetry collector for traced messages; needs the `otlp` feature.
    trace_otlp_url: String = String::new(), Rule::Text;
    /// URL that gets a JSON POST when an alert starts or ends.
    alert_url: String = String::new(), Rule::Passphrase, Redacted;
    /// PEM file of CAs for verifying `alert_url`. If empty, the system's CAs are used.
    alert_ca: PathBuf = PathBuf::new(), Rule::Text;
    /// Seconds without a request after which `alert_url` gets a heartbeat; 0 sends none.
    alert_heartbeat_seconds: u32 = 0, Rule::Number(0, 604_800);

    // Tables, which TOML puts last, and the options of links

    /// Settings of the `oauth2` backend; see `docs/reference/security.md`.
    oauth2: OAuth2Settings = OAuth2Settings::default(), Rule::Table;
    /// Settings of the `http` backend; see `docs/guides/authentication.md`.
    auth_http: AuthHttpSettings = AuthHttpSettings::default(), Rule::Table;
    /// Settings of the `ldap` backend; see `docs/reference/security.md`.
    ldap: LdapSettings = LdapSettings::default(), Rule::Table;
    /// TLS options for a URL in `definitions`.
    definitions_tls: DownloadTls = DownloadTls::default(), Rule::Table;
    /// Additional MQTT listeners by name, each with its own settings.
    mqtt_listeners: BTreeMap<String, toml::Table> = BTreeMap::new(), Rule::Listeners;
    /// Overrides of the `tls_` settings, by listener.
    tls_listeners: BTreeMap<String, toml::Table> = BTreeMap::new(), Rule::Table, Reloadable;
    /// Topic access rules. Without these and `mqtt_acl_file`, no rule restricts topics.
    mqtt_topics: Vec<TopicRule> = Vec::new(), Rule::Rules("mqtt_topics"), Reloadable;
    /// Rules that store messages in collections.
    ingest_rules: Vec<IngestRule> = Vec::new(), Rule::Rules("ingest_rules");
    /// Shovels, each with a `name`, optionally a `vhost`, and the keys of a dynamic shovel.
    shovels: Vec<toml::Table> = Vec::new(), Rule::Rules("shovels");
    /// Bridges to other MQTT brokers, each with a `name` and mosquitto's keys.
    mqtt_bridges: Vec<toml::Table> = Vec::new(), Rule::Rules("mqtt_bridges");
    /// The default of `src-predeclared` and `dest-predeclared` in all shovels.
    shovel_predeclared: bool = false, Rule::Boolean;
    /// The HTTP servers, such as `https://hooks.example.org`, to which the shovels of users other
    /// than administrators may send messages.
    shovel_http_origins: Vec<String> = Vec::new(), Rule::Names;
    /// Directories whose certificates and keys the links of users other than administrators may
    /// use.
    link_file_directories: Vec<PathBuf> = Vec::new(), Rule::Names;
    /// Users that new virtual hosts get, by name.
    default_users: BTreeMap<String, DefaultUser> = BTreeMap::new(), Rule::Table;
    /// Limits of new virtual hosts. The first that matches applies.
    default_limits: BTreeMap<String, DefaultLimits> = BTreeMap::new(), Rule::Table;
    /// Operator policies that new virtual hosts get, by name.
    default_policies: BTreeMap<String, DefaultPolicy> = BTreeMap::new(), Rule::Table;
    /// Users by name; `menzil hash-password` prints an entry.
    users: BTreeMap<String, User> = BTreeMap::new(), Rule::Users, Reloadable;
}
