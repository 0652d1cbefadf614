//! A Menzil server in a child process.

use std::env;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use parking_lot::Mutex;
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpSocket;
use ureq::Agent;
use ureq::http::Request;

use super::{Control, TIMEOUT};

pub(crate) struct Menzil {
    /// Declared first, so that the process ends before its directory is removed.
    process: Mutex<Option<Process>>,
    directory: TempDir,
    settings: Vec<String>,
    /// Bound to the AMQP port without listening, so that no other test gets it during a restart.
    reservation: TcpSocket,
}

impl Menzil {
    /// Starts a server with `KEY=VALUE` settings, whatever `CLIENT_BROKER` says.
    pub(crate) fn spawn(settings: &[&str]) -> Self {
        let reservation = TcpSocket::new_v4().unwrap();
        reservation.set_reuseaddr(true).unwrap();
        reservation.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let menzil = Self {
            process: Mutex::new(None),
            directory: TempDir::new().unwrap(),
            settings: settings.iter().copied().map(str::to_owned).collect(),
            reservation,
        };
        menzil.start();
        menzil
    }

    pub(super) fn port(&self) -> u16 {
        self.reservation.local_addr().unwrap().port()
    }

    /// The `HOST:PORT` of a listener.
    pub(crate) fn address(&self, listener: &str) -> String {
        let process = self.process.lock();
        let prefix = format!("{listener}=");
        let mut words = process.as_ref().unwrap().ready_line.split_whitespace();
        let address = words.find_map(|word| word.strip_prefix(&prefix));
        address.unwrap().to_owned()
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.process.lock().as_ref().unwrap().child)
    }
}

impl Control for Menzil {
    fn kill(&self) {
        *self.process.lock() = None;
    }

    fn start(&self) {
        let mut command = menzil_command();
        command
            .args(["server", "--mqtt=off", "--stream=off", "--metrics=off"])
            .args(["--http=127.0.0.1:0", "--set=segment_bytes=4 MiB"])
            .arg(format!("--amqp=127.0.0.1:{}", self.port()))
            .arg("--data-dir")
            .arg(self.directory.path().join("data"));
        for setting in &self.settings {
            command.args(["--set", setting]);
        }
        let log = self.directory.path().join("log");
        *self.process.lock() = Some(Process::start(&mut command, &log));
    }

    fn freeze(&self) {
        let pid = self.pid();
        kill_process(pid, Signal::STOP).unwrap();
        retry_on_intr(|| waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED)).unwrap();
    }

    fn thaw(&self) {
        kill_process(self.pid(), Signal::CONT).unwrap();
    }

    fn set_watermark(&self, fraction: f64) {
        let body = json!({"memory_high_watermark": fraction});
        self.api("PUT", "watermarks", &body);
    }

    fn api(&self, method: &str, target: &str, body: &Value) -> Value {
        let agent = Agent::config_builder()
            .proxy(None)
            .http_status_as_error(false)
            .timeout_global(Some(TIMEOUT))
            .build()
            .new_agent();
        let address = self.address("http");
        let request = Request::builder()
            .method(method)
            .uri(format!("http://guest:guest@{address}/api/{target}"))
            .header("content-type", "application/json");
        let mut response = if body.is_null() {
            agent.run(request.body(()).unwrap()).unwrap()
        } else {
            agent.run(request.body(body.to_string()).unwrap()).unwrap()
        };
        let text = std::io::read_to_string(response.body_mut().as_reader()).unwrap();
        let status = response.status();
        assert!(status.is_success(), "{method} {target}: {status} {text}");
        if text.is_empty() {
            return Value::Null;
        }
        serde_json::from_str(&text).unwrap()
    }
}

/// A server that is ready. It is killed when it is dropped.
struct Process {
    child: Child,
    ready_line: String,
}

impl Process {
    fn start(command: &mut Command, log: &Path) -> Self {
        command.stdout(Stdio::piped());
        command.stderr(File::create(log).unwrap());
        let mut process = Self {
            child: command.spawn().unwrap(),
            ready_line: String::new(),
        };
        let mut output = BufReader::new(process.child.stdout.as_mut().unwrap());
        output.read_line(&mut process.ready_line).unwrap();
        assert!(
            process.ready_line.starts_with("menzil ready "),
            "Menzil did not start: {}",
            fs::read_to_string(log).unwrap()
        );
        process
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The `menzil` program of this build, or `INTEROP_BINARY`, with an empty environment.
pub(crate) fn menzil_command() -> Command {
    let binary = env::var_os("INTEROP_BINARY").map_or_else(built_binary, PathBuf::from);
    assert!(
        binary.exists(),
        "{} does not exist: run `make debug`, or `cargo test` for the whole workspace",
        binary.display()
    );
    let mut command = Command::new(binary);
    command.env_clear().stdin(Stdio::null());
    command
}

/// Cargo tells a test only where its own package's programs are. It puts all programs in the profile's
/// directory, and this test somewhere below that.
fn built_binary() -> PathBuf {
    let test = env::current_exe().unwrap();
    let mut candidates = test.ancestors().map(|directory| directory.join("menzil"));
    candidates
        .find(|path| path.is_file())
        .unwrap_or_else(|| "target/debug/menzil".into())
}
