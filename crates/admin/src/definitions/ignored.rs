//! Reports of the entries that an import ignores.

use menzil_model::Escaped;
use serde::Serialize;

/// A group of entries that an import has ignored for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = ImportIgnored))]
pub(crate) struct Ignored {
    /// The section of the file, and which part of it.
    pub(crate) what: String,
    /// The number of ignored entries.
    pub(crate) count: usize,
    /// The reason why the entries were ignored.
    pub(crate) why: String,
}

impl Ignored {
    /// An unknown section.
    pub(super) fn section(what: String, count: usize) -> Self {
        Self {
            what,
            count,
            why: "unknown section".to_owned(),
        }
    }

    /// A global section, in an import into one virtual host.
    pub(super) fn global_section(section: &str, count: usize) -> Self {
        Self {
            what: section.to_owned(),
            count,
            why: "an import into one virtual host does not change global definitions".to_owned(),
        }
    }

    /// An object that names another virtual host than the one into which it is imported.
    pub(super) fn other_vhost() -> Self {
        Self {
            what: "the vhost of objects".to_owned(),
            count: 1,
            why: "they name other virtual hosts, and were imported into this one".to_owned(),
        }
    }

    /// Reports that a user's password and tags were ignored, because the settings define that user.
    pub(super) fn user() -> Self {
        Self {
            what: "users".to_owned(),
            count: 1,
            why: "their passwords and tags are set in the configuration".to_owned(),
        }
    }

    /// An object that passed the check, but could no longer be declared afterwards.
    pub(super) fn dependency_deleted() -> Self {
        Self {
            what: "objects".to_owned(),
            count: 1,
            why: "a client deleted something they depend on during the import".to_owned(),
        }
    }

    /// A parameter that has no effect.
    pub(super) fn parameter(component: &str) -> Self {
        Self {
            what: format!("parameters of {component}"),
            count: 1,
            why: "unknown component; kept for exports".to_owned(),
        }
    }

    /// Reports an invalid shovel, federation upstream or upstream set.
    pub(super) fn link([vhost, component, name]: [&str; 3], error: &str) -> Self {
        let why = format!("'{name}' in vhost '{vhost}' is stored, but does not run: {error}");
        Self {
            why: Escaped(why.as_bytes()).to_string(),
            ..Self::parameter(component)
        }
    }

    /// An exchange or queue with a reserved name.
    pub(super) fn reserved(section: &str) -> Self {
        Self {
            what: section.to_owned(),
            count: 1,
            why: "names that start with amq. are reserved".to_owned(),
        }
    }

    pub(super) fn default_exchange_binding() -> Self {
        Self::binding("bindings of the default exchange are implicit")
    }

    pub(super) fn binding_to_ignored_queue() -> Self {
        Self::binding("their queues are ignored")
    }

    fn binding(why: &str) -> Self {
        Self {
            what: "bindings".to_owned(),
            count: 1,
            why: why.to_owned(),
        }
    }
}

/// Adds a report to the list, or increases the count of an equal report.
pub(super) fn add(list: &mut Vec<Ignored>, ignored: Ignored) {
    let is_same_report =
        |other: &&mut Ignored| other.what == ignored.what && other.why == ignored.why;
    match list.iter_mut().find(is_same_report) {
        Some(other) => other.count += ignored.count,
        None => list.push(ignored),
    }
}
