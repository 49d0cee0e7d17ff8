//! Makes snapshots and clones of local volumes: directories beside them, which appear whole or not at all.

use std::{
    io,
    path::PathBuf,
    time::{Duration, Instant},
};

use copepod_archive::{
    DiskSpace, KnownIds, ProgressCheck, StagingDirectory, StagingLimit, TreeSnapshot, space_of_tree, space_sum,
};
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
    /// Copies the first directory of each pair to the second, unless that is there. All copies show the same moment.
    /// `users` gives the cgroups of the pods that use the sources. With `is_volume`, the size of a copy may be limited.
    ///
    /// The failure of a copy for a preview is not remembered, because the leader repeats it only when a user asks.
    pub fn copy(
        &self,
        pairs: &[(&str, &str)],
        is_volume: bool,
        is_for_preview: bool,
        users: &dyn Fn() -> Vec<String>,
        check: ProgressCheck<'_>,
    ) -> io::Result<()> {
        let _busy = self.occupy(&Vec::from_iter(pairs.iter().flat_map(|(from, to)| [*from, *to])));
        let mut sources = Vec::new();
        let mut targets = Vec::new();
        for (from, to) in pairs {
            if !self.path(to)?.exists() {
                sources.push(self.existing(from)?);
                targets.push(*to);
            }
        }
        let Some(&first) = targets.first() else { return Ok(()) };

        let cgroups = users();
        let stands = |refusal: &&CopyRefusal| refusal.users == cgroups && refusal.at.elapsed() < REFUSAL_LIFETIME;
        if let Some(refusal) = lock(&self.state).refusals.get(first).filter(stands) {
            return Err(io::Error::other(refusal.why.clone()));
        }
        let mut has_begun = false;
        let copied = self.create_all_with(&targets, is_volume, |directories| {
            if is_for_preview {
                self.check_room_for_preview(&sources, check)?;
            }
            let snapshots = self.plan_copies(&sources, directories, check)?;
            has_begun = true;
            self.fill(directories, snapshots, users, check)
        });
        lock(&self.state).refusals.remove(first);
        match copied {
            Err(error) if has_begun && !is_for_preview && check().is_ok() => {
                let minutes = REFUSAL_LIFETIME.as_secs() / 60;
                let why = format!("{error}; the next try is in {minutes} minutes, or when the source's pods stop");
                let refusal = CopyRefusal { why: why.clone(), users: cgroups, at: Instant::now() };
                lock(&self.state).refusals.insert(first.to_owned(), refusal);
                Err(io::Error::other(why))
            }
            copied => copied,
        }
    }

    /// Fails unless all copies fit together, and without causing the deletion of the node's old copies and logs.
    fn check_room_for_preview(&self, sources: &[PathBuf], check: ProgressCheck<'_>) -> io::Result<()> {
        let mut total = DiskSpace::default();
        for source in sources {
            total = space_sum(total, space_of_tree(source, check)?);
        }

        self.disk.check_without_reclaim(total.n_bytes)?;
        self.disk.check(total, DiskSpace::default())
    }

    /// Fails before anything is copied if the disk has no room for one of the copies.
    fn plan_copies(
        &self,
        sources: &[PathBuf],
        directories: &[PathBuf],
        check: ProgressCheck<'_>,
    ) -> io::Result<Vec<TreeSnapshot>> {
        let mut snapshots = Vec::new();
        for (source, new) in sources.iter().zip(directories) {
            let copies = StagingDirectory::create(new.join("copies"), &self.disk, StagingLimit::Lasting)?;
            let mut snapshot = TreeSnapshot::new(source, vec![copies], KnownIds::default())?;
            snapshot.plan(check)?;
            check_room(&snapshot)?;
            snapshots.push(snapshot);
        }
        Ok(snapshots)
    }

    fn fill(
        &self,
        directories: &[PathBuf],
        mut snapshots: Vec<TreeSnapshot>,
        users: &dyn Fn() -> Vec<String>,
        check: ProgressCheck<'_>,
    ) -> io::Result<()> {
        let estimate = approach(&mut snapshots, check)?;
        snapshots.iter().try_for_each(check_room)?;
        let reservation = self.reserve_pods(&users());
        let capture = self.capture(&mut snapshots, users, estimate, check)?;
        drop(reservation);
        if let Some(change) = capture.changes.into_iter().flatten().next() {
            return Err(io::Error::other(capture.obstacle.unwrap_or(change)));
        }

        for (snapshot, new) in snapshots.into_iter().zip(directories) {
            snapshot.into_tree(new)?.commit()?;
        }
        Ok(())
    }
}

fn check_room(snapshot: &TreeSnapshot) -> io::Result<()> {
    snapshot.shortage().map_or(Ok(()), |why| Err(io::Error::other(format!("not enough disk space: {why}"))))
}
