//! Commands that need no server.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::ToSocketAddrs as _;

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
        /// Password; prompted for or read from standard input if omitted
        #[arg(value_name = "PASSWORD")]
        secret: Option<String>,
        /// Algorithm: sha256 or sha512
        #[arg(
            long = "hashing-algorithm",
            value_name = "NAME",
            default_value = "sha256",
            ignore_case = true,
            hide_possible_values = true
        )]
        algorithm: Algorithm,
    },
    /// List the commands that begin with a prefix
    #[command(hide = true)]
    Autocomplete { prefix: Option<String> },
    /// List all commands; same as `help --list-commands`
    #[command(hide = true)]
    ListCommands,
    /// List the supported TLS versions
    TlsVersions,
    /// List the supported cipher suites
    CipherSuites {
        /// Ignored, since all are enabled by default
        #[arg(long, hide = true)]
        all: bool,
    },
    /// Resolve a host name on this machine
    #[command(hide = true)]
    ResolveHostname {
        hostname: String,
        #[arg(long = "address-family", default_value = "ipv4", ignore_case = true,
              value_parser = ["ipv4", "ipv6", "inet", "inet6"])]
        family: String,
        /// Accepted for compatibility; this is the default.
        #[arg(long, hide = true)]
        offline: bool,
    },
    /// List the network interfaces of this machine
    #[command(hide = true)]
    ListNetworkInterfaces {
        /// Accepted for compatibility; this is the default.
        #[arg(long, hide = true)]
        offline: bool,
    },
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
                let password = secret
                    .map_or_else(ask_password, Ok)
                    .map_err(|reason| Exit::Usage.with_message(reason))?;
                print_password_hash(output, &password, algorithm)?;
            }
            Self::Autocomplete { prefix } => print_completions(output, &prefix.unwrap_or_default()),
            Self::ListCommands => list_commands(output),
            Self::TlsVersions => {
                output.print_banner("Listing the supported TLS versions");
                let lines = ["tlsv1.3", "tlsv1.2"].map(str::to_owned);
                output.print_result(&json!({"versions": lines}), &lines);
            }
            Self::CipherSuites { .. } => {
                output.print_banner("Listing the supported cipher suites in OpenSSL format");
                let lines: Vec<_> = rustls::crypto::ring::ALL_CIPHER_SUITES
                    .iter()
                    .filter_map(|suite| suite.suite().as_str())
                    .map(openssl_name)
                    .collect();
                output.print_result(&json!(lines), &lines);
            }
            Self::ResolveHostname {
                hostname, family, ..
            } => {
                let is_ipv6 = family.ends_with('6');
                resolve_hostname(output, &hostname, is_ipv6)?;
            }
            Self::ListNetworkInterfaces { .. } => list_interfaces(output)?,
        }
        Ok(())
    }
}

fn print_password_hash(output: &Output, password: &str, algorithm: Algorithm) -> Result<(), Error> {
    if password.is_empty() {
        return Err(Exit::Usage.with_message("the password must not be empty"));
    }
    let hash = match algorithm {
        Algorithm::Sha256 => salted_hash::<Sha256>(password),
        Algorithm::Sha512 => salted_hash::<Sha512>(password),
    };
    // Scripts read the hash from the second line, so a first line is needed. Unlike
    // RabbitMQ's, it does not contain the password.
    output.print_info("Will hash password");
    output.print_result(&json!({"result": "ok", "value": hash}), &[hash]);
    Ok(())
}

fn print_completions(output: &Output, prefix: &str) {
    let parser = super::Verb::parser();
    let names: BTreeSet<_> = parser
        .get_subcommands()
        .flat_map(|command| command.get_all_aliases().chain([command.get_name()]))
        .filter(|name| name.starts_with(prefix))
        .collect();
    let lines: Vec<_> = names.into_iter().map(str::to_owned).collect();
    output.print_result(&json!(lines), &lines);
}

/// Prints all supported commands. Unlike `--help`, it includes hidden commands and aliases.
fn list_commands(output: &Output) {
    let parser = super::Verb::parser();
    let mut commands = BTreeMap::new();
    for command in parser.get_subcommands() {
        let about = command.get_about().map(ToString::to_string);
        for name in command.get_all_aliases().chain([command.get_name()]) {
            commands.insert(name, about.clone().unwrap_or_default());
        }
    }
    commands.retain(|name, _| !super::absent::Verb::is_refused(name));
    let lines = commands
        .iter()
        .map(|(name, about)| format!("   {name:<40} {about}"));
    output.print_result(&json!(commands), &lines.collect::<Vec<_>>());
}

/// Converts the name of a cipher suite from the spelling of rustls to OpenSSL's. For example,
/// `TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256` becomes `ECDHE-RSA-AES128-GCM-SHA256`.
fn openssl_name(name: &str) -> String {
    let Some((key_exchange, cipher)) = name.split_once("_WITH_") else {
        return name.replace("TLS13_", "TLS_");
    };
    // OpenSSL omits the hash from the names of the ChaCha20-Poly1305 suites of TLS 1.2.
    let cipher = cipher.replace("AES_", "AES").replace("1305_SHA256", "1305");
    format!("{}_{cipher}", key_exchange.trim_start_matches("TLS_")).replace('_', "-")
}

fn resolve_hostname(output: &Output, hostname: &str, is_ipv6: bool) -> Result<(), Error> {
    let family = if is_ipv6 { "IPv6" } else { "IPv4" };
    output.print_banner(&format!("Resolving {hostname} to {family} addresses"));
    // The resolver requires a port, which is not used.
    let addresses = (hostname, 0).to_socket_addrs().into_iter().flatten();
    let addresses: BTreeSet<_> = addresses
        .filter(|address| address.is_ipv6() == is_ipv6)
        .map(|address| address.ip().to_string())
        .collect();
    if addresses.is_empty() {
        return Err(Exit::Data.with_message(format!("{hostname:?} has no {family} address")));
    }
    let value = json!({
        "result": "ok",
        "hostname": hostname,
        "address_family": family,
        "addresses": addresses,
    });
    output.print_result(&value, &Vec::from_iter(addresses));
    Ok(())
}

fn list_interfaces(output: &Output) -> Result<(), Error> {
    output.print_banner("Listing network interfaces");
    let mut interfaces = BTreeMap::<_, Vec<_>>::new();
    for interface in
        if_addrs::get_if_addrs().map_err(|error| Exit::Unavailable.with_message(error))?
    {
        let address = interface.ip().to_string();
        interfaces.entry(interface.name).or_default().push(address);
    }
    let mut lines = Vec::new();
    for (name, addresses) in &interfaces {
        lines.push(format!("Interface {name}"));
        lines.extend(addresses.iter().map(|address| format!("addr: {address}")));
    }
    output.print_result(&json!({"result": "ok", "interfaces": interfaces}), &lines);
    Ok(())
}

/// Hashes a password in RabbitMQ's format. The result is the Base64 encoding of a 4-byte salt,
/// followed by the digest of the salt and the password.
fn salted_hash<D: Digest>(password: &str) -> String {
    // `RandomState` is seeded by the operating system, so hashing a constant gives random bytes.
    let [a, b, c, d, ..] = RandomState::new().hash_one(0_u8).to_le_bytes();
    let salt = [a, b, c, d];
    let digest = D::new()
        .chain_update(salt)
        .chain_update(password)
        .finalize();
    Base64::encode_string(&[salt.as_slice(), digest.as_slice()].concat())
}
