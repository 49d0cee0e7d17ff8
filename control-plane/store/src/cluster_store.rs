//! The interface through which all components read and change the cluster's state.
//!
//! The API server, the node endpoint and the controllers on the leader write through `ClusterStore` and read views.
//! `control-plane` implements it on Raft; tests implement it on a bare `View`.

use std::{future::Future, pin::Pin};

use copepod_api::{Key, Request, Resource, Revision, Status, Timestamp, WriteResponse};

use crate::{CompactedError, LogProgress, View, WatchEvent};

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

pub trait ClusterStore: Send + Sync + 'static {
    /// The newest view of this server. Never waits. On a follower it may be slightly behind.
    fn view(&self) -> View;

    /// A view that contains every write acknowledged before the call (ReadIndex, Raft dissertation §6.4). Fails if no
    /// majority confirms the leader in time.
    fn linearizable_view(&self) -> BoxFuture<'_, Result<View, Status>>;

    /// Waits until this server's view contains `revision`, and returns that view. Fails if this takes too long.
    fn wait_for_revision(&self, revision: Revision) -> BoxFuture<'_, Result<View, Status>>;

    /// Carries out the requests in one transaction on the leader: all or none. Returns when the transaction is durable
    /// on a majority, with the responses in the order of the requests. On a server that is not the leader it fails with
    /// 503; `leader()` says where the leader is.
    fn submit(&self, requests: Vec<Request>) -> BoxFuture<'_, Result<Vec<WriteResponse>, Status>>;

    /// The events of a resource after `from`, as they happen. `None`: the events of all resources.
    fn watch(&self, resource: Option<Resource>, from: Revision) -> Box<dyn Cursor>;

    /// Watches the objects whose keys pass a filter, so that other writes need not wake the reader. The cursor may
    /// return other events too. The filter runs on the Raft thread for every event, so it must be cheap and never panic.
    fn watch_keys(&self, _filter: fn(&Key) -> bool, from: Revision) -> Box<dyn Cursor> {
        self.watch(None, from)
    }

    /// The time of the transaction that led to a revision, as far back as `watch` reaches.
    fn time_of(&self, _revision: Revision) -> Option<Timestamp> {
        None
    }

    fn leader(&self) -> LeaderLocation;

    /// How well this server follows the log. Never waits. A store that is not replicated is always current.
    fn progress(&self) -> LogProgress {
        LogProgress::CURRENT
    }

    /// While this server's disk is full: a message for clients that says so. The server then knows no leader.
    fn full_disk(&self) -> Option<String> {
        None
    }
}

/// A position in the event log, from which a watch continues.
pub trait Cursor: Send {
    /// Waits for the next events and returns them in order, each exactly once. No event is lost if the future is
    /// dropped. Fails if the log does not reach back to the position; then the caller has to list again.
    fn next(&mut self) -> BoxFuture<'_, Result<Vec<WatchEvent>, CompactedError>>;

    /// All events up to this revision have been returned. Bookmarks of a watch are based on it.
    fn position(&self) -> Revision;
}

/// The server that accepts writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaderLocation {
    Here,
    /// `host:port` of the leader's one port.
    At(String),
    Unknown,
}
