//! Downloads the backups of the members that a cluster's restore needs.
//!
//! The members are chosen again whenever one turns out to be damaged, or to have been behind at the
//! requested time. Invariant: unless the caller accepts a partial restore, a damaged backup is left
//! out only if intact ones have replicas that are at least as recent as all of its own.

use std::collections::{BTreeMap, BTreeSet};

use menzil_cluster::GroupId;
use menzil_journal::backup::Until;

use super::Restore;
use super::Selection;
use super::bounds::Bounds;
use super::gaps::KnownState;
use super::retrieval::Retrieved;
use crate::assembly::read_replica_ends;
use crate::error::Error;
use crate::format::{ClusterState, format_time};
use crate::mirror::Mirror;
use crate::replicas::{is_majority_unknown, newest_catalog, plan};
use crate::survey::Writer;
use crate::target::TargetDirectory;

/// The time within which an entry normally reaches the backups of all running members.
const REPLICATION_SECONDS: u32 = 2;

/// The mirrors from which a cluster is restored.
pub(super) struct Sources {
    /// The mirror that is restored whole.
    pub(super) primary: Mirror,
    /// The other mirrors, each with the Raft groups that it provides.
    pub(super) imports: Vec<(Mirror, Vec<u64>)>,
}

struct Member<'a> {
    writer: &'a Writer,
    /// The member's replicas at the restore point. At a time, they include some later entries until
    /// the backup has been downloaded.
    known: ClusterState,
    /// The term and index that each replica had reached before the restore point.
    lower_bounds: BTreeMap<u64, (u64, u64)>,
    /// The members of the cluster before the restore point.
    earlier_members: BTreeSet<u64>,
    /// Whether the last object cannot be read, so that the replicas may be beyond `known`.
    has_unknown_end: bool,
    /// The replicas that its backup can provide, or `None` if every base is damaged.
    available: Option<ClusterState>,
    reaches_point: bool,
    is_named: bool,
    mirror: Option<Mirror>,
    /// The reason why the backup ends early.
    damage: Option<String>,
}

impl Member<'_> {
    fn known_state(&self) -> KnownState<'_> {
        KnownState {
            id: &self.writer.id,
            state: &self.known,
            earlier_members: &self.earlier_members,
            reaches_point: self.reaches_point,
            has_unknown_end: self.has_unknown_end,
        }
    }

    fn has_intact_point(&self) -> bool {
        self.reaches_point && self.damage.is_none()
    }

    /// Returns the end of a replica at the restore point, if its backup is downloaded and intact.
    fn exact_end(&self, group: u64) -> Option<&(u64, u64)> {
        if self.mirror.is_none() || self.damage.is_some() {
            return None;
        }
        self.known.replicas.get(&group)
    }

    /// Replaces the upper bounds of an intact, downloaded backup by the ends of its replicas.
    fn read_exact_ends(&mut self, target: &TargetDirectory, until: Until) -> Result<(), Error> {
        if let Some(mirror) = &self.mirror
            && self.damage.is_none()
            && !self.is_named
            && self.lower_bounds != self.known.replicas
        {
            read_replica_ends(target, mirror, until, &mut self.known)?;
            self.available = Some(self.known.clone());
        }
        Ok(())
    }
}

