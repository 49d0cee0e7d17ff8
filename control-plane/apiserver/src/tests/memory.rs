//! A cluster of one server in memory: the cluster store over a bare view.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use copepod_api::{
    EncodedObject, Key, Object, Op, Precondition, Request, RequestAction, RequestTarget, Resource, Revision, Status,
    Timestamp, Txn, UsageSource, User, WriteOptions, WriteResponse,
    node::resource_usage::{CpuAndMemory, UsageByContainer, UsageSample},
};
use copepod_history::ChangeHistory;
use copepod_registry::{TransactError, TxnEnv, WebhookAnswers, transact_with_answers};
use copepod_store::{
    ClusterStore, CompactedError, Cursor, EventLog, LeaderLocation, LogProgress, View, WatchEvent,
    cluster_store::BoxFuture,
};
use futures::StreamExt;
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt, net::TcpStream, sync::watch};
use tokio_util::io::ReaderStream;

use crate::{ChannelFrame, ExecQuery, LogQuery, LogStream, PortForwardQuery, TunnelChannels, Tunnels, Webhooks};

pub struct MemoryCluster {
    state: Mutex<State>,
    revision: watch::Sender<Revision>,
    pub leader: Mutex<LeaderLocation>,
    pub progress: Mutex<LogProgress>,
    pub n_submits: AtomicUsize,
    /// Requests are accepted and never answered.
    pub is_silent: AtomicBool,
    pub history: Arc<ChangeHistory>,
    _history_files: tempfile::TempDir,
    pub peers: Mutex<Vec<String>>,
    webhooks: Webhooks,
}

struct State {
    view: View,
    history: EventLog,
    dice: u64,
}

impl MemoryCluster {
    /// A new cluster, with its roles and namespaces.
    pub fn new() -> Arc<MemoryCluster> {
        let files = tempfile::tempdir().unwrap();
        let memory = MemoryCluster {
            history: Arc::new(ChangeHistory::open(files.path(), Default::default()).unwrap()),
            _history_files: files,
            peers: Mutex::default(),
            webhooks: Webhooks::new(Arc::new(Echo)),
            state: Mutex::new(State {
                view: with_default_roles(),
                history: EventLog::beginning(Revision::ZERO),
                dice: 0x9e37_79b9_7f4a_7c15,
            }),
            revision: watch::Sender::new(Revision::ZERO),
            leader: Mutex::new(LeaderLocation::Here),
            progress: Mutex::new(LogProgress::CURRENT),
            n_submits: AtomicUsize::new(0),
            is_silent: AtomicBool::new(false),
        };
        for namespace in ["default", "kube-system"] {
            memory.write("namespaces", json!({"metadata": {"name": namespace}}));
        }
        Arc::new(memory)
    }

    /// Creates an object without the API server.
    pub fn write(&self, plural: &str, object: Value) -> WriteResponse {
        let entry =
            copepod_registry::entries().iter().find(|entry| entry.kind.plural == plural).expect("a known plural");
        let target = RequestTarget {
            resource: entry.kind.resource(),
            version: entry.kind.version.as_ref().into(),
            namespace: if entry.kind.is_namespaced() { "default" } else { "" }.into(),
            name: "".into(),
            subresource: "".into(),
        };
        let options = WriteOptions::default();
        let request = Request { user: User::system("test"), target, action: RequestAction::Create { object }, options };
        self.carry_out(&[request], WebhookAnswers::default()).expect("a valid object").remove(0)
    }

    fn carry_out(&self, requests: &[Request], answers: WebhookAnswers) -> Result<Vec<WriteResponse>, TransactError> {
        let mut state = self.state.lock().unwrap();
        let State { view, history, dice } = &mut *state;
        let mut throw = || {
            *dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            *dice ^ (*dice >> 29)
        };
        let done = transact_with_answers(
            view,
            &mut requests.to_vec(),
            &mut TxnEnv { now: Timestamp::now(), dice: &mut throw },
            answers,
        )?;
        self.history.record(view, &done.view, done.txn.origin(), &done.events);
        done.events.into_iter().for_each(|event| history.push(event));
        *view = done.view;
        self.revision.send_replace(view.revision());
        Ok(done.replies)
    }

    /// Stores these bytes unchanged.
    pub fn store(&self, key: Key, body: EncodedObject) {
        let mut state = self.state.lock().unwrap();
        let op = Op::Put { key, body, expect: Precondition::Any };
        let (view, events) = state.view.apply(&Txn { ops: vec![op] }, Timestamp::now()).expect("an object");
        events.into_iter().for_each(|event| state.history.push(event));
        state.view = view;
        self.revision.send_replace(state.view.revision());
    }

    /// As if the server had been without a leader for this long.
    pub fn lose_leader(&self, since: Duration) {
        *self.leader.lock().unwrap() = LeaderLocation::Unknown;
        *self.progress.lock().unwrap() = LogProgress { age: Some(since), has_leader: false, ..LogProgress::CURRENT };
    }

    /// Drops the events so far, as compaction does.
    pub fn compact(&self) {
        let mut state = self.state.lock().unwrap();
        state.history = EventLog::beginning(state.view.revision());
    }
}

fn with_default_roles() -> View {
    let ops = copepod_access::default_roles::all()
        .into_iter()
        .map(|part| Op::Put { key: part.key, body: EncodedObject::encode(&part.object), expect: Precondition::Any })
        .collect();
    View::default().apply(&Txn { ops }, Timestamp::now()).expect("objects").0
}

