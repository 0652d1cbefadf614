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
    pub receive_seconds: u32,
    /// The interval of the server's.
    pub(crate) send_seconds: u32,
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
        let mut intervals = heart_beat.split(|byte| *byte == b',').map(seconds);
        let (Some(Some(receive_seconds)), Some(Some(send_seconds)), None) =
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
            receive_seconds,
            send_seconds,
            is_implicit: false,
        })
    }
}

/// Rounds an interval down to whole seconds, but not to zero.
fn seconds(milliseconds: &[u8]) -> Option<u32> {
    Some(match number::<i64>(milliseconds)? {
        ..=0 => 0,
        positive => u32::try_from(positive / 1000).unwrap_or(u32::MAX).max(1),
    })
}
