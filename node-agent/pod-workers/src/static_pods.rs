//! Static pods, which a machine runs from manifest files, and their mirror pods, which show them in the API.
//!
//! A changed file makes another pod, which starts when the one before it is gone. A file that is not a valid pod
//! changes nothing. The node creates the mirror pods; they have no effect on the static pod, and come back after a
//! deletion.

mod manifest;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{CollectMap, node::restriction::MIRROR_POD_ANNOTATION};
use copepod_assignments::{AssignedObjectKey, NodeView, NodeViewReader};
use copepod_cluster_client::{
    ApiClient, ApiError, EventRecorder, PodStatusReport, ReportDelay, StatusManager, collection,
};
use copepod_host::pod_ref;
use copepod_interfaces::PodRef;
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};

use crate::{manager::PodWorkers, worker::WorkerMessage};

/// The interval for reading the files. There are few, and mostly none.
const LOOK: Duration = Duration::from_secs(1);

/// The pause before creating a mirror again, if that has failed or the new mirror has not arrived.
const MIRROR_AGAIN: Duration = Duration::from_secs(10);

/// A mirror pod, as the control plane has it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct MirrorPod {
    pod: PodRef,
    /// The uid of the static pod that it shows.
    shows: String,
    is_leaving: bool,
}

/// The mirror pods among the node's assignments.
fn mirrors(view: &NodeView) -> BTreeMap<AssignedObjectKey, MirrorPod> {
    let read = |(place, pod): (&AssignedObjectKey, Arc<Pod>)| {
        let shows = pod.metadata.annotations.as_ref()?.get(MIRROR_POD_ANNOTATION)?.clone();
        let is_leaving = pod.metadata.deletion_timestamp.is_some();
        Some((place.clone(), MirrorPod { pod: pod_ref(&pod), shows, is_leaving }))
    };
    view.all().filter_map(read).collect_map()
}

/// The last content of a file.
struct ManifestFile {
    uid: String,
    pod: Option<Arc<Pod>>,
}

pub struct StaticPods {
    node: String,
    workers: Arc<PodWorkers>,
    view: NodeViewReader,
    api: ApiClient,
    reports: Arc<StatusManager>,
    events: Arc<EventRecorder>,
    dir: Option<PathBuf>,
    files: BTreeMap<PathBuf, ManifestFile>,
    /// The uids of pods that were started and not stopped.
    begun: BTreeSet<String>,
    /// When a pod's mirror may be created next, by the pod's uid.
    due: BTreeMap<String, Instant>,
    /// Mirrors that were reported as gone.
    dismissed: BTreeSet<String>,
}

impl StaticPods {
    pub fn new(
        dir: Option<PathBuf>,
        node: &str,
        workers: Arc<PodWorkers>,
        view: NodeViewReader,
        api: ApiClient,
        reports: Arc<StatusManager>,
        events: Arc<EventRecorder>,
    ) -> StaticPods {
        StaticPods {
            node: node.to_owned(),
            workers,
            view,
            api,
            reports,
            events,
            dir,
            files: BTreeMap::new(),
            begun: BTreeSet::new(),
            due: BTreeMap::new(),
            dismissed: BTreeSet::new(),
        }
    }

    /// Runs the static pods and their mirrors for as long as the agent runs.
    pub async fn keep(mut self) {
        loop {
            self.run();
            let known = mirrors(&self.view.current());
            self.follow(known.clone());
            self.make_mirrors(&known).await;
            let look = async {
                match self.dir {
                    Some(_) => tokio::time::sleep(LOOK).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = look => (),
                () = self.view.until(|view| mirrors(view) != known) => (),
            }
        }
    }

    /// Starts the pods of new files, and stops those without a file.
    pub fn run(&mut self) {
        let Some(dir) = self.dir.clone() else { return };
        match self.read(&dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return tracing::warn!(dir = %dir.display(), %error, "failed to read the static pod directory; running static pods are unchanged");
            }
            Err(_) => self.files.clear(),
            Ok(refused) => {
                for why in refused {
                    tracing::warn!(why, "skipping an invalid static pod manifest");
                    self.events.of_node("Warning", "InvalidStaticPod", why);
                }
            }
        }
        let wanted = self.wanted();
        let is_wanted = |uid: &String| wanted.values().any(|pod| pod.metadata.uid.as_ref() == Some(uid));
        for uid in self.begun.extract_if(.., |uid| !is_wanted(uid)) {
            self.due.remove(&uid);
            if let Some(worker) = self.workers.get(&uid) {
                worker.send(WorkerMessage::Vanished);
            }
        }
        for pod in wanted.values().filter(|pod| self.workers.run_own(pod)) {
            self.begun.extend(pod.metadata.uid.clone());
        }
    }

