//! Validation of the arguments that Menzil adds to RabbitMQ's, which are called extensions.
//!
//! Like RabbitMQ, Menzil ignores unknown arguments, unless they share a prefix with one of its
//! extensions: a typo must not disable a feature silently. A correctly spelled argument of another
//! kind of object is ignored, because many libraries pass the same table to every declaration.

use menzil_model::{Name, Table, Value};

use super::display_value;
use crate::api::{Object, Refusal};

/// The kind of object that has the arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArgumentTarget {
    Queue,
    Exchange,
    Binding,
    Consumer,
}

/// A group of arguments with a common prefix.
struct ArgumentPrefixGroup {
    prefix: &'static [u8],
    /// The argument names for each kind of object.
    known: &'static [(ArgumentTarget, &'static [&'static str])],
    /// The list of accepted arguments, for error messages.
    accepted_text: &'static str,
}

/// The extensions, in groups that share a prefix. An argument that has one of these prefixes but
/// is not listed is refused as a misspelling.
const EXTENSION_GROUPS: &[ArgumentPrefixGroup] = &[
    ArgumentPrefixGroup {
        prefix: b"x-deduplication",
        known: &[(
            ArgumentTarget::Queue,
            &[
                DEDUPLICATION,
                "x-deduplication-header",
                "x-deduplication-size",
                "x-deduplication-age",
            ],
        )],
        accepted_text: "queues accept x-deduplication, x-deduplication-header, x-deduplication-size and \
               x-deduplication-age",
    },
    ArgumentPrefixGroup {
        prefix: b"x-group",
        known: &[(ArgumentTarget::Queue, &["x-group-header"])],
        accepted_text: "queues accept x-group-header",
    },
    ArgumentPrefixGroup {
        prefix: b"x-delivery-rat",
        known: &[(ArgumentTarget::Queue, &["x-delivery-rate"])],
        accepted_text: "queues accept x-delivery-rate",
    },
    ArgumentPrefixGroup {
        prefix: b"x-max-unack",
        known: &[(ArgumentTarget::Queue, &["x-max-unacked"])],
        accepted_text: "queues accept x-max-unacked",
    },
    ArgumentPrefixGroup {
        prefix: b"atomic",
        known: &[(ArgumentTarget::Exchange, &["atomic-routing"])],
        accepted_text: "exchanges accept atomic-routing",
    },
    ArgumentPrefixGroup {
        prefix: b"x-empty-match",
        known: &[(ArgumentTarget::Exchange, &["x-empty-matches-any"])],
        accepted_text: "exchanges accept x-empty-matches-any",
    },
    ArgumentPrefixGroup {
        prefix: b"x-max-w",
        known: &[(ArgumentTarget::Exchange, &["x-max-weight"])],
        accepted_text: "exchanges accept x-max-weight",
    },
    ArgumentPrefixGroup {
        prefix: b"x-retain",
        known: &[(
            ArgumentTarget::Exchange,
            &["x-retain-messages", "x-retain-bytes", "x-retain-age"],
        )],
        accepted_text: "exchanges accept x-retain-messages, x-retain-bytes and x-retain-age",
    },
    ArgumentPrefixGroup {
        prefix: b"x-replay",
        known: &[(ArgumentTarget::Binding, &["x-replay-from"])],
        accepted_text: "bindings accept x-replay-from",
    },
    ArgumentPrefixGroup {
        prefix: b"x-delayed",
        known: &[
            (
                ArgumentTarget::Queue,
                &[
                    "x-delayed-retry-type",
                    "x-delayed-retry-min",
                    "x-delayed-retry-max",
                ],
            ),
            (ArgumentTarget::Exchange, &["x-delayed", "x-delayed-type"]),
        ],
        accepted_text: "queues accept x-delayed-retry-type, -min and -max; exchanges accept x-delayed and \
               x-delayed-type",
    },
];

const DEDUPLICATION: &str = "x-deduplication";

/// RabbitMQ's arguments that are often passed to the wrong kind of object.
const STANDARD_ARGUMENTS: &[(ArgumentTarget, &[&str])] = &[
    (
        ArgumentTarget::Exchange,
        &[
            "alternate-exchange",
            "hash-header",
            "hash-property",
            "x-recent-history-length",
        ],
    ),
    (
        ArgumentTarget::Queue,
        &[
            "x-dead-letter-exchange",
            "x-dead-letter-routing-key",
            "x-expires",
            "x-max-length",
            "x-max-length-bytes",
            "x-max-priority",
            "x-message-ttl",
            "x-overflow",
            "x-queue-type",
        ],
    ),
];

/// Returns the names of the arguments that belong to another kind of object, such as a queue
/// argument on an exchange, and so have no effect.
pub(crate) fn misplaced_arguments(
    target: ArgumentTarget,
    table: &Table,
) -> impl Iterator<Item = &[u8]> {
    let names = table.fields().map(|(name, _)| name);
    names.filter(move |name| target_of_argument(name).is_some_and(|other| other != target))
}

fn target_of_argument(name: &[u8]) -> Option<ArgumentTarget> {
    let (target, _) = EXTENSION_GROUPS
        .iter()
        .flat_map(|group| group.known)
        .chain(STANDARD_ARGUMENTS)
        .find(|(_, names)| names.iter().any(|known| known.as_bytes() == name))?;
    Some(*target)
}

/// Refuses unknown arguments that share a prefix with one of Menzil's extensions. Call it only for
/// a new object, so that redeclaring an existing object with its original arguments still succeeds.
pub(crate) fn check_extension_arguments(
    target: ArgumentTarget,
    table: &Table,
    object: &Object,
) -> Result<(), Refusal> {
    for (name, _) in table.fields() {
        let Some(group) = EXTENSION_GROUPS
            .iter()
            .find(|group| name.starts_with(group.prefix))
        else {
            continue;
        };
        if target_of_argument(name).is_none() {
            return Err(Refusal::UnknownArgument {
                object: object.clone(),
                argument: Name::truncated_from(name),
                known: group.accepted_text,
            });
        }
    }
    if target == ArgumentTarget::Queue {
        check_deduplication_enabled(table, object)?;
    }
    Ok(())
}

/// Refuses deduplication options that are given without `x-deduplication`.
fn check_deduplication_enabled(table: &Table, object: &Object) -> Result<(), Refusal> {
    if table.find(DEDUPLICATION.as_bytes()).is_some() {
        return Ok(());
    }
    let mut names = table.fields().map(|(name, _)| name);
    match names.find(|name| name.starts_with(DEDUPLICATION.as_bytes())) {
        None => Ok(()),
        Some(name) => Err(Refusal::InvalidArgument {
            object: object.clone(),
            argument: Name::truncated_from(name),
            reason: "requires x-deduplication=true".to_owned(),
        }),
    }
}

/// Builds the refusal for an invalid argument value, with the expected and the actual value.
pub(crate) fn invalid_argument(
    object: Object,
    argument: &'static str,
    value: Value<'_>,
    expected: &str,
) -> Refusal {
    Refusal::InvalidArgument {
        object,
        argument: Name::from(argument),
        reason: format!("must be {expected}, got {}", display_value(value)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::TableBuilder;

    fn table_with_flags(names: &[&str]) -> Table {
        let fields = names.iter().fold(TableBuilder::new(), |table, name| {
            table.field(name, Value::Bool(true))
        });
        fields.build()
    }

    fn check_argument_names(holder: ArgumentTarget, names: &[&str]) -> Result<(), Refusal> {
        check_extension_arguments(
            holder,
            &table_with_flags(names),
            &Object::Queue(Name::from("q")),
        )
    }

    #[test]
    fn every_argument_has_a_feature_level() {
        let extensions = EXTENSION_GROUPS.iter().flat_map(|group| group.known);
        for name in extensions
            .chain(STANDARD_ARGUMENTS)
            .flat_map(|(_, names)| *names)
        {
            assert!(
                crate::arguments::has_level(name),
                "add {name} to ARGUMENT_LEVELS"
            );
        }
    }

    #[test]
    fn an_argument_of_another_kind_of_object_is_ignored_and_reported() {
        for group in EXTENSION_GROUPS {
            for (holder, names) in group.known {
                for name in *names {
                    let needs = name.starts_with("x-deduplication-");
                    let names = if needs {
                        &[DEDUPLICATION, name][..]
                    } else {
                        &[*name]
                    };
                    assert_eq!(check_argument_names(*holder, names), Ok(()), "{name}");
                    assert_eq!(
                        misplaced_arguments(*holder, &table_with_flags(names)).count(),
                        0,
                        "{name}"
                    );
                    assert_eq!(
                        check_argument_names(ArgumentTarget::Consumer, &[name]),
                        Ok(()),
                        "{name}"
                    );
                    assert_eq!(
                        misplaced_arguments(ArgumentTarget::Consumer, &table_with_flags(&[name]))
                            .count(),
                        1,
                        "{name}"
                    );
                }
            }
        }
    }

    #[test]
    fn misspelled_arguments_are_refused_with_the_accepted_names() {
        for (holder, name) in [
            (ArgumentTarget::Queue, "x-deduplication-heder"),
            (ArgumentTarget::Queue, "x-group-heading"),
            (ArgumentTarget::Queue, "x-delayed-retry-mim"),
            (ArgumentTarget::Queue, "x-retain-message"),
            (ArgumentTarget::Exchange, "x-retain-message"),
            (ArgumentTarget::Exchange, "x-delayed-typ"),
            (ArgumentTarget::Exchange, "atomic-routng"),
            (ArgumentTarget::Exchange, "x-max-weigth"),
            (ArgumentTarget::Exchange, "x-empty-match-any"),
            (ArgumentTarget::Binding, "x-replay-form"),
            (ArgumentTarget::Consumer, "x-replay-form"),
        ] {
            let Err(Refusal::UnknownArgument {
                argument, known, ..
            }) = check_argument_names(holder, &[name])
            else {
                panic!("{name} was accepted")
            };
            assert_eq!(argument, Name::from(name));
            assert!(known.contains(" accept "), "{known}");
        }
        for name in [
            "x-whatever",
            "x-message-deduplication",
            "deduplication",
            "x-delay",
        ] {
            assert_eq!(check_argument_names(ArgumentTarget::Queue, &[name]), Ok(()));
        }
    }

    #[test]
    fn deduplication_options_require_x_deduplication() {
        let Err(Refusal::InvalidArgument {
            argument, reason, ..
        }) = check_argument_names(ArgumentTarget::Queue, &["x-deduplication-age"])
        else {
            panic!("it was accepted")
        };
        assert_eq!(argument, Name::from("x-deduplication-age"));
        assert!(reason.contains("x-deduplication=true"), "{reason}");
        assert_eq!(
            check_argument_names(
                ArgumentTarget::Queue,
                &["x-deduplication-age", DEDUPLICATION]
            ),
            Ok(())
        );
    }
}