impl Restore<'_> {
    /// Chooses and downloads the mirrors. `given` is one that the caller has already restored.
    pub(super) fn gather(
        &self,
        selection: &Selection,
        until: Until,
        target: &TargetDirectory,
        given: Option<&Mirror>,
    ) -> Result<Sources, Error> {
        let mut members = self.read_members(selection, until, given)?;
        if until == Until::End {
            members.extend(members_without_base(selection));
        } else if selection.named_index.is_none() {
            let known: Vec<_> = members.iter().map(Member::known_state).collect();
            self.check_gaps(selection, until, &known)?;
        }
        let has_alternatives = members.len() > 1;
        loop {
            let loss = describe_loss(&members, until);
            if let Some(loss) = &loss
                && !self.allows_partial
                && members.iter().any(|member| member.available.is_some())
            {
                return Err(self.loss_error(&members, loss));
            }
            let is_usable = |member: &&mut Member<'_>| {
                member.available.is_some() && (member.damage.is_none() || loss.is_some())
            };
            let mut usable: Vec<_> = members.iter_mut().filter(is_usable).collect();
            // Of equal replicas, the plan takes the first.
            usable.sort_by_key(|member| !member.writer.has_base_ahead());
            if usable.is_empty() {
                return Err(Error::Other(format!(
                    "{}: {}. No member's backup has a complete base, and a cluster's records \
                     cannot be salvaged",
                    self.archive,
                    list_damage(&members)
                )));
            }
            let states: Vec<_> = usable
                .iter()
                .filter_map(|member| member.available.as_ref())
                .collect();
            let plan = plan(&states, usable.iter().position(|member| member.is_named));
            let missing = self.check_vhosts(&plan.missing_vhosts)?;

            let next = usable.iter_mut().enumerate().find(|(index, member)| {
                member.mirror.is_none()
                    && (*index == plan.primary || plan.imports.contains_key(index))
            });
            if let Some((_, member)) = next {
                let retrieved = self.retrieve(member.writer, until, Some(&target.download_dir))?;
                self.record(member, retrieved)?;
                if until != Until::End && has_alternatives {
                    member.read_exact_ends(target, until)?;
                }
                continue;
            }

            let mirror = |index: usize| {
                let mirror = usable.get(index).and_then(|member| member.mirror.clone());
                mirror.ok_or(Error::PointNotCovered)
            };
            let imports = plan
                .imports
                .into_iter()
                .map(|(index, groups)| Ok((mirror(index)?, groups)));
            let sources = Sources {
                primary: mirror(plan.primary)?,
                imports: imports.collect::<Result<_, Error>>()?,
            };
            if let Some(missing) = missing {
                self.warn(format!("{missing}, which start empty"));
            }
            let damage = list_damage(&members);
            if let Some(loss) = loss {
                self.warn(format!("{damage}; {loss}, which are not restored"));
            } else if !damage.is_empty() {
                self.warn(format!(
                    "{damage}; the backups of other members were used instead"
                ));
            }
            if until == Until::End {
                self.warn_if_named_is_behind(&members);
            } else if has_alternatives && !members.iter().any(|member| member.is_named) {
                self.warn_if_clocks_differ(&mut members, until, target)?;
            }
            return Ok(sources);
        }
    }

    /// Warns of restored entries that at least half of the members date after the restore time.
    /// They are not left out, because those members may instead have been behind.
    fn warn_if_clocks_differ(
        &self,
        members: &mut [Member<'_>],
        until: Until,
        target: &TargetDirectory,
    ) -> Result<(), Error> {
        let Until::Time(seconds) = until else {
            return Ok(());
        };
        let later = Until::Time(seconds.saturating_add(REPLICATION_SECONDS));
        let mut ends = Vec::new();
        for member in &*members {
            let bounds = Bounds::read(self.archive, member.writer, later)?;
            ends.push(bounds.unwrap_or_default().lower);
        }
        if find_late_member(members, &ends).is_none() {
            return Ok(());
        }
        // A member may only have uploaded the entries late. Its journal shows when it got them.
        for member in members
            .iter_mut()
            .filter(|member| member.has_intact_point())
        {
            if member.mirror.is_none() && member.lower_bounds != member.known.replicas {
                let retrieved = self.retrieve(member.writer, until, Some(&target.download_dir))?;
                self.record(member, retrieved)?;
                member.read_exact_ends(target, until)?;
            }
        }
        if let Some(late) = find_late_member(members, &ends) {
            self.warn(format!(
                "the restore has records that backup {0} dates after that time. Either the \
                 members' clocks differed, or that member was behind. `--from {0}` restores \
                 without these records",
                late.writer.id
            ));
        }
        Ok(())
    }

    fn warn_if_named_is_behind(&self, members: &[Member<'_>]) {
        let Some(named) = members.iter().find(|member| member.is_named) else {
            return;
        };
        let is_behind = |(group, end)| {
            members
                .iter()
                .any(|other| other.known.replicas.get(group) > Some(end))
        };
        if named.known.replicas.iter().any(is_behind) {
            self.warn(format!(
                "other members have later records than backup {}, which are not restored; `--from \
                 {}` restores from all members",
                named.writer.id, named.known.id
            ));
        }
    }

    /// Returns the members whose backups began before `until`. Fails if they lack a virtual host.
    pub(super) fn check_members<'s>(
        &self,
        selection: &'s Selection,
        until: Until,
    ) -> Result<Vec<&'s Writer>, Error> {
        let members = self.read_members(selection, until, None)?;
        let states: Vec<_> = members.iter().map(|member| &member.known).collect();
        let named = members.iter().position(|member| member.is_named);
        self.check_vhosts(&plan(&states, named).missing_vhosts)?;
        Ok(members.iter().map(|member| member.writer).collect())
    }

    /// Describes the `missing` virtual hosts, or fails if the user accepts no partial restore.
    fn check_vhosts(&self, missing: &[String]) -> Result<Option<String>, Error> {
        if missing.is_empty() {
            return Ok(None);
        }
        let problem = format!("no member's backup has the virtual hosts {missing:?}");
        if self.allows_partial {
            return Ok(Some(problem));
        }
        Err(Error::Incomplete(format!(
            "{problem}: add --partial to restore the others, and set backup_url on every member"
        )))
    }

    /// Reads the state of each member at `until`. The backups that begin later are omitted.
    fn read_members<'s>(
        &self,
        selection: &'s Selection,
        until: Until,
        given: Option<&Mirror>,
    ) -> Result<Vec<Member<'s>>, Error> {
        let mut members = Vec::new();
        for (index, writer) in selection.writers.iter().enumerate() {
            let mirror = given.filter(|mirror| mirror.id == writer.id).cloned();
            let mut found = Bounds::read(self.archive, writer, until)?;
            if let Some(mirror) = &mirror {
                let bounds = found.get_or_insert_default();
                bounds
                    .upper
                    .merge(mirror.state.cluster.clone().unwrap_or_default());
                bounds.reaches_point = true;
                bounds.damage = None;
            }
            let Some(bounds) = found else {
                continue;
            };
            let mut member = Member {
                writer,
                available: Some(bounds.upper.clone()),
                known: bounds.upper,
                lower_bounds: bounds.lower,
                earlier_members: bounds.earlier_members,
                reaches_point: bounds.reaches_point,
                has_unknown_end: bounds.damage.is_some(),
                is_named: mirror.is_some() || selection.named_index == Some(index),
                mirror,
                damage: bounds.damage,
            };
            if let (Until::End, Some(base), Ok(end)) = (until, writer.bases.last(), &writer.state)
                && let Some(log) = self.unfinished_log(&writer.id, base, end)?
            {
                member.known = log
                    .state
                    .and_then(|state| state.cluster)
                    .unwrap_or(member.known);
                member.damage = Some(log.description);
            }
            members.push(member);
        }

        // At least one backup must extend to the restore point: the named one, if there is one.
        let is_eligible = |member: &&Member<'_>| member.is_named || selection.named_index.is_none();
        if !members
            .iter()
            .filter(is_eligible)
            .any(|member| member.reaches_point)
        {
            return Err(Error::PointNotCovered);
        }
        Ok(members)
    }

    fn record(&self, member: &mut Member<'_>, retrieved: Retrieved) -> Result<(), Error> {
        if retrieved.is_complete {
            member.damage = None;
            member.has_unknown_end = false;
            member.mirror = Some(self.accept(member.writer, retrieved)?);
            return Ok(());
        }
        let state = retrieved.mirror.as_ref().map(|mirror| &mirror.state);
        let end = state.map(|state| {
            format!(
                " (that backup is complete until {})",
                format_time(state.time_ms)
            )
        });
        member.damage = Some(retrieved.damage.join(", and ") + &end.unwrap_or_default());
        member.has_unknown_end |= self.until == Until::End && member.writer.has_base_ahead();
        member.available = state.and_then(|state| state.cluster.clone());
        member.mirror = retrieved.mirror;
        Ok(())
    }

    fn loss_error(&self, members: &[Member<'_>], loss: &str) -> Error {
        let named = members
            .iter()
            .find(|member| member.is_named && member.damage.is_some());
        let others = named.map(|member| {
            format!(
                "`--from {}` to restore from all members of the cluster, or ",
                member.known.id
            )
        });
        Error::Incomplete(format!(
            "{}: {}; {loss}. Use {}--partial to restore the most recent complete copy of each virtual host",
            self.archive,
            list_damage(members),
            others.unwrap_or_default()
        ))
    }
}

