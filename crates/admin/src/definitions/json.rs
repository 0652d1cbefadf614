//! JSON values as field values, and back.

pub(crate) use menzil_base::json_table::{
    field_from_json, table_from_json, table_from_json_fields, value_to_json,
};
use menzil_model::{Table, Value};
use serde_json::Value as Json;

/// Converts a field table to a JSON object. Bytes that are not UTF-8 are escaped.
pub(crate) fn table_to_json(table: &Table) -> Json {
    value_to_json(Value::Table(table.fields()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(text: &str) -> Result<Table, String> {
        table_from_json(
            serde_json::from_str::<Json>(text)
                .unwrap()
                .as_object()
                .unwrap(),
        )
    }

    #[test]
    fn each_kind_of_value_has_its_type() {
        let text = r#"{"a":"t","b":5,"c":1.5,"d":true,"e":null,"f":[1,"x"],"g":{"h":6},"i":-1}"#;
        let printed = format!("{:?}", table(text).unwrap());
        for part in [
            "LongString",
            "I64(5)",
            "F64(1.5)",
            "Bool(true)",
            "Void",
            "Array",
            "Table",
            "I64(-1)",
        ] {
            assert!(printed.contains(part), "{part} is not in {printed}");
        }
        assert!(
            table(r#"{"a":18446744073709551615}"#)
                .unwrap_err()
                .contains("too large")
        );
        let long = format!(r#"{{"{}":1}}"#, "k".repeat(256));
        assert!(table(&long).unwrap_err().contains("255"));
    }
}
