//! Reads the configuration file and the variables of `rabbitmqadmin`, as options of its command line.
//!
//! The file of version 1 is an INI file, and that of version 2 is TOML. Both have one section for each node.

use std::env;
use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::PathBuf;

use menzil_base::text_file::Text;

const FILE_BYTES_MAX: u64 = 1 << 20;
const DEFAULT_SECTION: &str = "default";

/// Each option, with its keys in the files of both versions and its variable without the prefix.
#[rustfmt::skip]
const OPTIONS: [(&str, &[&str], Option<&str>); 18] = [
    ("--host", &["hostname"], Some("TARGET_HOST")),
    ("--port", &["port"], Some("TARGET_PORT")),
    ("--base-uri", &["base_uri"], Some("BASE_URI")),
    ("--path-prefix", &["path_prefix"], Some("API_PATH_PREFIX")),
    ("--vhost", &["vhost", "virtual_host"], Some("TARGET_VHOST")),
    ("--declare-vhost", &["declare_vhost"], None),
    ("--username", &["username"], Some("USERNAME")),
    ("--password", &["password"], Some("PASSWORD")),
    ("--format", &["format"], None),
    ("--request-timeout", &["request_timeout"], None),
    ("--ssl-ca-cert-file", &["ssl_ca_cert_file", "ca_certificate_bundle_path"], None),
    ("--ssl-cert-file", &["ssl_cert_file", "client_certificate_file_path"], None),
    ("--ssl-key-file", &["ssl_key_file", "client_private_key_file_path"], None),
    ("--ssl", &["ssl", "tls"], Some("USE_TLS")),
    ("--ssl-insecure", &["ssl_insecure"], None),
    ("--ssl-disable-hostname-verification", &["ssl_disable_hostname_verification"], None),
    ("--quiet", &["quiet"], Some("QUIET_MODE")),
    ("--non-interactive", &["non_interactive"], Some("NON_INTERACTIVE_MODE")),
];

/// The options that take no value.
const SWITCHES: [&str; 5] = [
    "--ssl",
    "--ssl-insecure",
    "--ssl-disable-hostname-verification",
    "--quiet",
    "--non-interactive",
];

type Entries = Vec<(String, String)>;

pub(crate) struct FileError {
    path: PathBuf,
    fault: Fault,
}

enum Fault {
    Unreadable(io::Error),
    TooLarge,
    InvalidLine(usize),
    NoSection(String),
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        match &self.fault {
            Fault::Unreadable(error) => write!(f, "cannot read {path}: {error}"),
            Fault::TooLarge => write!(f, "{path} is larger than 1 MiB; check the option --config"),
            Fault::InvalidLine(line) => write!(
                f,
                "{path}, line {line}: write a section such as [default], or a key such as \
                 hostname = localhost, in UTF-8"
            ),
            Fault::NoSection(name) => {
                write!(f, "{path} has no section [{name}]; check the option --node")
            }
        }
    }
}

/// Returns the options of the file and then those of the variables, so that the later ones apply.
/// `path` and `node` are the values of `--config` and `--node`.
pub(super) fn read(path: Option<String>, node: Option<String>) -> Result<Vec<String>, FileError> {
    let path = path.or_else(|| variable("CONFIG_FILE_PATH"));
    let node = node.or_else(|| variable("NODE_ALIAS"));
    let is_required = path.is_some() || node.is_some();
    let home = env::home_dir().unwrap_or_default();
    let path = path.map_or_else(|| home.join(".rabbitmqadmin.conf"), PathBuf::from);
    let mut entries = Entries::new();
    if is_required || path.is_file() {
        entries = File::open(&path)
            .map_err(Fault::Unreadable)
            .and_then(|file| read_section(file, node.as_deref().unwrap_or(DEFAULT_SECTION)))
            .map_err(|fault| FileError { path, fault })?;
    }

    let of_file = entries.iter().filter_map(|(key, value)| {
        let (option, ..) = OPTIONS.iter().find(|(_, keys, _)| keys.contains(&&**key))?;
        to_word(option, value)
    });
    let of_variables = OPTIONS
        .iter()
        .filter_map(|(option, _, name)| to_word(option, &variable((*name)?)?));
    Ok(of_file.chain(of_variables).collect())
}

