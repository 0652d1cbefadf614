//! The CONNECT frame: the version, the credentials and the heart-beats.

use crate::fault::Fault;
use crate::frame::{Frame, parse_number};

/// A version of STOMP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// 1.0
    #[default]
    V1_0,
    /// 1.1
    V1_1,
    /// 1.2
    V1_2,
}

impl Version {
    const ALL: [Self; 3] = [Self::V1_0, Self::V1_1, Self::V1_2];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::V1_0 => "1.0",
            Self::V1_1 => "1.1",
            Self::V1_2 => "1.2",
        }
    }
}

/// The parameters of a client's CONNECT frame.
#[derive(Default)]
pub struct Connect {
    /// The highest version that both the client and the server support.
    pub version: Version,
    /// The user name.
    pub login: Option<Vec<u8>>,
    /// The password.
    pub passcode: Option<Vec<u8>>,
    /// The virtual host.
    pub host: Option<Vec<u8>>,
    /// The interval of the client's heart-beats; 0 disables them.
    pub receive_ms: u64,
    /// The interval at which the client wants the server's heart-beats.
    pub(crate) send_ms: u64,
    /// Whether the client has not sent CONNECT, and so gets no CONNECTED.
    pub(crate) is_implicit: bool,
}

impl Connect {
    pub(crate) fn from_frame(mut frame: Frame<'_>) -> Result<Self, Fault> {
        let offered = frame.header("accept-version").unwrap_or(b"1.0");
        let is_offered = |version: &Version| {
            offered
                .split(|byte| *byte == b',')
                .any(|name| name.trim_ascii() == version.name().as_bytes())
        };
        let version = Version::ALL.into_iter().rfind(is_offered).ok_or_else(|| {
            Fault::fatal("Version mismatch", "Supported versions are 1.0,1.1,1.2\n")
        })?;
        if version == Version::V1_0 {
            // STOMP 1.0 clients may pad header values with spaces.
            frame.trim_header_values();
        }

        let heart_beat = frame.header("heart-beat").unwrap_or(b"0,0");
        let Some((receive_ms, send_ms)) = parse_heart_beat(heart_beat) else {
            let detail = "'heart-beat' must be two numbers of milliseconds, such as 10000,10000.\n";
            return Err(Fault::fatal("Bad CONNECT", detail));
        };

        let owned_header = |name| frame.header(name).map(<[u8]>::to_vec);
        Ok(Self {
            version,
            login: owned_header("login"),
            passcode: owned_header("passcode"),
            host: owned_header("host"),
            receive_ms,
            send_ms,
            is_implicit: false,
        })
    }
}

/// Parses the two intervals of a `heart-beat` header: the client's, and then the server's.
fn parse_heart_beat(header: &[u8]) -> Option<(u64, u64)> {
    let mut parts = header.split(|byte| *byte == b',');
    let client_ms = parse_milliseconds(parts.next()?)?;
    let server_ms = parse_milliseconds(parts.next()?)?;
    parts.next().is_none().then_some((client_ms, server_ms))
}

fn parse_milliseconds(text: &[u8]) -> Option<u64> {
    parse_number::<i64>(text).map(|number| number.clamp(0, u32::MAX.into()).unsigned_abs())
}

/// Returns the interval that the server announces. It is rounded down to whole seconds, as in
/// RabbitMQ, but a positive interval never becomes zero.
pub(crate) fn announced_heartbeat_ms(requested_ms: u64) -> u64 {
    match requested_ms {
        1..1000 => 1000,
        _ => requested_ms / 1000 * 1000,
    }
}
