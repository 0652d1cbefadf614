//! Turns a standby's copy into a server's data directory.
//!
//! Invariant: a promotion that may lose data succeeds only with the option that accepts that loss.

use std::fmt;
use std::fs::File;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use menzil_base::clock::system_ms;
use serde::Deserialize;

use super::Standby;
use super::follower::Round;
use super::stored::{StoredState, cluster_states, summarize};
use crate::assembly::{PrepareFn, RestoreOutcome};
use crate::error::Error;
use crate::format::format_time;
use crate::history::{Descent, Origin};
use crate::mirror::Mirror;
use crate::replicas::plan;
use crate::target::PROMOTION_FILE;

/// How long a promotion waits for a store that fails or does not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The same if the operator has accepted a lag, and no object is known to be left to download.
const SHORT_ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a waiting promotion checks these timeouts.
const CHECK_PROGRESS_EVERY: Duration = Duration::from_millis(50);
/// A backup that is newer than this probably has a server that still runs.
const RECENT_MS: u64 = 3000;

/// The losses that the operator accepts. This is also the body of the HTTP request.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PromotionOptions {
    /// Whether the copy may be behind its backup.
    #[serde(rename = "allow_lag")]
    pub allows_lag: bool,
    /// Whether the copy may lack virtual hosts, or have damaged files.
    #[serde(rename = "partial")]
    pub allows_partial: bool,
    /// The ID of the copy's history, if the writes of all other histories are to be given up.
    pub from: Option<String>,
}

/// Formats the command that promotes with these options.
impl fmt::Display for PromotionOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("menzil ctl promote")?;
        if let Some(id) = &self.from {
            write!(f, " --from {id}")?;
        }
        if self.allows_partial {
            f.write_str(" --partial")?;
        }
        if self.allows_lag {
            f.write_str(" --allow-lag")?;
        }
        Ok(())
    }
}

impl Standby {
    /// Fetches the last objects, and installs the mirrors as a server's data. After an error, the
    /// directory still belongs to a standby. Call it on one thread at a time.
    pub fn promote(
        &self,
        options: &PromotionOptions,
        prepare: PrepareFn<'_>,
    ) -> Result<RestoreOutcome, Error> {
        let failure = self.catch_up(options);
        // Downloads must not change the mirrors during the installation. They resume if it fails.
        *self.progress.is_frozen.write() = true;
        let stored = self.shared.lock().stored.clone();
        let mut warnings = self.shared.lock().warnings.clone();
        if let Some((reason, time_ms)) = failure.as_ref().zip(stored.time_ms()) {
            let time = format_time(time_ms);
            warnings.push(format!(
                "the backup may have data after {time}, which is not restored: {reason}"
            ));
        }
        let descent = self.descent(&stored, options, failure.is_none());
        let installed = self
            .check_promotion(&stored, options, failure.as_deref())
            .and_then(|()| self.install(&stored, options, descent, warnings, prepare));
        let mut restored = installed.inspect_err(|_| *self.progress.is_frozen.write() = false)?;
        self.stop();
        if system_ms() < restored.time_ms + RECENT_MS {
            let risk =
                "the original server wrote to the backup just now: make sure that it is stopped";
            restored.warnings.push(risk.to_owned());
        }
        Ok(restored)
    }

    /// Requests a final round and waits for it. Returns the reason if the mirrors may lack data.
    fn catch_up(&self, options: &PromotionOptions) -> Option<String> {
        let mut shared = self.shared.lock();
        shared.requested_round += 1;
        shared.requested_kind = match &options.from {
            Some(id) if shared.stored.is_copy_of(id) => Round::BeforePromotionOfCopy,
            Some(_) | None => Round::BeforePromotion,
        };
        self.changed.notify_all();
        let mut completed_reads = self.archive.completed_reads();
        let mut last_progress_at = Instant::now();
        while shared.completed_round < shared.requested_round {
            let completed_reads_now = self.archive.completed_reads();
            // The timeout runs only while a request to the store is pending, so that a slow local
            // disk does not cause the newest objects to be skipped.
            if completed_reads_now != completed_reads || !self.archive.is_reading() {
                last_progress_at = Instant::now();
            }
            completed_reads = completed_reads_now;
            if last_progress_at.elapsed() > self.answer_timeout(options) {
                let silence = || format!("{} does not answer", self.archive);
                return Some(self.archive.retried_error().unwrap_or_else(silence));
            }
            self.changed.wait_for(&mut shared, CHECK_PROGRESS_EVERY);
        }
        shared.failure.clone()
    }

    fn answer_timeout(&self, options: &PromotionOptions) -> Duration {
        let done = self.progress.transferred_bytes.load(Ordering::Relaxed);
        if options.allows_lag && done >= self.progress.total_bytes.load(Ordering::Relaxed) {
            SHORT_ANSWER_TIMEOUT
        } else {
            ANSWER_TIMEOUT
        }
    }