/// If at least half of a group's replicas are not known to have had its last restored entry, returns
/// the member with the most recent of them. `later_ends` has the ends that each member's log shows
/// shortly after the restore point.
fn find_late_member<'m, 'w>(
    members: &'m [Member<'w>],
    later_ends: &[BTreeMap<u64, (u64, u64)>],
) -> Option<&'m Member<'w>> {
    let groups: BTreeSet<_> = later_ends.iter().flat_map(BTreeMap::keys).collect();
    groups.into_iter().find_map(|group| {
        let restored = members
            .iter()
            .filter_map(|member| member.exact_end(*group))
            .max()?;
        let (mut late, timely): (Vec<_>, Vec<_>) = members
            .iter()
            .zip(later_ends)
            .filter_map(|(member, ends)| {
                Some((member, member.exact_end(*group).max(ends.get(group))?))
            })
            .partition(|(_, end)| *end < restored);
        late.retain(|(member, _)| member.has_intact_point());
        let (member, _) = late.iter().max_by_key(|(_, end)| *end)?;
        (late.len() >= timely.len()).then_some(*member)
    })
}

/// Returns the members whose first base is unfinished. Their logs may show later records.
fn members_without_base(selection: &Selection) -> impl Iterator<Item = Member<'_>> {
    selection.unfinished.iter().filter_map(|writer| {
        let known = writer.unfinished.as_ref()?.cluster.clone()?;
        (known.id == selection.writers.first()?.source_id()).then(|| Member {
            writer,
            lower_bounds: known.replicas.clone(),
            earlier_members: known.members.clone(),
            has_unknown_end: false,
            known,
            available: None,
            reaches_point: true,
            is_named: false,
            mirror: None,
            damage: Some(format!("backup {} has no base", writer.id)),
        })
    })
}

