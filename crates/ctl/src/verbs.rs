//! The verbs, a file for each family, and what they all have at hand.

mod admin;
mod checks;
mod columns;
mod lists;
mod mqtt;
mod node;
mod objects;
mod settings;
mod users;

use std::io::Read as _;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Subcommand;
use serde_json::Value;

use crate::AskPassword;
use crate::client::Client;
use crate::error::{Error, Exit, Found as _};
use crate::output::{Output, field, text};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    #[command(flatten)]
    Lists(lists::Verb),
    #[command(flatten)]
    Users(users::Verb),
    #[command(flatten)]
    Settings(settings::Verb),
    #[command(flatten)]
    Objects(objects::Verb),
    #[command(flatten)]
    Mqtt(mqtt::Verb),
    #[command(flatten)]
    Node(node::Verb),
    #[command(flatten)]
    Checks(checks::Verb),
    #[command(flatten)]
    Admin(admin::Verb),
    #[command(name = "stop_app", hide = true, aliases = [
        "start_app", "reset", "force_reset", "force_boot", "join_cluster",
        "forget_cluster_node", "eval",
    ])]
    Absent { words: Vec<String> },
}

impl Verb {
    pub(crate) fn awaits_the_server(&self) -> bool {
        matches!(self, Self::Node(node::Verb::AwaitStartup { .. }))
    }

    /// These answer after their last message, of however many millions.
    pub(crate) fn usual_timeout_seconds(&self) -> u32 {
        if matches!(
            self,
            Self::Objects(objects::Verb::ReplayQueue { .. })
                | Self::Mqtt(mqtt::Verb::DeleteRetained { .. })
        ) {
            24 * 3600
        } else {
            60
        }
    }

    pub(crate) fn run(self, context: &Context) -> Result<(), Error> {
        match self {
            Self::Lists(verb) => verb.run(context),
            Self::Users(verb) => verb.run(context),
            Self::Settings(verb) => verb.run(context),
            Self::Objects(verb) => verb.run(context),
            Self::Mqtt(verb) => verb.run(context),
            Self::Node(verb) => verb.run(context),
            Self::Checks(verb) => verb.run(context),
            Self::Admin(verb) => verb.run(context),
            Self::Absent { .. } => Err(absent()),
        }
    }
}

pub(crate) fn absent() -> Error {
    Exit::Usage.because(
        "this command manages Erlang or a cluster, and Menzil is a single process; use `stop` to \
         stop it, or `drain` and `revive` to take it out of service and back",
    )
}

pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) output: Output,
    pub(crate) vhost: Option<String>,
    pub(crate) timeout: Duration,
    pub(crate) ask_password: AskPassword,
}

impl Context {
    /// A script that means another machine is not to change this one.
    pub(crate) fn require_node(&self, wanted: &str) -> Result<(), Error> {
        fn host(node: &str) -> Option<&str> {
            node.split_once('@')?.1.split('.').next()
        }
        let own = text(field(&self.client.get(&["overview"])?, "node"));
        if [None, Some("localhost"), host(&own)].contains(&host(wanted)) {
            return Ok(());
        }
        Err(Exit::Unavailable.because(format!(
            "connected to node {own:?}, not {wanted:?}; use --url to reach another host"
        )))
    }

    /// With the node and its listeners, which the server leaves out for who may not see them.
    fn whole_overview(&self) -> Result<Value, Error> {
        let overview = self.client.get(&["overview"])?;
        if field(&overview, "node").is_null() {
            return Err(
                Exit::Denied.because("this command requires a user with the monitoring tag")
            );
        }
        Ok(overview)
    }

    fn vhost(&self) -> &str {
        self.vhost.as_deref().unwrap_or("/")
    }

    /// Such as `queue "orders" in vhost "/"`.
    fn named(&self, kind: &str, name: &str) -> String {
        format!("{kind} {name:?} in vhost {:?}", self.vhost())
    }

    fn user(&self, name: &str) -> Result<Value, Error> {
        self.client
            .get(&["users", name])
            .or_missing(Exit::NoUser, &format!("user {name:?}"))
    }

    fn virtual_host(&self, name: &str) -> Result<Value, Error> {
        self.client
            .get(&["vhosts", name])
            .or_missing(Exit::Unavailable, &format!("vhost {name:?}"))
    }
}

/// Asks until the answer is yes, or for that long. The last answer.
pub(crate) fn poll(
    patience: Duration,
    mut is_done: impl FnMut() -> Result<bool, Error>,
) -> Result<bool, Error> {
    let began = Instant::now();
    while !is_done()? {
        if began.elapsed() >= patience {
            return Ok(false);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(true)
}

/// Reads a file, or standard input if its name is `-`.
pub fn read_file(file: &Path) -> Result<Vec<u8>, Error> {
    let read = if file == "-" {
        let mut bytes = Vec::new();
        std::io::stdin().read_to_end(&mut bytes).map(|_| bytes)
    } else {
        std::fs::read(file)
    };
    read.map_err(|error| Exit::Data.because(format!("{}: {error}", file.display())))
}

pub(crate) fn parse_json(text: &str) -> Result<Value, String> {
    serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))
}
