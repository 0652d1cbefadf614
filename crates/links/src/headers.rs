//! Edits a field table, and keeps the encoding of the fields that it does not change.

use menzil_model::table::{Fields, write_value};
use menzil_model::wire::Writer as _;
use menzil_model::{Table, Value};

/// The encoded fields of an AMQP 0-9-1 table, without the table's length.
pub(crate) struct Headers(pub(crate) Vec<u8>);

impl Headers {
    pub(crate) fn get(&self, name: &str) -> Option<Value<'_>> {
        find(Fields::of(&self.0), name)
    }

    /// Returns the items of the array field `name`. They are empty if there is no such array.
    pub(crate) fn array_items(&self, name: &str) -> Vec<Value<'_>> {
        match self.get(name) {
            Some(Value::Array(items)) => items.collect(),
            _ => Vec::new(),
        }
    }

    pub(crate) fn set(&mut self, name: &str, value: Value<'_>) {
        self.start_field(name);
        write_value(&mut self.0, value);
    }

    pub(crate) fn rename(&mut self, old: &str, new: &str) {
        if self.get(old).is_some() {
            let before = Self(self.0.clone());
            self.remove(old);
            self.set(new, before.get(old).unwrap_or(Value::Void));
        }
    }

    /// Puts a table at the front of the array field `name`.
    pub(crate) fn prepend(&mut self, name: &str, entry: &Table) {
        self.prepend_and_retain(name, entry, |_| true);
    }

    /// Puts a table at the front of an array, and keeps the items that `should_keep` accepts.
    pub(crate) fn prepend_and_retain(
        &mut self,
        name: &str,
        entry: &Table,
        should_keep: impl Fn(&Value<'_>) -> bool,
    ) {
        let mut list = Vec::new();
        write_value(&mut list, Value::Table(entry.fields()));
        for item in self.array_items(name).into_iter().filter(should_keep) {
            write_value(&mut list, item);
        }
        self.start_field(name);
        // `A` is the type tag of an array.
        self.0.put_u8(b'A');
        self.0.put_long_string(&list);
    }

    /// Removes the field and appends its name. The caller must then append the new value.
    fn start_field(&mut self, name: &str) {
        self.remove(name);
        self.0.put_short_string(name.as_bytes());
    }

    fn remove(&mut self, name: &str) {
        if self.get(name).is_some() {
            let others = Fields::of(&self.0)
                .encoded()
                .filter(|(key, _)| *key != name.as_bytes());
            self.0 = others.flat_map(|(_, field)| field).copied().collect();
        }
    }
}

pub(crate) fn find<'a>(mut fields: Fields<'a>, name: &str) -> Option<Value<'a>> {
    fields
        .find(|(key, _)| *key == name.as_bytes())
        .map(|(_, value)| value)
}

/// Returns the field `name` of an array item, if that item is a table.
pub(crate) fn table_field<'a>(item: &Value<'a>, name: &str) -> Option<Value<'a>> {
    let Value::Table(fields) = item else {
        return None;
    };
    find(*fields, name)
}
