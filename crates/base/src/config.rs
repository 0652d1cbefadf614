//! Settings: what can be set, the defaults, and how file, environment and flags are layered.
//!
//! There is one struct, [`Settings`]; every key of the file is a field of it, and the same name
//! in capitals after `MENZIL_` is its environment variable. Later layers win key by key.

mod backends;
mod entries;
mod file;
mod layers;
mod lines;
mod listeners;
mod rules;
mod size;
mod text;
mod topics;
mod transport;
mod watermark;

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use backends::{AuthHttpSettings, LdapSettings, OAuth2Settings};
pub use layers::{ConfigError, Flag, Sources, load};
pub use size::Size;
pub use text::{
    Address, Anonymous, LogFormat, LogLevel, Redirect, SessionLimit, SharedStrategy, Translation,
    Unanswered,
};
pub use topics::{Access, TopicRule};
pub use transport::{LoginFrom, Network, SanType};
pub use watermark::Watermark;

pub use lines::read_lines;
pub use listeners::MqttListener;
pub(crate) use transport::TLS_VERSIONS;

use crate::password::{PasswordHash, ScramKeys};

/// As `mqtt_versions` has them, the oldest first.
pub const MQTT_VERSIONS: [&str; 3] = ["3.1", "3.1.1", "5.0"];

