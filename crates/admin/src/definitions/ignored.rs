//! What of a file an import passes over: said, and never silent.

use menzil_model::Escaped;
use serde::Serialize;

/// Some of a section, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = ImportIgnored))]
pub(crate) struct Ignored {
    /// The section of the file, and which part of it.
    pub(crate) what: String,
    /// How many of them.
    pub(crate) count: usize,
    /// Why, in plain words.
    pub(crate) why: String,
}

impl Ignored {
    /// A whole section that is none of those that are imported.
    pub(super) fn section(what: String, count: usize) -> Self {
        Self {
            what,
            count,
            why: "unknown section".to_owned(),
        }
    }

    /// A section that is the whole node's, where one virtual host is imported into.
    pub(super) fn of_node((section, count): (&str, usize)) -> Self {
        Self {
            what: section.to_owned(),
            count,
            why: "an import into one virtual host does not change global definitions".to_owned(),
        }
    }

    /// The virtual host that an object names, where another is imported into.
    pub(super) fn other_vhost() -> Self {
        Self {
            what: "the vhost of objects".to_owned(),
            count: 1,
            why: "they name other virtual hosts, and were imported into this one".to_owned(),
        }
    }

    /// Password and tags of a user that the settings name.
    pub(super) fn user() -> Self {
        Self {
            what: "users".to_owned(),
            count: 1,
            why: "their passwords and tags are set in the configuration".to_owned(),
        }
    }

    /// An object that could be declared when the file was checked.
    pub(super) fn overtaken() -> Self {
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

    /// A shovel, upstream or set that is not valid. `error` begins with the key.
    pub(super) fn link([vhost, component, name]: [&str; 3], error: &str) -> Self {
        let why = format!("'{name}' in vhost '{vhost}' is stored, but does not run: {error}");
        Self {
            why: Escaped(why.as_bytes()).to_string(),
            ..Self::parameter(component)
        }
    }

    /// An object of the broker's own.
    pub(super) fn own(section: &str) -> Self {
        Self {
            what: section.to_owned(),
            count: 1,
            why: "names that start with amq. are reserved".to_owned(),
        }
    }

    /// A binding that there is without being made, or that leads to what is passed over.
    pub(super) fn binding(is_of_default: bool) -> Self {
        let why = if is_of_default {
            "bindings of the default exchange are implicit"
        } else {
            "their queues are ignored"
        };
        Self {
            what: "bindings".to_owned(),
            count: 1,
            why: why.to_owned(),
        }
    }
}

/// Adds one to a list in which each kind stands once.
pub(super) fn add(list: &mut Vec<Ignored>, one: Ignored) {
    let same = |other: &&mut Ignored| other.what == one.what && other.why == one.why;
    match list.iter_mut().find(same) {
        Some(other) => other.count += one.count,
        None => list.push(one),
    }
}
