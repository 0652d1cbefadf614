//! A real node in this process, with panics planted for single connections.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use menzil_base::config::{Settings, Size};
use menzil_base::transport::Stream;

use menzil_node::startup::Startup;
use tokio::net::TcpListener;

use crate::connection::isolation::planted::{IN_READ, IN_SESSION, PlantedPanics};
use crate::{Incoming, service_for};

// AMQP 0-9-1 methods, each as its class ID and method ID.
const CONNECTION_START_OK: [u8; 2] = [10, 11];
const CONNECTION_OPEN: [u8; 2] = [10, 40];
const CHANNEL_OPEN: [u8; 2] = [20, 10];
const QUEUE_DECLARE: [u8; 2] = [50, 10];

// The method IDs of their replies.
const CONNECTION_TUNE: u8 = 30;
const CONNECTION_OPEN_OK: u8 = 41;
const CHANNEL_OPEN_OK: u8 = 11;
const QUEUE_DECLARE_OK: u8 = 11;

struct Client {
    stream: TcpStream,
}

impl Client {
    fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_mins(1)))
            .unwrap();
        Self { stream }
    }

    /// Sends the bytes and reads until the answer contains `expected`.
    fn exchange(&mut self, request: &[u8], expected: &[u8]) {
        self.stream.write_all(request).unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(expected) {
            let mut byte = [0];
            self.stream.read_exact(&mut byte).unwrap();
            answer.extend(byte);
        }
    }

    /// Sends an AMQP method, and waits for the method `reply` of the same class.
    fn method(&mut self, channel: u8, [class, method]: [u8; 2], arguments: &[u8], reply: u8) {
        let size = u8::try_from(arguments.len() + 4).unwrap();
        let header = [1, 0, channel, 0, 0, 0, size, 0, class, 0, method];
        self.exchange(
            &[&header, arguments, &[0xCE]].concat(),
            &[0, class, 0, reply],
        );
    }

    /// An AMQP connection that owns the exclusive queue `q`.
    fn amqp(address: SocketAddr) -> Self {
        let mut client = Self::connect(address);
        client.exchange(b"AMQP\0\0\x09\x01", &[0, 10, 0, 10]);
        let start_ok = b"\0\0\0\0\x05PLAIN\0\0\0\x0c\0guest\0guest\x05en_US";
        client.method(0, CONNECTION_START_OK, start_ok, CONNECTION_TUNE);
        let tune_ok = b"\x01\0\0\0\0\0\x0c\0\x0a\0\x1f\0\x02\0\x02\0\0\0\0\xCE";
        client.exchange(tune_ok, b"");
        client.method(0, CONNECTION_OPEN, b"\x01/\0\0", CONNECTION_OPEN_OK);
        client.method(1, CHANNEL_OPEN, b"\0", CHANNEL_OPEN_OK);
        client.method(1, QUEUE_DECLARE, b"\0\0\x01q\x04\0\0\0\0", QUEUE_DECLARE_OK);
        client
    }

    /// An MQTT 3.1.1 client whose will is `will` on topic `t`.
    fn mqtt(address: SocketAddr) -> Self {
        let mut client = Self::connect(address);
        client.exchange(
            b"\x10\x15\0\x04MQTT\x04\x06\0\0\0\0\0\x01t\0\x04will",
            b"\x20\x02\0\0",
        );
        client
    }

    /// Sends the bytes into a planted panic, and waits until the server closes the socket.
    fn panics(mut self, planted: &PlantedPanics, request: &[u8]) {
        planted.lock().push(self.stream.local_addr().unwrap());
        self.stream.write_all(request).unwrap();
        if let Err(error) = self.stream.read_to_end(&mut Vec::new()) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        }
        planted.lock().clear();
    }
}

#[test]
fn a_panic_on_one_connection_ends_only_that_connection() {
    let directory = tempfile::tempdir().unwrap();
    let settings = Settings {
        data_dir: directory.path().into(),
        segment_bytes: Size::mib(1),
        ..Settings::default()
    };
    let (running, threads) = Startup::new(settings)
        .unwrap()
        .open(|_, _, _| Ok(()))
        .unwrap();
    let node = Arc::clone(&running);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let sockets = [(); 2].map(|()| runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap());
    let [amqp, mqtt] = sockets
        .each_ref()
        .map(|socket| socket.local_addr().unwrap());
    runtime.spawn(async move {
        menzil_node::tasks::spawn_tasks(&node);
        let listeners = node.settings.listeners().unwrap();
        let services = ["amqp", "mqtt"].map(|name| {
            let listener = listeners
                .iter()
                .find(|listener| listener.name == name)
                .unwrap();
            service_for(&node, listener, None).unwrap()
        });
        loop {
            let (service, (socket, peer)) = tokio::select! {
                Ok(accepted) = sockets[0].accept() => (&services[0], accepted),
                Ok(accepted) = sockets[1].accept() => (&services[1], accepted),
            };
            let incoming = Incoming {
                node: &node,
                stream: Stream::Plain(socket),
                peer,
                listener: "",
                entry_node: None,
            };
            Arc::clone(service).accept(incoming, &mut []);
        }
    });

    let mut subscriber = Client::mqtt(mqtt);
    // SUBSCRIBE to `t`, and its SUBACK.
    subscriber.exchange(b"\x82\x06\0\x01\0\x01t\0", b"\x90\x03\0\x01\0");
    for planted in [&IN_SESSION, &IN_READ] {
        let open_channel = b"\x01\0\x02\0\0\0\x05\0\x14\0\x0a\0\xCE";
        Client::amqp(amqp).panics(planted, open_channel);
        Client::mqtt(mqtt).panics(planted, b"\x30\x04\0\x01tx");
        subscriber.exchange(b"", b"will");
    }
    // The exclusive queue was released with its connection.
    Client::amqp(amqp);
    drop(runtime);
    threads.stop(&running);
}
