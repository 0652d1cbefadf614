//! Frames and checks of the handshake, from the protocol header to `connection.open` (AMQP 0-9-1
//! §1.4.2, §2.2.4).

use menzil_model::table::{Fields, TableBuilder};
use menzil_model::{Name, Value};

use crate::action::{AuthError, OpenError};
use crate::config::SessionConfig;
use crate::frame::{FRAME_BYTES_MIN, METHOD, write_frame};
use crate::methods::{ConnectionStart, ConnectionTune, ConnectionTuneOk};
use crate::violation::{Code, Violation};

/// The protocol header of AMQP 0-9-1.
pub const PROTOCOL_HEADER: [u8; 8] = *b"AMQP\x00\x00\x09\x01";
/// The protocol header of AMQP 0-9, which RabbitMQ treats as 0-9-1.
pub const PROTOCOL_HEADER_0_9: [u8; 8] = *b"AMQP\x01\x01\x00\x09";

/// The capabilities that a client announced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Capabilities {
    pub(crate) cancel_notify: bool,
    pub(crate) blocked_notify: bool,
    pub(crate) authentication_failure_close: bool,
}

impl Capabilities {
    /// Reads the capabilities from the client properties of `connection.start-ok`.
    pub(crate) fn from_client_properties(properties: &[u8]) -> Self {
        let capabilities = Fields::of(properties).find(|(name, _)| *name == b"capabilities");
        let Some((_, Value::Table(fields))) = capabilities else {
            return Self::default();
        };
        let has = |wanted: &[u8]| {
            let mut fields = fields;
            let field = fields.find(|(name, _)| *name == wanted);
            matches!(field, Some((_, Value::Bool(true))))
        };
        Self {
            cancel_notify: has(b"consumer_cancel_notify"),
            blocked_notify: has(b"connection.blocked"),
            authentication_failure_close: has(b"authentication_failure_close"),
        }
    }
}

/// Encodes the `connection.start` frame. With `offers_import`, it also announces Menzil's extension
/// for importing messages.
pub(crate) fn start_frame(config: &SessionConfig, offers_import: bool) -> Vec<u8> {
    let mut builder = TableBuilder::new();
    for name in CAPABILITIES {
        builder = builder.field(name, Value::Bool(true));
    }
    if offers_import {
        builder = builder.field(menzil_core::import::CAPABILITY, Value::Bool(true));
    }
    let capabilities = builder.build();

    let properties = TableBuilder::new()
        .field("capabilities", Value::Table(capabilities.fields()))
        .field("cluster_name", long_string(&config.cluster_name))
        .field("copyright", long_string(&config.copyright))
        .field("information", long_string(&config.information))
        .field("platform", long_string(&config.platform))
        .field("product", long_string(&config.product))
        .field("product_version", long_string(env!("CARGO_PKG_VERSION")))
        .field("version", long_string(&config.version))
        .build();
    let names: Vec<&str> = config
        .mechanisms
        .iter()
        .map(|mechanism| mechanism.name())
        .collect();
    let mechanisms = names.join(" ");
    let start = ConnectionStart {
        version_major: 0,
        version_minor: 9,
        server_properties: properties.as_bytes(),
        mechanisms: mechanisms.as_bytes(),
        locales: b"en_US",
    };
    let mut out = Vec::new();
    write_frame(&mut out, METHOD, 0, |out| start.write(out));
    out
}

fn long_string(text: &str) -> Value<'_> {
    Value::LongString(text.as_bytes())
}

/// Encodes the `connection.tune` frame.
pub(crate) fn tune(config: &SessionConfig) -> Vec<u8> {
    let tune = ConnectionTune {
        channel_max: config.channel_max,
        frame_max: config.frame_bytes_max,
        heartbeat: config.heartbeat_seconds,
    };
    let mut out = Vec::new();
    write_frame(&mut out, METHOD, 0, |out| tune.write(out));
    out
}

/// Checks the limits in `connection.tune-ok`. Zero means "no limit", which the broker rejects.
pub(crate) fn check_tune(config: &SessionConfig, tune: ConnectionTuneOk) -> Result<(), Violation> {
    check_limit(
        "frame_max",
        tune.frame_max,
        FRAME_BYTES_MIN,
        config.frame_bytes_max,
        "",
    )?;
    check_limit(
        "channel_max",
        tune.channel_max.into(),
        1,
        config.channel_max.into(),
        " (no limit)",
    )
}

