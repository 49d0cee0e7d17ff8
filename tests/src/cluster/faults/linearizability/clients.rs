//! Clients that use ConfigMaps as registers on all servers, and record every answer.

use std::{
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client, Config, ResourceExt,
    api::{DeleteParams, ListParams, PostParams, Preconditions, WatchEvent, WatchParams},
    config::{KubeConfigOptions, Kubeconfig},
};
use serde_json::json;
use tokio::{
    runtime::Runtime,
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{
    SERVERS,
    history::{
        ClientHistory, N_REGISTERS, RecordedList, RecordedRead, RecordedWatch, RecordedWrite, Register, RegisterChange,
        RegisterValue, RequestSpan, WriteOutcome,
    },
};
use crate::cluster::{
    harness::{LabCluster, PATIENCE},
    tenants::generator::Dice,
};

const LABEL: &str = "register";
const N_WRITERS: usize = 4;
const N_WATCHERS: usize = 3;

/// Between two requests of a client, to leave processor time for the servers.
const PAUSE: Duration = Duration::from_millis(40);

/// After this a client turns to another server.
const SHORT_WAIT: Duration = Duration::from_secs(2);

/// Longer than a server is frozen, so that it answers requests from before when it wakes.
const LONG_WAIT: Duration = Duration::from_secs(10);

pub struct RecordingClients {
    runtime: Runtime,
    recorder: Arc<Recorder>,
    tasks: Vec<JoinHandle<()>>,
}

struct Recorder {
    servers: Vec<Api<ConfigMap>>,
    start: Instant,
    next_token: AtomicU64,
    is_over: AtomicBool,
    history: Mutex<ClientHistory>,
}

impl RecordingClients {
    pub fn start(cluster: &LabCluster, dice: &mut Dice) -> RecordingClients {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let servers = SERVERS.map(|server| runtime.block_on(connect(&cluster.directory().join(server))));
        let recorder = Arc::new(Recorder {
            servers: servers.into(),
            start: Instant::now(),
            next_token: AtomicU64::new(1),
            is_over: AtomicBool::new(false),
            history: Mutex::default(),
        });
        let mut own_dice = || Dice::new(dice.number());
        let mut tasks = vec![runtime.spawn(recorder.clone().keep_listing(own_dice()))];
        tasks.extend((0..N_WRITERS).map(|_| runtime.spawn(recorder.clone().keep_writing(own_dice()))));
        tasks.extend((0..N_WATCHERS).map(|_| runtime.spawn(recorder.clone().keep_watching(own_dice()))));
        tasks.extend((0..SERVERS.len()).map(|server| runtime.spawn(recorder.clone().keep_reading(server, own_dice()))));
        RecordingClients { runtime, recorder, tasks }
    }

    pub fn elapsed(&self) -> Duration {
        self.recorder.start.elapsed()
    }

    /// Stops the clients. The history ends with a list from each server.
    pub fn end(self) -> ClientHistory {
        let recorder = self.recorder;
        recorder.is_over.store(true, Ordering::Relaxed);
        self.runtime.block_on(async {
            for task in self.tasks {
                task.await.expect("a client");
            }
            for (server, name) in SERVERS.iter().enumerate() {
                let listed = async {
                    while recorder.list(|| server).await.is_none() {
                        sleep(PAUSE).await;
                    }
                };
                timeout(PATIENCE, listed).await.unwrap_or_else(|_| panic!("{name} does not answer in the end"));
            }
        });
        std::mem::take(&mut recorder.history())
    }
}

async fn connect(data_dir: &Path) -> Api<ConfigMap> {
    let kubeconfig = Kubeconfig::read_from(data_dir.join("admin.kubeconfig")).expect("a kubeconfig");
    let mut config =
        Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await.expect("a context");
    // A write that is sent again would be refused because of its own first try.
    config.default_retry = false;
    Api::default_namespaced(Client::try_from(config).expect("a client"))
}

impl Recorder {
    fn history(&self) -> MutexGuard<'_, ClientHistory> {
        self.history.lock().expect("no client has panicked")
    }

    fn span_since(&self, began: Duration) -> RequestSpan {
        RequestSpan { began, ended: self.start.elapsed() }
    }

    async fn goes_on(&self) -> bool {
        sleep(PAUSE).await;
        !self.is_over.load(Ordering::Relaxed)
    }

    async fn keep_reading(self: Arc<Self>, server: usize, mut dice: Dice) {
        while self.goes_on().await {
            self.read(server, dice.below(N_REGISTERS), LONG_WAIT).await;
        }
    }

    /// `None` if the server gives no answer.
    async fn read(&self, server: usize, register: Register, wait: Duration) -> Option<RecordedRead> {
        let began = self.start.elapsed();
        let object = timeout(wait, self.servers[server].get_opt(&register.to_string())).await.ok()?.ok()?;
        let read = RecordedRead { register, value: object.map(|it| content(&it).1), span: self.span_since(began) };
        self.history().reads.push(read.clone());
        Some(read)
    }

    async fn keep_writing(self: Arc<Self>, mut dice: Dice) {
        while self.goes_on().await {
            let register = dice.below(N_REGISTERS);
            let Some(read) = self.read(dice.below(SERVERS.len()), register, SHORT_WAIT).await else { continue };
            let base = read.value.map(|value| value.revision);
            let deletes = base.is_some() && dice.below(8) == 0;
            let token = (!deletes).then(|| self.next_token.fetch_add(1, Ordering::Relaxed));
            let began = self.start.elapsed();
            let answer =
                timeout(SHORT_WAIT, write(&self.servers[dice.below(SERVERS.len())], register, base, token)).await;
            let outcome = match answer {
                Ok(Ok(revision)) => WriteOutcome::Done(revision),
                Ok(Err(kube::Error::Api(status))) if [404, 409].contains(&status.code) => WriteOutcome::Refused,
                _ => WriteOutcome::Unknown,
            };
            self.history().writes.push(RecordedWrite { register, base, token, span: self.span_since(began), outcome });
        }
    }

    async fn keep_listing(self: Arc<Self>, mut dice: Dice) {
        while self.goes_on().await {
            self.list(|| dice.below(SERVERS.len())).await;
        }
    }

    /// Asks the server that `choose` names for each page. Returns the revision.
    async fn list(&self, mut choose: impl FnMut() -> usize) -> Option<u64> {
        let began = self.start.elapsed();
        let mut parameters = ListParams::default().labels(LABEL).limit(2);
        let mut revisions = Vec::new();
        let mut items = Vec::new();
        loop {
            let page = timeout(SHORT_WAIT, self.servers[choose()].list(&parameters)).await.ok()?.ok()?;
            revisions.push(number(page.metadata.resource_version.as_deref()));
            items.extend(page.items.iter().map(content));
            parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if parameters.continue_token.is_none() {
                let revision = revisions[0];
                self.history().lists.push(RecordedList { revisions, items, span: self.span_since(began) });
                return Some(revision);
            }
        }
    }

    /// Starts from a new list only when no server has the events that follow.
    async fn keep_watching(self: Arc<Self>, mut dice: Dice) {
        while self.goes_on().await {
            let Some(from) = self.list(|| dice.below(SERVERS.len())).await else { continue };
            let mut watch = RecordedWatch { from, to: from, events: Vec::new() };
            let mut is_expired = [false; SERVERS.len()];
            while is_expired.contains(&false) && self.goes_on().await {
                let server = dice.below(SERVERS.len());
                is_expired[server] = timeout(LONG_WAIT, self.resume(server, &mut watch)).await == Ok(Some(410));
            }
            self.history().watches.push(watch);
        }
    }

    /// Watches for a few seconds. Returns the code of the error with which the server ends that.
    async fn resume(&self, server: usize, watch: &mut RecordedWatch) -> Option<u16> {
        let parameters = WatchParams::default().labels(LABEL).timeout(3);
        let mut events = self.servers[server].watch(&parameters, &watch.to.to_string()).await.ok()?.boxed();
        loop {
            let (object, is_deletion) = match events.next().await? {
                Ok(WatchEvent::Added(object) | WatchEvent::Modified(object)) => (object, false),
                Ok(WatchEvent::Deleted(object)) => (object, true),
                Ok(WatchEvent::Bookmark(bookmark)) => {
                    watch.to = number(Some(&bookmark.metadata.resource_version));
                    continue;
                }
                Ok(WatchEvent::Error(status)) | Err(kube::Error::Api(status)) => return Some(status.code),
                Err(_) => return None,
            };
            let (register, RegisterValue { revision, token }) = content(&object);
            watch.events.push((RegisterChange { register, revision, token, is_deletion }, self.start.elapsed()));
            watch.to = revision;
        }
    }
}

