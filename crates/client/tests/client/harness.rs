//! Private servers that a test can kill, through `tests/interop/serve.py`.

use std::io::{BufRead, BufReader, Write};
use std::ops::Deref;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use menzil_client::ConnectOptions;
use serde_json::{Value, json};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// How long a test waits for something that must happen.
pub(crate) const PATIENCE: Duration = Duration::from_mins(2);

/// Its methods block the thread, so tests run on a multi-threaded runtime.
pub(crate) struct Server {
    process: Mutex<(Child, BufReader<ChildStdout>)>,
    pub(crate) port: u16,
}

pub(crate) struct Broker {
    server: Server,
    pub(crate) url: String,
}

impl Server {
    pub(crate) fn spawn(arguments: &[&str]) -> Self {
        let mut child = Command::new("python3")
            .args(["-B", &format!("{ROOT}/tests/interop/serve.py")])
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let port = serde_json::from_value(answer(&mut output)).unwrap();
        let process = Mutex::new((child, output));
        Self { process, port }
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(&self) {
        self.ask(&json!(["kill"]));
    }

    /// Starts a killed server on its data and its port.
    pub(crate) fn start(&self) {
        self.ask(&json!(["start"]));
    }

    pub(crate) fn ask(&self, command: &Value) -> Value {
        let (child, output) = &mut *self.process.lock().unwrap();
        writeln!(child.stdin.as_mut().unwrap(), "{command}").unwrap();
        answer(output)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process.clear_poison();
        self.process.get_mut().unwrap().0.wait().unwrap();
    }
}

fn answer(output: &mut impl BufRead) -> Value {
    let line = output.lines().next().expect("serve.py failed").unwrap();
    serde_json::from_str(&line).unwrap()
}

impl Broker {
    pub(crate) fn new() -> Self {
        Self::with(&[], &[])
    }

    /// One broker for the tests that neither stop it nor share names. Bodies may have 1 MiB.
    pub(crate) fn shared() -> &'static Self {
        static SHARED: LazyLock<Broker> = LazyLock::new(|| {
            Broker::with(
                &["message_bytes_max=1048576"],
                &["max_message_size=1048576"],
            )
        });
        &SHARED
    }

    /// With `KEY=VALUE` settings for either broker.
    pub(crate) fn with(menzil: &[&str], rabbitmq: &[&str]) -> Self {
        let binary = menzil_binary();
        let server = Server::spawn(&if is_menzil() {
            [&["menzil", &binary], menzil].concat()
        } else {
            [&["rabbitmq"], rabbitmq].concat()
        });
        let url = format!("amqp://guest:guest@127.0.0.1:{}", server.port);
        Self { server, url }
    }

    pub(crate) fn options(&self) -> ConnectOptions {
        options_for(&self.url)
    }

    /// Calls the management API, such as `("PUT", "queues/%2F/orders", json!({}))`.
    pub(crate) fn api(&self, method: &str, target: &str, body: &Value) -> Value {
        self.ask(&json!(["api", method, target, body]))
    }

    /// Removes and returns the ready messages of a queue, as the management API shows them.
    pub(crate) fn drain(&self, queue: &str) -> Vec<Value> {
        let (target, mut all) = (format!("queues/%2F/{queue}/get"), Vec::new());
        let request = json!({"count": 1000, "ackmode": "ack_requeue_false", "encoding": "auto"});
        loop {
            let some = self.api("POST", &target, &request);
            let mut some: Vec<Value> = serde_json::from_value(some).unwrap();
            if some.is_empty() {
                return all;
            }
            all.append(&mut some);
        }
    }

    /// The same, as bodies.
    pub(crate) fn drain_bodies(&self, queue: &str) -> Vec<String> {
        let body = |message: &Value| message["payload"].as_str().unwrap().to_owned();
        self.drain(queue).iter().map(body).collect()
    }
}

impl Deref for Broker {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.server
    }
}

pub(crate) fn menzil_binary() -> String {
    std::env::var("INTEROP_BINARY").unwrap_or_else(|_| format!("{ROOT}/target/debug/menzil"))
}

pub(crate) fn is_menzil() -> bool {
    std::env::var("CLIENT_BROKER").as_deref() != Ok("rabbitmq")
}

/// Options that reconnect quickly.
pub(crate) fn options_for(url: &str) -> ConnectOptions {
    let mut options = ConnectOptions::new(url).unwrap();
    options.reconnect_delay_min = Duration::from_millis(10);
    options.reconnect_delay_max = Duration::from_millis(50);
    options.connect_timeout = PATIENCE;
    options
}

/// Fails the test instead of waiting forever.
pub(crate) async fn soon<T>(future: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(PATIENCE, future).await;
    result.expect("timed out")
}

pub(crate) async fn until(mut condition: impl FnMut() -> bool) {
    soon(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}
