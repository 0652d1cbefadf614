//! Parses `mosquitto.conf` and its `include_dir` into global options and listeners.
//!
//! Each line is `KEY VALUE`. Only a whole line can be a comment.

use std::path::Path;

use super::super::entry::{Comments, Entries, Entry, content_lines, files_with_suffix, read};
use super::Translation;
use super::keys::{self, Scope};
use crate::config::ConfigError;
use crate::text_file::Text;

/// Mosquitto's own plugins whose function is built into Menzil. Lines that load them are skipped.
const BUILT_IN_PLUGINS: [&str; 3] = ["password_file", "acl_file", "persist_sqlite"];

/// The option of the dynamic security plugin that names its file.
pub(super) const DYNAMIC_SECURITY_FILE: &str = "plugin_opt_config_file";

/// The entries of `mosquitto.conf`, grouped by section.
#[derive(Default)]
pub(super) struct File {
    pub(super) global: Entries,
    /// The options of mosquitto's default listener, which has no `listener` line. They precede the
    /// first `listener`, or follow `port` or `bind_address`.
    pub(super) default_listener: Entries,
    /// The options of each `listener` section, including the `listener` line itself.
    pub(super) listeners: Vec<Entries>,
    /// The index in `listeners` to which listener options now belong.
    current_index: Option<usize>,
    /// Whether the file that is being read has begun that section, or that of the default listener.
    has_own_section: bool,
    /// The value of `per_listener_settings`: whether each listener has its own security options.
    is_per_listener: bool,
    /// The line that loads the dynamic security plugin, until its file is named.
    plugin_awaiting_file: Option<Entry>,
    pub(super) bridges: Vec<toml::Table>,
}

/// Parses the main file and the files that it includes. Notices about keys are added to `out`.
pub(super) fn read_all(
    path: &Path,
    text: &Text<'_>,
    out: &mut Translation,
) -> Result<File, ConfigError> {
    let mut file = File::default();
    for entry in parse_entries(path, text)? {
        if entry.key != "include_dir" {
            file.add(entry, out)?;
            continue;
        }
        let mut included = files_with_suffix(Path::new(&entry.path()), ".conf")
            .map_err(|error| entry.error(format!("cannot list {}: {error}", entry.value)))?;
        included.sort_by_key(|path| path.to_string_lossy().to_lowercase());
        let main_index = file.current_index;
        let has_main_section = file.has_own_section;
        for path in included {
            file.has_own_section = false;
            for entry in parse_entries(&path, &Text::decode(&read(&path)?))? {
                file.add(entry, out)?;
            }
        }
        // As in mosquitto, the main file continues its own section.
        file.has_own_section = has_main_section;
        if has_main_section {
            file.current_index = main_index;
        }
    }
    file.check_dynamic_security()?;
    Ok(file)
}

fn parse_entries(path: &Path, text: &Text<'_>) -> Result<Vec<Entry>, ConfigError> {
    let mut entries = Vec::new();
    for (place, line) in content_lines(path, text, Comments::WholeLineOnly)? {
        let (key, value) = line.split_once([' ', '\t']).unwrap_or((line, ""));
        entries.push(Entry {
            key: key.to_owned(),
            value: value.trim_ascii_start().to_owned(),
            place,
            directory: path.parent().unwrap_or(path).to_owned(),
        });
    }
    Ok(entries)
}

/// Whether the entry names the library of a built-in plugin, such as `mosquitto_acl_file.so`.
fn loads_built_in_plugin(entry: &Entry) -> bool {
    BUILT_IN_PLUGINS
        .iter()
        .any(|name| entry.value.contains(&format!("_{name}.")))
}

/// Translates `log_dest file PATH`. A device such as /dev/stdout stands for the console.
fn set_log_file(entry: &Entry, out: &mut Translation) -> Result<(), ConfigError> {
    let path = entry.value.trim_start_matches("file").trim_ascii();
    if path.starts_with("/dev/") {
        return Ok(());
    }
    out.set("log_file", path, entry)
}

/// Mosquitto reads the digits at the start of a value, and ignores the rest. Without digits, the value is 0.
fn cut_after_number(entry: &mut Entry, out: &mut Translation) {
    let word = entry.first_word();
    let rest = word.strip_prefix(['-', '+']).unwrap_or(word);
    let suffix = rest.trim_start_matches(|character: char| character.is_ascii_digit());
    let is_port = matches!(entry.key.as_str(), "listener" | "port");
    let number = match word.strip_suffix(suffix).unwrap_or(word) {
        _ if suffix == rest && is_port => return,
        _ if suffix == rest => "0",
        // Every negative limit means that there is none.
        number if number.starts_with('-') && !is_port => "-1",
        number => number,
    };
    if number == word {
        return;
    }
    let notice = format!("is read as {number}, as in mosquitto: write only that number");
    entry.value = entry.value.replacen(word, number, 1);
    out.add_notice(entry, notice);
}

