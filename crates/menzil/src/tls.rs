//! `menzil tls dev`: creates a CA and server and client certificates for development.
//!
//! The CA's key is never written, so the CA cannot sign any other certificate.

use std::error::Error;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose,
};

use crate::{Failure, print};

#[derive(Debug, Subcommand)]
pub(crate) enum TlsCommand {
    /// Create a CA and server and client certificates for development
    ///
    /// Prints the settings that use them. No file is overwritten.
    Dev(DevArguments),
}

#[derive(Debug, Args)]
pub(crate) struct DevArguments {
    /// Output directory
    #[arg(long, value_name = "DIR", default_value = "./tls")]
    dir: PathBuf,
    /// Server name besides localhost; can be repeated
    #[arg(long = "host", value_name = "NAME")]
    hosts: Vec<String>,
    /// Client CN; can be repeated
    #[arg(long = "client", value_name = "USER", default_value = "guest", value_parser = parse_client_name)]
    clients: Vec<String>,
    /// Validity period in days
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

pub(crate) fn run(TlsCommand::Dev(arguments): &TlsCommand) -> Result<(), Failure> {
    let failed = |error: &dyn Error| Failure::new(format!("{}: {error}", arguments.dir.display()));
    let files = generate(arguments)
        .map_err(|error| Failure::usage(format!("cannot create certificates: {error}")))?;
    let dir = std::path::absolute(&arguments.dir).map_err(|error| failed(&error))?;
    if let Some((name, _)) = files.iter().find(|(name, _)| dir.join(name).exists()) {
        return Err(Failure::new(format!(
            "{} already contains {name}; choose another directory with --dir",
            dir.display()
        )));
    }
    write(&dir, &files).map_err(|error| failed(&error))?;

    // The paths are quoted as JSON strings, which TOML also accepts.
    let [certificate, key, authority] = ["server.pem", "server.key", "ca.pem"]
        .map(|name| serde_json::Value::from(dir.join(name).to_string_lossy()));
    print(&format!(
        "amqp_tls = \"127.0.0.1:5671\"\n\
         mqtt_tls = \"127.0.0.1:8883\"\n\
         http_tls = \"127.0.0.1:15671\"\n\
         tls_certificate = {certificate}\n\
         tls_key = {key}\n\
         # Clients must trust ca.pem. To require client certificates, add:\n\
         # tls_client_ca = {authority}\n"
    ));
    Ok(())
}

/// Generates the certificates and keys. Returns the name and content of each file.
fn generate(arguments: &DevArguments) -> Result<Vec<(String, String)>, rcgen::Error> {
    let mut authority = new_parameters("Menzil development CA", Vec::new(), arguments.days)?;
    // A path length of 0 forbids intermediate CAs.
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;

    let mut files = vec![("ca.pem".to_owned(), authority.pem())];
    let mut issue = |stem: &str, mut parameters: CertificateParams, purpose| {
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![purpose];
        let key = KeyPair::generate()?;
        files.push((
            format!("{stem}.pem"),
            parameters.signed_by(&key, &authority)?.pem(),
        ));
        files.push((format!("{stem}.key"), key.serialize_pem()));
        Ok::<_, rcgen::Error>(())
    };

    let mut hosts = arguments.hosts.clone();
    hosts.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    issue(
        "server",
        new_parameters("localhost", hosts, arguments.days)?,
        ExtendedKeyUsagePurpose::ServerAuth,
    )?;
    for user in &arguments.clients {
        issue(
            &format!("client-{user}"),
            new_parameters(user, Vec::new(), arguments.days)?,
            ExtendedKeyUsagePurpose::ClientAuth,
        )?;
    }
    Ok(files)
}

fn new_parameters(
    name: &str,
    hosts: Vec<String>,
    days: u32,
) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = CertificateParams::new(hosts)?;
    parameters.distinguished_name.push(DnType::CommonName, name);
    // The certificate is backdated, because a peer's clock may be behind.
    parameters.not_before = (SystemTime::now() - DAY).into();
    parameters.not_after = (SystemTime::now() + DAY * days).into();
    parameters.use_authority_key_identifier_extension = true;
    Ok(parameters)
}

fn write(dir: &Path, files: &[(String, String)]) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    for (name, text) in files {
        let path = dir.join(name);
        let is_key = path.extension().is_some_and(|extension| extension == "key");
        let mode = if is_key { 0o600 } else { 0o644 };
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(path)?;
        file.write_all(text.as_bytes())?;
    }
    Ok(())
}

fn parse_client_name(user: &str) -> Result<String, &'static str> {
    if user.is_empty() || user.contains('/') {
        return Err("must not be empty or contain /, because it is used in a file name");
    }
    Ok(user.to_owned())
}

const DAY: Duration = Duration::from_hours(24);
