//! The local sources of a virtual host's federation links, which its leader reports to all nodes.

use std::collections::{BTreeMap, BTreeSet};

use menzil_model::{Name, text_of};

use super::{Address, Claim, of_spec};
use crate::plan::Plan;
use crate::status::{Key, Kind};

/// The sources of each downstream virtual host.
pub(crate) type Reports = BTreeMap<Name, Vec<FederatedSource>>;

/// [`Reports`] as nodes exchange them.
pub(crate) type Encoded = Vec<(Vec<u8>, Vec<([Vec<u8>; 3], Option<String>)>)>;

#[derive(Clone, PartialEq)]
pub(crate) struct FederatedSource {
    address: Address,
    /// It is empty for a federated exchange.
    downstream_queue: Name,
    creator: Option<String>,
}

/// The local sources of a link, if it is a federation link.
pub(crate) fn of_link(key: &Key, plan: &Plan) -> Vec<FederatedSource> {
    let downstream_queue = if key.kind == Kind::Queue {
        key.name.clone()
    } else if key.kind == Kind::Exchange {
        Name::empty()
    } else {
        return Vec::new();
    };
    let addresses = plan.spec().into_iter().flat_map(|spec| of_spec(spec));
    addresses
        .map(|address| FederatedSource {
            address,
            downstream_queue: downstream_queue.clone(),
            creator: plan.creator.as_ref().map(|name| text_of(name.as_bytes())),
        })
        .collect()
}

/// Returns each claim, and whether its link is part of a cycle.
pub(super) fn claims(reports: &Reports) -> Vec<(Claim, bool)> {
    let mut graph = Graph::new();
    for (vhost, sources) in reports {
        for source in sources {
            let downstream = (vhost.clone(), source.downstream_queue.clone());
            graph.entry(downstream).or_default().push(source);
        }
    }
    let mut claims = Vec::new();
    for (downstream, sources) in &graph {
        for source in sources {
            let claim = (source.address.clone(), source.creator.clone());
            claims.push((claim, reads_from(&graph, &source.address, downstream)));
        }
    }
    claims
}

/// The sources of each downstream queue.
type Graph<'a> = BTreeMap<Address, Vec<&'a FederatedSource>>;

fn reads_from(graph: &Graph<'_>, queue: &Address, upstream: &Address) -> bool {
    let mut seen = BTreeSet::new();
    let mut pending = vec![queue];
    while let Some(next) = pending.pop() {
        if next == upstream {
            return true;
        }
        if seen.insert(next) {
            pending.extend(
                graph
                    .get(next)
                    .into_iter()
                    .flatten()
                    .map(|one| &one.address),
            );
        }
    }
    false
}

pub(crate) fn encode(reports: &Reports) -> Encoded {
    let bytes = |name: &Name| name.as_bytes().to_vec();
    let source = |one: &FederatedSource| {
        let names = [&one.address.0, &one.address.1, &one.downstream_queue];
        (names.map(bytes), one.creator.clone())
    };
    reports
        .iter()
        .map(|(vhost, sources)| (bytes(vhost), sources.iter().map(source).collect()))
        .collect()
}

pub(crate) fn decode(encoded: Encoded) -> Reports {
    let mut reports = Reports::new();
    for (downstream, sources) in encoded {
        let report = reports.entry(Name::cut(&downstream)).or_default();
        for (names, creator) in sources {
            let [vhost, queue, downstream_queue] = names.map(|name| Name::cut(&name));
            report.push(FederatedSource {
                address: (vhost, queue),
                downstream_queue,
                creator,
            });
        }
    }
    reports
}
