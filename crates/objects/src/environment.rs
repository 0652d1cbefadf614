//! Reads the AWS settings from environment variables and from the *shared files*, which are
//! `~/.aws/config` and `~/.aws/credentials` by default. An empty value counts as unset.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use url::Url;

use crate::Error;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The settings of one profile, by their lowercase names.
pub(crate) type Profile = HashMap<String, String>;

pub(crate) struct Environment(pub(crate) HashMap<String, String>);

impl Environment {
    pub(crate) fn from_process() -> Self {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Self(variables.collect())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let value = self.0.get(name)?.trim();
        (!value.is_empty()).then_some(value)
    }

    /// The name and the value of the first of these variables that is set.
    pub(crate) fn first_defined(&self, names: &[&'static str]) -> Option<(&'static str, &str)> {
        names.iter().find_map(|name| Some((*name, self.get(name)?)))
    }

    pub(crate) fn profile_name(&self) -> &str {
        self.get("AWS_PROFILE").unwrap_or("default")
    }

    pub(crate) fn credentials_file(&self) -> PathBuf {
        self.file("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")
    }

    pub(crate) fn config_file(&self) -> PathBuf {
        self.file("AWS_CONFIG_FILE", "~/.aws/config")
    }

    /// Returns the path in `variable`, or else `default`, with a leading `~/` expanded.
    fn file(&self, variable: &str, default: &str) -> PathBuf {
        let path = self.get(variable).unwrap_or(default);
        match (path.strip_prefix("~/"), self.get("HOME")) {
            (Some(rest), Some(home)) => Path::new(home).join(rest),
            _ => path.into(),
        }
    }

    /// The selected profile in a shared file. It is empty if the file or the section is missing.
    pub(crate) fn profile(&self, file: &Path) -> io::Result<Profile> {
        use io::ErrorKind::{NotADirectory, NotFound};
        match std::fs::read(file) {
            Ok(bytes) => Ok(parse_profile(&decode(&bytes), self.profile_name())),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(Profile::new()),
            Err(error) => Err(error),
        }
    }

    /// The selected profile in the configuration file.
    pub(crate) fn config(&self) -> Result<Profile, Error> {
        let file = self.config_file();
        self.profile(&file).or_else(|error| {
            // A service often has no access to its home directory. That is not an error unless the
            // user has named the file.
            if self.get("AWS_CONFIG_FILE").is_none() && !file.exists() {
                return Ok(Profile::new());
            }
            Err(read_error(&file, "AWS_CONFIG_FILE", &error))
        })
    }

    pub(crate) fn region(&self, config: &Profile) -> Result<String, Error> {
        let setting = self
            .first_defined(&["AWS_REGION", "AWS_DEFAULT_REGION"])
            .or_else(|| Some(("region in the AWS profile", config.get("region")?.as_str())));
        let Some((source, region)) = setting else {
            return Ok("us-east-1".to_owned());
        };
        let is_valid = region
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
        if !is_valid {
            let text = format!("{source} is malformed; set it to a name such as eu-west-1");
            return Err(Error::refused(text));
        }
        Ok(region.to_owned())
    }

    /// Returns a service's custom endpoint, from `variable`, `AWS_ENDPOINT_URL` or the profile.
    pub(crate) fn endpoint(
        &self,
        variable: &'static str,
        config: &Profile,
    ) -> Result<Option<Url>, Error> {
        let in_profile = || {
            Some((
                "endpoint_url in the AWS profile",
                config.get("endpoint_url")?.as_str(),
            ))
        };
        let Some((source, text)) = self
            .first_defined(&[variable, "AWS_ENDPOINT_URL"])
            .or_else(in_profile)
        else {
            return Ok(None);
        };
        let has_extra_parts = text.contains(['@', '?', '#']);
        match Url::parse(text) {
            Ok(url) if matches!(url.scheme(), "http" | "https") && !has_extra_parts => {
                Ok(Some(url))
            }
            _ => Err(Error::refused(format!(
                "{source} is malformed; set it to https://HOST[:PORT] or http://HOST[:PORT], \
                 without credentials or a query"
            ))),
        }
    }
}

/// Amazon's endpoint of a service in a region.
pub(crate) fn regional_endpoint(service: &str, region: &str) -> Result<Url, Error> {
    let country = if region.starts_with("cn-") { ".cn" } else { "" };
    Url::parse(&format!(
        "https://{service}.{region}.amazonaws.com{country}"
    ))
    .map_err(|_| Error::refused("the region is malformed; check AWS_REGION"))
}

pub(crate) fn read_error(file: &Path, variable: &str, error: &io::Error) -> Error {
    let file = file.display();
    Error::refused(format!(
        "cannot read {file}: {error}; check the file and {variable}"
    ))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark as PowerShell writes it.
fn decode(bytes: &[u8]) -> String {
    let decode_unit: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8_lossy(bytes).into_owned(),
    };
    let (pairs, _) = bytes.as_chunks();
    let units: Vec<u16> = pairs.iter().copied().map(decode_unit).collect();
    String::from_utf16_lossy(&units)
}

/// Parses the settings under `[NAME]` or `[profile NAME]` in the text of an INI file.
fn parse_profile(text: &str, name: &str) -> Profile {
    let mut profile = Profile::new();
    let mut is_selected = false;
    // A setting without a value, such as `s3 =`, is the parent of the more deeply indented settings
    // that follow it. Those nested settings are skipped.
    let mut parent_indentation = None;
    for line in text.trim_start_matches(BYTE_ORDER_MARK).split(['\n', '\r']) {
        let indentation = line.len() - line.trim_start().len();
        let is_nested = parent_indentation.is_some_and(|parent| indentation > parent);
        let line = without_comment(line).trim();
        if let Some((header, _)) = line.strip_prefix('[').and_then(|line| line.split_once(']')) {
            let header = header.trim();
            let header = header.strip_prefix("profile ").unwrap_or(header);
            is_selected = unquoted(header) == name;
            parent_indentation = None;
        } else if let Some((key, value)) = line.split_once('=')
            && is_selected
            && !is_nested
        {
            let value = unquoted(value);
            if value.is_empty() {
                parent_indentation = Some(indentation);
            } else {
                parent_indentation = None;
                profile.insert(key.trim().to_ascii_lowercase(), value.to_owned());
            }
        }
    }
    profile
}

/// Removes a comment, which starts with `#` or `;` at the start of a line or after white space.
fn without_comment(line: &str) -> &str {
    line.match_indices(['#', ';'])
        .filter_map(|(at, _)| line.get(..at))
        .find(|text| text.is_empty() || text.ends_with(char::is_whitespace))
        .unwrap_or(line)
}

fn unquoted(text: &str) -> &str {
    let text = text.trim();
    let inner = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    inner('"').or_else(|| inner('\'')).unwrap_or(text)
}