/// Everything that can be set, with its default. `menzil server --print-config` prints it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// Folder that holds everything the server keeps. Created if missing. Default `./data`.
    pub data_dir: PathBuf,
    /// Where AMQP 0-9-1 clients connect: `ADDRESS:PORT`, port 0 picks a free one; `off` listens
    /// nowhere. Default `127.0.0.1:5672`.
    pub amqp: Address,
    /// Where MQTT clients connect, likewise. Default `127.0.0.1:1883`.
    pub mqtt: Address,
    /// Where MQTT clients connect over WebSocket, at the path `/mqtt`, likewise. Default `off`.
    pub mqtt_ws: Address,
    /// The port of the management API, likewise, with MQTT over WebSocket at `/mqtt`. Default
    /// `127.0.0.1:15672`.
    pub http: Address,
    /// Where Prometheus scrapes, without a login, likewise. Default `127.0.0.1:15692`.
    pub metrics: Address,
    /// Seconds that a token of `/api/login` is good for. Default 28 800.
    pub http_session_seconds: u64,
    /// Memory for the history of rates and lengths; 0 keeps none. Default 32 MiB.
    pub history_bytes_max: Size,
    /// File of definitions in RabbitMQ's JSON, imported at each start; empty is none.
    pub definitions: PathBuf,
    /// Virtual hosts that exist; new ones are created at start. Default `["/"]`.
    pub virtual_hosts: Vec<String>,
    /// The `product` that clients are shown: `Menzil`, or `RabbitMQ` for tools that check it.
    pub product: String,
    /// The user `guest` with password `guest` exists. Default true.
    pub guest: bool,
    /// Users that may log in over loopback addresses only. Default `["guest"]`.
    pub loopback_users: Vec<String>,
    /// Password checks that may run at once; each takes 19 MiB, which are
    /// kept for the next. Default 2.
    pub password_checks_max: usize,
    /// How passwords that come by the API are hashed: `argon2id`, or RabbitMQ's `sha256` or
    /// `sha512`. Default `argon2id`.
    pub password_hashing: crate::password::Hashing,
    /// A hash of another kind is replaced when its user logs in. Default false.
    pub password_rehash: bool,
    /// Different wrong passwords that an address may try for a user in a minute; 0 is any number.
    /// Default 30.
    pub login_failures_max: usize,

    /// Connections at once; more are closed as they come. Default 10 000.
    pub connections_max: usize,
    /// Channels on a connection, offered in `tune`. Default 2047.
    pub channel_max: u16,
    /// Bytes of a frame, offered in `tune`. Default 128 KiB.
    pub frame_max: Size,
    /// Seconds between heartbeats, offered in `tune`; 0 is none. Default 60.
    pub heartbeat_seconds: u16,
    /// Seconds a client has to log in and open its virtual host. Default 10.
    pub handshake_timeout_seconds: u64,
    /// Bytes of a message's body. Default 128 MiB, at most 512 MiB.
    pub message_bytes_max: Size,
    /// Bytes that one open transaction may hold. Default 64 MiB, at most 256 MiB.
    pub tx_bytes_max: Size,
    /// `x-death` headers that a client wrote go on counting, as before RabbitMQ 4. Default false.
    pub dead_letter_counts_client_headers: bool,
    /// Bytes of half-received messages on one connection, property lists included. Default 256 MiB.
    pub assembling_bytes_per_connection: Size,
    /// Bytes of half-received messages on all connections. Default 1 GiB.
    pub assembling_bytes_per_node: Size,
    /// Bytes of deliveries on their way to one connection. Default 1 MiB.
    pub delivery_credit_bytes: Size,
    /// Bytes of replies that a client has not read, past which nothing more is read from it.
    /// Default 1 MiB.
    pub outbox_bytes_max: Size,

    /// Virtual host that MQTT clients are in; empty is the first of `virtual_hosts`. Default empty.
    pub mqtt_virtual_host: String,
    /// Topic exchange at which MQTT and AMQP meet. Default `amq.topic`.
    pub mqtt_exchange: String,
    /// How topics become routing keys and back: `reversible`, with escapes, or `plain`, which swaps
    /// `/` and `.` as RabbitMQ does. Default `reversible`.
    pub mqtt_translation: Translation,
    /// AMQP consumers get the headers `x-mqtt-client-id`, `x-mqtt-user`, `x-mqtt-topic` and
    /// `x-mqtt-qos`. Default false.
    pub mqtt_sender_headers: bool,
    /// Where MQTT clients may come from without a user name: `never`, `loopback`, which is this
    /// machine, or `always`. Default `loopback`.
    pub mqtt_anonymous: Anonymous,
    /// The user whose permissions and limits apply to them, if it exists; empty for none. Default
    /// `anonymous`.
    pub mqtt_anonymous_user: String,
    /// An MQTT client with a user name that nobody has counts as one without, whatever its
    /// password. Default false.
    pub mqtt_unknown_as_anonymous: bool,
    /// Password file of mosquitto; its users may log in over MQTT only. Default none.
    pub mqtt_password_file: PathBuf,
    /// ACL file of mosquitto; its rules hold beside `mqtt_topics`. Default none.
    pub mqtt_acl_file: PathBuf,
    /// What a client of 3.1 or 3.1.1 gets for a publish that it may not make: `close` of the
    /// connection, or `silent`, which is no answer. Default `close`.
    pub mqtt_denied_before_5: Unanswered,
    /// The same for a publish that a queue, the retained messages or the disk have no room for.
    /// Default `close`.
    pub mqtt_refused_before_5: Unanswered,
    /// Bytes of an MQTT packet. Default 16 MiB.
    pub mqtt_packet_bytes_max: Size,
    /// Messages of QoS 1 and 2 that an MQTT client may have on their way in. Default 1000.
    pub mqtt_receive_max: u16,
    /// Messages of QoS 1 and 2 on their way to an MQTT client, if it takes so many. Default 1000.
    pub mqtt_in_flight_max: u16,
    /// Clients that a listener of MQTT lets log in a second. Default 0, which is any number.
    pub mqtt_connects_per_second: u32,
    /// Messages that are read from an MQTT connection in a second, likewise.
    pub mqtt_publishes_per_second: u32,
    /// Bytes that are, likewise.
    pub mqtt_bytes_per_second: Size,
    /// MQTT sessions of a virtual host, connected or stored, likewise.
    pub mqtt_sessions_max: u64,
    /// Topic aliases of an MQTT connection, each way. Default 10.
    pub mqtt_topic_alias_max: u16,
    /// Most seconds that an MQTT 5.0 client may set as keep alive; 0 is any, and none. Default 0.
    pub mqtt_keep_alive_max: u16,
    /// Versions of MQTT that are spoken. A list. Default `["3.1", "3.1.1", "5.0"]`.
    pub mqtt_versions: Vec<String>,
    /// Highest quality of service that is taken and granted. From 0 to 2, default 2.
    pub mqtt_qos_max: u8,
    /// Clients may publish retained messages. Default true.
    pub mqtt_retain: bool,
    /// Topic filters may have `+` and `#`. Default true.
    pub mqtt_wildcards: bool,
    /// Subscriptions may be shared. Default true.
    pub mqtt_shared_subscriptions: bool,
    /// Subscriptions may have identifiers. Default true.
    pub mqtt_subscription_ids: bool,
    /// A client without an identifier gets one. Default true.
    pub mqtt_assigns_client_ids: bool,
    /// Bytes of a CONNECT, which `mqtt_packet_bytes_max` bounds too. From 256 to 256 MiB, default 1
    /// MiB.
    pub mqtt_connect_bytes_max: Size,
    /// Levels of a topic name or filter. From 1 to 1000, default 200.
    pub mqtt_topic_levels_max: u16,
    /// Texts of MQTT may have control characters and non-characters, but never U+0000. Default
    /// false.
    pub mqtt_control_characters: bool,
    /// A payload that says to be UTF-8 and is not is refused with 0x99. Default false.
    pub mqtt_checks_payload_format: bool,
    /// PUBREC says where nobody subscribes (0x10), PUBREL and PUBCOMP where a packet identifier is
    /// unknown (0x92). Default true.
    pub mqtt_optional_codes: bool,
    /// A subscription identifier in a client's PUBLISH is passed over, though MQTT-3.3.4-6 forbids
    /// it. Default false.
    pub mqtt_ignores_published_ids: bool,
    /// What clients of 5.0 that ask are told to make response topics of. Default none.
    pub mqtt_response_information: String,
    /// The server that clients of 5.0 are sent to by `mqtt_redirect`, and at a clean stop. Default
    /// none.
    pub mqtt_server_reference: String,
    /// Sends all MQTT clients away: `off`, `temporary` (0x9C) or `permanent` (0x9D). Default `off`.
    pub mqtt_redirect: Redirect,
    /// Seconds that an MQTT session outlives its connection, at most; 4 294 967 295 is for ever.
    /// Default that.
    pub mqtt_session_expiry_max: u32,
    /// Messages that may wait in an MQTT session. Default 100 000.
    pub mqtt_session_messages_max: u64,
    /// Bytes of their payloads, topics and properties. Default 1 GiB.
    pub mqtt_session_bytes_max: Size,
    /// What happens when there are more: `drop-oldest`, `drop-newest`, or `disconnect`, which
    /// drops the newest and ends the connection. Default `drop-oldest`.
    pub mqtt_session_limit: SessionLimit,
    /// Messages of QoS 0 wait, in memory, for a client that is away. Default false.
    pub mqtt_queue_qos0: bool,
    /// Who of a shared subscription gets a message: `round-robin`, `least-in-flight` or `sticky`.
    /// Default `round-robin`.
    pub mqtt_shared_strategy: SharedStrategy,
    /// Subscriptions of an MQTT session. Default 10 000.
    pub mqtt_subscriptions_max: usize,
    /// Topics that may have a retained message. Default 10 000 000.
    pub mqtt_retained_max: u64,
    /// How often the topics under `$SYS/` are renewed; with 0 there are none. Default 10.
    pub mqtt_sys_interval_seconds: u64,
    /// Bytes of retained messages. Default 4 GiB.
    pub mqtt_retained_bytes_max: Size,
    /// MQTT 5.0 clients are told in words what they did wrong. Default true.
    pub mqtt_reason_strings: bool,
    /// MQTT clients may publish to topics that begin with `$`, but for `$SYS`. Default false.
    pub mqtt_dollar_topics: bool,

    /// As `amqp`, with TLS; the usual port is 5671. Default `off`.
    pub amqp_tls: Address,
    /// As `mqtt`, with TLS; the usual port is 8883. Default `off`.
    pub mqtt_tls: Address,
    /// As `mqtt_ws`, with TLS. Default `off`.
    pub mqtt_wss: Address,
    /// As `http`, with TLS; the usual port is 15671. Default `off`.
    pub http_tls: Address,
    /// As `metrics`, with TLS; the usual port is 15691. Default `off`.
    pub metrics_tls: Address,
    /// PEM file with the server's certificate, then those of its issuers. Default none.
    pub tls_certificate: PathBuf,
    /// PEM file with its private key, without a passphrase. Default none.
    pub tls_key: PathBuf,
    /// PEM file of authorities; with it clients must show a certificate of one of them. Default
    /// none.
    pub tls_client_ca: PathBuf,
    /// PEM file of revocation lists, one of each authority that issues. Default none.
    pub tls_client_crl: PathBuf,
    /// Listeners where clients may come without a certificate all the same, such as `["http_tls"]`.
    /// Default none.
    pub tls_client_optional: Vec<String>,
    /// Versions of TLS that are spoken. Default `["1.2", "1.3"]`.
    pub tls_versions: Vec<String>,
    /// Cipher suites by their IANA names; an empty list is all nine. Default empty.
    pub tls_ciphers: Vec<String>,
    /// How often the files of TLS are looked at for a change; with 0 only at SIGHUP. Default 10.
    pub tls_watch_seconds: u64,
    /// What of a client's certificate is its user: `distinguished_name`, `common_name` or
    /// `subject_alternative_name`. Default the first.
    pub tls_login_from: LoginFrom,
    /// Which type of alternative name: `dns`, `ip`, `email`, `uri` or `other_name`. Default `dns`.
    pub tls_login_san_type: SanType,
    /// Which of those of that type, counted from 0. Default 0.
    pub tls_login_san_index: usize,
    /// An MQTT client with a certificate is that certificate's user, whatever its CONNECT says.
    /// Default false.
    pub mqtt_certificate_login: bool,
    /// SASL mechanisms of AMQP: `AMQPLAIN`, `PLAIN`, `ANONYMOUS`, and `EXTERNAL` for clients with a
    /// certificate. Default the first three.
    pub amqp_mechanisms: Vec<String>,
    /// The user that `ANONYMOUS` lets in without a password. Default none: it counts as `guest`
    /// with password `guest`.
    pub amqp_anonymous_user: String,
    /// Listeners whose connections begin with a PROXY header, such as `["amqp_tls",
    /// "mqtt_listeners.edge"]`. Default none.
    pub proxy_listeners: Vec<String>,
    /// Addresses and networks of the proxies; nobody else may connect to those listeners. Default
    /// none.
    pub proxy_trusted: Vec<Network>,

    /// Who is asked at a login, in this order: `internal`, `oauth2`, `http`, `ldap`; with
    /// `ldap+internal` the one checks the password and the other gives the rights. Default
    /// `["internal"]`.
    pub auth_backends: Vec<String>,
    /// PEM file of the authorities that the back-ends' servers are checked against. Default the
    /// system's.
    pub auth_ca: PathBuf,
    /// Seconds that a back-end has for an answer. Default 5.
    pub auth_timeout_seconds: u64,

    /// Bytes of a journal segment file. Default 64 MiB.
    pub segment_bytes: Size,
    /// Bytes that wait for the disk, past which publishers wait. Default 32 MiB.
    pub journal_pending_bytes_max: Size,
    /// Bytes written since the last checkpoint that bring the next; twice the size of
    /// the last checkpoint is added. Default 64 MiB.
    pub checkpoint_bytes: Size,
    /// Seconds after which a checkpoint is made if anything was written. Default 300.
    pub checkpoint_seconds: u64,
    /// Bytes of memory for queued messages, per virtual host, and at most a third of the memory
    /// watermark. Default 64 MiB.
    pub body_cache_bytes: Size,
    /// Bytes of disk for queued messages that are not in the journal; 0 keeps them all in memory.
    /// Default 1024 GiB.
    pub paging_bytes_max: Size,
    /// Entries of an index page: what a queue keeps at hand of a long backlog at each end, and
    /// packs together between. Default 256.
    pub index_page_entries: usize,
    /// Bytes of packed index pages kept in memory, per virtual host; what is over goes to a
    /// scratch file in the data folder. Default 32 MiB.
    pub index_bytes_max: Size,
    /// Threads that read message bodies back from disk. Default 2.
    pub read_threads: usize,

    /// Resident memory at which publishers are blocked: a size, or a share of what the machine or
    /// the control group has. Default 0.6.
    pub memory_high_watermark: Watermark,
    /// Free space of the data folder's disk below which publishers are blocked: a size, or a share
    /// of the memory. Default 50 MB.
    pub disk_free_limit: Watermark,
    /// The virtual host in which `amq.rabbitmq.event` tells what happens in all of them. Default
    /// none.
    pub event_virtual_host: String,

    /// Seconds that what a blocked publisher sent before it went waits for the end of the alarm;
    /// its will and its unacknowledged deliveries wait as long. Default 5.
    pub blocked_linger_seconds: u64,
    /// Seconds that clients have at a clean stop to answer `connection.close`. Default 5.
    pub stop_seconds: u64,
    /// Least important line that is logged: `error`, `warn`, `info` or `debug`. Default `info`.
    pub log_level: LogLevel,
    /// `text` or `json`. Default `text`.
    pub log_format: LogFormat,
    /// Where an OpenTelemetry collector takes the log too; needs the feature `otlp`. Default none.
    pub log_otlp_url: String,

    /// The table of the back-end `oauth2`: see `docs/guides/authentication.md`.
    pub oauth2: OAuth2Settings,
    /// The table of the back-end `http`: see `docs/guides/authentication.md`.
    pub auth_http: AuthHttpSettings,
    /// The table of the back-end `ldap`: see `docs/guides/authentication.md`.
    pub ldap: LdapSettings,

    /// Further listeners of MQTT by name, each with settings of its own. Default none.
    pub mqtt_listeners: BTreeMap<String, toml::Table>,
    /// Who may read and write which topics. Without these and `mqtt_acl_file` everybody may do
    /// everything. Default none.
    pub mqtt_topics: Vec<TopicRule>,

    /// Users by name; `menzil hash-password` prints an entry. Last, for TOML wants tables last.
    pub users: BTreeMap<String, User>,
}