/// Checks that the negotiated `value` is from `min` to `max`. Zero means unlimited, so it is
/// reported as too high, with `zero_note` after it in the error text.
fn check_limit(
    name: &str,
    value: u32,
    min: u32,
    max: u32,
    zero_note: &str,
) -> Result<(), Violation> {
    let detail = if value == 0 { zero_note } else { "" };
    let problem = if value != 0 && value < min {
        format!("is lower than the minimum allowed value ({min})")
    } else if value == 0 || value > max {
        format!("is higher than the maximum allowed value ({max})")
    } else {
        return Ok(());
    };
    let text = format!("negotiated {name} = {value}{detail} {problem}");
    Err(Violation::new(Code::NotAllowed, text).by(ConnectionTune::ID))
}

/// Returns the error for a failed login.
pub(crate) fn login_refused(mechanism: &str, error: AuthError) -> Violation {
    let details = match error {
        AuthError::Refused => "For details see the broker logfile.",
        AuthError::NotLocal => {
            "This user may log in over loopback only: use another user, or open it to all hosts \
             with RABBITMQ_DEFAULT_USER=guest (for guest) or loopback_users."
        }
    };
    let text = format!("Login was refused using authentication mechanism {mechanism}. {details}");
    Violation::new(Code::AccessRefused, text)
}

/// Returns the error for a failed `connection.open`. The text is joined from bytes, so that it
/// quotes the names unchanged.
pub(crate) fn open_refused(error: OpenError, vhost: &Name, user: &Name) -> Violation {
    let vhost = vhost.as_bytes();
    let user = user.as_bytes();
    // Shovels and federation links in released versions of Menzil depend on the wording "refused
    // for user".
    let access_refused = [
        b"access to vhost '",
        vhost,
        b"' refused for user '",
        user,
        b"'",
    ]
    .concat();
    let text = match error {
        OpenError::NotFound => [b"vhost ", vhost, b" not found"].concat(),
        OpenError::Refused => access_refused,
        OpenError::Down => [&access_refused, &b": vhost '"[..], vhost, b"' is down"].concat(),
        OpenError::VhostLimit(limit) => {
            let reason = format!(": connection limit ({limit}) is reached");
            [&access_refused[..], reason.as_bytes()].concat()
        }
        OpenError::UserLimit(limit) => {
            let reason = format!("': user connection limit ({limit}) is reached");
            // Released versions of Menzil depend on the wording "refused for user" here too.
            [b"connection refused for user '", user, reason.as_bytes()].concat()
        }
        OpenError::NodeLimit(limit) => {
            format!("connection refused: node connection limit ({limit}) is reached").into_bytes()
        }
    };
    let code = if error == OpenError::Down {
        Code::InternalError
    } else {
        Code::NotAllowed
    };
    Violation::new(code, text)
}

/// The capabilities that the broker always announces. All of them are implemented.
const CAPABILITIES: [&str; 10] = [
    "publisher_confirms",
    "exchange_exchange_bindings",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "consumer_priorities",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
    menzil_core::forwarding::CAPABILITY,
];

#[cfg(test)]
mod tests {
    use super::*;

    fn tune_frame(channel_max: u16, frame_max: u32) -> Result<(), String> {
        let tune = ConnectionTuneOk {
            channel_max,
            frame_max,
            heartbeat: 0,
        };
        check_tune(&SessionConfig::default(), tune)
            .map_err(|violation| String::from_utf8(violation.text()).unwrap())
    }

    #[test]
    fn tune_ok_may_lower_limits_but_not_raise_them() {
        for (channel_max, frame_max) in [(2047, 131_072), (1, 4096), (100, 8192)] {
            assert_eq!(tune_frame(channel_max, frame_max), Ok(()));
        }
        let table = [
            (
                (4096, 8192),
                "negotiated channel_max = 4096 is higher than the maximum allowed value (2047)",
            ),
            (
                (0, 8192),
                "negotiated channel_max = 0 (no limit) is higher than the maximum allowed value \
                 (2047)",
            ),
            (
                (1, 0),
                "negotiated frame_max = 0 is higher than the maximum allowed value (131072)",
            ),
            (
                (1, 131_073),
                "negotiated frame_max = 131073 is higher than the maximum allowed value (131072)",
            ),
            (
                (1, 4095),
                "negotiated frame_max = 4095 is lower than the minimum allowed value (4096)",
            ),
        ];
        for ((channel_max, frame_max), text) in table {
            assert_eq!(
                tune_frame(channel_max, frame_max),
                Err(format!("NOT_ALLOWED - {text}"))
            );
        }
    }
}