/// `ClusterStore` for an `Arc`, which cursors can keep.
pub struct MemoryDoor(pub Arc<MemoryCluster>);

impl ClusterStore for MemoryDoor {
    fn view(&self) -> View {
        self.0.state.lock().unwrap().view.clone()
    }

    fn linearizable_view(&self) -> BoxFuture<'_, Result<View, Status>> {
        Box::pin(async { Ok(self.view()) })
    }

    fn wait_for_revision(&self, revision: Revision) -> BoxFuture<'_, Result<View, Status>> {
        Box::pin(async move {
            let mut seen = self.0.revision.subscribe();
            seen.wait_for(|seen| *seen >= revision).await.map_err(Status::internal)?;
            Ok(self.view())
        })
    }

    fn submit(&self, requests: Vec<Request>) -> BoxFuture<'_, Result<Vec<WriteResponse>, Status>> {
        Box::pin(async move {
            self.0.n_submits.fetch_add(1, Ordering::Relaxed);
            if self.0.is_silent.load(Ordering::Relaxed) {
                return std::future::pending().await;
            }
            let decide = |answers| std::future::ready(self.0.carry_out(&requests, answers));
            self.0.webhooks.decide_with_webhooks(|| self.view(), decide).await
        })
    }

    fn watch(&self, resource: Option<Resource>, from: Revision) -> Box<dyn Cursor> {
        Box::new(MemoryCursor { memory: self.0.clone(), changed: self.0.revision.subscribe(), resource, seen: from })
    }

    fn leader(&self) -> LeaderLocation {
        self.0.leader.lock().unwrap().clone()
    }

    fn progress(&self) -> LogProgress {
        *self.0.progress.lock().unwrap()
    }
}

struct MemoryCursor {
    memory: Arc<MemoryCluster>,
    changed: watch::Receiver<Revision>,
    resource: Option<Resource>,
    seen: Revision,
}

impl Cursor for MemoryCursor {
    fn next(&mut self) -> BoxFuture<'_, Result<Vec<WatchEvent>, CompactedError>> {
        const AT_ONCE: usize = 256;
        Box::pin(async move {
            loop {
                self.changed.borrow_and_update();
                let (events, newest) = {
                    let state = self.memory.state.lock().unwrap();
                    let events = match &self.resource {
                        Some(resource) => state.history.after(resource, self.seen, AT_ONCE),
                        None => state.history.after_any(self.seen, AT_ONCE),
                    };
                    (events?, state.view.revision())
                };
                if let Some(last) = events.last() {
                    self.seen = last.revision;
                    return Ok(events);
                }
                self.seen = self.seen.max(newest);
                if self.changed.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        })
    }

    fn position(&self) -> Revision {
        self.seen
    }
}

/// A node that answers each request for logs with the request.
pub struct Echo;

/// Each pod uses a quarter of a core and 64 MiB, and each node a whole core.
impl UsageSource for Echo {
    fn of_pod(&self, pod: &Object) -> Option<UsageSample<UsageByContainer>> {
        pod.node.as_ref()?;
        let taken = vec![("c".to_owned(), CpuAndMemory { cpu_nanocores: 250_000_001, memory_bytes: 64 << 20 })];
        Some(UsageSample { at: Timestamp::UNIX_EPOCH, window: Duration::from_millis(5_020), taken })
    }

    fn of_node(&self, _: &str) -> Option<UsageSample<CpuAndMemory>> {
        let taken = CpuAndMemory { cpu_nanocores: 1_000_000_000, memory_bytes: 1 << 30 };
        Some(UsageSample { at: Timestamp::UNIX_EPOCH, window: Duration::from_secs(16), taken })
    }
}

impl Tunnels for Echo {
    fn logs(&self, query: LogQuery) -> BoxFuture<'_, Result<LogStream, Status>> {
        Box::pin(async move {
            if query.node == "unreachable" {
                return Err(Status::unavailable("it is not connected"));
            }

            let line = match query.search {
                Some(_) => format!("{} hides earlier namespaces: {}\n", query.node, query.namespace_created.is_some()),
                None => format!("{} on {} tail {:?}\n", query.container, query.node, query.tail_lines),
            };
            let rest = futures::stream::pending().take(query.follow.into());
            let stream: LogStream = Box::pin(futures::stream::iter([Ok(Bytes::from(line))]).chain(rest));
            Ok(stream)
        })
    }

    fn exec(&self, _: ExecQuery) -> BoxFuture<'_, Result<TunnelChannels, Status>> {
        Box::pin(async { Err(Status::unavailable("no node is connected")) })
    }

    /// Every port of every pod is one of this machine.
    fn forward(&self, query: PortForwardQuery) -> BoxFuture<'_, Result<TunnelChannels, Status>> {
        Box::pin(async move {
            let connected = TcpStream::connect(("127.0.0.1", query.port)).await;
            let (from, to) = connected.map_err(|_| Status::unavailable("no node is connected"))?.into_split();
            let from_node = ReaderStream::new(from).map(|read| {
                let frame = read.map(|data| ChannelFrame { channel: crate::tunnels::STDOUT, data });
                frame.map_err(Status::internal)
            });
            let to_node = futures::sink::unfold(to, |mut to, frame: ChannelFrame| async move {
                to.write_all(&frame.data).await.map_err(Status::internal).map(|()| to)
            });
            Ok(TunnelChannels { from_node: Box::pin(from_node), to_node: Box::pin(to_node) })
        })
    }
}
