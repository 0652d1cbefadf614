//! A real node in this process, with panics planted for single connections.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use menzil_base::config::{Settings, Size};
use menzil_base::transport::Stream;

use menzil_node::startup::Startup;
use tokio::net::TcpListener;

use crate::connection::isolation::planted::{IN_READ, IN_SESSION, Planted};
use crate::{Incoming, service_for};

struct Client(TcpStream);

impl Client {
    fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_mins(1)))
            .unwrap();
        Self(stream)
    }

    /// Sends the bytes and reads until the answer contains `expected`.
    fn ask(&mut self, request: &[u8], expected: &[u8]) {
        self.0.write_all(request).unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(expected) {
            let mut byte = [0];
            self.0.read_exact(&mut byte).unwrap();
            answer.extend(byte);
        }
    }

    fn method(&mut self, channel: u8, [class, method]: [u8; 2], arguments: &[u8], reply: u8) {
        let size = u8::try_from(arguments.len() + 4).unwrap();
        let header = [1, 0, channel, 0, 0, 0, size, 0, class, 0, method];
        self.ask(
            &[&header, arguments, &[0xCE]].concat(),
            &[0, class, 0, reply],
        );
    }

    /// An AMQP connection that owns the exclusive queue `q`.
    fn amqp(address: SocketAddr) -> Self {
        let mut client = Self::connect(address);
        client.ask(b"AMQP\0\0\x09\x01", &[0, 10, 0, 10]);
        let start_ok = b"\0\0\0\0\x05PLAIN\0\0\0\x0c\0guest\0guest\x05en_US";
        client.method(0, [10, 11], start_ok, 30);
        client.ask(
            b"\x01\0\0\0\0\0\x0c\0\x0a\0\x1f\0\x02\0\x02\0\0\0\0\xCE",
            b"",
        );
        client.method(0, [10, 40], b"\x01/\0\0", 41);
        client.method(1, [20, 10], b"\0", 11);
        client.method(1, [50, 10], b"\0\0\x01q\x04\0\0\0\0", 11);
        client
    }

    /// An MQTT 3.1.1 client whose will is `will` on topic `t`.
    fn mqtt(address: SocketAddr) -> Self {
        let mut client = Self::connect(address);
        client.ask(
            b"\x10\x15\0\x04MQTT\x04\x06\0\0\0\0\0\x01t\0\x04will",
            b"\x20\x02\0\0",
        );
        client
    }

    /// Sends the bytes into a planted panic, and waits until the server closes the socket.
    fn panics(mut self, planted: &Planted, request: &[u8]) {
        planted.lock().push(self.0.local_addr().unwrap());
        self.0.write_all(request).unwrap();
        if let Err(error) = self.0.read_to_end(&mut Vec::new()) {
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
    let [amqp, mqtt] = sockets.each_ref().map(|one| one.local_addr().unwrap());
    runtime.spawn(async move {
        menzil_node::tasks::spawn_tasks(&node);
        let listeners = node.settings.listeners().unwrap();
        let services = ["amqp", "mqtt"].map(|name| {
            let listener = listeners.iter().find(|one| one.name == name).unwrap();
            service_for(&node, listener, None).unwrap()
        });
        loop {
            let (service, (socket, peer)) = tokio::select! {
                Ok(accepted) = sockets[0].accept() => (&services[0], accepted),
                Ok(accepted) = sockets[1].accept() => (&services[1], accepted),
            };
            let node = &node;
            let stream = Stream::Plain(socket);
            let incoming = Incoming {
                node,
                stream,
                peer,
                listener: "",
                entry: None,
            };
            Arc::clone(service).accept(incoming, &mut []);
        }
    });

    let mut subscriber = Client::mqtt(mqtt);
    subscriber.ask(b"\x82\x06\0\x01\0\x01t\0", b"\x90\x03\0\x01\0");
    for planted in [&IN_SESSION, &IN_READ] {
        let open_channel = b"\x01\0\x02\0\0\0\x05\0\x14\0\x0a\0\xCE";
        Client::amqp(amqp).panics(planted, open_channel);
        Client::mqtt(mqtt).panics(planted, b"\x30\x04\0\x01tx");
        subscriber.ask(b"", b"will");
    }
    // The exclusive queue was released with its connection.
    Client::amqp(amqp);
    drop(runtime);
    threads.stop(&running);
}