/// A user of the table `users`. It has all permissions in `virtual_hosts` until it is given others.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// An argon2id hash in PHC form.
    pub password_hash: PasswordHash,
    /// With these it may log in by SCRAM-SHA-256 over MQTT 5.0.
    pub scram_sha_256: Option<ScramKeys>,
    /// It may not log in over AMQP, where no rule of topics would hold it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub mqtt_only: bool,
    /// Tags such as `administrator`.
    #[serde(default)]
    pub tags: Vec<String>,
}

/// Entries of the table `users`, as they stand in the settings file.
pub fn users_to_toml(users: &BTreeMap<String, User>) -> String {
    let table = BTreeMap::from([("users", users)]);
    toml::to_string(&table).unwrap_or_default()
}

/// The name under which anonymous MQTT clients are listed, unless `mqtt_anonymous_user` gives another.
pub const ANONYMOUS: &str = "anonymous";

impl Default for Settings {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("./data"),
            amqp: Address::on("127.0.0.1:5672"),
            mqtt: Address::on("127.0.0.1:1883"),
            mqtt_ws: Address::off(),
            http: Address::on("127.0.0.1:15672"),
            metrics: Address::on("127.0.0.1:15692"),
            http_session_seconds: 28_800,
            history_bytes_max: Size::mib(32),
            definitions: PathBuf::new(),
            virtual_hosts: vec!["/".to_owned()],
            product: "Menzil".to_owned(),
            guest: true,
            loopback_users: vec!["guest".to_owned()],
            password_checks_max: 2,
            password_hashing: crate::password::Hashing::Argon2id,
            password_rehash: false,
            login_failures_max: 30,
            connections_max: 10_000,
            channel_max: 2047,
            frame_max: Size(128 << 10),
            heartbeat_seconds: 60,
            handshake_timeout_seconds: 10,
            message_bytes_max: Size::mib(128),
            tx_bytes_max: Size::mib(64),
            dead_letter_counts_client_headers: false,
            assembling_bytes_per_connection: Size::mib(256),
            assembling_bytes_per_node: Size::mib(1024),
            delivery_credit_bytes: Size::mib(1),
            outbox_bytes_max: Size::mib(1),
            mqtt_virtual_host: String::new(),
            mqtt_exchange: "amq.topic".to_owned(),
            mqtt_translation: Translation::default(),
            mqtt_sender_headers: false,
            mqtt_anonymous: Anonymous::default(),
            mqtt_anonymous_user: ANONYMOUS.to_owned(),
            mqtt_unknown_as_anonymous: false,
            mqtt_password_file: PathBuf::new(),
            mqtt_acl_file: PathBuf::new(),
            mqtt_denied_before_5: Unanswered::default(),
            mqtt_refused_before_5: Unanswered::default(),
            mqtt_packet_bytes_max: Size::mib(16),
            mqtt_receive_max: 1000,
            mqtt_in_flight_max: 1000,
            mqtt_connects_per_second: 0,
            mqtt_publishes_per_second: 0,
            mqtt_bytes_per_second: Size(0),
            mqtt_sessions_max: 0,
            mqtt_topic_alias_max: 10,
            mqtt_keep_alive_max: 0,
            mqtt_versions: MQTT_VERSIONS.map(str::to_owned).to_vec(),
            mqtt_qos_max: 2,
            mqtt_retain: true,
            mqtt_wildcards: true,
            mqtt_shared_subscriptions: true,
            mqtt_subscription_ids: true,
            mqtt_assigns_client_ids: true,
            mqtt_connect_bytes_max: Size::mib(1),
            mqtt_topic_levels_max: 200,
            mqtt_control_characters: false,
            mqtt_checks_payload_format: false,
            mqtt_optional_codes: true,
            mqtt_ignores_published_ids: false,
            mqtt_response_information: String::new(),
            mqtt_server_reference: String::new(),
            mqtt_redirect: Redirect::default(),
            mqtt_session_expiry_max: u32::MAX,
            mqtt_session_messages_max: 100_000,
            mqtt_session_bytes_max: Size::mib(1024),
            mqtt_session_limit: SessionLimit::default(),
            mqtt_queue_qos0: false,
            mqtt_shared_strategy: SharedStrategy::default(),
            mqtt_subscriptions_max: 10_000,
            mqtt_retained_max: 10_000_000,
            mqtt_sys_interval_seconds: 10,
            mqtt_retained_bytes_max: Size::mib(4096),
            mqtt_reason_strings: true,
            mqtt_dollar_topics: false,
            amqp_tls: Address::off(),
            mqtt_tls: Address::off(),
            mqtt_wss: Address::off(),
            http_tls: Address::off(),
            metrics_tls: Address::off(),
            tls_certificate: PathBuf::new(),
            tls_key: PathBuf::new(),
            tls_client_ca: PathBuf::new(),
            tls_client_crl: PathBuf::new(),
            tls_client_optional: Vec::new(),
            tls_versions: TLS_VERSIONS.map(str::to_owned).to_vec(),
            tls_ciphers: Vec::new(),
            tls_watch_seconds: 10,
            tls_login_from: LoginFrom::default(),
            tls_login_san_type: SanType::default(),
            tls_login_san_index: 0,
            mqtt_certificate_login: false,
            amqp_mechanisms: ["AMQPLAIN", "PLAIN", "ANONYMOUS"]
                .map(str::to_owned)
                .to_vec(),
            amqp_anonymous_user: String::new(),
            proxy_listeners: Vec::new(),
            proxy_trusted: Vec::new(),
            auth_backends: vec!["internal".to_owned()],
            auth_ca: PathBuf::new(),
            auth_timeout_seconds: 5,
            segment_bytes: Size::mib(64),
            journal_pending_bytes_max: Size::mib(32),
            checkpoint_bytes: Size::mib(64),
            checkpoint_seconds: 300,
            body_cache_bytes: Size::mib(64),
            paging_bytes_max: Size::mib(1 << 20),
            index_page_entries: 256,
            index_bytes_max: Size::mib(32),
            read_threads: 2,
            memory_high_watermark: Watermark::Relative(0.6),
            disk_free_limit: Watermark::Absolute(50_000_000),
            event_virtual_host: String::new(),
            blocked_linger_seconds: 5,
            stop_seconds: 5,
            log_level: LogLevel::Info,
            log_format: LogFormat::Text,
            log_otlp_url: String::new(),
            oauth2: OAuth2Settings::default(),
            auth_http: AuthHttpSettings::default(),
            ldap: LdapSettings::default(),
            mqtt_listeners: BTreeMap::new(),
            mqtt_topics: Vec::new(),
            users: BTreeMap::new(),
        }
    }
}

