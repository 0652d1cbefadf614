//! Commands that need no server.

use std::hash::{BuildHasher as _, RandomState};

use base64ct::{Base64, Encoding as _};
use clap::{Subcommand, ValueEnum};
use serde_json::json;
use sha2::{Digest, Sha256, Sha512};

use crate::AskPassword;
use crate::error::{Error, Exit};
use crate::output::Output;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Print a password hash for a definitions file
    HashPassword {
        /// If omitted, prompted for or read from standard input
        #[arg(value_name = "PASSWORD")]
        secret: Option<String>,
        /// sha256 or sha512
        #[arg(
            long = "hashing-algorithm",
            value_name = "NAME",
            default_value = "sha256",
            ignore_case = true,
            hide_possible_values = true
        )]
        algorithm: Algorithm,
    },
    /// Do nothing: a node never waits for peers at startup
    #[command(hide = true)]
    ForceBoot,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Algorithm {
    Sha256,
    Sha512,
}

impl Verb {
    pub(crate) fn run(self, output: &Output, ask_password: AskPassword) -> Result<(), Error> {
        match self {
            Self::HashPassword { secret, algorithm } => {
                let password = secret.map_or_else(ask_password, Ok);
                let password = password.map_err(|why| Exit::Usage.because(why))?;
                if password.is_empty() {
                    return Err(Exit::Usage.because("the password must not be empty"));
                }
                let hash = match algorithm {
                    Algorithm::Sha256 => salted::<Sha256>(&password),
                    Algorithm::Sha512 => salted::<Sha512>(&password),
                };
                // Scripts take the second line. RabbitMQ repeats the password in the first.
                output.remark("Will hash password");
                output.result(&json!({"result": "ok", "value": hash}), &[hash]);
            }
            Self::ForceBoot => output.remark("Nothing to do: a node never waits for peers"),
        }
        Ok(())
    }
}

/// RabbitMQ's format: `base64(salt:4 ‖ digest(salt ‖ password))`.
fn salted<D: Digest>(password: &str) -> String {
    // The standard library takes the keys of this hasher from the operating system.
    let [a, b, c, d, ..] = RandomState::new().hash_one(0_u8).to_le_bytes();
    let salt = [a, b, c, d];
    let digest = D::new()
        .chain_update(salt)
        .chain_update(password)
        .finalize();
    Base64::encode_string(&[salt.as_slice(), digest.as_slice()].concat())
}
