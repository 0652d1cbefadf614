//! RabbitMQ and PostgreSQL servers, which `tests/interop/serve.py` runs.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Mutex;

use serde_json::{Value, json};

use super::Control;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

pub(crate) struct Server {
    process: Mutex<(Child, BufReader<ChildStdout>)>,
    pub(crate) port: u16,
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

    fn ask(&self, command: &Value) -> Value {
        let (child, output) = &mut *self.process.lock().unwrap();
        writeln!(child.stdin.as_mut().unwrap(), "{command}").unwrap();
        answer(output)
    }
}

impl Control for Server {
    fn kill(&self) {
        self.ask(&json!(["kill"]));
    }

    fn start(&self) {
        self.ask(&json!(["start"]));
    }

    fn freeze(&self) {
        self.ask(&json!(["freeze"]));
    }

    fn thaw(&self) {
        self.ask(&json!(["thaw"]));
    }

    fn set_watermark(&self, fraction: f64) {
        self.ask(&json!(["watermark", fraction]));
    }

    fn api(&self, method: &str, target: &str, body: &Value) -> Value {
        self.ask(&json!(["api", method, target, body]))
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
