//! Settings: their definitions, and the layering of defaults, file, environment and flags.
//!
//! Invariant: every key of the file is a field of [`Settings`], and its environment variable is the
//! same name in capitals after `MENZIL_`. Later layers override earlier ones key by key.

mod backends;
mod backup;
mod cluster;
mod default_user;
mod defaults;
mod entries;
mod environment;
mod file;
mod foreign;
mod ingest;
mod layers;
mod listeners;
pub(crate) mod options;
pub mod plugins;
mod protocols;
mod rules;
mod size;
mod text;
mod tls;
mod topics;
mod transport;
mod vhost_defaults;
mod watermark;

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::de::value::MapDeserializer;
use serde::{Deserialize, Serialize};

pub use backends::{AuthHttpSettings, DownloadTls, LdapSettings, OAuth2Settings};
pub use foreign::Notice;
pub use ingest::{IngestOverflow, IngestRule};
pub use layers::{ConfigError, Flag, Sources, distance, load, load_with_notices};
#[doc(hidden)]
pub use options::{pairs, url_path};
pub use size::Size;
pub use text::{
    Address, Anonymous, LogFormat, LogLevel, Redirect, SessionLimit, SharedStrategy, Translation,
    Unanswered,
};
pub use tls::LoginField;
pub(crate) use tls::{NameField, TlsOptions};
pub use topics::{Access, TopicRule};
pub use transport::{LoginFrom, Network, SanType};
pub use vhost_defaults::{DefaultLimits, DefaultPolicy, DefaultUser};
pub use watermark::Watermark;

pub use listeners::Listener;
pub use protocols::{Protocol, ProtocolNames};
pub(crate) use transport::TLS_VERSIONS;

use crate::password::{PasswordHash, ScramKeys};

/// The valid values of `mqtt_versions`, oldest first.
pub const MQTT_VERSIONS: [&str; 3] = ["3.1", "3.1.1", "5.0"];

