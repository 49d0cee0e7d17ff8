//! Makes snapshots and clones of local volumes: directories beside them, which appear whole or not at all.

use std::{
    io,
    path::Path,
    time::{Duration, Instant},
};

use copepod_archive::{KnownIds, ProgressCheck, StagingDirectory, StagingLimit, TreeSnapshot};
use copepod_base::lock;

use super::{LocalVolumes, capture::approach};

/// How long a copy that failed after it had begun is not tried again, unless the pods that use its source change.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// Each try takes disk space and may pause pods, so its failure is remembered.
pub(super) struct CopyRefusal {
    why: String,
    users: Vec<String>,
    at: Instant,
}

impl LocalVolumes {
    /// Copies the directory `from` to `to`, unless that is there. `users` gives the cgroups of the pods that use the
    /// source. With `is_volume`, the copy is one whose size may be limited.
    pub fn copy(
        &self,
        (from, to): (&str, &str),
        is_volume: bool,
        users: &dyn Fn() -> Vec<String>,
        check: ProgressCheck<'_>,
    ) -> io::Result<()> {
        let _busy = self.occupy(&[from, to]);
        if self.path(to)?.exists() {
            return Ok(());
        }
        let (source, cgroups) = (self.existing(from)?, users());
        let stands = |refusal: &&CopyRefusal| refusal.users == cgroups && refusal.at.elapsed() < REFUSAL_LIFETIME;
        if let Some(refusal) = lock(&self.state).refusals.get(to).filter(stands) {
            return Err(io::Error::other(refusal.why.clone()));
        }
        let mut has_begun = false;
        let copied = self.create_with(to, is_volume, |new| {
            let copies = StagingDirectory::create(new.join("copies"), &self.disk, StagingLimit::Lasting)?;
            let mut snapshot = TreeSnapshot::new(&source, vec![copies], KnownIds::default())?;
            snapshot.plan(check)?;
            check_room(&snapshot)?;
            has_begun = true;
            self.fill(new, snapshot, users, check)
        });
        lock(&self.state).refusals.remove(to);
        match copied {
            Err(error) if has_begun && check().is_ok() => {
                let minutes = REFUSAL_LIFETIME.as_secs() / 60;
                let why = format!("{error}; the next try is in {minutes} minutes, or when the source's pods stop");
                let refusal = CopyRefusal { why: why.clone(), users: cgroups, at: Instant::now() };
                lock(&self.state).refusals.insert(to.to_owned(), refusal);
                Err(io::Error::other(why))
            }
            copied => copied,
        }
    }

    fn fill(
        &self,
        new: &Path,
        snapshot: TreeSnapshot,
        users: &dyn Fn() -> Vec<String>,
        check: ProgressCheck<'_>,
    ) -> io::Result<()> {
        let mut snapshots = [snapshot];
        let estimate = approach(&mut snapshots, check)?;
        check_room(&snapshots[0])?;
        let reservation = self.reserve_pods(&users());
        let capture = self.capture(&mut snapshots, users, estimate, check)?;
        drop(reservation);
        if let Some(change) = capture.changes.into_iter().flatten().next() {
            return Err(io::Error::other(capture.obstacle.unwrap_or(change)));
        }
        let [snapshot] = snapshots;
        snapshot.into_tree(new)?.commit().map(drop)
    }
}

fn check_room(snapshot: &TreeSnapshot) -> io::Result<()> {
    snapshot.shortage().map_or(Ok(()), |why| Err(io::Error::other(format!("not enough disk space: {why}"))))
}