    /// Reads the files that have changed. Returns errors for those that are not valid pods.
    fn read(&mut self, dir: &std::path::Path) -> io::Result<Vec<String>> {
        let (mut found, mut refused) = (BTreeMap::new(), Vec::new());
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
            if is_hidden || !path.is_file() {
                continue;
            }
            let before = self.files.remove(&path);
            let Ok(text) = fs::read(&path) else {
                found.extend(before.map(|before| (path, before)));
                continue;
            };
            let uid = manifest::uid(&self.node, &path, &text);
            let file = match before {
                Some(before) if before.uid == uid => before,
                before => match manifest::pod(&text, &self.node, &uid) {
                    Ok(pod) => ManifestFile { uid, pod: Some(Arc::new(pod)) },
                    Err(why) => {
                        refused.push(format!("{}: {why}", path.display()));
                        ManifestFile { uid, pod: before.and_then(|before| before.pod) }
                    }
                },
            };
            found.insert(path, file);
        }
        self.files = found;
        Ok(refused)
    }

    /// The pods by namespace and name. If two files have the same name, the first one wins.
    fn wanted(&self) -> BTreeMap<AssignedObjectKey, Arc<Pod>> {
        let mut wanted = BTreeMap::new();
        for pod in self.files.values().filter_map(|file| file.pod.as_ref()) {
            let own = pod_ref(pod);
            wanted.entry(AssignedObjectKey::of::<Pod>(&own.namespace, &own.name)).or_insert_with(|| pod.clone());
        }
        wanted
    }

    /// Reports the status of static pods as that of their mirrors, and removes mirrors that are deleted or whose pod is
    /// gone.
    fn follow(&mut self, mirrors: BTreeMap<AssignedObjectKey, MirrorPod>) {
        let (wanted, reports, now) = (self.wanted(), &self.reports, Instant::now());
        for uid in self.dismissed.extract_if(.., |uid| !mirrors.values().any(|mirror| mirror.pod.uid == *uid)) {
            reports.forget(&uid);
        }
        for (place, mirror) in mirrors {
            let shown = wanted.get(&place).and_then(|pod| pod.metadata.uid.as_ref());
            if shown == Some(&mirror.shows) && !mirror.is_leaving {
                reports.mirror(&mirror.shows, &mirror.pod.uid, now);
            } else if self.dismissed.insert(mirror.pod.uid.clone()) {
                // If its pod still exists, the mirror is created again at once.
                self.due.remove(&mirror.shows);
                let report = PodStatusReport { pod: mirror.pod, status: Arc::default(), gone: true };
                reports.put(report, ReportDelay::None, now);
            }
        }
    }

    async fn make_mirrors(&mut self, mirrors: &BTreeMap<AssignedObjectKey, MirrorPod>) {
        let now = Instant::now();
        for (place, pod) in self.wanted() {
            let uid = pod.metadata.uid.clone().unwrap_or_default();
            let is_due = self.due.get(&uid).is_none_or(|due| *due <= now);
            if !is_due || mirrors.contains_key(&place) || self.api.channel().is_none() {
                continue;
            }
            self.due.insert(uid, now + MIRROR_AGAIN);
            match make_mirror(&self.api, &self.node, &place, &pod).await {
                Err(ApiError::Refused { code, message }) if code != CONFLICT => {
                    let why = format!(
                        "static pod {}/{} is running, but its mirror pod could not be created: {message}",
                        place.namespace, place.name
                    );
                    tracing::warn!(why);
                    self.events.of_node("Warning", "FailedMirrorPod", why);
                }
                Err(error) => tracing::debug!(%error, pod = place.name, "no mirror yet"),
                Ok(()) => (),
            }
        }
    }
}

/// There is a mirror that this node has not heard of yet, or another pod with that name.
const CONFLICT: u16 = 409;

async fn make_mirror(api: &ApiClient, node: &str, place: &AssignedObjectKey, pod: &Pod) -> Result<(), ApiError> {
    let uid = api.get::<Node>(node).await?.metadata.uid;
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": node, "uid": uid, "controller": true});
    api.create(&collection::<Pod>(Some(&place.namespace)), &mirror(pod, owner)).await.map(drop)
}

/// The mirror of a pod.
fn mirror(pod: &Pod, owner: Value) -> Value {
    let meta = &pod.metadata;
    let mut annotations = meta.annotations.clone().unwrap_or_default();
    annotations.insert(MIRROR_POD_ANNOTATION.to_owned(), meta.uid.clone().unwrap_or_default());
    let mut spec = json!(pod.spec);
    if let Some(spec) = spec.as_object_mut() {
        // The API server derives it from the priority class.
        spec.remove("priority");
    }
    json!({
        "apiVersion": "v1", "kind": "Pod", "spec": spec,
        "metadata": {
            "name": meta.name, "namespace": meta.namespace, "labels": meta.labels, "annotations": annotations,
            "ownerReferences": [owner],
        },
    })
}
