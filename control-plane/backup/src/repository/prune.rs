//! Removes old backups, and the packs that no backup needs any more.
//!
//! There is no lock. A backup sets its mark before it reads any manifest, and takes it away after it has written its
//! own. Pruning removes manifests, lists the packs, looks for marks, and only then reads the manifests that are left. So
//! a backup that it does not see either has its manifest read, or began too late to refer to anything that goes.

use std::{
    collections::BTreeSet,
    io,
    time::{Duration, Instant},
};

use copepod_api::{Timestamp, time::SignedDuration};

use super::{BACKUPS, BackupManifest, BackupRepository, PACKS, RUNNING, is_id};
use crate::hex;

/// A mark is renewed this often, and counts for this long. The difference allows for clocks that disagree.
const RENEWAL: Duration = Duration::from_secs(10 * 60);
const ABANDONED: SignedDuration = SignedDuration::from_hours(6);

pub(super) struct RunningMark {
    repository: BackupRepository,
    name: String,
    renewed: Instant,
}

impl RunningMark {
    pub fn set(repository: &BackupRepository, id: &str) -> io::Result<RunningMark> {
        let mut mark =
            RunningMark { repository: repository.clone(), name: format!("{RUNNING}/{id}"), renewed: Instant::now() };
        mark.renew()?;
        Ok(mark)
    }

    pub fn keep_alive(&mut self) -> io::Result<()> {
        if self.renewed.elapsed() < RENEWAL { Ok(()) } else { self.confirm() }
    }

    /// Fails if the backup was taken for abandoned, as its packs may be gone then.
    pub fn confirm(&mut self) -> io::Result<()> {
        let found = self.repository.store.get(&self.name, None);
        found.map_err(copepod_archive::about("the backup may have been taken for abandoned"))?;
        self.renew()
    }

    fn renew(&mut self) -> io::Result<()> {
        self.renewed = Instant::now();
        self.repository.store.put(&self.name, Timestamp::now().to_string().into_bytes())
    }
}

impl Drop for RunningMark {
    fn drop(&mut self) {
        // A mark that stays only puts off the removal of packs.
        let _ = self.repository.store.delete(&self.name);
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct PruneSummary {
    pub n_backups: usize,
    pub n_bytes: u64,
    /// Another backup is being written, so packs stay until the next time.
    pub is_put_off: bool,
}

impl BackupRepository {
    /// Keeps `n_kept` backups of the series that the backup `id` belongs to: those with its schedule and selector.
    pub fn prune(&self, id: &str, n_kept: usize, now: Timestamp) -> io::Result<PruneSummary> {
        let (own, mut series) = (self.manifest(id)?, self.manifests()?);
        series.retain(|other| other.schedule == own.schedule && other.selector == own.selector);
        let mut summary = PruneSummary::default();
        for old in expired(&series, n_kept.max(1)) {
            self.store.delete(&format!("{BACKUPS}/{old}"))?;
            summary.n_backups += 1;
        }
        let packs = self.store.list(PACKS)?;
        if self.is_being_written(now)? {
            return Ok(PruneSummary { is_put_off: true, ..summary });
        }
        let mut needed = BTreeSet::new();
        for manifest in self.manifests()? {
            let streams = manifest.volumes.iter().map(|volume| &volume.tree).chain([&manifest.state]);
            needed.extend(streams.flat_map(|stream| &stream.0).map(|(pack, ..)| hex(pack)));
            needed.extend(manifest.volumes.iter().flat_map(|volume| &volume.packs).map(|pack| hex(pack)));
        }
        // Also what a crash has left of a pack, but nothing that somebody else has put there.
        let is_pack = |name: &str| {
            let name = name.strip_suffix(".new").unwrap_or(name);
            name.len() == 32 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        for (name, size) in packs.iter().filter(|(name, _)| is_pack(name) && !needed.contains(name)) {
            self.store.delete(&format!("{PACKS}/{name}"))?;
            summary.n_bytes += size;
        }
        Ok(summary)
    }

    /// The newest first. If one cannot be read, nobody knows what it needs.
    fn manifests(&self) -> io::Result<Vec<BackupManifest>> {
        self.ids()?.iter().rev().map(|id| self.manifest(id)).collect()
    }

    /// Removes the marks of abandoned backups on the way.
    fn is_being_written(&self, now: Timestamp) -> io::Result<bool> {
        for (id, _) in self.store.list(RUNNING)?.into_iter().filter(|(name, _)| is_id(name)) {
            let name = format!("{RUNNING}/{id}");
            let text = match self.store.get(&name, None) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                text => text?,
            };
            let renewed = String::from_utf8_lossy(&text).parse::<Timestamp>();
            if renewed.is_ok_and(|renewed| now.duration_since(renewed) < ABANDONED) {
                return Ok(true);
            }
            self.store.delete(&name)?;
        }
        Ok(false)
    }
}

/// The backups of a series, newest first, that may go. For a claim that the newest ones could not save whole, the last
/// one that could stays: a node that is away for a week must not cost the only copy of its volumes.
fn expired(series: &[BackupManifest], n_kept: usize) -> Vec<&str> {
    let (kept, older) = series.split_at(n_kept.min(series.len()));
    let whole = |manifest: &BackupManifest| -> Vec<String> {
        manifest.volumes().filter(|volume| volume.problem().is_none()).map(|volume| volume.label()).collect()
    };
    let mut lacking: BTreeSet<String> = kept.iter().flat_map(BackupManifest::volumes).map(|it| it.label()).collect();
    for claim in kept.iter().flat_map(whole) {
        lacking.remove(&claim);
    }
    let is_spare =
        |manifest: &&BackupManifest| whole(manifest).iter().filter(|claim| lacking.remove(*claim)).count() == 0;
    older.iter().filter(is_spare).map(|manifest| manifest.id.as_str()).collect()
}
