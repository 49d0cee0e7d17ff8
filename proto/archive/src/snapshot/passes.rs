//! Takes the passes of a snapshot: over what has changed if a watch can tell, and otherwise over the complete tree.

use std::{collections::HashMap, io, mem};

use super::{
    LastPassReads, TreeSnapshot,
    listing::{ListedRecords, ListingLayer, PackedRecords},
    walks::{CheckingWalk, CopyingWalk, OpenedFilesWalk},
    watch::TreeWatch,
};
use crate::{ProgressCheck, selection::TreeSelection, walk::walk_selected};

impl TreeSnapshot {
    /// Takes a pass while the writers run.
    pub fn approach(&mut self, check: ProgressCheck<'_>) -> io::Result<()> {
        let (watch, selection) = match self.take_watch(false) {
            Some((watch, selection)) => (Some(watch), selection),
            None if self.root.is_file() => (None, TreeSelection::All),
            None => (self.unless_failed(TreeWatch::start(&self.root, self.files.capacity())), TreeSelection::All),
        };
        let is_complete = matches!(selection, TreeSelection::All);
        self.pass(watch, selection, false, check)?;

        self.stale.extend(self.files.forget_unseen(self.n_passes, is_complete));
        for copy in mem::take(&mut self.stale) {
            self.remove(copy);
            self.blockwise.iter_mut().for_each(|blockwise| blockwise.forget(copy.number));
        }
        Ok(())
    }

    /// The last pass. Returns what changed during it, if anything did: then the snapshot is of no one moment. Unless the
    /// writers are paused, it reads the files that are not settled once more to find out.
    pub fn capture(&mut self, is_paused: bool, check: ProgressCheck<'_>) -> io::Result<Option<String>> {
        self.reads = LastPassReads::default();
        let change = self.take_last_pass(is_paused, check)?;
        if is_paused && change.is_none() {
            self.end_trace();
        }
        Ok(change)
    }

    fn take_last_pass(&mut self, is_paused: bool, check: ProgressCheck<'_>) -> io::Result<Option<String>> {
        // An event follows its change, so only writers that are paused have none on its way.
        if is_paused && let Some((watch, selection)) = self.take_watch(true) {
            self.pass(Some(watch), selection, true, check)?;
            let watch = self.watch.take();
            if self.check_last_pass(true, check)?.is_none() && self.is_rest_unchanged(watch, check)? {
                return Ok(None);
            }
            self.watch_failure = Some("files changed during the pause".to_owned());
        }

        if self.capture_at_rest(check)? {
            return Ok(None);
        }
        self.check_last_pass(is_paused, check)
    }

    /// Takes a last pass over the complete tree, and returns whether it is as `send_ahead` saw it, with all files settled.
    /// Two walks that agree show the tree of the moment between them, so the writers need no pause. If they do not agree,
    /// more passes may follow.
    pub fn capture_at_rest(&mut self, check: ProgressCheck<'_>) -> io::Result<bool> {
        self.pass(None, TreeSelection::All, true, check)?;
        Ok(self.version_ahead.is_some() && self.version_ahead == self.version())
    }

    /// Returns why the last pass had to visit the files at rest too, if it had to.
    pub fn watch_failure(&self) -> Option<&str> {
        self.watch_failure.as_deref()
    }

    /// Takes the watch, with what it selects for the next pass, unless it has failed.
    fn take_watch(&mut self, is_last: bool) -> Option<(TreeWatch, TreeSelection)> {
        let mut watch = self.watch.take()?;
        let selection = self.unless_failed(watch.next_selection(is_last))?;
        self.watch_failure = None;
        Some((watch, selection))
    }

    fn unless_failed<T>(&mut self, watched: io::Result<T>) -> Option<T> {
        watched.inspect_err(|error| self.watch_failure = Some(error.to_string())).ok()
    }

    /// The snapshot keeps the watch only if the pass succeeds, because a selection is not made twice.
    fn pass(
        &mut self,
        watch: Option<TreeWatch>,
        selection: TreeSelection,
        is_last: bool,
        check: ProgressCheck<'_>,
    ) -> io::Result<()> {
        self.n_passes += 1;
        self.has_deferred = false;
        self.watch = None;
        if matches!(selection, TreeSelection::All) {
            self.listing.clear();
        }
        if let Ok(trace) = &self.trace {
            trace.begin_pass(is_last);
        }

        let root = self.root.clone();
        let mut walk = CopyingWalk {
            snapshot: self,
            watch,
            is_last,
            check,
            records: PackedRecords::default(),
            path: Vec::new(),
            linked: HashMap::new(),
            recalled: None,
            follows_loss: false,
        };
        walk_selected(&root, i64::MAX, &selection, &mut walk)?;

        let CopyingWalk { watch, records, .. } = walk;
        self.listing.push(ListingLayer { selection, records });
        self.check_kept()?;
        self.check_root()?;
        self.watch = watch;
        Ok(())
    }

    /// Visits the entries of the last pass again, and returns the first change.
    fn check_last_pass(&self, is_paused: bool, check: ProgressCheck<'_>) -> io::Result<Option<String>> {
        let last = &self.listing[self.listing.len() - 1..];
        let listed = ListedRecords::of(last, &self.files);
        let mut walk = CheckingWalk { snapshot: self, listed, is_paused, check, has_changed: false };
        match walk_selected(&self.root, i64::MAX, &last[0].selection, &mut walk) {
            Err(change) if walk.has_changed => Ok(Some(change.to_string().replace("\": changed", "\" changed"))),
            walked => walked.map(|()| None),
        }
    }

    /// Returns whether no process that is not paused has changed an entry that the last pass skipped.
    fn is_rest_unchanged(&self, watch: Option<TreeWatch>, check: ProgressCheck<'_>) -> io::Result<bool> {
        let Some(opened) = watch.and_then(|watch| watch.opened_files()) else { return Ok(false) };

        let mut walk = OpenedFilesWalk { files: &self.files, check, has_changed: false };
        walk_selected(&self.root, i64::MAX, &opened, &mut walk)?;
        Ok(!walk.has_changed)
    }
}