/// All settings, with their defaults. `menzil server --print-config` prints them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// Directory for all stored data. Created if missing. Default `./data`.
    pub data_dir: PathBuf,
    /// Where to create a symbolic link to the control socket, so that commands find the server
    /// without knowing `data_dir`. Default: none.
    pub socket_link: PathBuf,
    /// AMQP 0-9-1 and 1.0 listener: `ADDRESS:PORT`, or `off`. Port 0 picks a free port. Default
    /// `127.0.0.1:5672`.
    pub amqp: Address,
    /// MQTT listener. Default `127.0.0.1:1883`.
    pub mqtt: Address,
    /// Listener for MQTT over WebSocket, at the path `/mqtt`. Default `off`.
    pub mqtt_ws: Address,
    /// STOMP listener; the usual port is 61613. Default `off`.
    pub stomp: Address,
    /// Listener for STOMP over WebSocket; the usual port is 15674. Default `off`.
    pub stomp_ws: Address,
    /// Listener for Redis publish/subscribe clients; the usual port is 6379. Default `off`.
    pub resp: Address,
    /// Listener for the RabbitMQ stream protocol. Default `127.0.0.1:5552`; if that address is in
    /// use, the server starts without it.
    pub stream: Address,
    /// Host name that stream clients are told to connect to. Default: the address they reached.
    pub stream_advertised_host: String,
    /// Port that they are told to connect to. Default 0, which means the one they reached.
    pub stream_advertised_port: u16,
    /// The same for clients with TLS.
    pub stream_advertised_tls_port: u16,
    /// Maximum frame size of the stream protocol, which limits its messages. Default 20 MiB.
    pub stream_frame_max: Size,
    /// The same before the login. Default 0, which means `initial_frame_max`.
    pub stream_initial_frame_max: Size,
    /// The proposed heartbeat; 65 535 is none. Default 0, which means `heartbeat_seconds`.
    pub stream_heartbeat_seconds: u16,
    /// Maximum uncompressed size of a sub-entry batch. Default 64 MiB.
    pub stream_batch_bytes_max: Size,
    /// Maximum partitions of a super stream. Default 1000.
    pub stream_partitions_max: u16,
    /// Maximum number of sessions of an AMQP 1.0 connection. Default 64.
    pub amqp1_sessions_max: u16,
    /// Maximum number of links of an AMQP 1.0 session. Default 256.
    pub amqp1_links_max: u16,
    /// Whether AMQP 1.0 links may use RabbitMQ's addresses of version 1, some of which create
    /// queues. Default false.
    pub amqp1_address_v1: bool,
    /// Whether AMQP 1.0 receivers may send stream filters without descriptors. If not, their links
    /// are refused. Default true.
    pub amqp1_bare_filters: bool,
    /// Management API listener, which also serves MQTT over WebSocket at `/mqtt`. Default
    /// `127.0.0.1:15672`.
    pub http: Address,
    /// Prometheus listener, without authentication. Default `127.0.0.1:15692`.
    pub metrics: Address,
    /// Lifetime of a token from `/api/login`, in seconds. Default 28 800.
    pub http_session_seconds: u64,
    /// A path under which the API and the console are served too. Default none.
    pub http_path_prefix: String,
    /// Headers of every response of the API, each `NAME=VALUE`. Default none.
    pub http_headers: Vec<String>,
    /// Origins whose pages may use the API, or `*`. Default none.
    pub http_origins: Vec<String>,
    /// Replaces `auth_backends` for logins over HTTP. Default none.
    pub http_auth_backends: Vec<String>,
    /// Lowers the limits on request bodies, except on the control socket. Default 256 MiB.
    pub http_body_bytes_max: Size,
    /// A second path for `/metrics` on the metrics listener. Default none.
    pub metrics_path: String,
    /// The metrics listener answers `/metrics` as `/metrics/per-object`. Default false.
    pub metrics_per_object: bool,
    /// The metrics listener requires a user with the `monitoring` tag. Default false.
    pub metrics_login: bool,
    /// Memory for the history of rates and queue lengths; 0 disables it. Default 32 MiB.
    pub history_bytes_max: Size,
    /// File or URL of definitions in RabbitMQ's JSON format, imported at every start. Default none.
    pub definitions: PathBuf,
    /// Virtual hosts to create at startup if they are missing. Default `["/"]`.
    pub virtual_hosts: Vec<String>,
    /// The `product` reported to clients: `Menzil`, or `RabbitMQ` for tools that check it.
    pub product: String,
    /// The product name in the API. Default empty, which means `product`.
    pub product_name: String,
    /// The product version in the API. Default empty, which means Menzil's.
    pub product_version: String,
    /// `definitions` are imported only if they have changed. Default false.
    pub definitions_skip_unchanged: bool,
    /// Features that are turned off; see `docs/reference/rabbitmq-conf.md`. Default none.
    pub disabled_features: Vec<String>,
    /// What is added to each published message; see the same page. Default none.
    pub message_stamps: Vec<String>,
    /// The default queue type of new virtual hosts. Default `classic`.
    pub default_queue_type: String,
    /// Maximum virtual hosts. Each costs a file, and a check after every commit. Default 4096.
    pub virtual_hosts_max: usize,
    /// Maximum queues in all virtual hosts together. Default 4 294 967 295, which is unlimited.
    pub queues_max: u32,
    /// The same for exchanges, including the predeclared ones.
    pub exchanges_max: u32,
    /// Maximum parameters of a component, each `COMPONENT=NUMBER`. Default none.
    pub parameters_max: Vec<String>,
    /// Whether the user `guest` with password `guest` exists. Default true.
    pub guest: bool,
    /// The user that an empty data directory gets instead of `guest`; empty for none. Default
    /// `guest`.
    pub default_user: String,
    /// Its password, or an argon2id hash in PHC form. Default `guest`.
    pub default_pass: String,
    /// Its virtual host, which is created with it. Default the first of `virtual_hosts`.
    pub default_vhost: String,
    /// Its tags. Default `["administrator"]`.
    pub default_user_tags: Vec<String>,
    /// Its configure, write and read patterns. Default `.*` for each.
    pub default_permissions: Vec<String>,
    /// Users that may log in over loopback addresses only. Default `["guest"]`.
    pub loopback_users: Vec<String>,
    /// Maximum concurrent password checks. Each uses 19 MiB, kept for reuse. Default 2.
    pub password_checks_max: usize,
    /// Hash for passwords set through the API: `argon2id`, or RabbitMQ's `sha256` or `sha512`.
    /// Default `argon2id`.
    pub password_hashing: crate::password::Hashing,
    /// Whether a hash of another algorithm is replaced when its user logs in. Default false.
    pub password_rehash: bool,
    /// Minimum length of a password that is set through the API. Default 0.
    pub password_bytes_min: usize,
    /// A regular expression that such a password must match. Default none.
    pub password_pattern: String,
    /// Distinct wrong passwords allowed per address and user in a minute; 0 is unlimited. Default
    /// 30.
    pub login_failures_max: usize,

    /// Maximum concurrent connections; further ones are closed on arrival. Default 10 000.
    pub connections_max: usize,
    /// The same for one protocol, each `PROTOCOL=NUMBER`. Default none.
    pub protocol_connections_max: Vec<String>,
    /// Maximum channels per connection, offered in `connection.tune`. Default 2047.
    pub channel_max: u16,
    /// Maximum AMQP 0-9-1 channels of all connections. Default 0 (unlimited).
    pub channels_per_node_max: u64,
    /// Maximum consumers per channel. Default 65 535.
    pub consumers_per_channel_max: usize,
    /// Acknowledgement timeout for queues that set none. Default 0 (none).
    pub consumer_timeout_ms: u64,
    /// Maximum frame size, offered in `connection.tune`. Default 128 KiB.
    pub frame_max: Size,
    /// Maximum frame size before `connection.tune`, which limits the size of a token. Default
    /// 8 KiB.
    pub initial_frame_max: Size,
    /// Heartbeat timeout offered in `connection.tune`; 0 disables heartbeats. Default 60.
    pub heartbeat_seconds: u16,
    /// Seconds a client has to log in and open its virtual host. Default 10.
    pub handshake_timeout_seconds: u64,
    /// Maximum size of a message body. Default 128 MiB, at most 512 MiB.
    pub message_bytes_max: Size,
    /// Maximum size of an open transaction. Default 64 MiB, at most 256 MiB.
    pub tx_bytes_max: Size,
    /// Maximum messages in an open transaction. Default 50 000.
    pub tx_messages_max: u64,
    /// Whether counts in client-supplied `x-death` headers are continued, as before RabbitMQ 4.
    /// Default false.
    pub dead_letter_counts_client_headers: bool,
    /// Limit on partly received messages per connection, including properties. Default 256 MiB.
    pub assembling_bytes_per_connection: Size,
    /// Limit on partly received messages across all connections. Default 1 GiB.
    pub assembling_bytes_per_node: Size,
    /// Limit on deliveries buffered for one connection. Default 1 MiB.
    pub delivery_credit_bytes: Size,
    /// Size of unsent replies at which the server stops reading from a client. Default 1 MiB.
    pub outbox_bytes_max: Size,
    /// Read a rapid stream of small writes about once a millisecond. Default true.
    pub gather_small_writes: bool,
    /// The API gives a client's host name instead of its address. Default false.
    pub reverse_dns_lookups: bool,

    /// Virtual host of MQTT clients. Default empty, which means the first of `virtual_hosts`.
    pub mqtt_virtual_host: String,
    /// Topic exchange that connects MQTT and AMQP. Default `amq.topic`.
    pub mqtt_exchange: String,
    /// Mapping between topics and routing keys: `reversible`, with escapes, or `plain`, which swaps
    /// `/` and `.` as RabbitMQ does. Default `reversible`.
    pub mqtt_translation: Translation,
    /// With `plain`, the namespace `spBv1.0` becomes `spBv1___0` in a routing key. Default false.
    pub mqtt_sparkplug: bool,
    /// AMQP consumers get the headers `x-mqtt-client-id`, `x-mqtt-user`, `x-mqtt-topic` and
    /// `x-mqtt-qos`. Default false.
    pub mqtt_sender_headers: bool,
    /// Where MQTT clients may connect from without a user name: `never`, `loopback` or `always`.
    /// Default `loopback`.
    pub mqtt_anonymous: Anonymous,
    /// The user whose permissions and limits apply to anonymous clients, if it exists; empty for
    /// none. Default `anonymous`.
    pub mqtt_anonymous_user: String,
    /// Whether an MQTT client with an unknown user name is treated as anonymous, whatever its
    /// password. Default false.
    pub mqtt_unknown_as_anonymous: bool,
    /// As `mqtt_unknown_as_anonymous`, but topic rules apply by the name that the client gives, as
    /// in mosquitto without a password file. Default false.
    pub mqtt_unverified_users: bool,
    /// A mosquitto password file; its users may log in over MQTT only. Default none.
    pub mqtt_password_file: PathBuf,
    /// A mosquitto ACL file; its rules apply in addition to `mqtt_topics`. Default none.
    pub mqtt_acl_file: PathBuf,
    /// The JSON file of mosquitto's dynamic security plugin; its clients may log in over MQTT only.
    /// Default none.
    pub mqtt_dynamic_security_file: PathBuf,
    /// Response to an unauthorised publish in MQTT 3.1 and 3.1.1: `close` the connection, or stay
    /// `silent`. Default `close`.
    pub mqtt_denied_before_5: Unanswered,
    /// With `silent`, such a publish is acknowledged and discarded, as in mosquitto. Default false.
    pub mqtt_acknowledges_denied: bool,
    /// As `mqtt_denied_before_5`, for a publish refused because a queue, the retained message store
    /// or the disk is full. Default `close`.
    pub mqtt_refused_before_5: Unanswered,
    /// Maximum size of an MQTT packet. Default 16 MiB.
    pub mqtt_packet_bytes_max: Size,
    /// Maximum QoS 1 and 2 messages in flight from a client. Default 1000.
    pub mqtt_receive_max: u16,
    /// Maximum QoS 1 and 2 messages in flight to a client, unless it sets fewer. Default 1000.
    pub mqtt_in_flight_max: u16,
    /// Maximum logins per second on an MQTT listener. Default 0 (unlimited).
    pub mqtt_connects_per_second: u32,
    /// Maximum messages read per second from an MQTT connection. Default 0 (unlimited).
    pub mqtt_publishes_per_second: u32,
    /// Maximum bytes read per second from an MQTT connection. Default 0 (unlimited).
    pub mqtt_bytes_per_second: Size,
    /// Maximum MQTT sessions per virtual host, connected or offline. Default 0 (unlimited).
    pub mqtt_sessions_max: u64,
    /// Maximum topic aliases per MQTT connection, in each direction. Default 10.
    pub mqtt_topic_alias_max: u16,
    /// Maximum keep alive of an MQTT 5.0 client, in seconds. Default 0, which allows any value,
    /// including no keep alive.
    pub mqtt_keep_alive_max: u16,
    /// Accepted MQTT versions. Default `["3.1", "3.1.1", "5.0"]`.
    pub mqtt_versions: Vec<String>,
    /// Highest QoS that is accepted and granted, from 0 to 2. Default 2.
    pub mqtt_qos_max: u8,
    /// Clients may publish retained messages. Default true.
    pub mqtt_retain: bool,
    /// Topic filters may have `+` and `#`. Default true.
    pub mqtt_wildcards: bool,
    /// Subscriptions may be shared. Default true.
    pub mqtt_shared_subscriptions: bool,
    /// Subscriptions may have identifiers. Default true.
    pub mqtt_subscription_ids: bool,
    /// A client that sends no client identifier is assigned one. Default true.
    pub mqtt_assigns_client_ids: bool,
    /// Maximum size of a CONNECT packet, from 256 bytes to 256 MiB; `mqtt_packet_bytes_max` also
    /// applies. Default 1 MiB.
    pub mqtt_connect_bytes_max: Size,
    /// Maximum levels in a topic name or filter, from 1 to 1000. Default 200.
    pub mqtt_topic_levels_max: u16,
    /// MQTT strings may contain control characters and non-characters, except U+0000. Default
    /// false.
    pub mqtt_control_characters: bool,
    /// A payload marked as UTF-8 is refused with 0x99 if it is not valid UTF-8. Default false.
    pub mqtt_checks_payload_format: bool,
    /// Whether PUBREC reports no matching subscribers (0x10), and PUBREL and PUBCOMP report an
    /// unknown packet identifier (0x92). Default true.
    pub mqtt_optional_codes: bool,
    /// A subscription identifier in a client's PUBLISH is ignored, although MQTT-3.3.4-6 forbids
    /// it. Default false.
    pub mqtt_ignores_published_ids: bool,
    /// Response Information for MQTT 5.0 clients that request it. Default none.
    pub mqtt_response_information: String,
    /// Server Reference sent to MQTT 5.0 clients by `mqtt_redirect` and at shutdown. Default none.
    pub mqtt_server_reference: String,
    /// Redirects all MQTT clients: `off`, `temporary` (0x9C) or `permanent` (0x9D). Default `off`.
    pub mqtt_redirect: Redirect,
    /// Maximum session expiry interval, in seconds. Default 4 294 967 295, which means never.
    pub mqtt_session_expiry_max: u32,
    /// Maximum messages queued in an MQTT session. Default 100 000.
    pub mqtt_session_messages_max: u64,
    /// Maximum size of a session's queued payloads, topics and properties. Default 1 GiB.
    pub mqtt_session_bytes_max: Size,
    /// Action when a session is full: `drop-oldest`, `drop-newest`, or `disconnect`, which drops
    /// the newest message and closes the connection. Default `drop-oldest`.
    pub mqtt_session_limit: SessionLimit,
    /// QoS 0 messages are queued in memory for offline clients. Default false.
    pub mqtt_queue_qos0: bool,
    /// How a shared subscription picks a member: `round-robin`, `least-in-flight` or `sticky`.
    /// Default `round-robin`.
    pub mqtt_shared_strategy: SharedStrategy,
    /// Maximum subscriptions per MQTT session. Default 10 000.
    pub mqtt_subscriptions_max: usize,
    /// Maximum number of retained messages. Default 10 000 000.
    pub mqtt_retained_max: u64,
    /// Seconds between updates of the `$SYS/` topics; 0 disables them. Default 10.
    pub mqtt_sys_interval_seconds: u64,
    /// Maximum total size of retained messages. Default 4 GiB.
    pub mqtt_retained_bytes_max: Size,
    /// Errors sent to MQTT 5.0 clients include a Reason String. Default true.
    pub mqtt_reason_strings: bool,
    /// MQTT clients may publish to topics that begin with `$`, except `$SYS`. Default false.
    pub mqtt_dollar_topics: bool,
    /// Seconds an MQTT client has to log in. Default 0, which means `handshake_timeout_seconds`.
    pub mqtt_login_timeout_seconds: u64,
    /// The only path of the listeners for MQTT over WebSocket. Default empty, which allows any.
    pub mqtt_ws_path: String,
    /// The origins whose pages may use MQTT over WebSocket. Default empty, which allows any.
    pub mqtt_ws_origins: Vec<String>,

    /// Virtual host of STOMP clients that name none. Default empty, which means the first of
    /// `virtual_hosts`.
    pub stomp_virtual_host: String,
    /// The exchange of `/topic/` destinations. Default `amq.topic`.
    pub stomp_exchange: String,
    /// Where STOMP clients may connect from without a login: `never`, `loopback` or `always`.
    /// Default `loopback`.
    pub stomp_anonymous: Anonymous,
    /// The user of those clients. Only `guest` is checked, with the password `guest`. Default
    /// `guest`.
    pub stomp_default_user: String,
    /// A STOMP client with a certificate and no login is that certificate's user. Default false.
    pub stomp_certificate_login: bool,
    /// A first frame other than CONNECT connects without a login. Default false.
    pub stomp_implicit_connect: bool,
    /// A NACK without a `requeue` header requeues. Default true.
    pub stomp_nack_requeue: bool,
    /// CONNECTED has no `server` header. Default false.
    pub stomp_hide_server: bool,
    /// Maximum size of a STOMP frame. Default 4 MiB.
    pub stomp_frame_max: Size,
    /// The same before the login. Default 64 KiB.
    pub stomp_initial_frame_max: Size,
    /// Seconds a STOMP client has to log in. Default 10.
    pub stomp_login_timeout_seconds: u64,
    /// The path of STOMP over WebSocket. Default `/ws`.
    pub stomp_ws_path: String,
    /// The type of WebSocket messages to STOMP clients: `text` or `binary`. Default `text`.
    pub stomp_ws_frame: String,
    /// The Basic credentials of a WebSocket upgrade replace those in CONNECT. Default false.
    pub stomp_ws_http_auth: bool,
    /// The origins whose pages may connect. Default empty, which allows any.
    pub stomp_ws_origins: Vec<String>,

    /// As `amqp`, with TLS; the usual port is 5671. Default `off`.
    pub amqp_tls: Address,
    /// As `mqtt`, with TLS; the usual port is 8883. Default `off`.
    pub mqtt_tls: Address,
    /// As `mqtt_ws`, with TLS. Default `off`.
    pub mqtt_wss: Address,
    /// As `stomp`, with TLS; the usual port is 61614. Default `off`.
    pub stomp_tls: Address,
    /// As `stomp_ws`, with TLS; the usual port is 15673. Default `off`.
    pub stomp_wss: Address,
    /// As `resp`, with TLS. Default `off`.
    pub resp_tls: Address,
    /// As `stream`, with TLS. Default `off`.
    pub stream_tls: Address,
    /// As `http`, with TLS; the usual port is 15671. Default `off`.
    pub http_tls: Address,
    /// As `metrics`, with TLS; the usual port is 15691. Default `off`.
    pub metrics_tls: Address,
    /// PEM file with the server's certificate, followed by its issuers. Default none.
    pub tls_certificate: PathBuf,
    /// PEM file with the certificate's private key. Default none.
    pub tls_key: PathBuf,
    /// Passphrase of `tls_key`, if that is encrypted. Default none.
    pub tls_key_password: String,
    /// PEM file or directory of CAs. If set, clients must present a certificate from one of them.
    /// Default none.
    pub tls_client_ca: PathBuf,
    /// PEM file with one revocation list for each issuing CA. Default none.
    pub tls_client_crl: PathBuf,
    /// Directory of client certificates that are trusted regardless of issuer. If set, clients must
    /// present a certificate. Default none.
    pub tls_client_certificates: PathBuf,
    /// Maximum intermediate CAs between a client's certificate and its root. Default 255.
    pub tls_client_depth: u8,
    /// Whether a trusted CA is accepted outside its validity period, by listeners and by outgoing
    /// connections. Default false.
    pub tls_allow_expired_ca: bool,
    /// The certificate field that an MQTT client's identifier must equal: `distinguished_name`, or
    /// an alternative name as `TYPE:INDEX`, such as `uri:0`. Default none.
    pub tls_client_id_from: String,
    /// Seconds for a TLS handshake. Default 0, which means `handshake_timeout_seconds`.
    pub tls_handshake_timeout_seconds: u64,
    /// Listeners on which a client certificate is optional, such as `["http_tls"]`. Default none.
    pub tls_client_optional: Vec<String>,
    /// Accepted TLS versions. Default `["1.2", "1.3"]`.
    pub tls_versions: Vec<String>,
    /// Cipher suites by IANA or OpenSSL name. Default empty, which enables all nine.
    pub tls_ciphers: Vec<String>,
    /// Seconds between checks for changed TLS files; with 0 they reload only on SIGHUP. Default 10.
    pub tls_watch_seconds: u64,
    /// The certificate field that gives the user name: `distinguished_name`, `common_name` or
    /// `subject_alternative_name`. Default `distinguished_name`.
    pub tls_login_from: LoginFrom,
    /// Type of alternative name to use: `dns`, `ip`, `email`, `uri` or `other_name`. Default `dns`.
    pub tls_login_san_type: SanType,
    /// Index among the alternative names of that type, from 0. Default 0.
    pub tls_login_san_index: usize,
    /// An MQTT client with a certificate logs in as that certificate's user, whatever its CONNECT
    /// contains. Default false.
    pub mqtt_certificate_login: bool,
    /// With `mqtt_certificate_login`, the certificate's name does not have to be a user. Default
    /// false.
    pub mqtt_certificate_any_user: bool,
    /// SASL mechanisms of AMQP: `AMQPLAIN`, `PLAIN`, `ANONYMOUS`, and `EXTERNAL` for clients with a
    /// certificate. Default the first three.
    pub amqp_mechanisms: Vec<String>,
    /// The user that `ANONYMOUS` logs in as, without a password. Default none, which treats it as
    /// `guest` with password `guest`.
    pub amqp_anonymous_user: String,
    /// Listeners whose connections begin with a PROXY header, such as `["amqp_tls",
    /// "mqtt_listeners.edge"]`. Default none.
    pub proxy_listeners: Vec<String>,
    /// Addresses and networks of the proxies; only they may connect to `proxy_listeners`. Default
    /// none.
    pub proxy_trusted: Vec<Network>,

    /// Authentication backends, tried in order: `internal`, `oauth2`, `http`, `ldap`. In
    /// `ldap+internal`, the first checks the password and the second provides permissions. Default
    /// `["internal"]`.
    pub auth_backends: Vec<String>,
    /// PEM file of CAs for the backends that have no `ca` of their own. Default the system's CAs.
    pub auth_ca: PathBuf,
    /// Timeout for a backend's response, in seconds. Default 5.
    pub auth_timeout_seconds: u64,

    /// Ingest rules for the virtual host of MQTT clients, as `FILTER:COLLECTION`, separated by
    /// commas. Default none.
    pub ingest: String,
    /// URL of the PostgreSQL database that stores collections. Default none, which stores them in
    /// SQLite files in the data directory.
    pub ingest_url: String,
    /// Where the server backs itself up continuously: `s3://BUCKET/PREFIX`, or a directory. Default
    /// none.
    pub backup_url: String,
    /// File with the key, in 64 hexadecimal digits, that encrypts backups. Default none.
    pub backup_key_file: PathBuf,
    /// Seconds for which the backup can be restored to any point in time. Default 604,800 (7 days).
    pub backup_retention_seconds: u64,
    /// Whether a server with an empty data directory first restores `backup_url`. Default false.
    pub restore_if_empty: bool,
    /// The backup that this server follows, without serving clients, until it is promoted. Default
    /// none.
    pub standby: String,
    /// The ID of the backup to follow, if `standby` has several. Default none, which is the newest.
    pub standby_from: String,
    /// Seconds that a query waits for acknowledged messages to reach their collection. Default 5.
    pub ingest_wait_seconds: u64,

    /// Size of a journal segment file. Default 64 MiB.
    pub segment_bytes: Size,
    /// Size of pending journal writes at which publishers are paused. Default 32 MiB.
    pub journal_pending_bytes_max: Size,
    /// A checkpoint starts after this many journal bytes plus twice the size of the last
    /// checkpoint. Default 64 MiB.
    pub checkpoint_bytes: Size,
    /// Seconds after which a checkpoint is made if anything was written. Default 300.
    pub checkpoint_seconds: u64,
    /// The address at which other cluster nodes reach this one, when it joins. Default none.
    pub cluster: String,
    /// The token with which an empty node joins a cluster. Default none.
    pub cluster_join: String,
    /// The addresses of the nodes that form a cluster unattended, including this one. Default none.
    pub cluster_peers: Vec<String>,
    /// The secret with which nodes join without a token. Default none.
    pub cluster_secret: String,
    /// A file that contains that secret. Default none.
    pub cluster_secret_file: PathBuf,
    /// The node's name. A cluster member keeps its first one. Default `menzil@HOST`.
    pub node_name: String,
    /// The node's tags in the API, each `NAME=VALUE`. Default none.
    pub node_tags: Vec<String>,
    /// The cluster name, which is set at every start. Default none.
    pub cluster_name: String,
    /// The cluster's tags, each `NAME=VALUE`, which are set at every start. Default none.
    pub cluster_tags: Vec<String>,
    /// The members that the health check `reached-target-cluster-size` requires. Default 1.
    pub cluster_size_hint: usize,
    /// The log that is kept for a cluster node that is away. Default 1 GiB.
    pub cluster_log_bytes: Size,
    /// The silence after which a cluster node counts as down. Default 1000.
    pub cluster_node_timeout_ms: u64,
    /// Whether AMQP 0-9-1 and MQTT connections stay open when their leader changes. Default true.
    pub cluster_keep_connections: bool,
    /// How long such a connection waits for a new leader. Default 30.
    pub cluster_leader_wait_seconds: u64,
    /// The transient messages and client state that a planned change of leader moves. Default
    /// 256 MiB.
    pub cluster_move_bytes_max: Size,
    /// Memory for queued messages per virtual host, capped at a third of the memory watermark.
    /// Default 64 MiB.
    pub body_cache_bytes: Size,
    /// Disk space for queued messages that are not in the journal; 0 keeps them all in memory.
    /// Default 1024 GiB.
    pub paging_bytes_max: Size,
    /// Entries per index page. A long queue keeps this many unpacked at each end and packs the rest
    /// into pages. Default 256.
    pub index_page_entries: usize,
    /// Memory for packed index pages per virtual host; the excess goes to a scratch file in the
    /// data directory. Default 32 MiB.
    pub index_bytes_max: Size,
    /// Threads that read message bodies back from disk. Default 2.
    pub read_threads: usize,

    /// Resident memory at which publishers are blocked: a size, or a fraction of the machine's or
    /// control group's memory. Default 0.6.
    pub memory_high_watermark: Watermark,
    /// The total memory that fractions refer to. Default 0, which detects it.
    pub memory_bytes: Size,
    /// Free space on the data directory's disk below which publishers are blocked: a size, or a
    /// fraction of total memory. Default 50 MB.
    pub disk_free_limit: Watermark,
    /// The virtual host whose `amq.rabbitmq.event` gets the events of all virtual hosts. Default
    /// none.
    pub event_virtual_host: String,
    /// The most audit records of one user in one virtual host and category; 0 stops recording.
    /// Default 5000.
    pub audit_records_max: u64,

    /// Seconds that input from a blocked publisher that disconnected waits for the alarm to clear.
    /// Its will and unacknowledged deliveries wait as long. Default 5.
    pub blocked_linger_seconds: u64,
    /// Seconds that clients have to answer `connection.close` at shutdown. Default 5.
    pub stop_seconds: u64,
    /// Lowest level that is logged: `error`, `warn`, `info` or `debug`. Default `info`.
    pub log_level: LogLevel,
    /// `text` or `json`. Default `text`.
    pub log_format: LogFormat,
    /// A file that gets a copy of the log. Default none.
    pub log_file: PathBuf,
    /// The size at which that file is rotated; 0 is never. Default 100 MiB.
    pub log_file_bytes_max: Size,
    /// The number of rotated files that are kept. Default 5.
    pub log_files_kept: u16,
    /// When log files are rotated, in UTC and RabbitMQ's notation, such as `$D0`. Default never.
    pub log_rotation_date: String,
    /// Levels of categories and destinations, each `NAME=LEVEL`. Default none.
    pub log_levels: Vec<String>,
    /// A syslog server that gets the log over UDP, as a list of `NAME=VALUE`. Default none.
    pub log_syslog: Vec<String>,
    /// The virtual host whose `amq.rabbitmq.log` gets the log. Default none.
    pub log_virtual_host: String,
    /// A file that gets a line for each request to the HTTP listeners. Default none.
    pub log_http_file: PathBuf,
    /// A file whose text is logged at the start. Default none.
    pub motd_file: PathBuf,
    /// URL of an OpenTelemetry collector for the log; needs the `otlp` feature. Default none.
    pub log_otlp_url: String,
    /// Headers for the collector, each `NAME=VALUE`. Default none.
    pub log_otlp_headers: Vec<String>,
    /// PEM file of CAs for verifying the collector. Default the system's CAs and `auth_ca`.
    pub log_otlp_ca: PathBuf,
    /// URL of an OpenTelemetry collector for traced messages; needs the `otlp` feature. Default
    /// none.
    pub trace_otlp_url: String,

    /// Settings of the `oauth2` backend; see `docs/reference/security.md`.
    pub oauth2: OAuth2Settings,
    /// Settings of the `http` backend; see `docs/guides/authentication.md`.
    pub auth_http: AuthHttpSettings,
    /// Settings of the `ldap` backend; see `docs/reference/security.md`.
    pub ldap: LdapSettings,
    /// TLS options for a URL in `definitions`.
    pub definitions_tls: DownloadTls,

    /// Additional MQTT listeners by name, each with its own settings. Default none.
    pub mqtt_listeners: BTreeMap<String, toml::Table>,
    /// Overrides of the `tls_` settings, by listener. Default none.
    pub tls_listeners: BTreeMap<String, toml::Table>,
    /// Topic access rules. Without these and `mqtt_acl_file`, no rule restricts topics. Default
    /// none.
    pub mqtt_topics: Vec<TopicRule>,
    /// Rules that store messages in collections. Default none.
    pub ingest_rules: Vec<IngestRule>,
    /// Shovels, each with a `name`, optionally a `vhost`, and the keys of a dynamic shovel. Default
    /// none.
    pub shovels: Vec<toml::Table>,
    /// Bridges to other MQTT brokers, each with a `name` and mosquitto's keys. Default none.
    pub mqtt_bridges: Vec<toml::Table>,
    /// The default of `src-predeclared` and `dest-predeclared` in all shovels. Default false.
    pub shovel_predeclared: bool,
    /// Directories whose certificates and keys the links of users other than administrators may
    /// use. Default none.
    pub link_file_directories: Vec<PathBuf>,
    /// Users that new virtual hosts get, by name. Default none.
    pub default_users: BTreeMap<String, DefaultUser>,
    /// Limits of new virtual hosts. The first that matches applies. Default none.
    pub default_limits: BTreeMap<String, DefaultLimits>,
    /// Operator policies that new virtual hosts get, by name. Default none.
    pub default_policies: BTreeMap<String, DefaultPolicy>,

    /// Users by name; `menzil hash-password` prints an entry. Last, because TOML puts tables last.
    pub users: BTreeMap<String, User>,
}

