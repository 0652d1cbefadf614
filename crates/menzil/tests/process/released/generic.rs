//! Calls of the released methods that have type parameters. Nothing here runs.
#![expect(dead_code, unused_must_use, reason = "that it compiles is the test")]

use std::future::ready;
use std::iter::empty;

use menzil_client::inbox::{PostgresInbox, SqliteInbox};
use menzil_client::outbox::{PostgresOutbox, SqliteOutbox};
use menzil_client::tokio_postgres::Client;
use menzil_client::{
    Binding, ConnectOptions, Consumer, ConsumerOptions, Exchange, HandlerError, Message, Queue,
    SubscriptionOptions, Table,
};
use menzil_core::Shard;
use menzil_journal::{Batch, Journal, OsDisk};
use menzil_peers::Peers;

fn any<T>() -> T {
    unreachable!()
}

fn client() {
    Binding::new("", "", "");
    ConnectOptions::declare(any(), Queue::new("").with_argument("", ""));
    Consumer::connect(any(), ConsumerOptions::new(""), |_| ready(Ok(())));
    Consumer::start(any(), any(), |_| ready(Ok(())));
    Exchange::new("", "");
    HandlerError::permanent("");
    HandlerError::unavailable("");
    Message::new("", "", "").with_id("").with_header("", "");
    SubscriptionOptions::new("");
    Table::insert(&mut Table::with(any(), "", ""), "", "");
    Table::remove(any(), "");
    Table::get(any(), "");
}

fn outboxes(client: &mut Client) {
    PostgresInbox::new("").create_table(client);
    PostgresInbox::prune(any(), client, any());
    SqliteInbox::new("");
    PostgresOutbox::create_table(any(), client);
    PostgresOutbox::add(any(), client, None, any());
    PostgresOutbox::counts(any(), client);
    PostgresOutbox::failed(any(), client, 0, 0);
    PostgresOutbox::retry(any(), client, &[]);
    PostgresOutbox::discard(any(), client, &[]);
    PostgresOutbox::relay(
        any(),
        || ready(any::<Result<Client, String>>()),
        any(),
        any(),
        drop,
    );
    SqliteOutbox::open("");
    SqliteOutbox::relay(any(), any(), any(), drop);
}

fn codecs_and_core() {
    menzil_amqp::Violation::new(any(), "");
    menzil_amqp1::Fault::new("", "");
    menzil_amqp1_codec::Items::fields::<1>(any());
    menzil_core::Outbox::write(any(), |_| ());
    menzil_core::explain::NearestSearch::find(any(), any(), empty(), true);
    menzil_model::TableBuilder::texts(any(), "", empty());
    menzil_model::fact::Packed::pack(empty());
    Shard::review_absent(any(), 0, any(), |_, _, _, _| true, any(), any());
    Shard::sessions_of(any(), |_| true);
}

fn journal(journal: &Journal<OsDisk>) {
    Batch::append(any(), any(), any(), 0, |_| ());
    Batch::append_deferred(any(), any(), any(), 0, |_| ());
    Batch::append_lazy(any(), any(), any(), |_| ());
    journal.append(any(), any(), 0, |_| ());
    journal.append_lazy(any(), any(), |_| ());
    journal.on_room(|| ());
    journal.read_each(any(), &[], &mut |_, _| ());
    journal.recount(any(), || ());
    journal.run(|_| ());
    OsDisk::new("");
    OsDisk::to_read("");
}

fn server() {
    menzil_ingest::Ingest::caught_up(any(), any(), |_| true);
    menzil_ingest::backup::Receiver::round(any(), &mut std::io::empty());
    menzil_server::Secret::new("");
    menzil_server::Server::run(any(), any(), |_| ());
    menzil_server::Users::look(any(), |_| ());
    Peers::answer(any(), "", |_, (): ()| ready(()));
    Peers::call::<(), ()>(any(), 0, "", &());
    Peers::on_join(any(), |_| ready(Ok(Vec::new())));
    Peers::on_refused(any(), drop);
    Peers::on_token(any(), |_| Ok(()));
    Peers::serve(any(), "", |_, _| ready(()));
    Peers::start(any(), any(), drop);
}