/// Creates, replaces or deletes a register. Returns the revision of the new value.
async fn write(
    api: &Api<ConfigMap>,
    register: Register,
    base: Option<u64>,
    token: Option<u64>,
) -> kube::Result<Option<u64>> {
    let name = register.to_string();
    let resource_version = base.map(|base| base.to_string());
    let Some(token) = token else {
        let parameters = DeleteParams::default().preconditions(Preconditions { resource_version, uid: None });
        return api.delete(&name, &parameters).await.map(|_| None);
    };
    let metadata = json!({"name": name, "labels": {LABEL: "true"}, "resourceVersion": resource_version});
    let object = json!({"metadata": metadata, "data": {"token": token.to_string()}});
    let object = serde_json::from_value(object).expect("a ConfigMap");
    let stored = match base {
        Some(_) => api.replace(&name, &PostParams::default(), &object).await?,
        None => api.create(&PostParams::default(), &object).await?,
    };
    Ok(Some(content(&stored).1.revision))
}

fn content(object: &ConfigMap) -> (Register, RegisterValue) {
    let token = object.data.as_ref().and_then(|data| data.get("token"));
    let revision = number(object.metadata.resource_version.as_deref());
    let register = object.name_any().parse().expect("the name of a register");
    (register, RegisterValue { revision, token: number(token.map(String::as_str)) })
}

fn number(text: Option<&str>) -> u64 {
    text.and_then(|text| text.parse().ok()).expect("a number")
}