/// An entry of the `users` table. It has full permissions in `virtual_hosts` until others are set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// An argon2id hash in PHC form.
    pub password_hash: PasswordHash,
    /// Keys for logging in with SCRAM-SHA-256 over MQTT 5.0.
    pub scram_sha_256: Option<ScramKeys>,
    /// Forbids logins over AMQP, where topic rules would not apply.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub mqtt_only: bool,
    /// Tags such as `administrator`.
    #[serde(default)]
    pub tags: Vec<String>,
}

/// Formats entries of the `users` table for the settings file.
pub fn users_to_toml(users: &BTreeMap<String, User>) -> String {
    let table = BTreeMap::from([("users", users)]);
    toml::to_string(&table).unwrap_or_default()
}

/// The name under which anonymous MQTT clients are listed, unless `mqtt_anonymous_user` gives another.
pub const ANONYMOUS: &str = "anonymous";

impl Settings {
    /// Deserialises the settings. Unlike `Table::try_into`, this compiles the derived code once
    /// instead of three times. That code grows with the square of the number of settings.
    fn from_table(table: toml::Table) -> Result<Self, toml::de::Error> {
        Self::deserialize(MapDeserializer::new(table.into_iter()))
    }

    /// The size of the chunks in which a large body is journaled, so that several fit in a segment.
    pub fn chunk_bytes(&self) -> usize {
        Size(self.segment_bytes.0 / 4).as_usize().min(1 << 20)
    }

