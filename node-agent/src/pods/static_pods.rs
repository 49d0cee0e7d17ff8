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

use copepod_api::node::restriction::MIRROR_POD_ANNOTATION;
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};

pub use self::manifest::is_static;
use crate::{
    agent::NodeAgent,
    backends::interfaces::PodRef,
    control_plane::{
        api_client::{self, ApiError},
        status_manager::{PodStatusReport, ReportDelay},
    },
    pods::worker::{WorkerMessage, pod_ref},
    state::assignments::AssignedObjectKey,
};

/// The interval for reading the files. There are few, and mostly none.
const LOOK: Duration = Duration::from_secs(1);

/// The pause before creating a mirror again, if that has failed or the new mirror has not arrived.
const MIRROR_AGAIN: Duration = Duration::from_secs(10);

/// A mirror pod, as the control plane has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorPod {
    pod: PodRef,
    /// The uid of the static pod that it shows.
    shows: String,
    is_leaving: bool,
}

impl MirrorPod {
    pub fn is_mirror_pod(pod: &Pod) -> bool {
        pod.metadata.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(MIRROR_POD_ANNOTATION))
    }

    pub fn read(pod: &Pod) -> (AssignedObjectKey, MirrorPod) {
        let (meta, own) = (&pod.metadata, pod_ref(pod));
        let shows = meta.annotations.as_ref().and_then(|annotations| annotations.get(MIRROR_POD_ANNOTATION)).cloned();
        let place = AssignedObjectKey::new("pods", &own.namespace, &own.name);
        let is_leaving = meta.deletion_timestamp.is_some();
        (place, MirrorPod { pod: own, shows: shows.unwrap_or_default(), is_leaving })
    }
}

/// The last content of a file.
struct ManifestFile {
    uid: String,
    pod: Option<Arc<Pod>>,
}

pub struct StaticPods {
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
    pub fn new(dir: Option<PathBuf>) -> StaticPods {
        StaticPods {
            dir,
            files: BTreeMap::new(),
            begun: BTreeSet::new(),
            due: BTreeMap::new(),
            dismissed: BTreeSet::new(),
        }
    }

    /// Runs the static pods and their mirrors for as long as the agent runs.
    pub async fn keep(mut self, agent: &NodeAgent) {
        let mut mirrors = agent.mirrors.subscribe();
        loop {
            self.run(agent);
            self.follow(agent);
            self.make_mirrors(agent).await;
            let look = async {
                match self.dir {
                    Some(_) => tokio::time::sleep(LOOK).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = look => (),
                changed = mirrors.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Starts the pods of new files, and stops those without a file.
    pub fn run(&mut self, agent: &NodeAgent) {
        let Some(dir) = self.dir.clone() else { return };
        match self.read(&dir, &agent.machine.name) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return tracing::warn!(dir = %dir.display(), %error, "failed to read the static pod directory; running static pods are unchanged");
            }
            Err(_) => self.files.clear(),
            Ok(refused) => {
                for why in refused {
                    tracing::warn!(why, "skipping an invalid static pod manifest");
                    agent.machine.events.of_node("Warning", "InvalidStaticPod", why);
                }
            }
        }
        let wanted = self.wanted();
        let is_wanted = |uid: &String| wanted.values().any(|pod| pod.metadata.uid.as_ref() == Some(uid));
        for uid in self.begun.extract_if(.., |uid| !is_wanted(uid)) {
            self.due.remove(&uid);
            if let Some(worker) = agent.worker(&uid) {
                let _ = worker.messages.send(WorkerMessage::Vanished);
            }
        }
        for pod in wanted.values().filter(|pod| agent.run_own(pod)) {
            self.begun.extend(pod.metadata.uid.clone());
        }
    }

    /// Reads the files that have changed. Returns errors for those that are not valid pods.
    fn read(&mut self, dir: &std::path::Path, node: &str) -> io::Result<Vec<String>> {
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
            let uid = manifest::uid(node, &path, &text);
            let file = match before {
                Some(before) if before.uid == uid => before,
                before => match manifest::pod(&text, node, &uid) {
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
            wanted.entry(AssignedObjectKey::new("pods", &own.namespace, &own.name)).or_insert_with(|| pod.clone());
        }
        wanted
    }

    /// Reports the status of static pods as that of their mirrors, and removes mirrors that are deleted or whose pod is
    /// gone.
    fn follow(&mut self, agent: &NodeAgent) {
        let (wanted, mirrors) = (self.wanted(), agent.mirrors.borrow().clone());
        let (reports, now) = (&agent.machine.reports, Instant::now());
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

    async fn make_mirrors(&mut self, agent: &NodeAgent) {
        let (machine, now) = (&agent.machine, Instant::now());
        for (place, pod) in self.wanted() {
            let uid = pod.metadata.uid.clone().unwrap_or_default();
            let is_due = self.due.get(&uid).is_none_or(|due| *due <= now);
            if !is_due || agent.mirrors.borrow().contains_key(&place) || machine.tokens.server().is_none() {
                continue;
            }
            self.due.insert(uid, now + MIRROR_AGAIN);
            match make_mirror(agent, &place, &pod).await {
                Err(ApiError::Refused { code, message }) if code != CONFLICT => {
                    let why = format!(
                        "static pod {}/{} is running, but its mirror pod could not be created: {message}",
                        place.namespace, place.name
                    );
                    tracing::warn!(why);
                    machine.events.of_node("Warning", "FailedMirrorPod", why);
                }
                Err(error) => tracing::debug!(%error, pod = place.name, "no mirror yet"),
                Ok(()) => (),
            }
        }
    }
}

/// There is a mirror that this node has not heard of yet, or another pod with that name.
const CONFLICT: u16 = 409;

async fn make_mirror(agent: &NodeAgent, place: &AssignedObjectKey, pod: &Pod) -> Result<(), ApiError> {
    let machine = &agent.machine;
    let node: Node = api_client::get(machine.tokens.server(), &format!("/api/v1/nodes/{}", machine.name)).await?;
    let owner = json!({
        "apiVersion": "v1", "kind": "Node", "name": machine.name, "uid": node.metadata.uid, "controller": true,
    });
    let path = format!("/api/v1/namespaces/{}/pods", place.namespace);
    let _: Value = api_client::create(machine.tokens.server(), &path, &mirror(pod, owner)).await?;
    Ok(())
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
