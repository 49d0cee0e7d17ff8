//! Has nodes download the images that held rollouts wait for, and records the outcome on the old pods.
//!
//! The requests are stored on the pods (`controllers/src/workloads/rollout_hold.rs`), so a new leader continues them.
//! What a node downloads, and with which logins, is read from the pod's workload.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use copepod_api::{
    Backoff, Key, Object, Request, RequestAction, Status, User,
    compose::SERVICE_LABEL,
    compose::pod_template,
    json::{self, each, set_field},
    k8s_openapi::api::core::v1::{Pod, PodSpec},
    pod::CONTAINER_LISTS,
    pulled_images::without_pin,
    pushed_images::ImageContentOperation,
    resource::PODS,
    rollouts::next_images::{NEXT_IMAGES, NextImages, PrefetchState},
    volume_copies::PrefetchedImage,
};
use copepod_apiserver::{ImageResponse, PullSecretLookup, Tunnels};
use copepod_base::task;
use copepod_controllers::{
    nodes::rebalancing::top_owner,
    workloads::rollout_hold::{held_condition, missing_images, prefetched_images, record, template_spec},
};
use copepod_store::{ClusterStore, View};
use futures::future::BoxFuture;
use serde_json::json;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How often open requests are compared with their workloads and pull Secrets.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a failed download.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// The length of a node's message in the annotation.
const MESSAGE_MAX: usize = 1000;

/// Carries out the requests of all pods, until dropped.
pub fn run(store: Arc<dyn ClusterStore>, tunnels: Arc<dyn Tunnels>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut prefetcher = Prefetcher { store: store.clone(), tunnels, downloads: BTreeMap::new() };
        let mut check = tokio::time::interval(CHECK_INTERVAL);
        check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        // Each round of the outer loop lists the pods again, because the log of events was compacted.
        loop {
            let view = store.view();
            let mut cursor = store.watch(Some(PODS), view.revision());
            let mut requested: BTreeSet<Key> = view.objects(&PODS, None).filter_map(key_if_requested).collect();
            drop(view);

            loop {
                tokio::select! {
                    _ = check.tick(), if !requested.is_empty() => (),
                    events = cursor.next() => {
                        let Ok(events) = events else { break };
                        let n_known = requested.len();
                        requested.extend(events.iter().filter_map(|event| key_if_requested(&event.object)));
                        if requested.len() == n_known {
                            continue;
                        }
                    }
                }
                prefetcher.update(&mut requested).await;
            }
        }
    })
}

fn key_if_requested(pod: &Arc<Object>) -> Option<Key> {
    pod.meta.annotations.contains_key(NEXT_IMAGES).then(|| pod.key.clone())
}

struct Prefetcher {
    store: Arc<dyn ClusterStore>,
    tunnels: Arc<dyn Tunnels>,
    /// By pod. Dropping the guard cancels the download.
    downloads: BTreeMap<Key, (Vec<PrefetchedImage>, DropGuard)>,
}

/// What the request of a pod needs.
enum PrefetchNeed {
    Nothing,
    /// The workload has other images by now.
    Withdrawal,
    /// A download starts again whenever these change, for example because a pull Secret was corrected.
    Download(Vec<PrefetchedImage>),
}

impl Prefetcher {
    /// Starts and cancels downloads, and forgets the pods that need nothing more.
    async fn update(&mut self, requested: &mut BTreeSet<Key>) {
        let view = self.store.view();
        requested.retain(|key| view.object(key).and_then(key_if_requested).is_some());

        let mut previous = std::mem::take(&mut self.downloads);
        for pod in requested.iter().filter_map(|key| view.object(key)) {
            match task::contain("image prefetch", &pod.key, || need_of(&view, pod)) {
                Ok(PrefetchNeed::Download(images)) => {
                    let running = previous.remove(&pod.key).filter(|(known, _)| *known == images);
                    let download = running.unwrap_or_else(|| (images, self.start(pod)));
                    self.downloads.insert(pod.key.clone(), download);
                }
                Ok(PrefetchNeed::Withdrawal) => {
                    if let Err(status) = self.store.submit(vec![record(pod, None)]).await {
                        tracing::debug!(pod = %pod.key, %status, "failed to withdraw a request for images; retrying");
                    }
                }
                Ok(PrefetchNeed::Nothing) | Err(_) => (),
            }
        }
    }

    fn start(&self, pod: &Arc<Object>) -> DropGuard {
        let download = PodDownload { store: self.store.clone(), tunnels: self.tunnels.clone(), pod: pod.clone() };
        let cancelled = CancellationToken::new();
        task::isolated("image prefetch", cancelled.clone().run_until_cancelled_owned(download.run()));
        cancelled.drop_guard()
    }
}

fn need_of(view: &View, pod: &Object) -> PrefetchNeed {
    let workload = top_owner(view, pod);
    let Some(template) = template_spec(workload) else { return PrefetchNeed::Withdrawal };
    match NextImages::of(pod).filter(|next| next.images == missing_images(&template, pod)) {
        None => PrefetchNeed::Withdrawal,
        Some(next) if next.state == PrefetchState::Pulled || pod.meta.is_terminating() => PrefetchNeed::Nothing,
        // A node can annotate its own pods, but it gets the new template's pull Secrets only if the workload waits.
        Some(_) if held_condition(workload).is_none() => PrefetchNeed::Nothing,
        Some(_) => PrefetchNeed::Download(images_for(view, pod, &template)),
    }
}

