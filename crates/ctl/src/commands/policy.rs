//! `menzil policy`, and the requests that `menzil ctl` shares with it.

use std::cmp::Reverse;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::effective;
use crate::client::{Client, encode_path};
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{
    array_items, escape_unambiguously, field, format_indented_table, print, print_json_lines,
};
use crate::verbs::parse_json;

#[derive(Debug, Subcommand)]
pub enum Action {
    /// Create or replace a policy
    ///
    /// When the command exits, the policy is on disk and applied to every exchange
    /// and queue that it matches.
    ///
    /// New limits can discard messages at once. So can the loss of the settings of a
    /// policy that this one replaces or displaces.
    #[command(verbatim_doc_comment, mut_arg("definition", |definition| {
        definition.value_parser(|text: &str| parse_json(text).map(|_| text.to_owned()))
    }))]
    Set {
        #[command(flatten)]
        policy: Policy,
        #[command(flatten)]
        scope: Scope,
    },
    /// Delete a policy
    ///
    /// The next matching policy applies at once, and its limits can discard messages.
    /// An exchange that loses its retention or federation loses its retained messages
    /// or its upstream queue.
    #[command(verbatim_doc_comment)]
    Clear {
        /// Policy name
        name: String,
        #[command(flatten)]
        scope: Scope,
    },
    /// List the policies of all virtual hosts
    List {
        /// Print one line of JSON per policy
        #[arg(long)]
        json: bool,
    },
    /// Show the settings of a queue or exchange, and their sources
    Effective(effective::Arguments),
}

#[derive(Debug, Args)]
pub struct Policy {
    /// Policy name; a policy with this name is replaced
    pub(crate) name: String,
    /// Regular expression that selects queues and exchanges by name
    pub(crate) pattern: String,
    /// JSON object, such as '{"max-length": 1000}'
    pub(crate) definition: String,
    /// Priority; the highest match applies
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        allow_negative_numbers = true
    )]
    pub(crate) priority: i64,
    #[arg(
        long,
        value_name = "KIND",
        default_value = "all",
        help = "all, exchanges, queues, classic_queues,\nquorum_queues or streams"
    )]
    apply_to: String,
}

#[derive(Debug, Args)]
pub struct Scope {
    /// Select an operator policy, which limits others
    #[arg(long)]
    pub(crate) operator: bool,
    /// Virtual host
    #[arg(long, value_name = "NAME", default_value = "/")]
    pub(crate) vhost: String,
}

impl Action {
    pub(super) fn run(self, client: &Client) -> Result<(), Error> {
        match self {
            Self::Set { policy, scope } => {
                let description = if policy.name.is_empty() {
                    let response =
                        scope.change_unnamed_policy(client, "set-policy", policy.body()?)?;
                    field(&response, "set").clone()
                } else {
                    scope.set(client, &policy, "?describe=true")?
                };
                // RabbitMQ does not describe the policy.
                if !description.is_null() {
                    print(&describe_policy(&description));
                }
            }
            Self::Clear { name, scope } => {
                if name.is_empty() {
                    scope.change_unnamed_policy(client, "clear-policy", json!({}))?;
                } else {
                    scope.clear(client, &name)?;
                }
                let kind = kind_name(scope.operator);
                let name = escape_unambiguously(&name);
                let vhost = escape_unambiguously(&scope.vhost);
                print(&format!(
                    "{kind} '{name}' cleared in virtual host '{vhost}'\n"
                ));
            }
            Self::List { json: true } => print_json_lines(&fetch_policies(client)?),
            Self::List { json: false } => print(&format_table(&fetch_policies(client)?)),
            Self::Effective(arguments) => arguments.run(client)?,
        }
        Ok(())
    }
}

impl Policy {
    fn body(&self) -> Result<Value, Error> {
        let definition = parse_json(&self.definition)
            .map_err(|reason| Exit::Unavailable.with_message(format!("definition: {reason}")))?;
        Ok(json!({
            "pattern": self.pattern,
            "definition": definition,
            "priority": self.priority,
            "apply-to": self.apply_to,
        }))
    }
}

