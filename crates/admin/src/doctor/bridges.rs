//! Messages that wait in the local session of an MQTT bridge that no longer uses it.

use menzil_model::text_of;
use menzil_node::auth::sessions::bridges::Bridges;

use super::Host;
use super::finding::{Finding, Kind};
use super::report::Report;
use super::words::{format_count, quoted};

pub(super) fn examine(host: &Host<'_>, report: &mut Report) {
    let unused = Bridges::from_settings(host.node, host.shard).unused_sessions();
    for session in unused.iter().filter(|session| session.ready > 0) {
        let text = format!(
            "MQTT session {} holds {} for a bridge, but no bridge of the settings uses it.",
            quoted(&session.client_id),
            format_count(session.ready, "message")
        );
        let fix = "To forward them, give a bridge this `local_clientid` and restart the node. To \
                   discard them, run `menzil ctl delete_mqtt_session`.";
        let name = text_of(&session.client_id);
        let mut finding = Finding::new(Kind::LinkFailing, &name, text, fix.to_owned());
        finding.client_id = Some(name);
        report.add(host.audience(), finding);
    }
}
