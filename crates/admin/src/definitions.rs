//! Imports and exports definitions in RabbitMQ's JSON format.
//!
//! An import parses and checks the whole file before it changes anything. Existing exchanges and
//! queues are kept, so a file can be imported again; one that differs from the file is an error.
//! Policies, users, permissions and parameters are replaced. Ignored entries, such as objects named
//! `amq.…`, are reported. A file lists operator policies among its parameters.
//!
//! The *catalog* holds the broker-wide metadata, such as users and the list of virtual hosts. A
//! *shard* is the state of one virtual host. A *plan* lists the policies, exchanges, queues and
//! bindings to declare in one shard.

mod access;
pub mod at_start;
mod configured;
mod exact;
pub(crate) mod export;
mod file;
mod ignored;
mod import;
mod json;
mod leaders;
mod link_objects;
pub mod member;
mod plan;
mod preview;
mod screen;
mod space;
mod syntax;

use std::collections::BTreeMap;
use std::fmt;

use menzil_core::Refusal;
use menzil_model::Escaped;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::changes::ChangeError;
use menzil_node::storage::commit_log::NotLeader;

use file::AssignTo;
use ignored::Ignored;
use syntax::{EntryLocation, read};

pub use configured::ConfiguredDefinitions;
pub(crate) use file::PolicyParts;
pub(crate) use import::import;
pub(crate) use json::{table_from_json_fields, table_to_json};
pub(crate) use plan::{OPERATOR_POLICY, Plan, parse_policy};
#[cfg(test)]
pub(crate) use preview::ImportPreview;
pub(crate) use preview::preview;
pub use screen::{Objection, Screened, screen};

/// The size limit of a definitions file sent over HTTP.
pub(crate) const CONTENT_BYTES_MAX: usize = 256 << 20;

/// The reason why definitions were not imported, and its location in the file.
#[derive(Debug)]
pub(crate) struct ImportError {
    /// The location as text: the entry's name if `entry` is set, and otherwise a line and column or
    /// a section.
    place: String,
    /// The section and index of the entry that caused the error.
    entry: Option<EntryLocation>,
    /// The line on which `entry` starts, once it has been looked up.
    line: Option<usize>,
    /// The description of the problem, with secrets masked.
    what: String,
    /// Whether the cause is the server's state, so that a retry with the same file may succeed.
    pub(crate) is_temporary: bool,
}

impl fmt::Display for ImportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(line) = self.line {
            write!(f, "line {line}, ")?;
        }
        match self.entry {
            Some(EntryLocation(section, index)) => {
                write!(f, "{section}[{index}] {:?}", self.place)?;
            }
            None => f.write_str(&self.place)?,
        }
        write!(f, ": {}", self.what)
    }
}

impl ImportError {
    fn new(place: impl Into<String>, what: impl Into<String>) -> Self {
        Self {
            place: place.into(),
            entry: None,
            line: None,
            what: menzil_base::mask_uri_passwords(&what.into()),
            is_temporary: false,
        }
    }

    fn in_entry(place: EntryLocation, name: &str, what: impl Into<String>) -> Self {
        Self {
            entry: Some(place),
            ..Self::new(name, what)
        }
    }

    /// Adds the line of the entry in `file`, from which the definitions were read.
    pub(crate) fn with_line_number(mut self, file: &[u8]) -> Self {
        self.line = self.entry.and_then(|place| place.line_in(file).ok());
        self
    }

    fn temporary(reason: String) -> Self {
        Self {
            is_temporary: true,
            ..Self::new("definitions", reason)
        }
    }
}

impl From<NotLeader> for ImportError {
    fn from(reason: NotLeader) -> Self {
        Self::temporary(reason.to_string())
    }
}

impl From<ChangeError> for ImportError {
    fn from(error: ChangeError) -> Self {
        Self {
            is_temporary: matches!(
                error,
                ChangeError::DiskFull | ChangeError::Stopping | ChangeError::Unavailable(_)
            ),
            ..Self::new("definitions", error.to_string())
        }
    }
}

/// Parsed definitions, grouped by virtual host.
pub(crate) struct ParsedDefinitions {
    pub(crate) plans: BTreeMap<String, Plan>,
    /// The objects of the plans as JSON, which the catalog stores until the import has finished.
    /// `None` if nothing needs to be stored.
    objects_json: Option<String>,
    /// The sections that the catalog stores, such as users and permissions.
    catalog_sections: access::CatalogSections,
    ignored_entries: Vec<Ignored>,
    /// Whether the import must leave operator policies unchanged, because its user may not set
    /// them.
    pub(crate) keeps_operator_policies: bool,
}

/// Parses definitions without consulting the server. Objects that name no virtual host, as in an
/// export of a single one, belong to `vhost`; without `vhost` they are an error.
pub(crate) fn parse(bytes: &[u8], vhost: Option<&str>) -> Result<ParsedDefinitions, ImportError> {
    let mut file = read(bytes)?;
    if let Some(vhost) = vhost {
        file.assign_vhost(vhost, AssignTo::ObjectsWithoutVhost);
    }
    plan::build_plans(file)
}

/// As [`parse`], but every object belongs to `vhost`, and the global sections are ignored.
pub(crate) fn parse_for_vhost(bytes: &[u8], vhost: &str) -> Result<ParsedDefinitions, ImportError> {
    let mut file = read(bytes)?;
    file.ignore_global_sections();
    file.assign_vhost(vhost, AssignTo::AllObjects);
    plan::build_plans(file)
}

/// Blocks the thread until policies apply to every object and the shard's changes are on disk.
pub fn wait_until_applied(node: &Node, shard: &ShardDriver) -> Result<(), NotLeader> {
    shard.finish_applying_policies(node);
    node.log.sync_blocking(&shard.commit_progress)
}

/// Formats a refusal as an AMQP client would receive it.
pub(crate) fn refusal_text(refusal: &Refusal, vhost: &str) -> String {
    let violation = menzil_amqp::refusal::violation(refusal, vhost.as_bytes());
    Escaped(&violation.text()).to_string()
}
