//! The commands `cluster_status`, `await_online_nodes` and `quorum_status`, which work even without
//! a quorum.
//!
//! A *group* is a Raft group. Each virtual host has one, and so does the *catalog*, which holds the
//! metadata of the whole cluster.

use serde_json::{Value, json};

use super::{Context, node, poll_until};
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field, join, value_text};
use crate::top::cell::format_bytes;

const REPLICA_COLUMNS: [&str; 7] = [
    "Node Name",
    "Raft State",
    "Membership",
    "Last Log Index",
    "Last Applied",
    "Commit Index",
    "Term",
];

/// A heading and its lines.
type Section = (&'static str, Vec<String>);

pub(super) fn show(context: &Context) -> Result<(), Error> {
    let (status, detail_sections) = match fetch_cluster_status(context)? {
        Some(cluster) => member_status(context, cluster)?,
        None => single_node_status(context)?,
    };
    let name = format!("Cluster name: {}", text_field(&status, "cluster_name"));
    let mut sections = vec![
        ("Basics", vec![name]),
        ("Disk Nodes", text_list(&status, "disk_nodes")),
        ("Running Nodes", text_list(&status, "running_nodes")),
    ];
    sections.extend(detail_sections);
    let banner = format!("Cluster status of node {}", text_field(&status, "node"));
    context.output.print_banner(&banner);
    context
        .output
        .print_result(&status, &format_sections(sections));
    Ok(())
}

/// Builds the status of a cluster member, from routes that respond without a quorum.
fn member_status(context: &Context, cluster: Value) -> Result<(Value, Vec<Section>), Error> {
    let nodes = context.client.get(&["nodes"])?;
    let listeners = array_items(field(&cluster, "nodes"))
        .iter()
        .flat_map(|node| array_items(field(node, "listeners")));
    // Build the fields of `/api/overview` that `rabbitmqctl_status` reads.
    let overview = json!({
        "cluster_name": field(&cluster, "cluster_name"),
        "listeners": listeners.cloned().collect::<Value>(),
    });
    let mut status = rabbitmqctl_status(&overview, array_items(&nodes));
    let mut sections = Vec::from(node_sections(&status));
    sections.push((
        "Resources",
        array_items(field(&cluster, "nodes"))
            .iter()
            .map(resources_line)
            .collect(),
    ));
    sections.extend(zone_section(&cluster));
    sections.extend(group_sections(&cluster));
    merge_fields(&mut status, cluster);
    Ok((status, sections))
}

/// Builds the status of a single node. The fields of the `status` command take precedence.
fn single_node_status(context: &Context) -> Result<(Value, Vec<Section>), Error> {
    let (node_status, details) = node::status(context, None)?;
    let client = &context.client;
    let mut status = rabbitmqctl_status(
        &client.get(&["overview"])?,
        array_items(&client.get(&["nodes"])?),
    );
    merge_fields(&mut status, node_status);
    Ok((status, vec![("Status", details)]))
}

/// Requests the cluster's status. Returns `None` for a single node or a server without that route.
pub(super) fn fetch_cluster_status(context: &Context) -> Result<Option<Value>, Error> {
    let cluster = context.client.get(&["cluster"]).optional()?;
    Ok(cluster.filter(|cluster| field(cluster, "enabled") == true))
}

/// Builds the object that `rabbitmqctl cluster_status --formatter json` prints.
fn rabbitmqctl_status(overview: &Value, nodes: &[Value]) -> Value {
    let running: Vec<_> = nodes.iter().filter(|node| is_running(node)).collect();
    let by_node = |value: &dyn Fn(&Value) -> Value| -> Value {
        let pairs = running
            .iter()
            .map(|node| (text_field(node, "name"), value(node)));
        pairs.collect()
    };
    let alarms = running.iter().copied().flat_map(alarms_with_node_name);
    let partitions = nodes
        .iter()
        .filter(|node| !array_items(field(node, "partitions")).is_empty())
        .map(|node| (text_field(node, "name"), field(node, "partitions").clone()));
    let listeners = by_node(&|node| {
        let node_overview =
            json!({"node": field(node, "name"), "listeners": field(overview, "listeners")});
        node::listeners(&node_overview).into()
    });
    let versions = by_node(&node_versions);
    let maintenance = by_node(&maintenance_status);
    json!({
        "cluster_name": field(overview, "cluster_name"),
        "disk_nodes": nodes.iter().map(|node| text_field(node, "name")).collect::<Value>(),
        "ram_nodes": [],
        "running_nodes": running.iter().map(|node| text_field(node, "name")).collect::<Value>(),
        "partitions": partitions.collect::<Value>(),
        "alarms": alarms.collect::<Value>(),
        "listeners": listeners,
        "versions": versions,
        "cpu_cores": by_node(&|node| field(node, "processors").clone()),
        "maintenance_status": maintenance,
    })
}

fn maintenance_status(node: &Value) -> Value {
    match field(node, "being_drained").as_bool() {
        Some(true) => "marked for maintenance".into(),
        Some(false) => "not under maintenance".into(),
        None => "unknown".into(),
    }
}

fn node_versions(node: &Value) -> Value {
    json!({
        "rabbitmq_name": field(node, "product_name"),
        "rabbitmq_version": field(node, "rabbitmq_version"),
        "product_version": field(node, "product_version"),
        "erlang_version": "",
    })
}

fn alarms_with_node_name(node: &Value) -> Vec<Value> {
    let mut alarms = node::active_alarms(node);
    for alarm in &mut alarms {
        merge_fields(alarm, json!({"node": field(node, "name")}));
    }
    alarms
}

fn node_sections(status: &Value) -> [Section; 4] {
    let by_node = |name| field(status, name).as_object().into_iter().flatten();
    let versions = by_node("versions").map(|(node, versions)| {
        let product = text_field(versions, "rabbitmq_name");
        let version = text_field(versions, "product_version");
        format!("{node}: {product} {version}")
    });
    let maintenance = by_node("maintenance_status")
        .map(|(node, status)| format!("Node: {node}, status: {}", value_text(status)));
    let alarms = array_items(field(status, "alarms")).iter().map(|alarm| {
        format!(
            "Node: {}, {} alarm",
            text_field(alarm, "node"),
            text_field(alarm, "resource")
        )
    });
    let listeners = by_node("listeners").flat_map(|(node, listeners)| {
        let lines = array_items(listeners).iter().map(node::format_listener);
        // Write the leading word "Interface" in lower case, because it follows the node's name.
        lines.map(move |line| format!("Node: {node}, {}", line.replacen('I', "i", 1)))
    });
    [
        ("Versions", versions.collect()),
        ("Maintenance status", maintenance.collect()),
        ("Alarms", alarms.collect()),
        ("Listeners", listeners.collect()),
    ]
}

/// Lists the nodes' zones, unless no node has one.
fn zone_section(cluster: &Value) -> Option<Section> {
    let nodes = array_items(field(cluster, "nodes"));
    let lines = nodes.iter().map(|node| {
        let zone = field(node, "zone").as_str().unwrap_or("(none)");
        format!("Node: {}, zone: {zone}", text_field(node, "name"))
    });
    let has_zones = nodes.iter().any(|node| field(node, "zone").is_string());
    has_zones.then(|| ("Zones", lines.collect()))
}

fn resources_line(node: &Value) -> String {
    let size = |name| field(field(node, "usage"), name).as_f64().map(format_bytes);
    let usage = |name, limit| match (size(name), size(limit)) {
        (Some(current), Some(limit)) => format!("{current} (limit {limit})"),
        _ => "unknown".to_owned(),
    };
    format!(
        "Node: {}, memory: {}, free disk space: {}, virtual hosts led: {}",
        text_field(node, "name"),
        usage("mem_used", "mem_limit"),
        usage("disk_free", "disk_free_limit"),
        text_field(node, "leaders"),
    )
}

fn group_sections(cluster: &Value) -> [Section; 2] {
    let catalog = group_line("Catalog", field(cluster, "catalog"));
    let vhosts = array_items(field(cluster, "vhosts")).iter().map(|vhost| {
        group_line(
            &format!("Virtual host {}", text_field(vhost, "name")),
            vhost,
        )
    });
    let problems = array_items(field(cluster, "findings"))
        .iter()
        .flat_map(|finding| {
            let severity = text_field(finding, "severity").to_uppercase();
            [
                format!("{severity}: {}", text_field(finding, "text")),
                format!("  Fix: {}", text_field(finding, "fix")),
            ]
        });
    [
        ("Leaders", std::iter::once(catalog).chain(vhosts).collect()),
        ("Problems", problems.collect()),
    ]
}

fn group_line(title: &str, group: &Value) -> String {
    let members = text_list(group, "members");
    let online = text_list(group, "online");
    let offline = members.iter().filter(|node| !online.contains(node));
    let offline = join(offline.cloned(), ", ");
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

fn format_sections(sections: Vec<Section>) -> Vec<String> {
    let mut lines = Vec::new();
    for (heading, section) in sections {
        lines.extend([heading.to_owned(), String::new()]);
        if section.is_empty() {
            lines.push("(none)".to_owned());
        }
        lines.extend(section);
        lines.push(String::new());
    }
    // No blank line follows the last section.
    lines.pop();
    lines
}

pub(super) fn await_nodes(context: &Context, count: usize) -> Result<(), Error> {
    context
        .output
        .print_banner(&format!("Waiting for {count} running nodes"));
    let is_member = fetch_cluster_status(context)?.is_some();
    let mut running = 0;
    // A node outside a cluster has no peers to wait for, so it is checked only once.
    let timeout = if is_member {
        context.timeout
    } else {
        std::time::Duration::ZERO
    };
    let is_reached = poll_until(timeout, || {
        let nodes = context.client.get(&["nodes"])?;
        running = array_items(&nodes)
            .iter()
            .filter(|node| is_running(node))
            .count();
        Ok(running >= count)
    })?;
    let found = format!("{running} of {count} nodes are running");
    match (is_reached, is_member) {
        (true, _) => Ok(()),
        (false, true) => Err(Exit::Timeout.with_message(format!("timed out: {found}"))),
        (false, false) => {
            Err(Exit::SOFTWARE.with_message(format!("{found}; this node is not in a cluster")))
        }
    }
}

/// Prints the replicas of the virtual host, which are also the replicas of each of its queues.
pub(super) fn print_replicas(context: &Context, queue: Option<&str>) -> Result<(), Error> {
    let client = &context.client;
    let vhost = context.vhost();
    if fetch_cluster_status(context)?.is_none() {
        return Err(
            Exit::Unavailable.with_message("this node is not in a cluster, so it has no replicas")
        );
    }
    let rows = client.get(&["cluster", "replicas", vhost]);
    let rows = rows.or_not_found(Exit::Data, &format!("vhost {vhost:?}"))?;
    // Only a leader can tell whether the queue exists, so the check is skipped without one.
    let has_leader = array_items(&rows)
        .iter()
        .any(|row| field(row, "Raft State") == "leader");
    if has_leader && let Some(queue) = queue {
        let found = client.get(&["queues", vhost, queue]);
        found.or_not_found(Exit::Data, &context.describe_object("queue", queue))?;
    }
    context
        .output
        .print_banner(&format!("Replicas of vhost {vhost:?}"));
    let cells = |row| {
        REPLICA_COLUMNS
            .map(|name| field(row, name).clone())
            .to_vec()
    };
    let rows: Vec<_> = array_items(&rows).iter().map(cells).collect();
    context.output.print_table(&REPLICA_COLUMNS, &rows);
    Ok(())
}

/// Prints the replicas of the catalog, which replaces RabbitMQ's metadata store and stream
/// coordinator.
pub(super) fn print_catalog_replicas(context: &Context) -> Result<(), Error> {
    let group = if let Some(cluster) = fetch_cluster_status(context)? {
        field(&cluster, "catalog").clone()
    } else {
        // A single node is shown as a group with one member.
        let name = context.node_name()?;
        json!({"leader": name, "members": [name], "online": [name]})
    };
    let online = text_list(&group, "online");
    let mut rows = Vec::new();
    for (key, membership) in [("members", "voter"), ("learners", "non_voter")] {
        for name in text_list(&group, key) {
            // `noproc` is RabbitMQ's state for a replica that is not running.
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
    context.output.print_banner("Replicas of the catalog");
    let columns = ["Node Name", "Raft State", "Membership", "Term"];
    context.output.print_table(&columns, &rows);
    Ok(())
}

/// Returns the virtual hosts that have a replica which does not vote yet, or `None` if the server
/// is not in a cluster.
pub(super) fn vhosts_with_learners(context: &Context) -> Result<Option<Vec<String>>, Error> {
    let Some(cluster) = fetch_cluster_status(context)? else {
        return Ok(None);
    };
    let vhosts = array_items(field(&cluster, "vhosts"))
        .iter()
        .filter(|vhost| !array_items(field(vhost, "learners")).is_empty());
    Ok(Some(
        vhosts.map(|vhost| text_field(vhost, "name")).collect(),
    ))
}

fn is_running(node: &Value) -> bool {
    field(node, "running") == true
}

fn text_field(object: &Value, name: &str) -> String {
    value_text(field(object, name))
}

fn text_list(object: &Value, name: &str) -> Vec<String> {
    array_items(field(object, name))
        .iter()
        .map(value_text)
        .collect()
}

fn merge_fields(object: &mut Value, new_fields: Value) {
    if let (Some(object), Value::Object(new_fields)) = (object.as_object_mut(), new_fields) {
        object.extend(new_fields);
    }
}
