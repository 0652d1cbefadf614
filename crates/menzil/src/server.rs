//! `menzil server`: loads the settings and runs the broker.

use std::net::SocketAddr;

use menzil_server::config::{self, Flag, LogLevel, Sources};
use menzil_server::{Ready, Server};

use crate::aliases::claim::{Access, select_data_dir};
use crate::aliases::{Launcher, mosquitto};
use crate::cli::ServerArguments;
use crate::{Failure, print};

pub(crate) fn run(arguments: &ServerArguments, launcher: &Launcher) -> Result<(), Failure> {
    menzil_server::exit_on_early_signal().map_err(Failure::new)?;
    menzil_server::ignore_user_signals().map_err(Failure::new)?;
    let given_sources = setting_sources(arguments)?;
    let mut sources = launcher.with_defaults(given_sources.clone());
    let access = if arguments.print_config {
        Access::Inspect
    } else {
        Access::Claim
    };
    select_data_dir(&mut sources, access);
    let (settings, notices) = config::load_with_notices(&sources).map_err(Failure::usage)?;
    if arguments.print_config {
        // Validate the settings that are otherwise checked only when the server starts.
        menzil_links::static_links(&settings).map_err(Failure::usage)?;
        menzil_server::check_defaults(&settings).map_err(Failure::usage)?;
        for notice in &notices {
            let text = notice.to_string().replace(char::is_control, " ");
            print(&format!("# {text}\n"));
        }
        print(&settings.to_toml());
        return Ok(());
    }

    // Apply this setting early, because the log exporter and a standby make TLS connections before
    // the node starts.
    menzil_base::tls::allow_expired_ca(settings.tls_allow_expired_ca);
    menzil_server::log::init(&settings).map_err(Failure::usage)?;
    // Notices about configuration keys must be visible, so they are logged as errors if the log
    // level would hide warnings.
    let log_notice = if settings.log_level == LogLevel::Error {
        menzil_server::log::error
    } else {
        menzil_server::log::warn
    };
    for notice in &notices {
        let message = format!("{} {}", notice.key, notice.what).replace(char::is_control, " ");
        log_notice(&message, &[("source", &notice.place)]);
    }

    let data_dir = settings.data_dir.clone();
    let pid_file = settings.pid_file.clone();
    let print_standby_line = |metrics: Option<SocketAddr>| {
        let metrics = metrics.map_or_else(|| "off".to_owned(), |address| address.to_string());
        let version = env!("CARGO_PKG_VERSION");
        print(&format!(
            "menzil standby data={} metrics={metrics} version={version}\n",
            data_dir.display()
        ));
    };
    let server = match Server::start_or_stand_by(settings, &print_standby_line) {
        Err(error) if error.is_stop() => {
            menzil_server::log::warn(&error.to_string(), &[]);
            return Ok(());
        }
        started => started.map_err(Failure::new)?,
    };

    let _pid_file = launcher.write_pid_file(&pid_file);
    let on_ready = |ready: &Ready| {
        launcher.print_ready_line();
        print_ready_line(ready);
    };
    let after_reload = || mosquitto::data_dir::follow_reload(&given_sources, &data_dir);
    server
        .run_with_reload_hook(&sources, on_ready, &after_reload)
        .map_err(Failure::new)?;
    mosquitto::relocation::finish(&data_dir);
    Ok(())
}

/// Prints the line `menzil ready …` with the listeners' addresses, for scripts that wait for it.
fn print_ready_line(ready: &Ready) {
    let format_listener = |(setting, address): &(String, Option<SocketAddr>)| {
        // A setting with a dot belongs to a named MQTT listener.
        let name = match setting.split_once('.') {
            Some((_, name)) => format!("mqtt.{name}"),
            None => setting.replace('_', "-"),
        };
        address.map_or_else(
            || format!("{name}=off"),
            |address| format!("{name}={address}"),
        )
    };
    let listeners: Vec<String> = ready.listeners.iter().map(format_listener).collect();
    print(&format!(
        "menzil ready {} data={} version={}\n",
        listeners.join(" "),
        ready.data_dir.display(),
        env!("CARGO_PKG_VERSION")
    ));
}

/// Collects the sources of settings: the configuration file, the environment and the flags.
pub(crate) fn setting_sources(arguments: &ServerArguments) -> Result<Sources, Failure> {
    let named = [
        ("data_dir", &arguments.data_dir),
        ("amqp", &arguments.amqp),
        ("mqtt", &arguments.mqtt),
        ("mqtt_ws", &arguments.mqtt_ws),
        ("stomp", &arguments.stomp),
        ("stomp_ws", &arguments.stomp_ws),
        ("resp", &arguments.resp),
        ("stream", &arguments.stream),
        ("http", &arguments.http),
        ("metrics", &arguments.metrics),
        ("definitions", &arguments.definitions),
        ("cluster", &arguments.cluster),
        ("cluster_join", &arguments.join),
        ("standby", &arguments.standby),
        ("log_level", &arguments.log_level),
        ("log_format", &arguments.log_format),
    ];
    let mut flags: Vec<Flag> = named
        .into_iter()
        .filter_map(|(key, text)| {
            Some(Flag {
                place: format!("--{}", key.replace('_', "-")),
                key: key.to_owned(),
                text: text.clone()?,
            })
        })
        .collect();
    for pair in &arguments.set {
        let Some((key, text)) = pair.split_once('=') else {
            return Err(Failure::usage(format!("--set {pair}: expected KEY=VALUE")));
        };
        flags.push(Flag {
            place: format!("--set {key}"),
            key: key.to_owned(),
            text: text.to_owned(),
        });
    }
    Ok(Sources {
        file: arguments.config.clone(),
        environment: environment(),
        flags,
    })
}

/// The data directory of a server that is started without flags in this environment.
pub(crate) fn configured_data_dir() -> Result<std::path::PathBuf, String> {
    let mut sources = Sources {
        environment: environment(),
        ..Sources::default()
    };
    select_data_dir(&mut sources, Access::Inspect);
    let settings = config::load(&sources).map_err(|error| error.to_string())?;
    Ok(settings.data_dir)
}

fn environment() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(key, text)| {
            // A variable whose name is not UTF-8 cannot be a setting, and is skipped. Invalid bytes
            // in a value are replaced.
            Some((key.into_string().ok()?, text.to_string_lossy().into_owned()))
        })
        .collect()
}
