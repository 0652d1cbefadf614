//! The CONNECT frame: the version, the credentials and the heart-beats.

use crate::fault::Fault;
use crate::frame::{Frame, number};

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

/// What a client asks for when it connects.
#[derive(Default)]
pub struct Connect {
    /// The highest version that both sides have.
    pub version: Version,
    /// The user name.
    pub login: Option<Vec<u8>>,
    /// The password.
    pub passcode: Option<Vec<u8>>,
    /// The virtual host.
    pub host: Option<Vec<u8>>,
    /// The interval of the client's heart-beats; 0 is none.
    pub receive_ms: u64,
    /// The interval at which it wants the server's.
    pub(crate) send_ms: u64,
    /// The client has not sent CONNECT, and so gets no CONNECTED.
    pub(crate) is_implicit: bool,
}

impl Connect {
    pub(crate) fn of(mut frame: Frame<'_>) -> Result<Self, Fault> {
        let offered = frame.header("accept-version").unwrap_or(b"1.0");
        let is_offered = |version: &Version| {
            let mut all = offered.split(|byte| *byte == b',');
            all.any(|one| one.trim_ascii() == version.name().as_bytes())
        };
        let version = Version::ALL.into_iter().rfind(is_offered).ok_or_else(|| {
            Fault::fatal("Version mismatch", "Supported versions are 1.0,1.1,1.2\n")
        })?;
        if version == Version::V1_0 {
            frame.trim();
        }
        let heart_beat = frame.header("heart-beat").unwrap_or(b"0,0");
        let mut intervals = heart_beat.split(|byte| *byte == b',').map(milliseconds);
        let (Some(Some(receive_ms)), Some(Some(send_ms)), None) =
            (intervals.next(), intervals.next(), intervals.next())
        else {
            let detail = "'heart-beat' must be two numbers of milliseconds, such as 10000,10000.\n";
            return Err(Fault::fatal("Bad CONNECT", detail));
        };
        let text = |name| frame.header(name).map(<[u8]>::to_vec);
        Ok(Self {
            version,
            login: text("login"),
            passcode: text("passcode"),
            host: text("host"),
            receive_ms,
            send_ms,
            is_implicit: false,
        })
    }
}

fn milliseconds(text: &[u8]) -> Option<u64> {
    number::<i64>(text).map(|number| number.clamp(0, u32::MAX.into()).unsigned_abs())
}

/// The interval that the server announces: whole seconds, as in RabbitMQ, but not zero.
pub(crate) fn announced_ms(asked_ms: u64) -> u64 {
    match asked_ms {
        1..1000 => 1000,
        _ => asked_ms / 1000 * 1000,
    }
}
