//! The local sources of a virtual host's federation links, which its leader reports to all nodes.

use std::collections::BTreeMap;

use menzil_model::{Name, text_of};

use super::{Claim, local_source_queues};
use crate::plan::Plan;
use crate::status::{Kind, LinkKey};

/// The source queues of each virtual host's federation links, with the creators of those links.
pub(crate) type Reports = BTreeMap<Name, Vec<Claim>>;

/// [`Reports`] as nodes exchange them. Each item is a downstream virtual host with its sources, and
/// each source is `([virtual host, queue], creator)`.
pub(crate) type EncodedReports = Vec<(Vec<u8>, Vec<([Vec<u8>; 2], Option<String>)>)>;

/// The local sources of a link, if it is a federation link.
pub(crate) fn local_sources(key: &LinkKey, plan: &Plan) -> Vec<Claim> {
    if key.kind != Kind::Queue && key.kind != Kind::Exchange {
        return Vec::new();
    }
    let creator = plan.creator.as_ref().map(|name| text_of(name.as_bytes()));
    plan.spec()
        .into_iter()
        .flat_map(|spec| local_source_queues(spec))
        .map(|address| (address, creator.clone()))
        .collect()
}

pub(crate) fn encode(reports: &Reports) -> EncodedReports {
    let bytes = |name: &Name| name.as_bytes().to_vec();
    let source = |((vhost, queue), creator): &Claim| ([vhost, queue].map(bytes), creator.clone());
    reports
        .iter()
        .map(|(vhost, sources)| (bytes(vhost), sources.iter().map(source).collect()))
        .collect()
}

pub(crate) fn decode(encoded: EncodedReports) -> Reports {
    let mut reports = Reports::new();
    for (downstream, sources) in encoded {
        let report = reports
            .entry(Name::truncated_from(&downstream))
            .or_default();
        for ([vhost, queue], creator) in sources {
            report.push((
                (Name::truncated_from(&vhost), Name::truncated_from(&queue)),
                creator,
            ));
        }
    }
    reports
}
