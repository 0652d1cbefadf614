//! The name of a collection of documents.

use std::fmt;
use std::str::FromStr;

/// A validated collection name, which is also the name of its table in SQL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CollectionName(String);

impl CollectionName {
    /// PostgreSQL's limit for an identifier.
    pub const BYTES_MAX: usize = 63;

    /// The name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for CollectionName {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
        let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.len() <= Self::BYTES_MAX
            && name.bytes().all(is_allowed);
        if !is_valid {
            return Err(format!(
                "{name:?} is not a valid collection name: use 1 to {} ASCII letters, digits, \
                 `_`, `-` and `.`, and begin with a letter or digit",
                Self::BYTES_MAX
            ));
        }

        let lower_case = name.to_ascii_lowercase();
        match RESERVED_PREFIXES
            .iter()
            .find(|prefix| lower_case.starts_with(**prefix))
        {
            Some(prefix) => Err(format!(
                "{name:?} is not a valid collection name: the prefix {prefix} is reserved in SQL"
            )),
            None => Ok(Self(name.to_owned())),
        }
    }
}

impl fmt::Display for CollectionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

const RESERVED_PREFIXES: [&str; 3] = ["sqlite_", "pragma_", "pg_"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_are_valid() {
        for name in ["a", "sensor_readings", "Cold-Chain.v2", &"x".repeat(63)] {
            assert_eq!(name.parse::<CollectionName>().unwrap().as_str(), name);
        }
        let long = "x".repeat(64);
        for name in [
            "", "_mqtt", "a b", "a\"", "a/b", "..", "é", "SQLite_x", &long,
        ] {
            assert!(name.parse::<CollectionName>().is_err(), "{name}");
        }
    }
}