    /// The mapping between topics and routing keys that the settings select.
    #[doc(hidden)]
    pub fn topic_translation(&self) -> menzil_model::mqtt::Translation {
        if self.mqtt_sparkplug && self.mqtt_translation == Translation::Plain {
            return menzil_model::mqtt::Translation::Sparkplug;
        }
        self.mqtt_translation.into()
    }

    /// Formats the settings as a settings file, with a hash in place of `default_pass`, and
    /// without the join token and the cluster secret.
    pub fn to_toml(&self) -> String {
        let printable = Self {
            default_pass: self.printable_default_pass(),
            cluster_join: String::new(),
            cluster_secret: String::new(),
            ..self.clone()
        };
        toml::to_string(&printable).unwrap_or_default()
    }

    /// Checks the constraints between settings. An error is the setting's name and a message.
    fn check(&self) -> Result<(), (&'static str, String)> {
        self.memory_high_watermark
            .check_of_memory()
            .map_err(|what| ("memory_high_watermark", what))?;
        self.check_assembly_limits()?;
        self.check_names()?;
        self.check_default_user()?;
        self.check_cluster()?;
        self.check_backup()?;
        self.check_options()?;
        self.check_transport()?;
        self.check_tls()?;
        self.all_ingest_rules()?;
        self.listeners().map_err(|what| ("mqtt_listeners", what))?;
        Ok(())
    }

