//! The Menzil server as a library: start it, serve clients, stop it.
//!
//! This crate joins the protocols and the management API to a node, and re-exports the stable
//! interface of the crates below it.

mod backup;
mod bind;
mod error;
mod listener;
mod listeners;
pub mod log;
pub mod member;
mod recovery;
pub mod refounding;
mod reload;
mod restored;
mod runtime;
mod server;
mod serving;
mod signals;
mod standby;
mod trial;
mod unix_socket;

pub use menzil_admin::http::stats_socket;
pub use menzil_admin::salvage::{Salvaged, salvage};
pub use menzil_base::Secret;
pub use menzil_base::fatal::EXIT_STORAGE;
pub use menzil_base::login::LoginRefused;
pub use menzil_base::password::{Hashing, PasswordHash, ScramKeys};
pub use menzil_node::auth::users::Users;
pub use menzil_node::driver::recovery::inventory::InferredInventory as Census;
pub use menzil_node::startup::format_advice;
#[doc(hidden)]
pub use menzil_node::startup::lock_directory;
pub use server::{Ready, Server, StartError};

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub use {
    menzil_node::metadata::changes::check_defaults,
    signals::{exit_on_early_signal, ignore_user_signals},
};

/// Settings, their defaults, and how file, environment and flags are layered.
pub mod config {
    pub use menzil_base::config::{
        Access, Address, Anonymous, AuthHttpSettings, ConfigError, DownloadTls, Flag, LdapSettings,
        LogFormat, LogLevel, LoginFrom, Network, Notice, OAuth2Settings, Redirect, SanType,
        SessionLimit, Settings, SharedStrategy, Size, Sources, TopicRule, Translation, Unanswered,
        User, Watermark, load, load_with_notices, plugins, users_to_toml,
    };
}

/// Explains where a message would be routed, and why.
pub mod explain {
    pub use menzil_admin::explain::{Answer, Question, keys_of_file, of_definitions};
}

/// Checks definitions without a server.
pub mod definitions {
    pub use menzil_admin::definitions::{Objection, Screened, screen};
}