impl Scope {
    /// Sets the policy. `query` is appended to the path.
    pub(crate) fn set(
        &self,
        client: &Client,
        policy: &Policy,
        query: &str,
    ) -> Result<Value, Error> {
        let route = encode_path(&[api_resource(self.operator), &self.vhost, &policy.name]);
        let request = client.request("PUT", &(route + query));
        client
            .send(request, policy.body()?.to_string().as_bytes())
            .or_not_found(Exit::Data, &format!("virtual host {:?}", self.vhost))
    }

    pub(crate) fn clear(&self, client: &Client, name: &str) -> Result<(), Error> {
        let kind = kind_name(self.operator);
        let vhost = &self.vhost;
        client
            .delete(&[api_resource(self.operator), vhost, name])
            .or_not_found(
                Exit::Unavailable,
                &format!("{kind} {name:?} in virtual host {vhost:?}"),
            )
    }

    /// Sets or clears the policy with an empty name through `/api/control`, since no path can name
    /// it.
    fn change_unnamed_policy(
        &self,
        client: &Client,
        operation: &str,
        body: Value,
    ) -> Result<Value, Error> {
        let scope = json!({"vhost": self.vhost, "operator": self.operator, "name": ""});
        let body = with_fields(body, &scope).to_string();
        client.control(operation, None, body.as_bytes())
    }
}

/// Lists all policies by virtual host, with operator policies last, in order of precedence.
fn fetch_policies(client: &Client) -> Result<Vec<Value>, Error> {
    let mut policies = Vec::new();
    for is_operator in [false, true] {
        let with_operator_flag =
            |policy: &Value| with_fields(policy.clone(), &json!({"operator": is_operator}));
        policies.extend(
            array_items(&client.get(&[api_resource(is_operator)])?)
                .iter()
                .map(with_operator_flag),
        );
    }
    policies.sort_by_cached_key(|policy| {
        let [vhost, name] = ["vhost", "name"].map(|key| string_field(policy, key).to_owned());
        let priority = Reverse(field(policy, "priority").as_i64());
        (vhost, is_true(policy, "operator"), priority, name)
    });
    Ok(policies)
}

/// Returns `object` with the fields of `extra_fields` added to it.
fn with_fields(mut object: Value, extra_fields: &Value) -> Value {
    if let (Some(fields), Some(extra_fields)) = (object.as_object_mut(), extra_fields.as_object()) {
        fields.extend(extra_fields.clone());
    }
    object
}

fn api_resource(is_operator: bool) -> &'static str {
    if is_operator {
        "operator-policies"
    } else {
        "policies"
    }
}

pub(crate) fn kind_name(is_operator: bool) -> &'static str {
    if is_operator {
        "operator policy"
    } else {
        "policy"
    }
}

/// Describes a policy that was just set, and what it applies to.
fn describe_policy(policy: &Value) -> String {
    let subject = format!(
        "{} '{}' (priority {}) in virtual host '{}'",
        kind_name(is_true(policy, "operator")),
        escape_unambiguously(string_field(policy, "name")),
        field(policy, "priority"),
        escape_unambiguously(string_field(policy, "vhost")),
    );
    let definition_text = definition_text(policy);
    let queues = match string_field(policy, "apply-to") {
        queue_type @ ("classic_queues" | "quorum_queues" | "streams") => {
            queue_type.replace('_', " ")
        }
        _ => "queues".to_owned(),
    };
    // The server reports whether the definition has an effect on exchanges and on queues.
    let targets = match (is_true(policy, "exchanges"), is_true(policy, "queues")) {
        (true, true) => format!("exchanges and {queues}"),
        (true, false) => "exchanges".to_owned(),
        (false, true) => queues,
        (false, false) => {
            let reason = match string_field(policy, "apply-to") {
                "all" => "no exchange and no queue acts on that".to_owned(),
                other => format!("no {} act on that", other.replace('_', " ")),
            };
            return format!(
                "{subject} is set, and applies to nothing: {definition_text}, and {reason}\n"
            );
        }
    };
    let pattern = escape_unambiguously(string_field(policy, "pattern"));
    format!("{subject} gives {definition_text} to {targets} that match '{pattern}'\n")
}