    fn check_promotion(
        &self,
        stored: &StoredState,
        options: &PromotionOptions,
        failure: Option<&str>,
    ) -> Result<(), Error> {
        let Some(time_ms) = stored.time_ms() else {
            return Err(Error::Other(format!(
                "the standby has no complete copy of a backup yet: {}",
                failure.unwrap_or("see `menzil ctl standby_status`")
            )));
        };
        self.check_copy(stored, options)?;
        if self.options.from.is_some() && options.from.is_none() {
            self.check_unreadable(&stored.source, options)?;
        }
        match failure {
            Some(reason) if !options.allows_lag => Err(Error::Other(format!(
                "the standby may be behind: {reason}. Its data ends at {}, and it was last up to \
                 date {} seconds ago. Try again once the backup can be read, or give up any later \
                 writes with `{options} --allow-lag`",
                format_time(time_ms),
                self.status().lag.as_secs()
            ))),
            Some(_) | None => Ok(()),
        }
    }

    /// Fails if an unreadable backup may be a successor of the history that `standby_from` names.
    fn check_unreadable(&self, id: &str, options: &PromotionOptions) -> Result<(), Error> {
        let histories = self.shared.lock().histories.clone();
        if let Some(own) = histories.iter().find(|history| history.id == id)
            && let Some(other) = histories
                .iter()
                .find(|other| other.error.is_some() && !own.outranks(other))
        {
            return Err(Error::Ambiguous(format!(
                "the standby's backup may have been replaced by {}\nTo promote the standby and give up \
                 the writes of other backups, run `{options} --from {id}`",
                other.describe()
            )));
        }
        Ok(())
    }

    /// Checks that the copy is of the right history, and can become a complete server.
    pub(super) fn check_copy(
        &self,
        stored: &StoredState,
        options: &PromotionOptions,
    ) -> Result<(), Error> {
        let own = &stored.source;
        let is_cluster = stored.mirrors.values().any(|mirror| mirror.state.is_member);
        let missing = plan(&cluster_states(&stored.mirrors), None).missing_vhosts;
        let reason = match (&options.from, &stored.obstacle) {
            (Some(id), _) if !stored.is_copy_of(id) => format!(
                "the standby's copy is of backup {own}, not {id:?}: to use another backup, \
                 restart the standby with standby_from, or run `menzil restore` with --from"
            ),
            (None, Some(obstacle)) => format!(
                "{obstacle}\nThe standby's copy is of backup {own}. To promote it and give up the \
                 writes of other backups, run `{options} --from {own}`"
            ),
            _ if is_cluster && !self.options.has_cluster_address => {
                "the backup is of a cluster: restart the standby with --cluster HOST:PORT, the \
                 address that it will have as the first member of a new cluster"
                    .to_owned()
            }
            _ if summarize(&stored.mirrors).is_rolled_back && !options.allows_partial => format!(
                "most members were rolled back to older copies of their data, so each virtual host \
                 lacks the writes from either before or after that: choose with `menzil restore`, \
                 or accept either with `{options} --partial`"
            ),
            _ if !missing.is_empty() && !options.allows_partial => format!(
                "no member's backup has the virtual hosts {missing:?}: set backup_url on every \
                 member, or let them start empty with `{options} --partial`"
            ),
            _ => return Ok(()),
        };
        Err(Error::Other(reason))
    }

    /// Returns the history of the promoted server. `is_complete` tells whether the last round succeeded.
    fn descent(
        &self,
        stored: &StoredState,
        options: &PromotionOptions,
        is_complete: bool,
    ) -> Descent {
        let mut histories = self.shared.lock().histories.clone();
        if options.from.is_none() {
            histories.retain(|history| history.id == stored.source);
        }
        // A complete copy also has the writes of the members whose backups it did not need.
        let contained = match histories.iter().find(|history| history.id == stored.source) {
            Some(own) if is_complete && !options.allows_partial => own.clone(),
            Some(_) | None => summarize(&stored.mirrors),
        };
        Descent::new(Origin::Promotion, &contained).give_up(&histories)
    }

    fn install(
        &self,
        stored: &StoredState,
        options: &PromotionOptions,
        mut descent: Descent,
        warnings: Vec<String>,
        prepare: PrepareFn<'_>,
    ) -> Result<RestoreOutcome, Error> {
        let mut mirrors: Vec<&Mirror> = stored.mirrors.values().collect();
        // Of equal replicas, the plan takes the first.
        mirrors.sort_by_key(|mirror| !mirror.state.is_ahead_of_log());
        let states = mirrors
            .iter()
            .filter_map(|mirror| mirror.state.cluster.as_ref());
        let plan = plan(&states.collect::<Vec<_>>(), None);
        let mirror = |at: usize| mirrors.get(at).copied().ok_or(Error::PointNotCovered);
        let mut damage = Vec::new();
        let mut staged = self.stage(mirror(plan.primary)?, options, &mut damage)?;
        for (at, groups) in &plan.imports {
            staged.import_replicas(self.stage(mirror(*at)?, options, &mut damage)?, groups)?;
        }
        if !damage.is_empty() {
            descent = descent.cut(staged.outcome.time_ms);
        }
        staged.outcome.warnings.extend(damage);
        for name in &plan.missing_vhosts {
            staged.outcome.warnings.push(format!(
                "no member's backup has virtual host {name:?}, which starts empty"
            ));
        }
        staged.outcome.warnings.extend(warnings);
        let mut history = descent.into_file(&self.archive);
        history.is_encrypted |= stored.is_encrypted;
        history.store(&staged.directory)?;
        File::create(staged.directory.join(PROMOTION_FILE))
            .map_err(Error::with_path(&staged.directory))?;
        staged.install(prepare)
    }
}
