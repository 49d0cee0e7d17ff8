//! The one writer of the node's view. It also decides when endpoints and routes are written to disk.

use std::{
    io,
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_api::Timestamp;
use copepod_base::lock;
use copepod_host::{node_conditions::NodeConditions, stalls::AgentWork};
use copepod_proto::nodes::Delta;
use tokio::sync::{Notify, watch};

use crate::{
    journal::Journal,
    secret_store::SecretStore,
    store::{AssignmentChanges, AssignmentStore},
    view::{NodeView, NodeViewReader},
};

/// The backoff after assignments could not be written to disk.
const WRITE_AGAIN: Duration = Duration::from_secs(2);

/// How often an agent that has nothing to write checks that it could, so that an idle node notices a failed disk.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// How fast endpoints and routes may be written to disk. A few changes are written as they come. Many wait until the
/// time that the last write stands for has passed, and are written together.
const WRITE_BYTES_A_SECOND: f64 = 4.0 * 1024.0;

/// A restarted agent begins with what is on disk, so changes are written before they are applied. In a cluster with
/// more nodes than this, they are applied first and written a second later: every node gets such an update at the same
/// time, and writing it first would delay all of them.
const MANY: usize = 500;
const ACT_FIRST: Duration = Duration::from_secs(1);

/// The pause between writes of routes alone: those of a new node matter only when endpoints refer to its pods. Where
/// many nodes join, each of them hears of all others.
const PEERS_PAUSE: Duration = Duration::from_secs(4);

/// When the next write may happen. A restarted agent begins with the endpoints on disk, so they only wait for the time
/// that the last write stands for.
#[derive(Clone, Copy)]
struct NextWrites {
    endpoints: Instant,
    rest: Instant,
}

pub struct Assignments {
    /// Locked before `view`.
    store: Mutex<AssignmentStore>,
    /// Changed in place, and only while `store` is locked. No reader sees a change before the store has returned.
    view: watch::Sender<NodeView>,
    /// Signalled when something is not on disk yet.
    unwritten: Notify,
    writes_at: Mutex<NextWrites>,
    conditions: Arc<NodeConditions>,
}

impl Assignments {
    /// Loads what an earlier agent has stored. All of it counts as changed.
    pub fn open(
        node: &str,
        [data_dir, memory_dir]: [&Path; 2],
        journal: Arc<Journal>,
        conditions: Arc<NodeConditions>,
    ) -> io::Result<(Assignments, AssignmentChanges)> {
        let secrets = SecretStore::new(memory_dir.join("secrets"));
        let (store, view, changes) = AssignmentStore::open(&data_dir.join("assignments"), node, journal, secrets)?;
        let writes_at = Mutex::new(NextWrites { endpoints: Instant::now(), rest: Instant::now() });
        let (store, view) = (Mutex::new(store), watch::Sender::new(view));
        Ok((Assignments { store, view, unwritten: Notify::new(), writes_at, conditions }, changes))
    }

    pub fn reader(&self) -> NodeViewReader {
        NodeViewReader(self.view.subscribe())
    }

    /// Applies a delta without the objects that are left out. After an error, the next session requests everything.
    pub fn apply(&self, delta: Delta) -> io::Result<AssignmentChanges> {
        let changes = self.change(|store, view| store.apply(view, delta))?;
        let is_written = lock(&self.store).is_written(&self.view.borrow());
        if !is_written && !self.is_one_of_many() && Instant::now() >= self.writes_at() {
            self.write();
        } else if !is_written {
            self.unwritten.notify_one();
        }
        Ok(changes)
    }

    /// Tries again to store the Secrets that had no room; `None` if that has changed nothing.
    pub fn retry_left_out(&self) -> Option<AssignmentChanges> {
        let changes = self.change(|store, view| Ok(store.retry_left_out(view))).ok();
        changes.filter(|changes| !changes.places.is_empty()).inspect(|_| self.unwritten.notify_one())
    }

    /// Removes a terminating pod of which nothing is left.
    pub fn forget_leaving(&self, uid: &str) -> io::Result<()> {
        self.change(|store, view| store.forget_leaving(view, uid).map(|()| AssignmentChanges::default())).map(drop)
    }

    fn change(
        &self,
        change: impl FnOnce(&mut AssignmentStore, &mut NodeView) -> io::Result<AssignmentChanges>,
    ) -> io::Result<AssignmentChanges> {
        let (mut store, mut changes) = (lock(&self.store), Ok(AssignmentChanges::default()));
        self.view.send_if_modified(|view| {
            changes = change(&mut store, view);
            changes.as_ref().is_ok_and(|changes| !changes.places.is_empty()) || !view.left_out.is_empty()
        });
        changes
    }

    fn is_one_of_many(&self) -> bool {
        self.view.borrow().network.peers.others.len() >= MANY
    }

    /// Writes what was not written as it came. Runs for as long as the agent does.
    pub async fn keep_written(&self) {
        loop {
            let is_idle = tokio::time::timeout(IDLE_CHECK_INTERVAL, self.unwritten.notified()).await.is_err();
            if is_idle && lock(&self.store).is_writable() {
                continue;
            }

            let acted = Instant::now() + if self.is_one_of_many() { ACT_FIRST } else { Duration::ZERO };
            loop {
                tokio::select! {
                    () = tokio::time::sleep_until(self.writes_at().max(acted).into()) => break,
                    // What came now may be more urgent.
                    () = self.unwritten.notified() => (),
                }
            }
            self.write();
        }
    }

    fn writes_at(&self) -> Instant {
        let at = *lock(&self.writes_at);
        if lock(&self.store).has_unwritten_slices() { at.endpoints } else { at.rest }
    }

    /// Writes what is not on disk yet.
    pub fn write(&self) {
        let written = lock(&self.store).write(&self.view.borrow());
        match written {
            Ok(n_bytes) => {
                let took = Duration::from_secs_f64(n_bytes as f64 / WRITE_BYTES_A_SECOND);
                let now = Instant::now();
                let at = NextWrites { endpoints: now + took, rest: now + took.max(PEERS_PAUSE) };
                *lock(&self.writes_at) = at;
                for work in [AgentWork::UseDisk, AgentWork::StoreAssignments] {
                    self.conditions.succeeded(work, Timestamp::now());
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to write the node's assignments to disk; they apply, will retry");
                self.conditions.failed(AgentWork::of_write_error(&error), &error.to_string(), Timestamp::now());
                let again = Instant::now() + WRITE_AGAIN;
                *lock(&self.writes_at) = NextWrites { endpoints: again, rest: again };
                self.unwritten.notify_one();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Wake, Waker};

    use copepod_proto::nodes::Change;

    use std::path::PathBuf;

    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    /// Reads the journal's file at the moment when a reader of the view is woken.
    struct Witness(PathBuf, Mutex<Vec<String>>);

    impl Wake for Witness {
        fn wake(self: Arc<Self>) {
            *lock(&self.1) = Journal::open(&self.0).unwrap().keys("objects/");
        }
    }

    #[test]
    fn an_object_is_in_the_journal_before_a_view_shows_it() {
        let dir = tempfile::tempdir().unwrap();
        let witness = Arc::new(Witness(dir.path().join("journal"), Mutex::default()));
        let (journal, conditions) = (Journal::open(&witness.0).unwrap(), NodeConditions::new(Timestamp::now()));
        let (assignments, _) = Assignments::open("n1", [dir.path(); 2], journal.into(), conditions.into()).unwrap();
        let (reader, waker) = (assignments.reader(), Waker::from(witness.clone()));
        let before = reader.current();
        let mut shown = std::pin::pin!(reader.until(|view| view.get::<Pod>("d", "a").is_some()));
        assert!(shown.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        let object = Some(r#"{"metadata":{}}"#.into());
        let pod =
            Change { plural: "pods".into(), namespace: "d".into(), name: "a".into(), object, ..Change::default() };
        assignments.apply(Delta { revision: 1, changes: vec![pod], ..Delta::default() }).unwrap();
        assert_eq!(*lock(&witness.1), ["pods/d/a"]);
        assert!(shown.poll(&mut Context::from_waker(&waker)).is_ready());
        assert!(before.get::<Pod>("d", "a").is_none(), "a snapshot does not change");
    }
}
