//! `cluster_status`, `await_online_nodes` and `quorum_status`. None of them needs a quorum.

use serde_json::{Value, json};

use super::{Context, node, poll};
use crate::error::{Error, Exit, Found as _};
use crate::output::{field, items, joined, text};
use crate::top::cell::size;

const REPLICA_COLUMNS: [&str; 7] = [
    "Node Name",
    "Raft State",
    "Membership",
    "Last Log Index",
    "Last Applied",
    "Commit Index",
    "Term",
];

type Section = (&'static str, Vec<String>);

pub(super) fn show(context: &Context) -> Result<(), Error> {
    let (status, more) = match cluster(context)? {
        Some(cluster) => of_member(context, cluster)?,
        None => of_single_node(context)?,
    };
    let name = format!("Cluster name: {}", word(&status, "cluster_name"));
    let mut sections = vec![
        ("Basics", vec![name]),
        ("Disk Nodes", words(&status, "disk_nodes")),
        ("Running Nodes", words(&status, "running_nodes")),
    ];
    sections.extend(more);
    let banner = format!("Cluster status of node {}", word(&status, "node"));
    context.output.banner(&banner);
    context.output.result(&status, &lines(sections));
    Ok(())
}

/// Uses only routes that answer without a quorum.
fn of_member(context: &Context, cluster: Value) -> Result<(Value, Vec<Section>), Error> {
    let nodes = context.client.get(&["nodes"])?;
    let listeners = items(field(&cluster, "nodes"))
        .iter()
        .flat_map(|one| items(field(one, "listeners")));
    let overview = json!({
        "cluster_name": field(&cluster, "cluster_name"),
        "listeners": listeners.cloned().collect::<Value>(),
    });
    let mut status = summary(&overview, items(&nodes));
    let mut sections = Vec::from(node_sections(&status));
    sections.push((
        "Resources",
        items(field(&cluster, "nodes"))
            .iter()
            .map(resources)
            .collect(),
    ));
    sections.extend(group_sections(&cluster));
    extend(&mut status, cluster);
    Ok((status, sections))
}

/// The fields of `status` take precedence.
fn of_single_node(context: &Context) -> Result<(Value, Vec<Section>), Error> {
    let (own, details) = node::status(context, None)?;
    let client = &context.client;
    let mut status = summary(&client.get(&["overview"])?, items(&client.get(&["nodes"])?));
    extend(&mut status, own);
    Ok((status, vec![("Status", details)]))
}

/// `None` for a single node, and for a server without that route.
pub(super) fn cluster(context: &Context) -> Result<Option<Value>, Error> {
    let cluster = context.client.get(&["cluster"]).found()?;
    Ok(cluster.filter(|cluster| field(cluster, "enabled") == true))
}

/// The fields of `rabbitmqctl cluster_status --formatter json`.
fn summary(overview: &Value, nodes: &[Value]) -> Value {
    let running: Vec<_> = nodes.iter().filter(|one| is_running(one)).collect();
    let by_node = |value: &dyn Fn(&Value) -> Value| -> Value {
        let pairs = running.iter().map(|one| (word(one, "name"), value(one)));
        pairs.collect()
    };
    let alarms = running.iter().flat_map(|one| {
        node::alarms(one).into_iter().map(|mut alarm| {
            extend(&mut alarm, json!({"node": field(one, "name")}));
            alarm
        })
    });
    let partitions = nodes
        .iter()
        .filter(|one| !items(field(one, "partitions")).is_empty())
        .map(|one| (word(one, "name"), field(one, "partitions").clone()));
    let listeners = by_node(&|one| {
        let view = json!({"node": field(one, "name"), "listeners": field(overview, "listeners")});
        node::listeners(&view).into()
    });
    let versions = by_node(&|one| {
        json!({
            "rabbitmq_name": field(one, "product_name"),
            "rabbitmq_version": field(one, "rabbitmq_version"),
            "product_version": field(one, "product_version"),
            "erlang_version": "",
        })
    });
    let maintenance = by_node(&|one| match field(one, "being_drained").as_bool() {
        Some(true) => "marked for maintenance".into(),
        Some(false) => "not under maintenance".into(),
        None => "unknown".into(),
    });
    json!({
        "cluster_name": field(overview, "cluster_name"),
        "disk_nodes": nodes.iter().map(|one| word(one, "name")).collect::<Value>(),
        "ram_nodes": [],
        "running_nodes": running.iter().map(|one| word(one, "name")).collect::<Value>(),
        "partitions": partitions.collect::<Value>(),
        "alarms": alarms.collect::<Value>(),
        "listeners": listeners,
        "versions": versions,
        "cpu_cores": by_node(&|one| field(one, "processors").clone()),
        "maintenance_status": maintenance,
    })
}

fn node_sections(all: &Value) -> [Section; 4] {
    let by_node = |name| field(all, name).as_object().into_iter().flatten();
    let versions = by_node("versions").map(|(node, one)| {
        let product = word(one, "rabbitmq_name");
        let version = word(one, "product_version");
        format!("{node}: {product} {version}")
    });
    let maintenance = by_node("maintenance_status")
        .map(|(node, status)| format!("Node: {node}, status: {}", text(status)));
    let alarms = items(field(all, "alarms")).iter().map(|one| {
        format!(
            "Node: {}, {} alarm",
            word(one, "node"),
            word(one, "resource")
        )
    });
    let listeners = by_node("listeners").flat_map(|(node, listeners)| {
        let lines = items(listeners).iter().map(node::listener_line);
        lines.map(move |line| format!("Node: {node}, {}", line.replacen('I', "i", 1)))
    });
    [
        ("Versions", versions.collect()),
        ("Maintenance status", maintenance.collect()),
        ("Alarms", alarms.collect()),
        ("Listeners", listeners.collect()),
    ]
}

fn resources(node: &Value) -> String {
    let size = |name| field(field(node, "usage"), name).as_f64().map(size);
    let usage = |name, limit| {
        size(name).zip(size(limit)).map_or_else(
            || "unknown".to_owned(),
            |(now, limit)| format!("{now} (limit {limit})"),
        )
    };
    format!(
        "Node: {}, memory: {}, free disk space: {}, virtual hosts led: {}",
        word(node, "name"),
        usage("mem_used", "mem_limit"),
        usage("disk_free", "disk_free_limit"),
        word(node, "leaders"),
    )
}

fn group_sections(cluster: &Value) -> [Section; 2] {
    let catalog = group_line("Catalog", field(cluster, "catalog"));
    let vhosts = items(field(cluster, "vhosts"))
        .iter()
        .map(|one| group_line(&format!("Virtual host {}", word(one, "name")), one));
    let problems = items(field(cluster, "findings")).iter().flat_map(|one| {
        let severity = word(one, "severity").to_uppercase();
        [
            format!("{severity}: {}", word(one, "text")),
            format!("  Fix: {}", word(one, "fix")),
        ]
    });
    [
        ("Leaders", std::iter::once(catalog).chain(vhosts).collect()),
        ("Problems", problems.collect()),
    ]
}

fn group_line(title: &str, group: &Value) -> String {
    let members = words(group, "members");
    let online = words(group, "online");
    let offline = members.iter().filter(|one| !online.contains(one));
    let offline = joined(offline.cloned(), ", ");
    format!(
        "{title}: {}, {} of {} replicas online{}{offline}",
        field(group, "leader").as_str().unwrap_or("no leader"),
        online.len(),
        members.len(),
        if offline.is_empty() {
            ""
        } else {
            ", offline: "
        },
    )
}

fn lines(sections: Vec<Section>) -> Vec<String> {
    let mut lines = Vec::new();
    for (heading, section) in sections {
        lines.extend([heading.to_owned(), String::new()]);
        lines.extend(section.is_empty().then(|| "(none)".to_owned()));
        lines.extend(section);
        lines.push(String::new());
    }
    lines.pop();
    lines
}

pub(super) fn await_nodes(context: &Context, count: usize) -> Result<(), Error> {
    context
        .output
        .banner(&format!("Waiting for {count} running nodes"));
    let is_member = cluster(context)?.is_some();
    let mut running = 0;
    let patience = context.timeout * u32::from(is_member);
    let is_reached = poll(patience, || {
        let nodes = context.client.get(&["nodes"])?;
        running = items(&nodes).iter().filter(|one| is_running(one)).count();
        Ok(running >= count)
    })?;
    let found = format!("{running} of {count} nodes are running");
    match (is_reached, is_member) {
        (true, _) => Ok(()),
        (false, true) => Err(Exit::Timeout.because(format!("timed out: {found}"))),
        (false, false) => {
            Err(Exit::SOFTWARE.because(format!("{found}; this node is not in a cluster")))
        }
    }
}

pub(super) fn replicas(context: &Context, queue: Option<&str>) -> Result<(), Error> {
    let client = &context.client;
    let vhost = context.vhost();
    if cluster(context)?.is_none() {
        return Err(
            Exit::Unavailable.because("this node is not in a cluster, so it has no replicas")
        );
    }
    let rows = client.get(&["cluster", "replicas", vhost]);
    let rows = rows.or_missing(Exit::Data, &format!("vhost {vhost:?}"))?;
    // Only a leader knows the queues.
    let has_leader = items(&rows)
        .iter()
        .any(|row| field(row, "Raft State") == "leader");
    if let Some(queue) = queue.filter(|_| has_leader) {
        let found = client.get(&["queues", vhost, queue]);
        found.or_missing(Exit::Data, &context.named("queue", queue))?;
    }
    context
        .output
        .banner(&format!("Replicas of vhost {vhost:?}"));
    let cells = |row| {
        REPLICA_COLUMNS
            .map(|name| field(row, name).clone())
            .to_vec()
    };
    let rows: Vec<_> = items(&rows).iter().map(cells).collect();
    context.output.table(&REPLICA_COLUMNS, &rows);
    Ok(())
}

/// The catalog holds what RabbitMQ's metadata store and stream coordinator do.
pub(super) fn catalog(context: &Context) -> Result<(), Error> {
    let group = if let Some(cluster) = cluster(context)? {
        field(&cluster, "catalog").clone()
    } else {
        let own = context.node_name()?;
        json!({"leader": own, "members": [own], "online": [own]})
    };
    let online = words(&group, "online");
    let mut rows = Vec::new();
    for (key, membership) in [("members", "voter"), ("learners", "non_voter")] {
        for name in words(&group, key) {
            let state = if *field(&group, "leader") == name {
                "leader"
            } else if online.contains(&name) || key == "learners" {
                "follower"
            } else {
                "noproc"
            };
            let term = field(&group, "term").clone();
            rows.push(vec![json!(name), json!(state), json!(membership), term]);
        }
    }
    context.output.banner("Replicas of the catalog");
    let columns = ["Node Name", "Raft State", "Membership", "Term"];
    context.output.table(&columns, &rows);
    Ok(())
}

/// The virtual hosts that have a replica which does not vote yet.
pub(super) fn with_new_replicas(context: &Context) -> Result<Option<Vec<String>>, Error> {
    let Some(cluster) = cluster(context)? else {
        return Ok(None);
    };
    let vhosts = items(field(&cluster, "vhosts"))
        .iter()
        .filter(|one| !items(field(one, "learners")).is_empty());
    Ok(Some(vhosts.map(|one| word(one, "name")).collect()))
}

fn is_running(node: &Value) -> bool {
    field(node, "running") == true
}

fn word(object: &Value, name: &str) -> String {
    text(field(object, name))
}

fn words(object: &Value, name: &str) -> Vec<String> {
    items(field(object, name)).iter().map(text).collect()
}

fn extend(object: &mut Value, more: Value) {
    if let (Some(object), Value::Object(more)) = (object.as_object_mut(), more) {
        object.extend(more);
    }
}
