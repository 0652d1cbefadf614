//! Tests of the load generator against stub brokers.

#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test and its stub fail by panicking"
)]

mod amqp;
mod mqtt;

use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// Serves each connection to a free port on its own thread. Returns the port and the shared stub.
fn listen<S: Send + 'static>(stub: S, serve: fn(TcpStream, &Mutex<S>)) -> (u16, Arc<Mutex<S>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let stub = Arc::new(Mutex::new(stub));
    let shared = stub.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let stub = shared.clone();
            std::thread::spawn(move || serve(stream, &stub));
        }
    });
    (port, stub)
}

fn report(line: &str) -> Result<String, menzil_bench::BenchError> {
    menzil_bench::report(line.split_whitespace().map(str::to_owned))
}

/// Returns the first value of a JSON field, or `None` if it is `null`.
fn field(text: &str, name: &str) -> Option<f64> {
    let (_, rest) = text.split_once(&format!("\"{name}\":")).unwrap();
    rest.split([',', '}']).next().unwrap().parse().ok()
}