impl Settings {
    /// A larger body is journaled in parts of this size, so that several fit into a segment.
    pub fn chunk_bytes(&self) -> usize {
        Size(self.segment_bytes.0 / 4).as_usize().min(1 << 20)
    }

    /// The settings as a file that sets them again.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).unwrap_or_default()
    }

    /// What is wrong with the values together, if anything: the setting and a text that names it.
    fn check(&self) -> Result<(), (&'static str, String)> {
        self.memory_high_watermark
            .check_of_memory()
            .map_err(|what| ("memory_high_watermark", what))?;
        let (connection, node) = (
            self.assembling_bytes_per_connection,
            self.assembling_bytes_per_node,
        );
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
        let of_mqtt = &self.mqtt_virtual_host;
        if !of_mqtt.is_empty() && !self.virtual_hosts.contains(of_mqtt) {
            return Err((
                "mqtt_virtual_host",
                format!(
                    "mqtt_virtual_host is {of_mqtt:?}, which is not in virtual_hosts: add it \
                     there, or omit mqtt_virtual_host to use the first virtual host"
                ),
            ));
        }
        for (key, name, least) in [
            ("mqtt_exchange", &self.mqtt_exchange, 1),
            ("mqtt_anonymous_user", &self.mqtt_anonymous_user, 0),
        ] {
            if !(least..=menzil_model::Name::BYTES_MAX).contains(&name.len()) {
                return Err((
                    key,
                    format!("{key} is {name:?}: it must be {least} to 255 bytes long"),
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
        self.check_transport()?;
        self.listeners_of_mqtt()
            .map(drop)
            .map_err(|what| ("mqtt_listeners", what))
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
