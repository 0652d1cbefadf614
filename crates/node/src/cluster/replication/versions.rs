//! Finds the nodes that a rolling upgrade has yet to restart, so that leaderships avoid them.

use menzil_cluster::NodeId;
use menzil_peers::Version;

/// The nodes whose version is not the newest.
pub(super) fn outdated_nodes(versions: &[(NodeId, Version)]) -> Vec<NodeId> {
    let newest = versions.iter().map(|(_, version)| rank(version)).max();
    versions
        .iter()
        .filter(|(_, version)| Some(rank(version)) != newest)
        .map(|(id, _)| *id)
        .collect()
}

/// Returns the key by which versions are ordered: the protocol, the release's numbers, and whether
/// the release is final. A pre-release, such as `0.3.0-rc.1`, comes before its release.
fn rank(version: &Version) -> (u32, Vec<u64>, bool) {
    let release = version.release.split(['-', '+']).next().unwrap_or_default();
    let numbers = release.split('.').map(|part| part.parse().unwrap_or(0));
    let is_final = !version.release.contains('-');
    (version.protocol_max, numbers.collect(), is_final)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outdated_of(versions: &[(&str, u32)]) -> Vec<NodeId> {
        let versions = versions.iter().map(|(release, protocol_max)| Version {
            release: (*release).to_owned(),
            protocol_min: 1,
            protocol_max: *protocol_max,
        });
        outdated_nodes(&(1..).zip(versions).collect::<Vec<_>>())
    }

    #[test]
    fn nodes_are_compared_by_protocol_and_then_by_release() {
        assert!(outdated_of(&[("0.3.0", 2), ("0.3.0", 2)]).is_empty());
        assert_eq!(
            outdated_of(&[("0.3.0", 1), ("0.3.0", 2), ("0.2.0", 1)]),
            [1, 3]
        );
        assert_eq!(
            outdated_of(&[("0.10.0", 2), ("0.9.1", 2), ("0.10.0-rc.1", 2)]),
            [2, 3]
        );
    }
}
