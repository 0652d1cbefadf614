//! The commands of RabbitMQ's tools that Menzil refuses, or that have no effect on it.
//!
//! A command is refused if a script could wrongly rely on its effect. The other commands print a
//! note and succeed.

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command, FromArgMatches, Subcommand};

use crate::error::{Error, Exit};
use crate::output::Output;

/// A space-separated list of command names, and the reason why Menzil does not implement them.
type Group = (&'static str, &'static str);

const REFUSED: &[Group] = &[
    (
        "eval_file exec remote_shell erlang_version erlang_cookie_hash erlang_cookie_sources \
         maybe_stuck runtime_thread_stats resolver_info command_line_arguments",
        "Menzil does not run on Erlang; see `status`, `environment` and `menzil doctor`",
    ),
    (
        "encode decode encrypt_conf_value decrypt_conf_value list_ciphers list_hashes",
        "Menzil does not read encrypted Erlang terms; keep secrets in files or variables",
    ),
    (
        "add_member delete_member grow grow_to_count shrink add_replica delete_replica",
        "Menzil replicates whole virtual hosts, not single queues; use `rebalance` after adding a \
         node, and `forget_cluster_node` to remove one",
    ),
    (
        "change_cluster_node_type",
        "every node stores its data on disk",
    ),
    (
        "force_standalone_khepri_boot",
        "Menzil has no Khepri database; see `menzil cluster --help` for recovering from a lost \
         quorum",
    ),
    (
        "join_cluster",
        "a node joins a cluster when it first starts. Use these commands:\n\
         1. If there is no cluster yet, stop its first node, and run there:\n   \
            menzil cluster init --data-dir DIR --cluster FIRST_HOST:25672\n   \
            menzil server --data-dir DIR --cluster FIRST_HOST:25672\n\
         2. On a running member, create a token:\n   \
            menzil cluster token --data-dir DIR\n\
         3. On this node, whose present data does not join the cluster:\n   \
            menzil ctl stop\n   \
            menzil server --data-dir EMPTY_DIR --cluster THIS_HOST:25672 --join TOKEN",
    ),
    (
        "list_trust_store_certificates refresh_trust_store",
        "Menzil has no trust store plugin; see `certificates`, and send SIGHUP to reload them",
    ),
];

const WITHOUT_EFFECT: &[Group] = &[
    ("force_gc", "it does not run on Erlang"),
    (
        "force_checkpoint reclaim_quorum_memory",
        "its journal writes checkpoints and reclaims space by itself",
    ),
    (
        "restart_stream reconcile_vhosts",
        "streams and virtual hosts have no Erlang processes to restart",
    ),
    ("force_boot", "a node never waits for peers"),
    (
        "remove_classic_queue_mirroring_from_policies",
        "mirroring keys have no effect, so they can stay",
    ),
    (
        "rotate_logs",
        "`log_file` is opened again for each line, so it can be renamed at any time",
    ),
    (
        "rename_cluster_node update_cluster_nodes",
        "it has none in RabbitMQ 4 either",
    ),
];

#[derive(Clone, Copy, Debug)]
pub(crate) struct Verb {
    name: &'static str,
    reason: &'static str,
    is_refused: bool,
}

impl Verb {
    fn all() -> impl Iterator<Item = Self> {
        let verbs_of = |groups: &'static [Group], is_refused: bool| {
            groups.iter().flat_map(move |&(names, reason)| {
                names.split_whitespace().map(move |name| Self {
                    name,
                    reason,
                    is_refused,
                })
            })
        };
        verbs_of(REFUSED, true).chain(verbs_of(WITHOUT_EFFECT, false))
    }

    /// Whether the command is refused.
    pub(super) fn is_refused(name: &str) -> bool {
        Self::all().any(|verb| verb.is_refused && verb.name == name)
    }

    pub(super) fn refuse(self) -> Result<(), Error> {
        let Self { name, reason, .. } = self;
        if self.is_refused {
            return Err(Exit::Usage.with_message(format!("{name} is not supported: {reason}")));
        }
        Ok(())
    }

    pub(crate) fn run(self, output: &Output) -> Result<(), Error> {
        let Self { name, reason, .. } = self;
        self.refuse()?;
        output.print_notice(&format!("{name} has no effect on Menzil: {reason}"));
        Ok(())
    }
}

impl FromArgMatches for Verb {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Self::all()
            .find(|verb| Some(verb.name) == matches.subcommand_name())
            .ok_or_else(|| clap::Error::new(ErrorKind::InvalidSubcommand))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Subcommand for Verb {
    fn augment_subcommands(parent: Command) -> Command {
        // Accept any arguments, so that the user sees the reason instead of a usage error.
        let words = Arg::new("words").num_args(0..).allow_hyphen_values(true);
        parent.subcommands(Self::all().map(|verb| {
            let outcome = if verb.is_refused {
                "Not supported"
            } else {
                "No effect"
            };
            let command = Command::new(verb.name).about(format!("{outcome}: {}", verb.reason));
            command.hide(true).arg(words.clone())
        }))
    }

    fn augment_subcommands_for_update(parent: Command) -> Command {
        Self::augment_subcommands(parent)
    }

    fn has_subcommand(name: &str) -> bool {
        Self::all().any(|verb| verb.name == name)
    }
}
