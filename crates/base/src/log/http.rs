//! The access log of the HTTP listeners, in the combined log format.
//!
//! Invariant: text from a client is escaped, so that it cannot forge a field or a line.

use std::io;
use std::net::IpAddr;
use std::sync::OnceLock;

use menzil_model::Escaped;

use super::file::LogFile;
use super::{Date, format_timestamp};
use crate::config::Settings;

/// The length to which text from a client is truncated.
const FIELD_BYTES_MAX: usize = 2048;

static FILE: OnceLock<LogFile> = OnceLock::new();

/// What the access log records of a request.
pub struct Request {
    /// The client's address.
    pub peer: IpAddr,
    /// The method, path and version. The query is left out, because it may hold a token.
    pub line: String,
    /// The header `Referer`, without its query.
    pub referer: Vec<u8>,
    /// The header `User-Agent`.
    pub agent: Vec<u8>,
}

pub(super) fn open(settings: &Settings) -> io::Result<()> {
    if let Some(file) = LogFile::open(&settings.log_http_file, settings)? {
        let _ = FILE.set(file);
    }
    Ok(())
}

/// Whether requests are logged.
pub fn is_enabled() -> bool {
    FILE.get().is_some()
}

impl Request {
    /// Logs the request with its authenticated user, and the status and size of the response.
    pub fn log(&self, user: Option<&str>, status: u16, bytes: u64) {
        let Some(file) = FILE.get() else { return };
        let time = format_timestamp(crate::clock::system_ms());
        let Date {
            year,
            month,
            day,
            time_of_day,
        } = Date::from_timestamp(&time);
        let user = truncate_and_escape(user.unwrap_or("-").as_bytes()).replace(' ', "\\x20");
        let line = truncate_and_escape(self.line.as_bytes());
        let referer = truncate_and_escape(&self.referer);
        let agent = truncate_and_escape(&self.agent);
        let peer = self.peer.to_canonical();
        // A full disk must not fail the request.
        let _ = file.append(&format!(
            "{peer} - {user} [{day:02}/{month}/{year}:{time_of_day} +0000] \"{line}\" \
             {status} {bytes} \"{referer}\" \"{agent}\"\n"
        ));
    }
}

fn truncate_and_escape(text: &[u8]) -> String {
    let start = text.get(..FIELD_BYTES_MAX).unwrap_or(text);
    Escaped(start).to_string().replace('"', "\\\"")
}