fn format_table(policies: &[Value]) -> String {
    if policies.is_empty() {
        return "there are no policies\n".to_owned();
    }
    let titles = [
        "virtual host",
        "policy",
        "priority",
        "for",
        "pattern",
        "gives",
    ];
    let row = |policy: &Value| {
        let operator = if is_true(policy, "operator") {
            " (operator)"
        } else {
            ""
        };
        [
            string_field(policy, "vhost").to_owned(),
            format!("'{}'{operator}", string_field(policy, "name")),
            field(policy, "priority").to_string(),
            string_field(policy, "apply-to").replace('_', " "),
            format!("'{}'", string_field(policy, "pattern")),
            definition_text(policy),
        ]
        .to_vec()
    };
    let rows: Vec<Vec<String>> = std::iter::once(titles.map(str::to_owned).to_vec())
        .chain(policies.iter().map(row))
        .collect();
    let left_aligned_columns = [0, 1, 3, 4, 5];
    format_indented_table(&rows, &left_aligned_columns)
}

fn string_field<'a>(policy: &'a Value, key: &str) -> &'a str {
    policy.get(key).and_then(Value::as_str).unwrap_or_default()
}

fn is_true(policy: &Value, key: &str) -> bool {
    field(policy, key) == true
}

/// Formats the definition as `KEY=VALUE, …`.
fn definition_text(policy: &Value) -> String {
    let definition = policy.get("definition").and_then(Value::as_object);
    let pairs = definition.into_iter().flatten().map(|(key, value)| {
        let value = value
            .as_str()
            .map_or_else(|| value.to_string(), escape_unambiguously);
        format!("{key}={value}")
    });
    pairs.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(apply_to: &str, definition: &Value, acts: [bool; 2]) -> Value {
        json!({
            "vhost": "/", "name": "p", "operator": false, "pattern": r"^q\.", "priority": 3,
            "apply-to": apply_to, "definition": definition,
            "exchanges": acts[0], "queues": acts[1],
        })
    }

    #[test]
    fn what_was_set_is_told_with_whom_it_reaches() {
        let length = json!({"max-length": 5});
        let age = json!({"max-age": "7D"});
        let set = r"policy 'p' (priority 3) in virtual host '/'";
        for (apply_to, definition, acts, expected) in [
            (
                "all",
                &length,
                [false, true],
                r"gives max-length=5 to queues that match '^q\.'",
            ),
            (
                "all",
                &length,
                [true, true],
                r"gives max-length=5 to exchanges and queues that match '^q\.'",
            ),
            (
                "quorum_queues",
                &length,
                [false, true],
                r"gives max-length=5 to quorum queues that match '^q\.'",
            ),
            (
                "exchanges",
                &length,
                [false, false],
                "is set, and applies to nothing: max-length=5, and no exchanges act on that",
            ),
            (
                "all",
                &age,
                [false, false],
                "is set, and applies to nothing: max-age=7D, and no exchange and no queue acts on \
                 that",
            ),
            (
                "streams",
                &length,
                [false, false],
                "is set, and applies to nothing: max-length=5, and no streams act on that",
            ),
        ] {
            let line = describe_policy(&policy(apply_to, definition, acts));
            assert_eq!(line, format!("{set} {expected}\n"));
        }
    }

    #[test]
    fn the_list_has_a_line_for_each() {
        let first = policy("all", &json!({"max-length": 5}), [false, true]);
        let mut other = policy("queues", &json!({"expires": 7}), [false, true]);
        other["operator"] = json!(true);
        let policies = vec![first, other];
        assert_eq!(
            format_table(&policies),
            r"  virtual host  policy          priority  for     pattern  gives
  /             'p'                    3  all     '^q\.'   max-length=5
  /             'p' (operator)         3  queues  '^q\.'   expires=7
"
        );
        assert_eq!(format_table(&[]), "there are no policies\n");
    }
}
