//! The PostgreSQL sink's connections: TLS, failures and other users of the database.

use std::fs;
use std::process::Command;

use menzil_documents::Error;
use menzil_documents::sink::{Cursor, Store};

use super::assert_fails;
use crate::stores::{Postgres, append, name, run, stored};

fn connect(url: &str) -> Result<(), Error> {
    Store::postgres(url)?.sink("/").collections().map(drop)
}

/// Makes a self-signed certificate for `localhost`, or one that `issuer` signs.
fn certificate(server: &Postgres, file: &str, issuer: Option<&str>) {
    let mut arguments = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={file} \
         -addext subjectAltName=DNS:localhost -keyout {file}.key -out {file}.crt"
    );
    if let Some(issuer) = issuer {
        let signed = format!(" -CA {issuer}.crt -CAkey {issuer}.key");
        arguments.extend([&signed, " -addext basicConstraints=CA:FALSE"]);
    }
    run(Command::new("openssl")
        .current_dir(server.file(""))
        .args(arguments.split(' ')));
    let key = format!("{file}.key");
    server.write(&key, &fs::read_to_string(server.file(&key)).unwrap());
}

#[test]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
fn tables_are_plain_and_other_tables_are_left_alone() {
    let server = Postgres::shared();
    let database = server.database("");
    let psql = |sql| server.psql(&database, sql);
    let store = Store::postgres(&server.url(&database)).unwrap();
    let sink = store.sink("plant");
    psql("CREATE SCHEMA menzil_plant; CREATE TABLE menzil_plant.mine AS SELECT 5");
    append(&*sink, "c", &[r#"{"a":3}"#]);
    assert_eq!(
        psql("SELECT id, topic, received_at, doc['a'] FROM menzil_plant.c"),
        "1|t|1|3"
    );
    assert_fails(
        sink.sql("SELECT 1", &|_| true),
        "psql to query the tables in schema \"menzil_plant\"",
    );
    assert_fails(sink.open_collection(&name("mine")), "did not create");
    sink.drop_collection(&name("mine")).unwrap();
    store.drop_vhost("plant").unwrap();
    assert_eq!(psql("SELECT * FROM menzil_plant.mine"), "5");
}

#[test]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
fn an_unsuitable_database_is_refused() {
    let server = Postgres::shared();
    let latin = server.database("ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0");
    assert_fails(connect(&server.url(&latin)), "ENCODING 'UTF8'");

    let database = server.database("");
    let url = server.url(&database);
    append(&*Store::postgres(&url).unwrap().sink("/"), "c", &["1"]);
    server.psql(&database, "UPDATE menzil._schema SET version = 3");
    assert_fails(connect(&url), "upgrade Menzil");
}

#[test]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
fn only_one_broker_writes_to_a_schema() {
    let server = Postgres::shared();
    let url = server.url(&server.database(""));
    let [first, second] = [(); 2].map(|()| Store::postgres(&url).unwrap().sink("/"));
    append(&*first, "c", &["1"]);
    assert_fails(second.open_collection(&name("c")), "another broker");
    drop(first);
    assert_eq!(second.open_collection(&name("c")).unwrap().last_id, 1);
}

#[test]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
fn the_sink_reconnects_after_a_crash() {
    let server = Postgres::new();
    server.psql("postgres", "ALTER ROLE menzil SET synchronous_commit = off");
    server.psql("postgres", "ALTER SYSTEM SET wal_writer_delay = '10s'");
    let sink = server.store().sink("/");
    for round in 1..=2 {
        append(&*sink, "c", &["1"]);
        server.crash();
        assert!(matches!(sink.collections(), Err(Error::Unavailable(_))));
        server.start();
        assert_eq!(stored(&*sink, "c").unwrap().len(), round);
    }
}

#[test]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
fn a_frozen_server_is_unavailable_until_it_continues() {
    let server = Postgres::new();
    let url = format!("{}?connect_timeout=2", server.url("postgres"));
    let sink = Store::postgres(&url).unwrap().sink("/");
    let start = sink.open_collection(&name("c")).unwrap();
    let writer = server.psql(
        "postgres",
        "SELECT pid FROM pg_locks WHERE locktype = 'advisory'",
    );
    let pid_file = fs::read_to_string(server.file("postmaster.pid")).unwrap();
    let pids = [&writer, pid_file.lines().next().unwrap()];
    run(Command::new("kill").arg("-STOP").args(pids));
    let appended = sink.append(
        &name("c"),
        &[],
        start,
        Cursor {
            sequence: 1,
            last_id: 1,
        },
    );
    let listed = sink.collections();
    run(Command::new("kill").arg("-CONT").args(pids));
    assert_fails(appended, "no answer");
    assert_fails(listed, "no answer");
    assert_eq!(sink.open_collection(&name("c")), Ok(start));
}

#[test]
#[ignore = "needs PostgreSQL; `make test-all` runs it"]
fn each_sslmode_checks_what_libpq_checks() {
    let server = Postgres::new();
    let directory = server.file("").display().to_string();
    let try_as = |password: &str, host: &str, parameters: &str| {
        let parameters = parameters.replace("cert=", &format!("cert={directory}"));
        connect(&format!(
            "postgres://menzil:{password}@{host}:{}/postgres?{parameters}",
            server.port
        ))
    };
    let try_with = |host, parameters| try_as("secret%40", host, parameters);
    assert_fails(
        try_with("localhost", "sslmode=require"),
        "does not support TLS",
    );

    server.psql("postgres", "ALTER ROLE menzil PASSWORD 'secret@'");
    certificate(&server, "ca", None);
    certificate(&server, "other", None);
    certificate(&server, "server", Some("ca"));
    server.configure("ssl = on");
    server.write(
        "pg_hba.conf",
        "hostssl all all 127.0.0.1/32 scram-sha-256\n",
    );
    server.crash();
    server.start();
    try_with("127.0.0.1", "").unwrap();
    try_with("127.0.0.1", "sslmode=require").unwrap();
    try_with("127.0.0.1", "sslmode=verify-ca&sslrootcert=ca.crt").unwrap();
    try_with("localhost", "sslmode=verify-full&sslrootcert=ca.crt").unwrap();
    assert_fails(
        try_as("secret", "localhost", ""),
        "password authentication failed",
    );
    assert_fails(try_with("localhost", "sslmode=disable"), "no encryption");
    assert_fails(
        try_with("localhost", "sslmode=require&sslrootcert=other.crt"),
        "UnknownIssuer",
    );
    assert_fails(
        try_with("localhost", "sslmode=verify-ca&sslrootcert=other.crt"),
        "UnknownIssuer",
    );
    assert_fails(
        try_with("127.0.0.1", "sslmode=verify-full&sslrootcert=ca.crt"),
        "not valid for name",
    );

    server.configure("ssl_cert_file = 'other.crt'\nssl_key_file = 'other.key'");
    server.crash();
    server.start();
    try_with("localhost", "sslmode=verify-full&sslrootcert=other.crt").unwrap();
}