    /// Checks that the limits on partly received messages leave room for the largest message.
    fn check_assembly_limits(&self) -> Result<(), (&'static str, String)> {
        let connection = self.assembling_bytes_per_connection;
        let node = self.assembling_bytes_per_node;
        if connection < self.message_bytes_max {
            return Err((
                "assembling_bytes_per_connection",
                format!(
                    "assembling_bytes_per_connection ({connection}) is below message_bytes_max \
                     ({}), so a message of that size could never be received: raise the first or \
                     lower the second",
                    self.message_bytes_max
                ),
            ));
        }
        if node < connection {
            return Err((
                "assembling_bytes_per_node",
                format!(
                    "assembling_bytes_per_node ({node}) is below assembling_bytes_per_connection \
                     ({connection}): raise the first or lower the second"
                ),
            ));
        }
        Ok(())
    }

    /// Checks the names of virtual hosts, exchanges and the anonymous user.
    fn check_names(&self) -> Result<(), (&'static str, String)> {
        let mqtt_vhost = &self.mqtt_virtual_host;
        if !mqtt_vhost.is_empty() && !self.virtual_hosts.contains(mqtt_vhost) {
            return Err((
                "mqtt_virtual_host",
                format!(
                    "mqtt_virtual_host is {mqtt_vhost:?}, which is not in virtual_hosts: add it \
                     there, or omit mqtt_virtual_host to use the first virtual host"
                ),
            ));
        }
        for (key, name, bytes_min) in [
            ("mqtt_exchange", &self.mqtt_exchange, 1),
            ("stomp_exchange", &self.stomp_exchange, 1),
            ("stomp_virtual_host", &self.stomp_virtual_host, 0),
            ("mqtt_anonymous_user", &self.mqtt_anonymous_user, 0),
        ] {
            if !(bytes_min..=menzil_model::Name::BYTES_MAX).contains(&name.len()) {
                return Err((
                    key,
                    format!("{key} is {name:?}: it must be {bytes_min} to 255 bytes long"),
                ));
            }
        }
        for name in &self.virtual_hosts {
            if name.is_empty() || name.len() > menzil_model::Name::BYTES_MAX {
                return Err((
                    "virtual_hosts",
                    format!("virtual_hosts has {name:?}: a name must be 1 to 255 bytes long"),
                ));
            }
        }
        if self.virtual_hosts.is_empty() {
            return Err((
                "virtual_hosts",
                "virtual_hosts is empty: name at least one, such as [\"/\"]".to_owned(),
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_explained_in_the_documents() {
        let document = include_str!("../../../docs/reference/configuration.md");
        let keys = toml::Table::try_from(Settings::default()).unwrap();
        for key in keys.keys() {
            assert!(document.contains(&format!("| `{key}` |")), "{key}");
        }
        assert_eq!(document.matches("\n| `").count(), keys.len());
    }
}