impl File {
    /// Adds an entry to the section that it belongs to.
    fn add(&mut self, mut entry: Entry, out: &mut Translation) -> Result<(), ConfigError> {
        // The options of these two plugins mean the same as the built-in keys of the same name.
        if let Some("password_file" | "acl_file") = entry.key.strip_prefix("plugin_opt_") {
            entry.key.drain(.."plugin_opt_".len());
        }
        let scope = keys::scope(&entry.key).ok_or_else(|| keys::unknown_key_error(&entry))?;
        if entry.value.is_empty() || entry.value.starts_with('=') {
            return Err(entry.error("write the key, a space and the value"));
        }

        if keys::is_numeric(&entry.key) {
            cut_after_number(&mut entry, out);
        }

        // This key can be repeated, so its values are joined.
        if entry.key == "websockets_origin"
            && let Some(earlier) = self.current_listener().get(&entry.key)
        {
            entry.value = format!("{} {}", earlier.value, entry.value);
        }

        match (entry.key.as_str(), scope) {
            ("listener", _) => {
                let mut listener = Entries::default();
                listener.insert(entry);
                self.current_index = Some(self.listeners.len());
                self.has_own_section = true;
                self.listeners.push(listener);
            }
            ("port" | "bind_address", _) => {
                self.current_index = None;
                self.has_own_section = true;
                self.default_listener.insert(entry);
            }
            ("per_listener_settings", _) => self.is_per_listener = entry.parse_boolean()?,
            ("connection", _) => {
                let name = ("name".to_owned(), entry.first_word().into());
                self.bridges.push([name].into_iter().collect());
            }
            ("include_dir", _) => {
                out.report_ignored(&entry, "as in mosquitto, only the main file includes");
            }
            ("log_type", _) if matches!(entry.first_word(), "debug" | "all") => {
                out.set("log_level", "debug", &entry)?;
            }
            ("log_type", _) => out.report_ignored(&entry, "set MENZIL_LOG_LEVEL to log less"),
            ("log_dest", _) if entry.first_word() == "stderr" => {}
            ("log_dest", _) if entry.first_word() == "topic" => {
                out.set("log_mqtt_topics", true, &entry)?;
            }
            ("log_dest", _) if entry.first_word() == "syslog" => {
                out.push("log_syslog", "path=/dev/log");
                out.push("log_syslog", "identity=mosquitto");
            }
            ("pid_file", _) => out.set("pid_file", entry.value.as_str(), &entry)?,
            ("log_dest", _) if entry.first_word() == "file" => set_log_file(&entry, out)?,
            ("plugin" | "global_plugin" | "auth_plugin", _)
                if entry.value.contains("dynamic_security.") =>
            {
                // An earlier instance of the plugin must have named its file before another is
                // loaded.
                self.check_dynamic_security()?;
                self.plugin_awaiting_file = Some(entry);
            }
            (DYNAMIC_SECURITY_FILE | "auth_opt_config_file", _) => {
                self.add_plugin_file(entry, out)?;
            }
            ("plugin" | "global_plugin", _) if loads_built_in_plugin(&entry) => {}
            ("plugin" | "global_plugin" | "auth_plugin", _) => {
                keys::report_untranslated(&entry, out)?;
            }
            (_, Scope::Bridge) => {
                let Some(bridge) = self.bridges.last_mut() else {
                    return Err(entry.error("write `connection NAME` before this key"));
                };
                super::bridges::add_entry(bridge, &entry, out)?;
            }
            (_, Scope::Security) if !self.is_per_listener => {
                add_without_replacing_file(&mut self.global, entry)?;
            }
            // Mosquitto applies no key to the listener of another file. Menzil does, unless it admits clients.
            ("allow_anonymous" | "listener_allow_anonymous", _)
                if !self.has_own_section && self.current_index.is_some() && !entry.is_false() =>
            {
                out.report_ignored(&entry, "no `listener` precedes it in its file");
            }
            (_, Scope::Global) => self.global.insert(entry),
            (_, Scope::Listener | Scope::Security) => {
                add_without_replacing_file(self.current_listener(), entry)?;
            }
        }
        Ok(())
    }

    /// The options of the listener that is being read.
    fn current_listener(&mut self) -> &mut Entries {
        self.current_index
            .and_then(|index| self.listeners.get_mut(index))
            .unwrap_or(&mut self.default_listener)
    }

    /// Adds the entry that names the file of the preceding dynamic security plugin.
    fn add_plugin_file(
        &mut self,
        mut entry: Entry,
        out: &mut Translation,
    ) -> Result<(), ConfigError> {
        let Some(plugin) = self.plugin_awaiting_file.take() else {
            out.report_ignored(&entry, "the dynamic security plugin does not precede it");
            return Ok(());
        };
        let what = "is only read: instead of using mosquitto_ctrl, edit the file and send SIGHUP";
        out.add_notice(&entry, what.to_owned());
        DYNAMIC_SECURITY_FILE.clone_into(&mut entry.key);
        if self.is_per_listener && plugin.key != "global_plugin" {
            return add_without_replacing_file(self.current_listener(), entry);
        }
        add_without_replacing_file(&mut self.global, entry)
    }

    /// Fails if the dynamic security plugin was loaded, but its file was not named.
    fn check_dynamic_security(&self) -> Result<(), ConfigError> {
        match &self.plugin_awaiting_file {
            None => Ok(()),
            Some(plugin) => Err(plugin.unsupported_restriction_error(
                "name the plugin's file with plugin_opt_config_file",
            )),
        }
    }
}

/// Adds an entry, but fails if it would silently replace a different password or ACL file.
fn add_without_replacing_file(entries: &mut Entries, entry: Entry) -> Result<(), ConfigError> {
    if let Some(first) = entries.get(&entry.key)
        && entry.key.ends_with("_file")
        && first.value != entry.value
    {
        return Err(entry.error(format!("already set at {}: keep one file", first.place)));
    }
    entries.insert(entry);
    Ok(())
}
