//! Checks the declarations against the types of their fields and the configuration reference.

use std::collections::BTreeSet;

use toml::{Table, Value};

use super::*;
use crate::config::protocols::built_in_listener;
use crate::config::{Settings, Size, Watermark};

const REFERENCE: &str = include_str!("../../../../../docs/reference/configuration.md");

/// The second column of a setting's row in the reference: `DEFAULT`, or `DEFAULT (VALUES)`.
struct Documented {
    default: &'static str,
    values: &'static str,
}

fn documented(name: &str) -> Documented {
    let Some((_, rest)) = REFERENCE.split_once(&format!("\n| `{name}` | ")) else {
        panic!("add a row for {name} to docs/reference/configuration.md");
    };
    let (cell, _) = rest.split_once(" | ").unwrap();
    let (default, values) = cell.split_once(" (").unwrap_or((cell, ""));
    Documented {
        default: default.trim_matches('`'),
        values: values.trim_end_matches(')'),
    }
}

/// Parses a number such as `10,000` or a size such as `4 KiB`.
fn quantity(text: &str) -> Option<u64> {
    let Size(count) = text.replace(',', "").parse().ok()?;
    Some(count)
}

/// Whether `text` states the value `default`. Any text may describe an empty default.
fn states_default(text: &str, rule: Rule, default: &Value) -> bool {
    match (rule, default) {
        (Rule::Number(..), Value::Integer(number)) => quantity(text) == u64::try_from(*number).ok(),
        (Rule::Bytes(..), Value::String(size)) => quantity(text) == quantity(size),
        (Rule::Watermark, Value::String(watermark)) => {
            text.parse::<Watermark>() == watermark.parse()
        }
        (_, Value::String(string)) => string.is_empty() || text == string,
        (_, Value::Array(items)) if items.is_empty() => true,
        (_, Value::Table(_)) => text == "none",
        _ => text.parse::<Value>().is_ok_and(|value| value == *default),
    }
}

#[test]
fn the_reference_has_one_row_for_each_setting_with_its_default() {
    let defaults = Table::try_from(Settings::default()).unwrap();
    for Declaration { name, rule, .. } in DECLARATIONS {
        let default = defaults.get(*name).unwrap();
        assert!(
            states_default(documented(name).default, *rule, default),
            "the reference must give {name} the default {default}"
        );
    }
    assert_eq!(REFERENCE.matches("\n| `").count(), DECLARATIONS.len());
}

#[test]
fn the_reference_has_the_range_of_each_number_and_size() {
    for Declaration { name, rule, .. } in DECLARATIONS {
        if let Rule::Number(min, max) | Rule::Bytes(min, max) = *rule {
            let (from, to) = documented(name).values.split_once('–').unwrap_or_default();
            assert!(
                quantity(from) == Some(min) && quantity(to) == Some(max),
                "the reference must give {name} the range ({min}–{max})"
            );
        }
    }
}

#[test]
fn the_reference_has_the_valid_words_of_each_choice() {
    for Declaration { name, rule, .. } in DECLARATIONS {
        if let Rule::OneOf(words) | Rule::SomeOf(words) = *rule {
            let Documented { default, values } = documented(name);
            let listed: BTreeSet<&str> = default
                .split(", ")
                .chain(values.split_terminator(", "))
                .map(|word| word.trim_matches(['`', '"', '[', ']']))
                .collect();
            assert_eq!(listed, words.iter().copied().collect(), "{name}");
        }
    }
}

#[test]
fn the_reference_lists_the_reloadable_settings() {
    let (_, rest) = REFERENCE.split_once("SIGHUP reloads").unwrap();
    let (paragraph, _) = rest.split_once("\n\n").unwrap();
    let (listed, exceptions) = paragraph.split_once("every `tls_` setting except").unwrap();
    for Declaration { name, .. } in DECLARATIONS {
        let quoted = format!("`{name}`");
        let is_listed =
            listed.contains(&quoted) || (name.starts_with("tls_") && !exceptions.contains(&quoted));
        assert_eq!(is_listed, is_reloadable(name), "{name}");
    }
}

#[test]
fn each_default_follows_its_rule() {
    for (name, default) in &Table::try_from(Settings::default()).unwrap() {
        let rule = Declaration::find(name).unwrap().rule;
        assert_eq!(rule.check(name, default), Ok(()));
    }
}

#[test]
fn each_field_can_hold_the_values_that_its_rule_accepts() {
    fn assert_holds(name: &str, value: Value) {
        let table = Table::from_iter([(name.to_owned(), value)]);
        assert_eq!(Settings::from_table(table).err(), None, "{name}");
    }

    for Declaration { name, rule, .. } in DECLARATIONS {
        if let Rule::Number(_, max) = *rule {
            assert_holds(name, Value::try_from(max).unwrap());
        } else if let Rule::OneOf(words) = *rule {
            for word in words {
                assert_holds(name, Value::from(*word));
            }
        }
    }
}

#[test]
fn each_listener_setting_is_in_the_protocol_table() {
    for Declaration { name, rule, .. } in DECLARATIONS {
        let is_listener = matches!(rule, Rule::Listener);
        assert_eq!(is_listener, built_in_listener(name).is_some(), "{name}");
    }
}

#[test]
fn printing_omits_only_the_redacted_settings() {
    let settings = Settings {
        cluster_join: "the token".to_owned(),
        cluster_secret: "the secret".to_owned(),
        tls_key_password: "the passphrase".to_owned(),
        ..Settings::default()
    };
    let printed = settings.to_toml();
    assert!(printed.contains("cluster_join = \"\""));
    assert!(printed.contains("cluster_secret = \"\""));
    assert!(printed.contains("the passphrase"));
}