/// Returns what the node of a pod has to download for a replacement with this spec.
fn images_for(view: &View, pod: &Object, replacement: &PodSpec) -> Vec<PrefetchedImage> {
    let namespace = pod.key.namespace();
    let is_of_compose = pod.meta.labels.contains_key(SERVICE_LABEL);
    let secrets = PullSecretLookup { view, namespace, applied: &[], is_of_compose }.of_pods(&[&json!(replacement)]);
    let missing = missing_images(replacement, pod);

    let mut images = prefetched_images(view, namespace, replacement, &secrets, |reference| reference);
    images.retain(|image| missing.contains(&image.reference));
    images
}

/// The download for one pod's request.
struct PodDownload {
    store: Arc<dyn ClusterStore>,
    tunnels: Arc<dyn Tunnels>,
    pod: Arc<Object>,
}

impl PodDownload {
    async fn run(self) {
        self.report(PrefetchState::Requested).await;

        let mut n_failures = 0;
        while let Err((image, status)) = self.attempt().await {
            tracing::debug!(pod = %self.pod.key, image, %status, "failed to prefetch an image; retrying");
            n_failures += 1;

            // The first attempt may come before the record through which nodes send each other the image.
            if n_failures > 1 {
                let message = status.message().chars().take(MESSAGE_MAX).collect();
                self.report(PrefetchState::Failed { image, reason: status.reason().to_owned(), message }).await;
            }
            let _ = tokio::time::timeout(RETRY.delay(n_failures), self.renewed()).await;
        }
        self.report(PrefetchState::Pulled).await;
    }

    /// Returns when the controller has asked again, which it does after a change of the workload.
    async fn renewed(&self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let next = self.store.view().object(&self.pod.key).and_then(|pod| NextImages::of(pod));
            if next.is_some_and(|next| next.state == PrefetchState::Requested) {
                return;
            }
        }
    }

    /// Returns the image that has failed, and why.
    async fn attempt(&self) -> Result<(), (String, Status)> {
        let view = self.store.view();
        let workload = top_owner(&view, &self.pod);
        let replacement = self.admitted_spec(workload).await.or_else(|| template_spec(workload));
        let images = replacement.map(|spec| images_for(&view, &self.pod, &spec)).unwrap_or_default();
        drop(view);

        for image in images {
            let name = without_pin(&image.reference);
            self.download(name, &image).await.map_err(|status| (name.to_owned(), status))?;
        }
        Ok(())
    }

    /// Creates a pod of the workload as a dry run, because a webhook may send its images to another registry.
    async fn admitted_spec(&self, workload: &Object) -> Option<PodSpec> {
        let mut pod = pod_template(workload.value()).clone();
        let name = format!("prefetch-{}", self.pod.meta.uid);
        set_field(&mut pod, ["apiVersion"], json!("v1"));
        set_field(&mut pod, ["kind"], json!("Pod"));
        set_field(&mut pod, ["metadata", "name"], json!(name));

        // The mounts of a StatefulSet refer to volumes that its template does not have.
        for field in CONTAINER_LISTS {
            for container in each(pod.get_mut("spec")?, field) {
                json::remove(container, "volumeMounts");
                json::remove(container, "volumeDevices");
            }
        }

        let user = User::system("system:controller:image-prefetcher");
        let create = RequestAction::Create { object: pod };
        let mut request = Request::of::<Pod>(&user, workload.key.namespace(), &name, "", create);
        request.options.dry_run = true;
        let responses = self.store.submit(vec![request]).await.ok()?;
        <Pod as copepod_api::FromJson>::from_json(&responses.first()?.body).ok()?.spec
    }

    async fn download(&self, name: &str, image: &PrefetchedImage) -> Result<(), Status> {
        let namespace = self.pod.key.namespace();
        let node = self.pod.node.as_deref().unwrap_or_default();
        let operation = ImageContentOperation::Prefetch;
        let body = json!(image).to_string().into();
        let mut response =
            ImageResponse::request(&*self.tunnels, &self.store.view(), namespace, node, operation, body).await?;

        while let Some(part) = response.next_part().await? {
            if let Some(percent) = part.last() {
                self.report(PrefetchState::Pulling { image: name.to_owned(), percent: *percent }).await;
            }
        }
        Ok(())
    }

    /// Stores the state, unless the pod no longer has the request for which this download was started.
    async fn report(&self, state: PrefetchState) {
        let Some(NextImages { images, .. }) = NextImages::of(&self.pod) else { return };
        let wanted = NextImages { images, state };

        while let Some(pod) = self.store.view().object(&self.pod.key).cloned() {
            let is_current = |known: NextImages| known.images == wanted.images && known.state != wanted.state;
            if pod.meta.uid != self.pod.meta.uid || !NextImages::of(&pod).is_some_and(is_current) {
                return;
            }

            match self.store.submit(vec![record(&pod, Some(&wanted))]).await {
                Ok(_) => return,
                Err(status) => tracing::debug!(pod = %pod.key, %status, "failed to record a download; retrying"),
            }
            tokio::time::sleep(RETRY.first).await;
        }
    }
}
