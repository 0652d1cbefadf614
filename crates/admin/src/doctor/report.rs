//! The findings of one examination, and the part of them that a user may see.
//!
//! An *examination* is one periodic run of the node's checks. A *finding* describes a problem and
//! suggests a fix.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use menzil_model::{Name, text_of};
use serde::Serialize;

use super::finding::{Finding, Kind};
use super::words::format_count;

/// The maximum number of findings of one kind in a response.
pub(super) const PER_KIND_MAX: usize = 10;
/// The maximum number of findings of one kind that are built for each audience.
pub(crate) const DESCRIBED_MAX: usize = 100;

/// The problems that the node has found.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Diagnosis {
    /// The findings, the most severe first. At most 10 of each kind are listed.
    pub(crate) findings: Vec<Finding>,
    /// The number of findings that are not listed. Absent if all are listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    omitted: Option<u64>,
}

#[derive(Default)]
pub(crate) struct Report {
    groups: BTreeMap<(Kind, Audience), Group>,
    /// The problems that have not yet lasted long enough to be findings.
    unconfirmed: Vec<Unconfirmed>,
}

pub(crate) struct Unconfirmed {
    pub(crate) kind: Kind,
    pub(crate) vhost: Name,
    pub(crate) object: Name,
}

/// Who may see a finding.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Audience {
    /// Users with the `monitoring` tag.
    MonitoringUsers,
    /// All other users.
    OtherUsers,
    /// Users who can see this virtual host.
    VirtualHost(Name),
}

#[derive(Default)]
struct Group {
    findings: Vec<Finding>,
    /// The object of each finding beyond [`DESCRIBED_MAX`].
    omitted: Vec<String>,
}

impl Report {
    /// Adds the finding that `describe` builds. Once [`DESCRIBED_MAX`] is reached, only its
    /// `object` is recorded, so callers add the worst findings first. `describe` returns
    /// `None` if the object is gone or turns out to be healthy.
    pub(super) fn add_lazily(
        &mut self,
        kind: Kind,
        audience: Audience,
        object: &[u8],
        describe: impl FnOnce() -> Option<Finding>,
    ) {
        match self.groups.get_mut(&(kind, audience.clone())) {
            Some(group) if group.findings.len() >= DESCRIBED_MAX => {
                group.omitted.push(text_of(object));
            }
            _ => {
                if let Some(finding) = describe() {
                    self.add(audience, finding);
                }
            }
        }
    }

    pub(super) fn add(&mut self, audience: Audience, mut finding: Finding) {
        if let Audience::VirtualHost(name) = &audience {
            finding.vhost = Some(text_of(name.as_bytes()));
        }
        let group = self.groups.entry((finding.kind, audience)).or_default();
        if group.findings.len() < DESCRIBED_MAX {
            group.findings.push(finding);
        } else {
            group.omitted.push(finding.object);
        }
    }

    /// Records a problem that has not yet lasted long enough to be a finding. If it was one before
    /// a restart or a change of leader, its alert does not end.
    pub(super) fn add_unconfirmed(&mut self, kind: Kind, audience: Audience, object: &Name) {
        if let Audience::VirtualHost(vhost) = audience {
            let object = object.clone();
            self.unconfirmed.push(Unconfirmed {
                kind,
                vhost,
                object,
            });
        }
    }

    pub(crate) fn unconfirmed(&self) -> impl Iterator<Item = &Unconfirmed> {
        self.unconfirmed.iter()
    }

    /// The findings of each kind and virtual host, with the objects of those that were not built.
    pub(crate) fn groups(&self) -> impl Iterator<Item = (&[Finding], &[String])> {
        self.groups
            .iter()
            .filter(|((_, audience), _)| *audience != Audience::OtherUsers)
            .map(|(_, group)| (group.findings.as_slice(), group.omitted.as_slice()))
    }

    /// The findings for a user who sees the virtual hosts that `can_see_vhost` accepts.
    pub(crate) fn diagnosis(
        &self,
        is_monitor: bool,
        can_see_vhost: impl Fn(&Name) -> bool,
    ) -> Diagnosis {
        let mut kinds: BTreeMap<Kind, (Vec<&Finding>, u64)> = BTreeMap::new();
        for ((kind, audience), group) in &self.groups {
            let is_visible = match audience {
                Audience::MonitoringUsers => is_monitor,
                Audience::OtherUsers => !is_monitor,
                Audience::VirtualHost(name) => can_see_vhost(name),
            };
            if is_visible {
                let (visible, omitted) = kinds.entry(*kind).or_default();
                visible.extend(&group.findings);
                *omitted += group.omitted.len() as u64;
            }
        }

        let mut findings = Vec::<Finding>::new();
        let mut omitted_total = 0;
        for (mut visible, omitted) in kinds.into_values() {
            visible.sort_by_key(|finding| finding.severity);
            let omitted = omitted + visible.len().saturating_sub(PER_KIND_MAX) as u64;
            findings.extend(visible.into_iter().take(PER_KIND_MAX).cloned());
            if omitted > 0
                && let Some(last) = findings.last_mut()
            {
                let more = format_count(omitted, "more finding");
                let _ = write!(last.text, " Not listed: {more} of this kind.");
            }
            omitted_total += omitted;
        }
        findings.sort_by_key(|finding| finding.severity);
        Diagnosis {
            findings,
            omitted: (omitted_total > 0).then_some(omitted_total),
        }
    }
}

impl super::Host<'_> {
    pub(super) fn audience(&self) -> Audience {
        Audience::VirtualHost(self.shard.name.clone())
    }
}
