//! `mosquitto`: the server with mosquitto's flags.

pub(crate) mod data_dir;
pub(crate) mod relocation;

use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::Parser;
use menzil_base::text_file::Text;

use super::{Launcher, daemon};
use crate::cli::ServerArguments;
use crate::{Failure, server};

/// The mosquitto release that Menzil imitates.
const MOSQUITTO_VERSION: &str = "2.1.2";

/// Run the Menzil broker with mosquitto's flags
#[derive(Parser)]
#[command(name = "mosquitto", args_override_self = true)]
struct Arguments {
    /// Configuration file; without it, only MQTT on loopback
    #[arg(long, short, value_name = "FILE")]
    config_file: Option<PathBuf>,
    /// Run in the background
    #[arg(long, short)]
    daemon: bool,
    /// MQTT port on loopback, unless the file has a listener
    #[arg(long, short)]
    port: Option<u16>,
    /// Log only errors
    #[arg(long, short)]
    quiet: bool,
    /// Log at the debug level
    #[arg(long, short)]
    verbose: bool,
    /// Check the configuration, print it and exit
    #[arg(long)]
    test_config: bool,
}

pub(super) fn run() -> Result<(), Failure> {
    let arguments = Arguments::parse();
    if arguments.daemon && !arguments.test_config && !daemon::is_child() {
        return daemon::start(Path::new("/var/log/mosquitto"));
    }
    let version = env!("CARGO_PKG_VERSION");
    let mut launcher = Launcher {
        // Some test tools wait for a log line that ends exactly like mosquitto's.
        ready_line: Some(format!(
            "Menzil {version} in place of mosquitto version {MOSQUITTO_VERSION} running"
        )),
        ..Launcher::default()
    };
    let server_arguments = arguments.to_server_arguments();
    if arguments.config_file.is_some() {
        let sources = server::setting_sources(&server_arguments)?;
        let reason = (!arguments.test_config).then(|| data_dir::reason_for_temporary(&sources));
        let Some(reason) = reason.flatten() else {
            return server::run(&server_arguments, &launcher);
        };
        let mut data = data_dir::temporary()?;
        warn(&format!(
            "{reason}, so the data is kept only until the server stops: set persistence_location to another directory to keep it"
        ));
        launcher.default_variables = vec![("MENZIL_DATA_DIR", data.path().display().to_string())];
        let outcome = server::run(&server_arguments, &launcher);
        data.disable_cleanup(relocation::is_planned(data.path()));
        return outcome;
    }
    // Without a configuration file, mosquitto stores no data and opens only its MQTT port. Menzil
    // does the same, so that several instances can run at once.
    let data = data_dir::temporary()?;
    launcher.default_variables = vec![
        ("MENZIL_DATA_DIR", data.path().display().to_string()),
        ("MENZIL_MQTT", "127.0.0.1:1883".to_owned()),
        ("MENZIL_AMQP", "off".to_owned()),
        ("MENZIL_HTTP", "off".to_owned()),
        ("MENZIL_METRICS", "off".to_owned()),
    ];
    server::run(&server_arguments, &launcher)
}

impl Arguments {
    fn to_server_arguments(&self) -> ServerArguments {
        let level = if self.quiet {
            Some("error")
        } else if self.verbose {
            Some("debug")
        } else {
            None
        };
        ServerArguments {
            config: self.config_file.clone(),
            mqtt: self.mqtt_address(),
            log_level: level.map(str::to_owned),
            print_config: self.test_config,
            ..ServerArguments::default()
        }
    }

    /// Returns the MQTT address that `--port` selects, unless the configuration file overrides it.
    fn mqtt_address(&self) -> Option<String> {
        let port = self.port?;
        if self.config_file.as_deref().is_some_and(may_have_listener) {
            warn("-p is ignored: the configuration file has a listener or an include_dir");
            return None;
        }
        Some(format!("127.0.0.1:{port}"))
    }
}

/// Whether the file defines a listener, or includes other files that might. A read error is ignored
/// here, because loading the settings reports it.
fn may_have_listener(file: &Path) -> bool {
    let bytes = std::fs::read(file).unwrap_or_default();
    let text = Text::decode(&bytes);
    text.as_str_lossy()
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .any(|key| matches!(key, "listener" | "port" | "include_dir"))
}

fn warn(text: &str) {
    let _ = writeln!(std::io::stderr(), "menzil: warning: {text}");
}