fn variable(name: &str) -> Option<String> {
    let value = env::var(format!("RABBITMQADMIN_{name}")).ok()?;
    (!value.is_empty()).then_some(value)
}

fn to_word(option: &str, value: &str) -> Option<String> {
    if SWITCHES.contains(&option) {
        let is_on = value.eq_ignore_ascii_case("true") || value == "1";
        is_on.then(|| option.to_owned())
    } else {
        Some(format!("{option}={value}"))
    }
}

fn read_section(file: impl io::Read, name: &str) -> Result<Entries, Fault> {
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(Fault::Unreadable)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(Fault::TooLarge);
    }
    let text = Text::decode(&bytes);
    let entries = match text.as_str_lossy().parse() {
        Ok(table) => toml_section(&table, name),
        Err(_) => ini_section(&text, name)?,
    };
    match entries {
        None if name != DEFAULT_SECTION => Err(Fault::NoSection(name.to_owned())),
        entries => Ok(entries.unwrap_or_default()),
    }
}

fn toml_section(table: &toml::Table, name: &str) -> Option<Entries> {
    let section = table.get(name)?.as_table()?;
    let entries = section.iter().map(|(key, value)| {
        let text = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        (key.clone(), text)
    });
    Some(entries.collect())
}

/// As in Python's `configparser`, the keys of `[DEFAULT]` apply to every section, and `%%` is a percent sign.
fn ini_section(text: &Text<'_>, name: &str) -> Result<Option<Entries>, Fault> {
    let mut shared = Entries::new();
    let mut own = None;
    let mut section = None;
    for line in text.content_lines() {
        let (number, line) = line.map_err(|error| Fault::InvalidLine(error.line))?;
        if line.starts_with(';') {
            continue;
        }
        if let Some((header, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            section = Some(header);
            if header == name {
                own.get_or_insert_with(Entries::new);
            }
            continue;
        }
        let (Some(section), Some((key, value))) = (section, line.split_once(['=', ':'])) else {
            return Err(Fault::InvalidLine(number));
        };
        let entry = (key.trim().to_lowercase(), value.trim().replace("%%", "%"));
        if section == name {
            own.get_or_insert_default().push(entry);
        } else if section == "DEFAULT" {
            shared.push(entry);
        }
    }
    Ok(own.map(|own| [shared, own].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(text: &str, name: &str) -> Result<String, Fault> {
        let entries = read_section(text.as_bytes(), name)?;
        let words: Vec<_> = entries
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        Ok(words.join(" "))
    }

    #[test]
    fn the_files_of_both_versions_are_read() {
        let version_1 = "\u{feff}[DEFAULT]\r\nport: 1\r\n; note\r\n[a]\r\nPassword = x#y%%=\r\n[b]\r\nssl = True";
        assert_eq!(
            section(version_1, "a").ok().unwrap(),
            "port=1 password=x#y%="
        );
        let version_2 = "[default]\nhostname = \"mq\" # note\nport = 2\ntls = true\n";
        assert_eq!(
            section(version_2, "default").ok().unwrap(),
            "hostname=mq port=2 tls=true"
        );
    }

    #[test]
    fn only_the_default_section_may_be_missing() {
        assert_eq!(section("[a]\nvhost = x", "default").ok().unwrap(), "");
        assert!(matches!(
            section("[a]\nvhost = x", "b"),
            Err(Fault::NoSection(_))
        ));
        assert!(matches!(
            section("[a]\n\nvhost", "a"),
            Err(Fault::InvalidLine(3))
        ));
    }
}
