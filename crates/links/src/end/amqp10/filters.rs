//! Consumer arguments as the filters of an AMQP 1.0 source.

use menzil_amqp1_codec::{Compound, Value, write_table, write_value};
use menzil_core::forwarding::ARGUMENT;
use menzil_model::Table;
use menzil_model::wire::Reader;

/// Encodes consumer arguments as a filter set. Returns `None` if there are no filters. Each key of
/// the set is also the descriptor of its value.
pub(super) fn encode_filter_set(arguments: &Table) -> Option<Vec<u8>> {
    let mut converted = Vec::new();
    let mut out = Vec::new();
    // Convert the values to AMQP 1.0 by writing the table as a map and reading it back.
    write_table(&mut converted, arguments.fields());
    let Ok(Value::Map(pairs)) = menzil_amqp1_codec::read_value(&mut Reader::new(&converted)) else {
        return None;
    };
    let map = Compound::map(&mut out);
    let mut count = 0;
    for (key, value) in pairs.encoded_pairs() {
        let name: &[u8] = match key.text().unwrap_or_default() {
            b"x-stream-offset" => b"rabbitmq:stream-offset-spec",
            b"x-stream-filter" => b"rabbitmq:stream-filter",
            b"x-stream-match-unfiltered" => b"rabbitmq:stream-match-unfiltered",
            // Menzil's forwarding argument is sent as a link property instead.
            name if name == ARGUMENT.as_bytes() => continue,
            name => name,
        };
        write_value(&mut out, Value::Symbol(name));
        // The constructor of a described value.
        out.push(0);
        write_value(&mut out, Value::Symbol(name));
        out.extend(value);
        // The count of a map includes both keys and values.
        count += 2;
    }
    map.end(&mut out, count);
    (count > 0).then_some(out)
}
