//! Private servers that a test can kill.

mod external;
mod menzil;

use std::ops::Deref;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use menzil_client::ConnectOptions;
use serde_json::{Value, json};

pub(crate) use self::external::Server;
pub(crate) use self::menzil::{Menzil, menzil_command};

/// How long a test waits for something that must happen.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(2);

/// Menzil or RabbitMQ. It stops when it is dropped.
pub(crate) struct Broker {
    control: Box<dyn Control>,
    pub(crate) port: u16,
    pub(crate) url: String,
}

/// Controls a server. The methods block the thread, so tests run on a multi-threaded runtime.
pub(crate) trait Control: Send + Sync {
    /// Sends SIGKILL.
    fn kill(&self);

    /// Starts a killed server on its data and its port.
    fn start(&self);

    /// Sends SIGSTOP, and waits until the server has stopped.
    fn freeze(&self);

    /// Sends SIGCONT.
    fn thaw(&self);

    /// Sets a broker's memory threshold. Zero raises the alarm that blocks publishers.
    fn set_watermark(&self, fraction: f64);

    /// Calls a broker's management API, such as `("PUT", "queues/%2F/orders", json!({}))`.
    fn api(&self, method: &str, target: &str, body: &Value) -> Value;
}

impl Broker {
    pub(crate) fn new() -> Self {
        Self::with(&[], &[])
    }

    /// The broker of the running tests that neither stop it nor share names. Bodies may have 1 MiB.
    pub(crate) fn shared() -> Arc<Self> {
        static SHARED: Mutex<Weak<Broker>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap();
        let broker = shared.upgrade().unwrap_or_else(|| {
            Arc::new(Self::with(
                &["message_bytes_max=1048576"],
                &["max_message_size=1048576"],
            ))
        });
        *shared = Arc::downgrade(&broker);
        broker
    }

    /// With `KEY=VALUE` settings for either broker.
    fn with(menzil: &[&str], rabbitmq: &[&str]) -> Self {
        if is_menzil() {
            return Menzil::spawn(menzil).into();
        }
        let server = Server::spawn(&[&["rabbitmq"], rabbitmq].concat());
        Self::on_port(server.port, Box::new(server))
    }

    fn on_port(port: u16, control: Box<dyn Control>) -> Self {
        let url = format!("amqp://guest:guest@127.0.0.1:{port}");
        Self { control, port, url }
    }

    pub(crate) fn options(&self) -> ConnectOptions {
        options_for(&self.url)
    }

    /// Removes and returns the ready messages of a queue, as the management API shows them.
    pub(crate) fn drain(&self, queue: &str) -> Vec<Value> {
        let target = format!("queues/%2F/{queue}/get");
        let mut all = Vec::new();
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

impl From<Menzil> for Broker {
    fn from(menzil: Menzil) -> Self {
        Self::on_port(menzil.port(), Box::new(menzil))
    }
}

impl Deref for Broker {
    type Target = dyn Control;

    fn deref(&self) -> &Self::Target {
        &*self.control
    }
}

pub(crate) fn is_menzil() -> bool {
    std::env::var("CLIENT_BROKER").as_deref() != Ok("rabbitmq")
}

/// Options that reconnect quickly.
pub(crate) fn options_for(url: &str) -> ConnectOptions {
    let mut options = ConnectOptions::new(url).unwrap();
    options.reconnect_delay_min = Duration::from_millis(10);
    options.reconnect_delay_max = Duration::from_millis(50);
    options.connect_timeout = TIMEOUT;
    options
}

/// Fails the test instead of waiting forever.
pub(crate) async fn soon<T>(future: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(TIMEOUT, future).await;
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
