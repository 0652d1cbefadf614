//! The syntax of `log_rotation_date`, `log_levels` and `log_syslog`.

use std::ops::RangeInclusive;

use super::name_value_pairs;
use crate::config::constraints::SettingError;
use crate::config::{LogLevel, Settings};

/// The names that `log_levels` accepts.
const LEVEL_NAMES: [&str; 5] = ["connection", "queue", "federation", "syslog", "exchange"];

/// Syslog's facilities, in the order of their codes.
const FACILITIES: &str = "kern user mail daemon auth syslog lpr news uucp cron authpriv ftp ntp \
    audit alert clock local0 local1 local2 local3 local4 local5 local6 local7";
const DAEMON_FACILITY: usize = 3;

/// When log files are rotated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RotationSchedule {
    /// The day of the week; 0 is Sunday.
    pub(crate) weekday: Option<u64>,
    /// The day of the month. A shorter month uses its last day.
    pub(crate) day: Option<u64>,
    /// The hour of the day, or `None` for every hour.
    pub(crate) hour: Option<u64>,
    pub(crate) minute: u64,
}

impl RotationSchedule {
    /// Parses the part of newsyslog's notation that RabbitMQ accepts, such as `$W0D23` for Sunday
    /// at 23:00. `W` precedes the weekday, `M` the day of the month, `D` the hour and `H` the
    /// minute. Returns `None` if the text is invalid.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        // `ML` means the last day of the month, which is also what day 31 means here.
        let text = text.replace("ML", "M31").replace("Ml", "M31");
        let mut rest = text.strip_prefix('$').filter(|rest| !rest.is_empty())?;

        let weekday = take_field(&mut rest, 'W', 0..=6);
        let day = match weekday {
            Some(_) => None,
            None => take_field(&mut rest, 'M', 1..=31),
        };
        let mut hour = take_field(&mut rest, 'D', 0..=23);
        if hour.is_none() && (weekday.is_some() || day.is_some()) {
            // Weekly and monthly rotations default to midnight.
            hour = Some(0);
        }
        let minute = take_field(&mut rest, 'H', 0..=59).unwrap_or(0);
        rest.is_empty().then_some(Self {
            weekday,
            day,
            hour,
            minute,
        })
    }
}

/// Consumes `letter` and a number in `range` from the start of `input`. Returns `None`, and
/// consumes nothing, if the input starts with anything else.
fn take_field(input: &mut &str, letter: char, range: RangeInclusive<u64>) -> Option<u64> {
    let after_letter = input.strip_prefix(letter)?;
    let rest = after_letter.trim_start_matches(|c: char| c.is_ascii_digit());
    let number = after_letter.strip_suffix(rest)?.parse().ok()?;
    if !range.contains(&number) {
        return None;
    }
    *input = rest;
    Some(number)
}

/// The values of `log_syslog`.
pub(crate) struct SyslogOptions {
    pub(crate) host: String,
    pub(crate) port: u16,
    /// A local socket, which replaces the host and the port.
    pub(crate) path: Option<String>,
    pub(crate) identity: String,
    /// The facility's code, which is its position in [`FACILITIES`].
    pub(crate) facility: usize,
    pub(crate) is_rfc5424: bool,
}

impl SyslogOptions {
    /// Parses a list of `NAME=VALUE`. The error is the first invalid item.
    pub(crate) fn parse(list: &[String]) -> Result<Self, &str> {
        let mut options = Self {
            host: "127.0.0.1".to_owned(),
            port: 514,
            path: None,
            identity: "menzil".to_owned(),
            facility: DAEMON_FACILITY,
            is_rfc5424: false,
        };
        for item in list {
            options = options.with_item(item).ok_or(item.as_str())?;
        }
        Ok(options)
    }

    /// Applies one `NAME=VALUE`. Returns `None` if it is invalid.
    fn with_item(mut self, item: &str) -> Option<Self> {
        let (name, value) = item.split_once('=')?;
        let is_word = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_graphic());
        match (name, value) {
            ("host", _) if is_word => value.clone_into(&mut self.host),
            ("path", _) if is_word => self.path = Some(value.to_owned()),
            ("identity", _) if is_word => value.clone_into(&mut self.identity),
            ("port", _) => self.port = value.parse().ok()?,
            ("facility", _) => {
                self.facility = FACILITIES
                    .split(' ')
                    .position(|facility| facility == value)?;
            }
            ("protocol", "rfc3164" | "rfc5424") => self.is_rfc5424 = value == "rfc5424",
            _ => return None,
        }
        Some(self)
    }
}

fn parse_level(name: &str) -> Option<LogLevel> {
    serde_json::from_value(name.into()).ok()
}

impl Settings {
    /// The level that `log_levels` gives a category or destination.
    pub(crate) fn log_level_for(&self, name: &str) -> Option<LogLevel> {
        let (_, value) = name_value_pairs(&self.log_levels).find(|(key, _)| *key == name)?;
        parse_level(value)
    }

    pub(super) fn check_logging(&self) -> Result<(), SettingError> {
        let date = &self.log_rotation_date;
        if !date.is_empty() && RotationSchedule::parse(date).is_none() {
            let message = format!(
                "log_rotation_date is {date:?}: write $H30 (hourly), $D0 (daily), $W0D23 (weekly), \
                 or $M1 or $ML (monthly)"
            );
            return Err(SettingError::new("log_rotation_date", message));
        }
        if let Err(item) = SyslogOptions::parse(&self.log_syslog) {
            let message = format!(
                "log_syslog has {item:?}: write host=NAME, port=NUMBER, path=SOCKET, identity=WORD, \
                 a facility such as facility=local0, or protocol=rfc3164 or rfc5424"
            );
            return Err(SettingError::new("log_syslog", message));
        }
        super::check_pairs(
            "log_levels",
            &self.log_levels,
            "NAME=LEVEL, with connection, queue, federation, syslog or exchange, and error, warn, \
             info or debug",
            |name, value| LEVEL_NAMES.contains(&name) && parse_level(value).is_some(),
        )
    }
}
