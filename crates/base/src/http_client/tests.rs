//! Tests the reuse of connections against a server on loopback.

use menzil_tls::{Authorities, ServerVerifier, Trust};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::*;

const RESPONSES_PER_CONNECTION: usize = 200;

/// Answers requests with the connection's number, and finally closes it instead of answering.
async fn serve(mut socket: TcpStream, number: u8) {
    socket.set_nodelay(true).unwrap();
    let (reader, mut writer) = socket.split();
    let mut lines = BufReader::new(reader).lines();
    let mut responses = 0;
    while let Ok(Some(line)) = lines.next_line().await {
        if responses == RESPONSES_PER_CONNECTION {
            return;
        }
        if line.is_empty() {
            writer
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n")
                .await
                .unwrap();
            writer.write_u8(number).await.unwrap();
            responses += 1;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_is_reused_until_the_server_closes_it() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap())
        .parse()
        .unwrap();
    tokio::spawn(async move {
        for number in 1..=u8::MAX {
            let (socket, _) = listener.accept().await.unwrap();
            tokio::spawn(serve(socket, number));
        }
    });
    let trust = Trust::Authorities(Authorities::from_certificates(std::iter::empty()));
    let tls = ServerVerifier::new(trust, "ca").into_config().unwrap();
    let client = HttpClient::with_pool(tls, &Settings::default());

    for _ in 0..RESPONSES_PER_CONNECTION {
        assert_eq!(*client.fetch(&url, None).await.unwrap(), [1]);
    }
    assert_eq!(*client.fetch(&url, None).await.unwrap(), [2]);
}
