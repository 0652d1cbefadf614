//! The lists of `menzil top` and their columns.

use clap::ValueEnum;
use serde_json::Value;

use super::cell::Format::{self, Age, ByteRate, Count, Name, Rate, SignedRate, Text};
use crate::error::{Error, Exit};
use crate::output::{field, join};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Tab {
    Queues,
    Connections,
    Exchanges,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Column {
    /// The column heading. Pressing its first letter sorts the list by this column.
    pub(super) title: &'static str,
    /// The dotted path of the column's field in the API's objects.
    pub(super) field: &'static str,
    pub(super) format: Format,
    /// The width in terminal cells. The first column also takes any width that the others leave.
    pub(super) width: usize,
    /// The order in which a narrow terminal drops columns, highest first. A column with
    /// priority 0 is never dropped.
    pub(super) drop_priority: u8,
}

impl Tab {
    pub(super) const ALL: [Self; 3] = [Self::Queues, Self::Connections, Self::Exchanges];

    /// Returns the title. In lower case, it is also the list's route in the API.
    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Queues => "Queues",
            Self::Connections => "Connections",
            Self::Exchanges => "Exchanges",
        }
    }

    pub(super) fn next(self) -> Self {
        match self {
            Self::Queues => Self::Connections,
            Self::Connections => Self::Exchanges,
            Self::Exchanges => Self::Queues,
        }
    }

    pub(super) fn columns(self) -> &'static [Column] {
        match self {
            Self::Queues => QUEUES,
            Self::Connections => CONNECTIONS,
            Self::Exchanges => EXCHANGES,
        }
    }

    pub(super) fn default_sort(self) -> &'static Column {
        match self {
            Self::Queues => &READY,
            Self::Connections => &FROM_CLIENT,
            Self::Exchanges => &PUBLISH_IN,
        }
    }

    pub(super) fn column_named(self, name: &str) -> Result<&'static Column, Error> {
        self.columns()
            .iter()
            .find(|column| column.name().eq_ignore_ascii_case(name))
            .ok_or_else(|| {
                let names = join(self.columns().iter().map(Column::name), ", ");
                Exit::Usage.with_message(format!("--sort {name:?}: expected one of {names}"))
            })
    }
}

impl Column {
    /// Returns the text of this column for one object of the list.
    pub(super) fn cell_text(&self, row: &Value) -> String {
        let value = field(row, self.field);
        if value.is_null() && *self == APPLICATION {
            return self.format.format_value(field(row, CLIENT_ID_FIELD));
        }
        if *self == OLDEST && *field(row, AGE_LOWER_BOUND_FIELD) == true {
            return format!(">{}", self.format.format_value(value));
        }
        self.format.format_value(value)
    }

    /// Returns the column's name for `--sort`: the first word of its title, in lower case.
    pub(super) fn name(&self) -> String {
        self.title
            .chars()
            .take_while(char::is_ascii_alphabetic)
            .collect::<String>()
            .to_lowercase()
    }
}

const fn column(
    title: &'static str,
    field: &'static str,
    format: Format,
    width: usize,
    drop_priority: u8,
) -> Column {
    Column {
        title,
        field,
        format,
        width,
        drop_priority,
    }
}

/// MQTT connections have this field in place of a connection name.
pub(super) const CLIENT_ID_FIELD: &str = "client_properties.client_id";

/// The field that is true if a queue's oldest ready message may be older than the reported age.
pub(super) const AGE_LOWER_BOUND_FIELD: &str = "oldest_ready_is_lower_bound";

const APPLICATION: Column = column(
    "Application",
    "client_properties.connection_name",
    Text,
    24,
    1,
);
const VHOST: Column = column("Vhost", "vhost", Text, 10, 4);
const READY: Column = column("Ready", "messages_ready", Count, 10, 1);
const OLDEST: Column = column("Oldest", "oldest_ready_seconds", Age, 7, 4);
const FROM_CLIENT: Column = column("From client", "recv_oct_details.rate", ByteRate, 12, 1);
const PUBLISH_IN: Column = column("In/s", "message_stats.publish_in_details.rate", Rate, 9, 1);

#[rustfmt::skip]
const QUEUES: &[Column] = &[
    column("Name", "name", Name, 20, 0),
    VHOST,
    column("Type", "type", Text, 7, 7),
    READY,
    column("Unacked", "messages_unacknowledged", Count, 8, 2),
    OLDEST,
    column("Growth/s", "messages_details.rate", SignedRate, 9, 3),
    column("Consumers", "consumers", Count, 10, 3),
    column("In/s", "message_stats.publish_details.rate", Rate, 7, 2),
    column("Deliver/s", "message_stats.deliver_get_details.rate", Rate, 10, 3),
    column("Ack/s", "message_stats.ack_details.rate", Rate, 7, 5),
];

#[rustfmt::skip]
const CONNECTIONS: &[Column] = &[
    column("Name", "name", Name, 21, 0),
    APPLICATION,
    VHOST,
    column("User", "user", Text, 10, 3),
    column("Protocol", "protocol", Text, 10, 5),
    column("State", "state", Text, 8, 2),
    column("Channels", "channels", Count, 9, 6),
    FROM_CLIENT,
    column("To client", "send_oct_details.rate", ByteRate, 11, 2),
];

#[rustfmt::skip]
const EXCHANGES: &[Column] = &[
    column("Name", "name", Name, 20, 0),
    VHOST,
    column("Type", "type", Text, 17, 5),
    PUBLISH_IN,
    column("Out/s", "message_stats.publish_out_details.rate", Rate, 9, 2),
    column("Dropped/s", "message_stats.drop_unroutable_details.rate", Rate, 10, 3),
];
