//! Checks a standby's own files at a promotion, because they may have changed since their download.

use std::path::Path;

use menzil_journal::OsDisk;
use menzil_journal::backup::Until;

use super::{PromotionOptions, Standby};
use crate::assembly::StagedRestore;
use crate::error::Error;
use crate::mirror::Mirror;

/// The largest mirror whose checksums are verified. It limits the delay of a promotion.
const VERIFIED_BYTES_MAX: u64 = 1 << 30;

impl Standby {
    /// Stages a mirror. Damage is an error, or is added to `accepted` if the options allow it.
    pub(super) fn stage(
        &self,
        mirror: &Mirror,
        options: &PromotionOptions,
        accepted: &mut Vec<String>,
    ) -> Result<StagedRestore<'_>, Error> {
        let mut report = |damage: String| {
            let problem = format!("the standby's copy is damaged: {damage}");
            if options.allows_partial {
                accepted.push(problem);
                return Ok(());
            }
            Err(Error::Other(format!(
                "{problem}\nTo use the store's copy, run `menzil restore {} --data-dir DIR` with an \
                 empty directory. To give up the damaged records, run `{options} --partial`; the \
                 server may then need `menzil journal repair`",
                self.archive
            )))
        };
        if let Some(path) = mirror.incomplete_file(&self.target.download_dir) {
            report(format!("{} is missing or truncated", path.display()))?;
        }
        let staged = StagedRestore::new(&self.target, mirror, Until::End)?;
        if mirror.bytes() <= VERIFIED_BYTES_MAX
            && let Some(damage) = find_damage(&staged.directory)?
        {
            report(damage)?;
        }
        Ok(staged)
    }
}

/// Describes the first damage in a journal that affects a record.
fn find_damage(directory: &Path) -> Result<Option<String>, Error> {
    let disk = OsDisk::new(directory).map_err(Error::with_path(directory))?;
    let report = menzil_journal::verify(&disk).map_err(Error::with_path(directory))?;
    let records = report.quarantined.iter().map(ToString::to_string);
    // A mirror ends with a complete batch, so a torn one is damaged.
    let end = report
        .torn
        .map(|torn| format!("the end of segment {} is altered", torn.segment));
    Ok(report.refusals.into_iter().chain(records).chain(end).next())
}
