//! The parts of the server's startup that depend on the name under which the program was invoked.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use menzil_base::config::RabbitMqVariables;
use menzil_server::config::Sources;
use menzil_server::log;

/// Additions to a normal start of the server. The default value adds nothing.
#[derive(Default)]
pub(crate) struct Launcher {
    /// Default values for environment variables that are unset or empty.
    pub(super) default_variables: Vec<(&'static str, String)>,
    pub(super) pid_file: Option<PathBuf>,
    /// The log line that scripts and Testcontainers wait for.
    pub(super) ready_line: Option<String>,
}

/// Removes the file when dropped.
pub(crate) struct PidFile(PathBuf);

impl Launcher {
    /// Returns the launcher for `menzil server`. The container image's entrypoint sets
    /// `MENZIL_READY_LINE`.
    pub(crate) fn menzil() -> Self {
        let line = std::env::var("MENZIL_READY_LINE").ok();
        Self {
            ready_line: line.filter(|line| !line.is_empty()),
            ..Self::default()
        }
    }

    pub(super) fn rabbitmq_server() -> Self {
        let config_file = "/etc/rabbitmq/rabbitmq.conf".to_owned();
        let version = env!("CARGO_PKG_VERSION");
        Self {
            default_variables: vec![
                ("RABBITMQ_CONFIG_FILE", config_file),
                (
                    RabbitMqVariables::PACKAGE_VARIABLE,
                    super::local_nodes::PACKAGE_HOME.to_owned(),
                ),
            ],
            pid_file: None,
            ready_line: Some(format!("Server startup complete; Menzil {version}")),
        }
    }

    pub(crate) fn with_defaults(&self, mut sources: Sources) -> Sources {
        for (name, value) in &self.default_variables {
            let environment = &mut sources.environment;
            environment.retain(|(key, text)| key != name || !text.is_empty());
            if !environment.iter().any(|(key, _)| key == name) {
                environment.push(((*name).to_owned(), value.clone()));
            }
        }
        sources
    }

    /// Writes the PID file of the setting `pid_file`, or else the launcher's. Call this after the
    /// data directory is locked, so that a second server cannot overwrite the file of a running
    /// one. A failure is only logged.
    pub(crate) fn write_pid_file(&self, setting: &Path) -> Option<PidFile> {
        let path = if setting.as_os_str().is_empty() {
            self.pid_file.as_deref()?
        } else {
            setting
        };
        let written = path
            .parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .and_then(|()| std::fs::write(path, std::process::id().to_string()));
        if let Err(error) = written {
            let path = path.display().to_string();
            let error = error.to_string();
            log::warn(
                "cannot write the PID file",
                &[("file", &path), ("error", &error)],
            );
            return None;
        }
        Some(PidFile(path.to_owned()))
    }

    /// Writes the ready line to standard error, regardless of the log level and format.
    pub(crate) fn print_ready_line(&self) {
        if let Some(line) = &self.ready_line {
            let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
        }
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}
