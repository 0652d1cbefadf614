//! `/api/doctor`: the problems that the node has found (a Menzil extension).

use menzil_node::users::Tag;

#[cfg(test)]
use crate::doctor::Diagnosis;
use crate::http::prelude::*;

/// Lists current problems, each with its fix.
///
/// The node examines itself every 5 seconds. Findings about the node need the `monitoring` tag,
/// except that every user learns of an alarm.
#[cfg_attr(test, utoipa::path(get, path = "/api/doctor", tag = "health",
    params(("vhost" = Option<String>, Query, description = "Omit the findings of other virtual hosts")),
    responses((status = 200, body = Diagnosis)),
))]
pub(crate) async fn diagnose(State(admin): State<Admin>, caller: Caller, query: Query) -> Reply {
    let only = query.text("vhost");
    if let Some(name) = only {
        caller.check_sees(&admin.node, name)?;
    }
    let report = admin.doctor.report();
    ok(&report.diagnosis(caller.has(Tag::Monitoring), |vhost| {
        only.is_none_or(|name| name.as_bytes() == vhost.as_bytes()) && caller.sees(vhost)
    }))
}