fn list_damage(members: &[Member<'_>]) -> String {
    let damage: Vec<_> = members
        .iter()
        .filter_map(|member| member.damage.as_deref())
        .collect();
    damage.join(", and ")
}

/// Names the Raft groups whose last records only a damaged backup has, if there are any.
fn describe_loss(members: &[Member<'_>], until: Until) -> Option<String> {
    let (damaged, intact): (Vec<_>, Vec<_>) =
        members.iter().partition(|member| member.damage.is_some());
    if damaged.iter().any(|member| member.is_named) {
        return Some("the named backup lacks its last records".to_owned());
    }
    let states: Vec<_> = members.iter().map(|member| &member.known).collect();
    let catalog = newest_catalog(&states)?;
    let ends: Vec<_> = members
        .iter()
        .map(|member| (&member.known, member.has_unknown_end))
        .collect();
    let is_lost = |group: u64| {
        let is_unknown = is_majority_unknown(&ends, catalog, group);
        damaged.iter().any(|member| {
            let Some(last) = member.known.replicas.get(&group) else {
                return false;
            };
            let is_removed = !catalog.members.contains(&member.known.member);
            !intact.iter().any(|other| {
                // At a time, the states include some later entries, so their indexes may differ.
                let has_passed_time = until != Until::End && other.reaches_point;
                let may_be_behind = member
                    .writer
                    .has_unknown_records_after(other.writer.time_ms);
                other.known.replicas.get(&group).is_some_and(|replica| {
                    let is_recent = (replica >= last && !may_be_behind)
                        || (has_passed_time && Some(replica) >= member.lower_bounds.get(&group));
                    (is_recent && !is_unknown) || other.is_named || is_removed
                })
            })
        })
    };

    let vhosts = catalog.groups.iter().filter(|(group, _)| is_lost(**group));
    let mut lost: Vec<_> = vhosts
        .map(|(_, name)| format!("virtual host {name:?}"))
        .collect();
    if is_lost(GroupId::CATALOG.0) {
        lost.push("the users and permissions".to_owned());
    }
    (!lost.is_empty()).then(|| {
        format!(
            "no intact backup is known to have the last records of {}",
            lost.join(", ")
        )
    })
}
