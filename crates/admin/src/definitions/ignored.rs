//! What of a file an import passes over: said, and never silent.

use serde::Serialize;

/// Some of a section, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Ignored {
    /// The section of the file, and which part of it.
    pub(crate) what: String,
    /// How many of them.
    pub(crate) count: usize,
    /// Why, in plain words.
    pub(crate) why: &'static str,
}

impl Ignored {
    /// A whole section that is none of those that are imported.
    pub(super) fn section(what: String, count: usize) -> Self {
        Self {
            what,
            count,
            why: "no section of that name is known",
        }
    }

    /// A section that is the whole node's, where one virtual host is imported into.
    pub(super) fn of_node((section, count): (&str, usize)) -> Self {
        Self {
            what: section.to_owned(),
            count,
            why: "an import into one virtual host changes nothing outside it",
        }
    }

    /// The virtual host that an object names, where another is imported into.
    pub(super) fn other_vhost() -> Self {
        Self {
            what: "the vhost of objects".to_owned(),
            count: 1,
            why: "they name others, and were all put into the one that is imported into",
        }
    }

    /// Password and tags of a user that the settings name.
    pub(super) fn user() -> Self {
        Self {
            what: "users".to_owned(),
            count: 1,
            why: "the settings decide about their passwords and tags",
        }
    }

    /// An object that could be declared when the file was checked.
    pub(super) fn overtaken() -> Self {
        Self {
            what: "objects".to_owned(),
            count: 1,
            why: "a client took away what they need while the import ran",
        }
    }

    /// A parameter of a component that is not there.
    pub(super) fn parameter(component: &str) -> Self {
        let why = match component {
            "federation-upstream" | "federation-upstream-set" => {
                "there is no federation yet; kept for exports"
            }
            "shovel" => "there are no shovels yet; kept for exports",
            _ => "nothing here reads them; kept for exports",
        };
        Self {
            what: format!("parameters of {component}"),
            count: 1,
            why,
        }
    }

    /// An object of the broker's own.
    pub(super) fn own(section: &str) -> Self {
        Self {
            what: section.to_owned(),
            count: 1,
            why: "names that begin with amq. are the broker's own",
        }
    }

    /// A binding that there is without being made, or that leads to what is passed over.
    pub(super) fn binding(is_of_default: bool) -> Self {
        let why = if is_of_default {
            "the default exchange has every queue by its name"
        } else {
            "their queues are passed over"
        };
        Self {
            what: "bindings".to_owned(),
            count: 1,
            why,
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
