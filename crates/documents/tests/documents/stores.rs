//! Stores for tests: SQLite in a temporary directory, and a PostgreSQL server of their own.

use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::ops::ControlFlow;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use menzil_documents::Error;
use menzil_documents::document::{Row, Source};
use menzil_documents::sink::{Cursor, Dialect, Sink, Store};
use menzil_model::CollectionName;
use sea_query::{Expr, Order, Query};
use tempfile::TempDir;

/// PostgreSQL refuses to run as root, so root runs it as this user.
const NOBODY: u32 = 65534;

/// Declares the tests `NAME::sqlite` and `NAME::system::postgres`, which call the function `NAME`
/// with an empty store.
macro_rules! test_on_both_sinks {
    ($name:ident) => {
        mod $name {
            #[test]
            fn sqlite() {
                crate::stores::on_sqlite(super::$name);
            }

            mod system {
                #[test]
                #[ignore = "needs PostgreSQL; `make test-all` runs it"]
                fn postgres() {
                    crate::stores::on_postgres(super::super::$name);
                }
            }
        }
    };
}
pub(crate) use test_on_both_sinks;

pub(crate) fn on_sqlite(test: fn(&Store)) {
    let directory = TempDir::new().unwrap();
    test(&Store::sqlite(directory.path()));
}

pub(crate) fn on_postgres(test: fn(&Store)) {
    let server = Postgres::shared();
    test(&server.store());
}

pub(crate) fn name(name: &str) -> CollectionName {
    name.parse().unwrap()
}

pub(crate) fn soon() -> Instant {
    Instant::now() + Duration::from_secs(30)
}

/// Appends payloads with the topic `t` and the next ids, which are also their times of arrival.
pub(crate) fn append<P: AsRef<[u8]>>(
    sink: &dyn Sink,
    collection: &str,
    payloads: &[P],
) -> Vec<Row> {
    let from = sink.open_collection(&name(collection)).unwrap();
    let rows: Vec<_> = (from.last_id + 1..)
        .zip(payloads)
        .map(|(id, payload)| Row::new(id, id, Source::Topic(b"t"), payload.as_ref()))
        .collect();
    let last_id = from.last_id + rows.len() as u64;
    let to = Cursor {
        sequence: last_id,
        last_id,
    };
    sink.append(&name(collection), &rows, from, to).unwrap();
    rows
}

/// The ids and documents of a collection.
pub(crate) fn stored(sink: &dyn Sink, collection: &str) -> Result<Vec<(u64, String)>, Error> {
    let doc = match sink.dialect() {
        Dialect::Sqlite => "json(doc)",
        Dialect::Postgres => "doc::text",
    };
    let mut query = Query::select();
    query.column("id").expr(Expr::cust(doc));
    query.from(collection.to_owned()).order_by("id", Order::Asc);
    let mut rows = Vec::new();
    sink.select(&query, soon(), &mut |id, doc| {
        rows.push((id, doc.to_owned()));
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

/// A PostgreSQL server on a free port, which stops when it is dropped.
pub(crate) struct Postgres {
    directory: TempDir,
    pub(crate) port: u16,
}

impl Postgres {
    /// The server of the tests that are running and do not stop or configure it.
    pub(crate) fn shared() -> Arc<Self> {
        static SHARED: Mutex<Weak<Postgres>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap();
        let server = shared.upgrade().unwrap_or_else(|| Arc::new(Self::new()));
        *shared = Arc::downgrade(&server);
        server
    }

    pub(crate) fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = Self { directory, port };
        if is_root() {
            chown(server.directory.path(), Some(NOBODY), Some(NOBODY)).unwrap();
        }
        let options = [
            "-U",
            "menzil",
            "-A",
            "trust",
            "-E",
            "UTF8",
            "--locale=C.UTF-8",
            "-N",
        ];
        run(server.command("initdb").args(options));
        server.configure(&format!(
            "port = {port}\nlisten_addresses = '127.0.0.1'\nunix_socket_directories = ''\n\
             fsync = off\nshared_buffers = 16MB"
        ));
        drop(listener);
        server.start();
        server
    }

    /// A store in a new database.
    pub(crate) fn store(&self) -> Store {
        Store::postgres(&self.url(&self.database(""))).unwrap()
    }

    /// Creates a database with the options of `CREATE DATABASE`, and returns its name.
    pub(crate) fn database(&self, options: &str) -> String {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("test_{}", NEXT.fetch_add(1, Ordering::Relaxed));
        self.psql("postgres", &format!("CREATE DATABASE {name} {options}"));
        name
    }

    pub(crate) fn url(&self, database: &str) -> String {
        format!("postgres://menzil@127.0.0.1:{}/{database}", self.port)
    }

    pub(crate) fn psql(&self, database: &str, sql: &str) -> String {
        run(self
            .command("psql")
            .args(["-XAtq", "-c", sql, &self.url(database)]))
    }

    /// Adds settings for the next start.
    pub(crate) fn configure(&self, settings: &str) {
        let old = fs::read_to_string(self.file("postgresql.conf")).unwrap();
        self.write("postgresql.conf", &format!("{old}\n{settings}\n"));
    }

    /// A path in the data directory.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join("data").join(name)
    }

    /// Writes a file in the data directory that only the server can read.
    pub(crate) fn write(&self, name: &str, content: &str) {
        let path = self.file(name);
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        if is_root() {
            chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
        }
    }

    pub(crate) fn start(&self) {
        run(self.command("pg_ctl").args(["start", "-w", "-l", "log"]));
    }

    /// Stops the server without a checkpoint, as a crash does.
    pub(crate) fn crash(&self) {
        let _ = self
            .command("pg_ctl")
            .args(["stop", "-w", "-m", "immediate"])
            .output();
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(programs().join(program));
        command
            .current_dir(self.directory.path())
            .env("PGDATA", self.file(""));
        if is_root() {
            command
                .uid(NOBODY)
                .gid(NOBODY)
                .env("HOME", self.directory.path());
        }
        command
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.crash();
    }
}

/// Runs a command that must succeed, and returns its output.
pub(crate) fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn programs() -> PathBuf {
    let directories = fs::read_dir(Path::new("/usr/lib/postgresql"))
        .into_iter()
        .flatten()
        .map(|version| version.unwrap().path().join("bin"));
    let newest = directories.filter(|bin| bin.join("initdb").exists()).max();
    newest.expect("PostgreSQL is not installed: run `python3 tests/interop/install.py postgresql`")
}

fn is_root() -> bool {
    fs::metadata("/proc/self").unwrap().uid() == 0
}
