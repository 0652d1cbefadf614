//! The macro with which `settings.rs` declares the settings, and lookups in those declarations.
//!
//! Invariant: each field of `Settings` has exactly one default and one [`Declaration`].

#[cfg(test)]
mod tests;

use super::rules::Rule;
use super::settings::DECLARATIONS;

/// A setting's name, valid values and properties.
pub(super) struct Declaration {
    pub(super) name: &'static str,
    pub(super) rule: Rule,
    pub(super) properties: &'static [Property],
}

/// An optional property of a setting.
#[derive(PartialEq)]
pub(super) enum Property {
    /// SIGHUP applies a new value, so a change needs no restart.
    Reloadable,
    /// The value is secret, so `--print-config` prints the default in its place.
    Redacted,
}

impl Declaration {
    pub(super) fn find(name: &str) -> Option<&'static Self> {
        DECLARATIONS.iter().find(|setting| setting.name == name)
    }
}

/// Whether SIGHUP applies a new value of the named setting.
pub fn is_reloadable(name: &str) -> bool {
    Declaration::find(name)
        .is_some_and(|setting| setting.properties.contains(&Property::Reloadable))
}

/// Defines the struct `Settings`, its defaults and the table `DECLARATIONS` from one list.
macro_rules! declare_settings {
    ($(
        $(#[$description:meta])+
        $name:ident: $type:ty = $default:expr, $rule:expr $(, $property:ident)*;
    )*) => {
        /// All settings, with their defaults. `menzil server --print-config` prints them.
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct Settings {
            $(
                $(#[$description])+
                #[cfg_attr(doc, doc = concat!("\nDefault: `", stringify!($default), "`."))]
                pub $name: $type,
            )*
        }

        impl Default for Settings {
            fn default() -> Self {
                Self { $($name: $default,)* }
            }
        }

        impl Settings {
            /// Resets each setting that is declared as `Redacted` to its default.
            pub(super) fn redact(&mut self) {
                $($(
                    if matches!(Property::$property, Property::Redacted) {
                        self.$name = $default;
                    }
                )*)*
            }
        }

        pub(super) static DECLARATIONS: &[Declaration] = &[$(
            Declaration {
                name: stringify!($name),
                rule: $rule,
                properties: &[$(Property::$property),*],
            },
        )*];
    };
}

pub(super) use declare_settings;
