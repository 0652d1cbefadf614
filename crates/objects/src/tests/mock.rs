//! An HTTP server that gives prepared answers in order, and records the requests.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;

use crate::Store;

/// After an answer that ends with this, the mock closes the connection.
pub(super) const CLOSE: &str = "\0";

pub(super) struct Mock {
    pub(super) url: String,
    pub(super) state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(super) struct State {
    answers: VecDeque<String>,
    pub(super) requests: Vec<String>,
    pub(super) connections: usize,
    pub(super) ignores_bodies: bool,
}

impl Mock {
    pub(super) fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = Arc::clone(&shared);
                state.lock().connections += 1;
                thread::spawn(move || serve(&stream, &state));
            }
        });
        Self { url, state }
    }

    pub(super) fn store(&self) -> Store {
        self.signed_store(&[])
    }

    /// A store with access keys and further variables.
    pub(super) fn signed_store(&self, variables: &[(&str, &str)]) -> Store {
        let keys = [
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "hidden-secret"),
            ("AWS_SESSION_TOKEN", "hidden-token"),
        ];
        self.store_with(&[&keys, variables].concat())
    }

    pub(super) fn store_with(&self, variables: &[(&str, &str)]) -> Store {
        let variables = [&[("AWS_ENDPOINT_URL", self.url.as_str())], variables].concat();
        super::open("s3://bucket/a &b", &variables).unwrap()
    }

    pub(super) fn answer(&self, status: u16, body: &str) {
        self.answer_with(status, "", body);
    }

    pub(super) fn answer_with(&self, status: u16, headers: &str, body: &str) {
        let length = body.len();
        self.raw(&format!(
            "HTTP/1.1 {status} X\r\n{headers}content-length: {length}\r\n\r\n{body}"
        ));
    }

    pub(super) fn raw(&self, answer: &str) {
        self.state.lock().answers.push_back(answer.to_owned());
    }

    /// Removes and returns the requests so far.
    pub(super) fn requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().requests)
    }
}

/// An error document whose message repeats secrets, as those of real stores do.
pub(super) fn error(code: &str) -> String {
    format!("<Error><Code>{code}</Code><Message>X-Amz-Security-Token=hidden</Message></Error>")
}

fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    loop {
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") {
            if reader.read_line(&mut request)? == 0 {
                return Ok(());
            }
        }
        let length = request
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "))
            .map_or(0, |length| length.parse().unwrap());
        if !state.lock().ignores_bodies {
            reader.by_ref().take(length).read_to_string(&mut request)?;
        }
        state.lock().requests.push(request);
        let answer = state.lock().answers.pop_front().unwrap();
        stream.write_all(answer.trim_end_matches(CLOSE).as_bytes())?;
        if answer.ends_with(CLOSE) {
            return Ok(());
        }
    }
}
