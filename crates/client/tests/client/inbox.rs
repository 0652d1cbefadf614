//! Inboxes: one effect per message, whatever the number of copies.

use std::time::Duration;

use menzil_client::inbox::SqliteInbox;
use menzil_client::{Message, rusqlite};

use crate::harness::TIMEOUT;

pub(crate) const TABLE: &str = "In\"box; --";
pub(crate) const QUOTED: &str = "\"In\"\"box; --\"";
pub(crate) const HOUR: Duration = Duration::from_hours(1);

pub(crate) fn message(id: u8) -> Message {
    Message::new("", "q", vec![id]).with_id(&[0xff, 0, id][..])
}

#[test]
fn sqlite_applies_each_message_once_across_connections() {
    let folder = tempfile::tempdir().unwrap();
    let open = || {
        let connection = rusqlite::Connection::open(folder.path().join("shop.db")).unwrap();
        connection.busy_timeout(TIMEOUT).unwrap();
        connection
    };
    let record = |inbox: &SqliteInbox, connection: &mut rusqlite::Connection, id| {
        let transaction = connection.transaction().unwrap();
        let result = inbox.record(&transaction, &message(id));
        transaction.commit().unwrap();
        result
    };
    let inbox = SqliteInbox::new("a").with_table(TABLE).unwrap();
    let mut connection = open();
    inbox.create_table(&connection).unwrap();
    let rolled_back = connection.transaction().unwrap();
    assert!(inbox.record(&rolled_back, &message(0)).unwrap());
    drop(rolled_back);
    let work = || {
        let mut connection = open();
        (0..10)
            .filter(|id| record(&inbox, &mut connection, *id).unwrap())
            .collect::<Vec<_>>()
    };
    let mut applied = std::thread::scope(|scope| {
        let threads = [scope.spawn(work), scope.spawn(work)];
        threads.map(|thread| thread.join().unwrap()).concat()
    });
    applied.sort_unstable();
    assert_eq!(applied, (0..10).collect::<Vec<_>>());

    let other = SqliteInbox::new("b").with_table(TABLE).unwrap();
    assert!(record(&other, &mut connection, 0).unwrap());
    let age = format!("UPDATE {QUOTED} SET recorded_at = recorded_at - 7200");
    connection.execute_batch(&age).unwrap();
    assert!(!record(&inbox, &mut connection, 0).unwrap());
    assert_eq!(inbox.prune(&connection, HOUR).unwrap(), 9);
    assert!(!record(&other, &mut connection, 0).unwrap());
    assert!(record(&inbox, &mut connection, 1).unwrap());
    connection.execute_batch("PRAGMA synchronous = 1").unwrap();
    let error = record(&inbox, &mut connection, 2).unwrap_err();
    assert!(error.text.contains("synchronous = FULL"), "{error}");
}
