//! Sets `BUILD_VERSION`, the text of `menzil --version`: `0.3.0 (d6df84e7)`, or `0.3.0` if the
//! commit is unknown. The commit is the variable `MENZIL_COMMIT`, or else the checkout's `HEAD`.
//! Refuses to build for Windows.
//!
//! The name must not start with `MENZIL_`: `cargo run` passes it on, and the server would refuse it
//! as an unknown setting.

use std::env;
use std::path::Path;
use std::process::Command;

/// Relative to this crate. It is named explicitly, because Git's own search could find an unrelated
/// repository above an unpacked source archive.
const GIT_DIR: &str = "../../.git";
const HASH_DIGITS: usize = 8;

fn main() {
    if env::var_os("CARGO_CFG_WINDOWS").is_some() {
        println!("cargo::error=Menzil does not run on Windows; use WSL or the container image");
    }
    println!("cargo::rerun-if-env-changed=MENZIL_COMMIT");
    let mut version = env::var("CARGO_PKG_VERSION").unwrap_or_default();
    if let Some(commit) = given_commit().or_else(checked_out_commit) {
        version = format!("{version} ({})", shorten(&commit));
    }
    println!("cargo::rustc-env=BUILD_VERSION={version}");
}

fn given_commit() -> Option<String> {
    let value = env::var_os("MENZIL_COMMIT")?;
    let commit = value.to_string_lossy().trim().to_owned();
    if !commit.chars().all(|c| c.is_ascii_graphic()) {
        println!("cargo::error=MENZIL_COMMIT must be one word of ASCII, such as a commit's hash");
        return None;
    }
    (!commit.is_empty()).then_some(commit)
}

fn checked_out_commit() -> Option<String> {
    let commit = git(&["rev-parse", "--verify", "HEAD"])?;
    let git_path = |name| git(&["rev-parse", "--git-path", name]);
    // Cargo would run this script in every build if a watched path did not exist.
    for path in ["HEAD", "reftable"].into_iter().filter_map(git_path) {
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    // A packed branch has no file until its next commit, so its directory is watched instead.
    if let Some(branch) = git(&["symbolic-ref", "HEAD"])
        && let Some(file) = git_path(&branch)
        && let Some(path) = Path::new(&file).ancestors().find(|path| path.exists())
    {
        println!("cargo::rerun-if-changed={}", path.display());
    }
    Some(commit)
}

/// Abbreviates a hash, and leaves any other text as it is.
fn shorten(commit: &str) -> &str {
    let is_hash = commit.chars().all(|c| c.is_ascii_hexdigit());
    if is_hash {
        commit.get(..HASH_DIGITS).unwrap_or(commit)
    } else {
        commit
    }
}

/// The command's output, or `None` if it fails or Git is not installed.
fn git(arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    command.args(["--git-dir", GIT_DIR]).args(arguments);
    let output = command
        .output()
        .ok()
        .filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
