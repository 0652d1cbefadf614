//! Questions to a running server over the socket in its data folder, and `menzil policy` and
//! `menzil definitions`, which ask.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::cli::{DefinitionsCommand, PolicyCommand};
use crate::stats::tables::shown;
use crate::{Failure, effective, policies, print};

pub(crate) fn policy(command: &PolicyCommand) -> Result<(), Failure> {
    match command {
        PolicyCommand::Set {
            name,
            pattern,
            definition,
            priority,
            apply_to,
            operator,
            which,
        } => {
            let definition: Value = serde_json::from_str(definition).map_err(|error| {
                Failure::usage(format!("the definition is no JSON object: {error}"))
            })?;
            let content = json!({
                "vhost": which.vhost,
                "name": name,
                "pattern": pattern,
                "definition": definition,
                "priority": priority,
                "apply-to": apply_to,
                "operator": operator,
            });
            let content = content.to_string();
            let answer = asked(which.data_dir.as_deref(), "set-policy", content.as_bytes())?;
            print(&policies::line(answer.get("set").unwrap_or(&Value::Null)));
            Ok(())
        }
        PolicyCommand::Clear {
            name,
            operator,
            which,
        } => {
            let content = json!({"vhost": which.vhost, "name": name, "operator": operator});
            let content = content.to_string();
            asked(
                which.data_dir.as_deref(),
                "clear-policy",
                content.as_bytes(),
            )?;
            let (kind, vhost) = (policies::kind(*operator), &which.vhost);
            let (name, vhost) = (shown(name), shown(vhost));
            print(&format!(
                "{kind} '{name}' cleared in virtual host '{vhost}'\n"
            ));
            Ok(())
        }
        PolicyCommand::List { json, data_dir } => {
            let answer = asked(data_dir.as_deref(), "policies", b"")?;
            let policies = answer.get("policies");
            if *json {
                print_each(policies);
            } else {
                print(&policies::table(policies.and_then(Value::as_array)));
            }
            Ok(())
        }
        PolicyCommand::Effective {
            name,
            exchange,
            json,
            which,
        } => {
            let kind = if *exchange { "exchange" } else { "queue" };
            effective::run(name, kind, *json, which)
        }
    }
}

pub(crate) fn definitions(command: &DefinitionsCommand) -> Result<(), Failure> {
    let DefinitionsCommand::Import {
        file,
        vhost,
        data_dir,
    } = command;
    let content = std::fs::read(file)
        .map_err(|error| Failure::new(format!("{}: {error}", file.display())))?;
    let answer = asked_in(data_dir.as_deref(), "import", vhost.as_deref(), &content);
    let answer =
        answer.map_err(|failure| Failure::new(format!("{}: {}", file.display(), failure.text)))?;
    let count = |name| answer.get(name).and_then(Value::as_u64).unwrap_or_default();
    print(&format!("{} new, {} kept\n", count("new"), count("kept")));
    let passed_over = answer.get("passed_over").and_then(Value::as_array);
    for one in passed_over.into_iter().flatten() {
        let text = |name| one.get(name).and_then(Value::as_str).unwrap_or_default();
        let count = one.get("count").and_then(Value::as_u64).unwrap_or_default();
        let (what, why) = (text("what"), text("why"));
        print(&format!("passed over: {what} ({count}): {why}\n"));
    }
    Ok(())
}

/// A line for each element.
pub(crate) fn print_each(list: Option<&Value>) {
    for one in list.and_then(Value::as_array).into_iter().flatten() {
        print(&format!("{one}\n"));
    }
}

/// The answer to a question, or the server's reason to refuse it.
pub(crate) fn asked(data_dir: Option<&Path>, word: &str, content: &[u8]) -> Result<Value, Failure> {
    asked_in(data_dir, word, None, content)
}

fn asked_in(
    data_dir: Option<&Path>,
    word: &str,
    vhost: Option<&str>,
    content: &[u8],
) -> Result<Value, Failure> {
    let data_dir = data_dir.map_or_else(menzil_ctl::usual_folder, Path::to_path_buf);
    let answer = menzil_ctl::of_folder(&data_dir, PATIENCE).control(word, vhost, content);
    answer.map_err(|error| {
        if error.is_unanswered {
            Failure::new(format!("{error}; is a server running on this data folder?"))
        } else {
            Failure::new(error.to_string())
        }
    })
}

/// An import of very many objects waits for a slow disk.
const PATIENCE: Duration = Duration::from_mins(10);
