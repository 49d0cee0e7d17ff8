//! Applies committed entries to the view, and publishes the result.

use copepod_api::request::txn::TxnOrigin;
use copepod_store::{View, WatchEvent};
use raft::{
    StateRole,
    prelude::{Entry, EntryType},
};

use super::{RaftNode, proposals::Proposal};
use crate::{
    ProposeError, StateCheckpoint,
    committed_entry::{apply_txn, read_change},
    disk::ReplicaDisk,
    log::LogError,
};

impl<D: ReplicaDisk> RaftNode<D> {
    /// Applies committed entries, publishes all of them at once, and then answers the proposers.
    pub(super) fn apply(&mut self, entries: Vec<Entry>) -> Result<(), LogError> {
        for entry in entries {
            self.applied = (entry.index, entry.term);
            match entry.get_entry_type() {
                EntryType::EntryNormal => self.apply_normal(entry)?,
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    self.apply_change(&entry, &read_change(&entry)?);
                }
            }
        }
        if !self.events.is_empty() || !self.answers.is_empty() {
            self.published.publish(self.view.clone(), std::mem::take(&mut self.events), self.times.drain(..));
        }
        for (answer, outcome) in self.answers.drain(..) {
            let _ = answer.send(outcome);
        }
        self.release_entries();
        self.publish_progress();
        Ok(())
    }

    /// Applied entries stay in memory only for the followers of this server.
    fn release_entries(&self) {
        let raft = &self.raw.raft;
        let members = raft.prs().iter().filter(|_| raft.state == StateRole::Leader);
        let replicated = members.map(|(_, progress)| progress.matched).fold(self.applied.0, u64::min);
        let log = &mut self.shared.borrow_mut().log;
        log.applied(self.applied.0);
        log.replicated(replicated);
    }

    fn apply_normal(&mut self, entry: Entry) -> Result<(), LogError> {
        let proposal = self.proposal_at(entry.index, entry.term);
        if entry.data.is_empty() {
            return Ok(());
        }
        let (outcome, answer) = match proposal {
            // The proposer's view may be adopted only if it was computed from this very view. Equal revisions are not
            // enough: where one transaction was lost and another refused, the revisions agree and the states do not.
            Some(Proposal { origin, base, next: (view, events), answer, .. }) if base.ptr_eq(&self.view) => {
                (Ok((view, origin, events)), Some(answer))
            }
            proposal => (apply_txn(&self.view, entry)?, proposal.map(|proposal| proposal.answer)),
        };
        let outcome = outcome.map_err(ProposeError::Refused).map(|(view, origin, events)| {
            self.adopt(view, origin, events);
            self.view.revision()
        });
        self.answers.extend(answer.map(|answer| (answer, outcome)));
        Ok(())
    }

    fn adopt(&mut self, view: View, origin: Option<TxnOrigin>, events: Vec<WatchEvent>) {
        self.effects.applied(&self.view, &view, origin, &events);
        if self.membership.members.len() > 1 && StateCheckpoint::is_due(&self.view, &view) {
            self.published.checkpoint.send_replace(Some(StateCheckpoint { index: self.applied.0, view: view.clone() }));
        }
        self.meter.note_transaction();
        self.times.push((view.revision(), view.at()));
        self.view = view;
        self.events.extend(events);
    }
}
