//! `menzil policy effective`: the settings of a queue or exchange, and the source of each.

use clap::Args;
use serde_json::Value;

use crate::client::Client;
use crate::error::Error;
use crate::output::{
    array_items, field, format_indented_table, print, print_json_lines, value_text,
};

#[derive(Debug, Args)]
pub struct Arguments {
    /// Name of the queue or exchange
    name: String,
    /// NAME is an exchange, not a queue
    #[arg(long)]
    exchange: bool,
    /// Print one line of JSON per setting
    #[arg(long)]
    json: bool,
    /// Virtual host
    #[arg(long, value_name = "NAME", default_value = "/")]
    vhost: String,
}

impl Arguments {
    pub(super) fn run(&self, client: &Client) -> Result<(), Error> {
        let Self { name, vhost, .. } = self;
        let (kind, name_in_path) = match (self.exchange, name.as_str()) {
            // The API calls the default exchange `amq.default`, because its name is empty.
            (true, "") => ("exchange", "amq.default"),
            (true, name) => ("exchange", name),
            (false, name) => ("queue", name),
        };
        let response = client.get(&[
            &format!("{kind}s"),
            vhost,
            name_in_path,
            "effective-settings",
        ])?;
        let settings = array_items(field(&response, "settings"));
        if self.json {
            print_json_lines(settings);
        } else {
            let title = format!("{kind} '{name}' in virtual host '{vhost}'");
            print(&format_table(&title, settings));
        }
        Ok(())
    }
}

fn format_table(title: &str, settings: &[Value]) -> String {
    if settings.is_empty() {
        return format!("{title}: it has no arguments, and no policy applies\n");
    }
    let mut rows = vec![["setting", "value", "from"].map(str::to_owned).to_vec()];
    rows.extend(settings.iter().map(format_row));
    let left_aligned_columns = [0, 1, 2];
    format!(
        "{title}\n{}",
        format_indented_table(&rows, &left_aligned_columns)
    )
}

/// Formats a setting's key, value and origin. If the server describes a value by its type, the row
/// shows that type in parentheses.
fn format_row(setting: &Value) -> Vec<String> {
    let [key, value, origin] =
        ["key", "value", "origin"].map(|key| value_text(field(setting, key)));
    let kind = field(setting, "value.type").as_str();
    let policy = field(setting, "by").as_str();
    vec![
        key,
        kind.map_or(value, |kind| format!("({kind})")),
        policy
            .map(|policy| format!("{origin} '{policy}'"))
            .unwrap_or(origin),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_setting_says_where_it_comes_from() {
        let settings = [
            json!({"key": "max-length", "value": 2, "origin": "operator policy", "by": "cap"}),
            json!({"key": "overflow", "value": "reject-publish", "origin": "policy", "by": "p"}),
            json!({"key": "odd", "value": {"type": "table"}, "origin": "argument", "by": null}),
        ];
        assert_eq!(
            format_table("queue 'q' in virtual host '/'", &settings),
            "\
queue 'q' in virtual host '/'
  setting     value           from
  max-length  2               operator policy 'cap'
  overflow    reject-publish  policy 'p'
  odd         (table)         argument
"
        );
    }

    #[test]
    fn where_nothing_is_set_there_is_a_line_that_says_so() {
        assert_eq!(
            format_table("queue 'q' in virtual host '/'", &[]),
            "queue 'q' in virtual host '/': it has no arguments, and no policy applies\n"
        );
    }
}
