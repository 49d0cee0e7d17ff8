//! `copepod apply --wait`: follows the workloads among the manifests until they are ready, or cannot become so.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use copepod_api::{
    CollectMap,
    compose::PROJECT_LABEL,
    persistent_volumes::{self, STORAGE_PROVISIONER_ANNOTATIONS},
    pod::status,
    releases::{Release, ReleasedObject},
    rollouts::{
        AUTO_ROLLBACK,
        verdict::{PodDelay, RolloutFailure, RolloutOutlook, WorkloadDelay, crashing_container},
    },
};
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, ReplicaSet},
    core::v1::{PersistentVolumeClaim, Pod},
};
use serde_json::{Value, json};

use crate::{
    client::{Api, Client},
    error::{CliError, CliResult},
    foreign_messages::awaits_node,
    manifests::{MISTAKES_MAX, ObjectManifest},
    output::{list, text},
    releases::follow::ReleaseFollower,
    targets::{for_stdout, shortened},
    workloads::{self, REVISION, is_unseen, own_delay, typed},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long everything has to be stuck. Controllers mend some things in a moment, such as a missing service account.
const STUCK_MAX: Duration = Duration::from_secs(3);

/// …and in how many looks. One look that a stalled server answers late is no proof.
const STUCK_LOOKS_MIN: u32 = 5;

/// What waits is told at most this often.
const TELL_INTERVAL: Duration = Duration::from_secs(2);

const WORKLOADS: [(&str, &str); 5] =
    [("apps", "deployments"), ("apps", "statefulsets"), ("apps", "daemonsets"), ("batch", "jobs"), ("", "pods")];

/// The same with automatic rollback, whose controller has the last word and takes up to ten seconds for it.
const STUCK_MAX_WITH_ROLLBACK: Duration = Duration::from_secs(12);

/// Explains the wait for a Compose service that its author may not think of as a task.
const RUNNING_TASK: &str = "it is still running, and --wait waits for a task to exit; a service with `restart: \"no\"` \
                            and no ports is a task, so set `restart: unless-stopped` if it should keep running";

/// Why a workload is not ready.
#[derive(Debug)]
struct Delay {
    outlook: RolloutOutlook,
    why: String,
    /// The pod that `why` is about.
    pod: Option<Pod>,
    /// The ReplicaSet from which a Deployment was rolled back, or null if the user may not list it.
    failed_release: Option<Value>,
}

impl Delay {
    fn new(outlook: RolloutOutlook, why: String) -> Delay {
        Delay { outlook, why, pod: None, failed_release: None }
    }

    /// Only the server knows what a gated pod waits for.
    async fn explained(&self, client: &Client) -> String {
        let gated = self.pod.as_ref().filter(|pod| matches!(PodDelay::of(pod), Some(PodDelay::Gated { .. })));
        let Some(pod) = gated else { return self.why.clone() };
        workloads::why_gated(client, pod).await.unwrap_or_else(|| self.why.clone())
    }
}

pub async fn until_ready(
    client: &Client,
    manifests: &[ObjectManifest],
    mut release: Option<ReleaseFollower<'_>>,
    is_unchanged: bool,
    timeout: Duration,
) -> CliResult {
    check_claims(client, manifests).await?;
    let began = Instant::now();

    // A repeated apply restarts nothing, but has the same outcome as the one that did.
    if let Some(follower) = release.as_mut().filter(|follower| follower.is_partial)
        && is_unchanged
        && has_restarted_pods_for(&follower.read().await?, manifests)
    {
        follower.is_partial = false;
    }

    // Single files wait for their own workloads, even if the project's other files are broken or applied meanwhile.
    // Only the release can report a migration or an automatic rollback.
    let is_guarded = manifests.iter().any(|it| it.json.contains(AUTO_ROLLBACK) || it.json.contains(PROJECT_LABEL));
    let unfollowed = release.take_if(|release| release.is_partial && !is_guarded);
    let failure = until_workloads_are_ready(client, manifests, &mut release, timeout).await?;

    match (failure, &mut release.or(unfollowed)) {
        (None, None) => Ok(()),
        (None, Some(release)) if release.is_partial => {
            release.report_outcome(|object| manifests.iter().any(|manifest| describes(manifest, object))).await
        }
        (None, Some(release)) => {
            release.skip_current_message().await?;
            release.until_live(timeout.saturating_sub(began.elapsed()).max(STUCK_MAX)).await
        }
        (Some(failure), Some(release)) => Err(release.explain(failure).await),
        (Some(failure), None) if is_unchanged => {
            Err(failure.hint("this apply has changed nothing; `copepod history` lists earlier changes"))
        }
        (Some(failure), None) => Err(failure.hint(match last_apply(client, manifests).await {
            Some(number) => format!("the manifests are applied; to undo that, run `copepod undo {number}`"),
            None => "the manifests are applied".to_owned(),
        })),
    }
}

/// Returns whether this is a release of these single files, and has restarted a workload.
fn has_restarted_pods_for(release: &Release, manifests: &[ObjectManifest]) -> bool {
    release.spec.partial
        && release.spec.objects.iter().any(|object| object.reconfigured)
        && manifests.iter().filter_map(|manifest| member(release, manifest)).any(|object| object.step.is_some())
}

/// What a release has of a manifest.
fn member<'a>(release: &'a Release, manifest: &ObjectManifest) -> Option<&'a ReleasedObject> {
    release.spec.objects.iter().find(|object| describes(manifest, object))
}

fn describes(manifest: &ObjectManifest, object: &ReleasedObject) -> bool {
    object.plural == manifest.kind.plural && object.name == manifest.name
}

/// Returns the failure of workloads, if they do not become ready.
async fn until_workloads_are_ready(
    client: &Client,
    manifests: &[ObjectManifest],
    follower: &mut Option<ReleaseFollower<'_>>,
    timeout: Duration,
) -> CliResult<Option<CliError>> {
    let is_workload = |it: &&ObjectManifest| WORKLOADS.contains(&(&*it.kind.group, &*it.kind.plural));
    let mut left: Vec<&ObjectManifest> = manifests.iter().filter(is_workload).collect();
    // These may be rolled back after they were ready, while others are not yet.
    let guarded: Vec<&ObjectManifest> = left.iter().copied().filter(|it| it.json.contains(AUTO_ROLLBACK)).collect();
    let (began, mut announced) = (Instant::now(), BTreeSet::new());
    let (mut stuck_since, mut n_stuck, mut told) = (began, 0, (began, String::new()));
    loop {
        let asked = Instant::now();
        let mut lists = Lists { client, listed: BTreeMap::new(), indexed: BTreeMap::new() };
        let mut delays = Vec::new();
        let mut held = Vec::new();
        let mut release = None;
        if let Some(follower) = follower {
            let now = release.insert(follower.look().await?);
            // The Job of a release that was returned to has run before.
            left.retain(|it| it.kind.name != "Job" || member(now, it).is_none_or(|job| job.step.is_some()));
            held.extend(left.extract_if(.., |it| member(now, it).is_some_and(|member| now.holds_back(member))));
        }
        for manifest in left {
            // One that is gone was stopped. The release says so at the next look.
            let is_awaited = |it: &Release| it.status.rolled_out_at.is_none() && manifest.kind.name == "Job";
            if release.as_ref().is_some_and(is_awaited) && !lists.has(manifest).await? {
                held.push(manifest);
                continue;
            }
            let is_migration = release.as_ref().and_then(|it| member(it, manifest)).is_some_and(|it| it.migration);
            match lists.delay_of(manifest, is_migration).await? {
                Some(delay) => delays.push((manifest, delay)),
                None if !announced.insert((&manifest.namespace, manifest.label())) => (),
                None => println!("{} is {}", for_stdout(manifest.label()), lists.final_state(manifest)),
            }
        }
        delays.sort_by_key(|(_, delay)| std::cmp::Reverse(delay.outlook));
        let (Some((first, worst)), Some((_, best))) = (delays.first(), delays.last()) else {
            match follower.as_ref().zip(release).filter(|_| !held.is_empty()) {
                None => return Ok(None),
                Some((follower, release)) if began.elapsed() > timeout => return Err(follower.timed_out(&release)),
                Some(_) => (),
            }
            pause(follower, POLL_INTERVAL).await;
            n_stuck = 0;
            left =
                held.into_iter().filter(|it| !it.json.contains(AUTO_ROLLBACK)).chain(guarded.iter().copied()).collect();
            continue;
        };
        n_stuck = if best.outlook == RolloutOutlook::Waits { 0 } else { n_stuck + 1 };
        if n_stuck <= 1 {
            stuck_since = Instant::now();
        }
        let stuck_max = if guarded.is_empty() { STUCK_MAX } else { STUCK_MAX_WITH_ROLLBACK };
        if worst.outlook == RolloutOutlook::Hopeless || n_stuck >= STUCK_LOOKS_MIN && stuck_since.elapsed() > stuck_max
        {
            let failed = delays.partition_point(|(_, delay)| delay.outlook == worst.outlook);
            let what = if worst.outlook == RolloutOutlook::Hopeless { "cannot become ready" } else { "is stuck" };
            return Ok(Some(failure(client, what, &delays[..failed], follower.is_some()).await));
        }
        if began.elapsed() > timeout {
            let what = format!("is not ready after {} s", timeout.as_secs());
            return Ok(Some(failure(client, &what, &delays, follower.is_some()).await));
        }
        if told.0.elapsed() > TELL_INTERVAL {
            let more = if delays.len() > 1 { format!(" (and {} more)", delays.len() - 1) } else { String::new() };
            let text = format!("{}: {}{more}", shortened(&first.label()), worst.explained(client).await);
            if text != told.1 {
                eprintln!("{}", crate::output::plain(&text));
            }
            told = (Instant::now(), text);
        }
        let waiting = delays.into_iter().map(|(manifest, _)| manifest).chain(held);
        left = waiting.filter(|it| !it.json.contains(AUTO_ROLLBACK)).collect();
        left.extend(&guarded);
        pause(follower, POLL_INTERVAL.max(asked.elapsed())).await;
    }
}

async fn pause(follower: &mut Option<ReleaseFollower<'_>>, interval: Duration) {
    match follower {
        Some(follower) => follower.pause(interval).await,
        None => tokio::time::sleep(interval).await,
    }
}

/// Pods that still use a PVC that is being deleted are ready, but no new pod can start with it.
async fn check_claims(client: &Client, manifests: &[ObjectManifest]) -> CliResult {
    let mut lists = Lists { client, listed: BTreeMap::new(), indexed: BTreeMap::new() };
    for manifest in manifests.iter().filter(|it| it.kind.name == "PersistentVolumeClaim") {
        let claims = match lists.by_name(&manifest.api(client)).await {
            Err(error) if error.is_forbidden() => continue,
            claims => claims?,
        };
        if claims.get(&manifest.name).is_some_and(|claim| !claim["metadata"]["deletionTimestamp"].is_null()) {
            let ObjectManifest { namespace, name, .. } = manifest;
            let why = format!("{} is being deleted, and goes with its last pod", manifest.label());
            return Err(CliError::new(why)
                .hint(format!("the manifests are applied; see `copepod why pvc/{name} -n {namespace}`")));
        }
    }
    Ok(())
}

async fn failure(client: &Client, what: &str, delays: &[(&ObjectManifest, Delay)], is_release: bool) -> CliError {
    let mut lines = Vec::new();
    for (manifest, delay) in delays.iter().take(MISTAKES_MAX) {
        let log = match (&delay.pod, &delay.failed_release) {
            (Some(pod), _) => workloads::log_of_crash(client, &manifest.namespace, pod).await,
            (None, Some(set)) => workloads::log_of_failed_release(client, &manifest.namespace, set).await,
            (None, None) => String::new(),
        };
        lines.push(format!("{} {what}: {}{log}", shortened(&manifest.label()), delay.explained(client).await));
    }
    if !is_release && delays.iter().any(|(_, delay)| delay.failed_release.is_some()) {
        lines.push(
            "Only its pods and their configuration were rolled back, not changed ports, Services and Ingresses."
                .to_owned(),
        );
    }
    CliError::new(lines.join("\n"))
}

/// The newest apply that changed one of these objects: this one, unless it found them as they are.
async fn last_apply(client: &Client, manifests: &[ObjectManifest]) -> Option<u64> {
    let objects: Vec<Value> = manifests.iter().map(ObjectManifest::place).collect();
    let answer = client.post("/copepod/v1/history", &json!({"objects": objects, "limit": 10})).await.ok()?.ok()?;
    list(&answer["transactions"]).iter().find(|txn| text(&txn["by"]).starts_with("apply"))?["transaction"].as_u64()
}

/// One look at the cluster: a list for each kind and namespace.
struct Lists<'a> {
    client: &'a Client,
    /// By path, and by name.
    listed: BTreeMap<String, BTreeMap<String, Value>>,
    /// By path, and by the uid of the controller.
    indexed: BTreeMap<String, BTreeMap<String, Vec<Value>>>,
}

impl Lists<'_> {
    async fn delay_of(&mut self, manifest: &ObjectManifest, is_migration: bool) -> CliResult<Option<Delay>> {
        let api = manifest.api(self.client);
        let Some(object) = self.by_name(&api).await?.get(&manifest.name).cloned() else {
            // A Job may have itself deleted when it ends.
            let is_job = manifest.kind.name == "Job";
            return Ok((!is_job).then(|| Delay::new(RolloutOutlook::Hopeless, "it was deleted".to_owned())));
        };
        let kind = &*manifest.kind.name;
        if kind != "Job" && !object["metadata"]["deletionTimestamp"].is_null() {
            return Ok(Some(Delay::new(RolloutOutlook::Hopeless, "it is being deleted".to_owned())));
        }
        let Some(WorkloadDelay { outlook, why }) = own_delay(kind, &object)? else { return Ok(None) };
        let mut delay = Delay::new(outlook, why);
        if outlook == RolloutOutlook::Waits && !is_migration && is_running_compose_task(&object) {
            RUNNING_TASK.clone_into(&mut delay.why);
        }
        if kind == "Deployment" && workloads::rollout_failure(&typed(&object)?).is_some_and(RolloutFailure::is_rollback)
        {
            delay.failed_release = Some(self.newest_set(&manifest.namespace, &object).await?.unwrap_or_default());
        }
        let may_roll_back = object["metadata"]["annotations"][AUTO_ROLLBACK] == "true";
        for pod in self.newest_pods(manifest, object).await? {
            let pod: Pod = typed(&pod)?;
            let Some((outlook, why)) = self.pod_delay(&pod, kind == "Job").await? else { continue };
            let outlook = if may_roll_back { outlook.min(RolloutOutlook::Stuck) } else { outlook };
            let is_first_waiting = outlook == RolloutOutlook::Waits && delay.outlook == outlook && delay.pod.is_none();
            if outlook > delay.outlook || is_first_waiting {
                let why = format!("pod {} {why}", pod.metadata.name.as_deref().unwrap_or_default());
                delay = Delay { outlook, why, pod: Some(pod), ..delay };
            }
        }
        Ok(Some(delay))
    }

    async fn pod_delay(&mut self, pod: &Pod, is_of_job: bool) -> CliResult<Option<(RolloutOutlook, String)>> {
        let has_ended = matches!(status::phase(pod), "Succeeded" | "Failed");
        let Some(delay) = PodDelay::of(pod).filter(|_| !has_ended) else { return Ok(None) };
        let outlook = match delay.outlook() {
            // A Job decides by itself how often its pods may fail.
            RolloutOutlook::Stuck if is_of_job && crashing_container(pod).is_some() => RolloutOutlook::Waits,
            _ if matches!(delay, PodDelay::Unschedulable { message } if awaits_node(message)) => RolloutOutlook::Waits,
            _ if matches!(delay, PodDelay::Unschedulable { .. }) && self.awaits_volume(pod).await? => {
                RolloutOutlook::Waits
            }
            outlook => outlook,
        };
        Ok(Some((outlook, delay.to_string())))
    }

    /// Whether a PVC of the pod is about to be bound.
    async fn awaits_volume(&mut self, pod: &Pod) -> CliResult<bool> {
        if persistent_volumes::claims(pod).next().is_none() {
            return Ok(false);
        }
        let client = self.client;
        let claims = match self.by_name(&client.api::<PersistentVolumeClaim>(pod.metadata.namespace.as_deref())).await {
            Err(error) if error.is_forbidden() => return Ok(true),
            claims => claims?,
        };
        for claim in persistent_volumes::claims(pod).filter_map(|(_, name, _)| claims.get(&name)) {
            if is_being_bound(&typed(claim)?) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn has(&mut self, manifest: &ObjectManifest) -> CliResult<bool> {
        Ok(self.by_name(&manifest.api(self.client)).await?.contains_key(&manifest.name))
    }

    async fn by_name(&mut self, api: &Api<'_>) -> CliResult<&BTreeMap<String, Value>> {
        let path = api.collection();
        if !self.listed.contains_key(path) {
            let named = api.all().await?.into_iter().map(|it| (text(&it["metadata"]["name"]).to_owned(), it));
            self.listed.insert(path.to_owned(), named.collect_map());
        }
        Ok(&self.listed[path])
    }

    async fn newest_set(&mut self, namespace: &str, deployment: &Value) -> CliResult<Option<Value>> {
        let client = self.client;
        let sets = self.owned_by(&client.api::<ReplicaSet>(namespace), deployment).await?;
        let revision = &deployment["metadata"]["annotations"][REVISION];
        Ok(sets.into_iter().find(|set| set["metadata"]["annotations"][REVISION] == *revision))
    }

    /// For a workload that has no delay. Without `replicas`, an apply does not start one that was scaled down.
    fn final_state(&self, manifest: &ObjectManifest) -> &'static str {
        let object = self.listed.get(manifest.api(self.client).collection()).and_then(|all| all.get(&manifest.name));
        match object {
            _ if manifest.kind.name == "Job" => "complete",
            Some(object) if object["spec"]["replicas"] == 0 => "scaled to 0 and runs no pod; `copepod scale` starts it",
            _ => "ready",
        }
    }

    /// The pods of what was applied. Those of before may be broken: that is often why it was applied.
    async fn newest_pods(&mut self, manifest: &ObjectManifest, mut owner: Value) -> CliResult<Vec<Value>> {
        if manifest.kind.name == "Pod" {
            return Ok(vec![owner]);
        }
        if manifest.kind.name != "Job" && is_unseen(&owner) {
            return Ok(Vec::new());
        }
        let (client, namespace) = (self.client, &*manifest.namespace);
        if manifest.kind.name == "Deployment" {
            let Some(newest) = self.newest_set(namespace, &owner).await? else { return Ok(Vec::new()) };
            owner = newest;
        }
        let api = client.api::<Pod>(namespace);
        let mut pods = self.owned_by(&api, &owner).await?;
        let hash = |object: &Value| object["metadata"]["labels"]["controller-revision-hash"].clone();
        let newest = match &*manifest.kind.name {
            "StatefulSet" => owner["status"]["updateRevision"].clone(),
            "DaemonSet" => {
                let revisions = self.owned_by(&client.api::<ControllerRevision>(namespace), &owner).await?;
                revisions.iter().max_by_key(|it| it["revision"].as_u64()).map(hash).unwrap_or_default()
            }
            _ => Value::Null,
        };
        let is_making_room = is_making_room(&pods, self.indexed[api.collection()].values().flatten());
        pods.retain(|pod| !is_making_room && (newest.is_null() || hash(pod) == newest));
        Ok(pods)
    }

    async fn owned_by(&mut self, api: &Api<'_>, owner: &Value) -> CliResult<Vec<Value>> {
        let path = api.collection().to_owned();
        if !self.indexed.contains_key(&path) {
            let mut owned: BTreeMap<String, Vec<Value>> = BTreeMap::new();
            // Whoever may not list these still learns what the workload itself says.
            for object in api.all().await.unwrap_or_default() {
                let uid = text(&object["metadata"]["ownerReferences"][0]["uid"]).to_owned();
                owned.entry(uid).or_default().push(object);
            }
            self.indexed.insert(path.clone(), owned);
        }
        Ok(self.indexed[&path].get(text(&owner["metadata"]["uid"])).cloned().unwrap_or_default())
    }
}

/// Returns whether a workload is the running Job of a Compose service that is never restarted.
fn is_running_compose_task(workload: &Value) -> bool {
    workload["metadata"]["labels"][PROJECT_LABEL].is_string()
        && workload["spec"]["backoffLimit"] == 0
        && workload["status"]["ready"].as_u64() > Some(0)
}

/// Whether a pod terminates that these may be waiting for: one of them, or one of their Compose project.
fn is_making_room<'a>(own: &[Value], all: impl Iterator<Item = &'a Value>) -> bool {
    let is_terminating = |pod: &Value| !pod["metadata"]["deletionTimestamp"].is_null();
    let project = own.first().and_then(|pod| pod["metadata"]["labels"][PROJECT_LABEL].as_str());
    let of_project = |project: &str| {
        all.filter(|pod| is_terminating(pod)).any(|pod| pod["metadata"]["labels"][PROJECT_LABEL] == project)
    };
    own.iter().any(is_terminating) || project.is_some_and(of_project)
}

/// Whether a provisioner is at work on a PVC, or it waits for a volume that exists or is made by hand. One that waits for
/// its first consumer is bound only after the scheduler has found a node.
fn is_being_bound(claim: &PersistentVolumeClaim) -> bool {
    let Some(spec) = &claim.spec else { return false };
    let is_pending = claim.status.as_ref().and_then(|status| status.phase.as_deref()).is_none_or(|it| it == "Pending");
    let mut annotations = claim.metadata.annotations.iter().flatten();
    let has_provisioner = annotations.any(|(key, _)| STORAGE_PROVISIONER_ANNOTATIONS.contains(&key.as_str()));
    let is_static = spec.volume_name.is_some() || spec.storage_class_name.as_ref().is_none_or(String::is_empty);
    is_pending && (has_provisioner || is_static)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pvc_that_waits_for_its_first_consumer_is_no_reason_to_wait() {
        let waits = |annotations: Value, class: &str, phase: &str| {
            let claim = json!({
                "metadata": {"annotations": annotations}, "spec": {"storageClassName": class}, "status": {"phase": phase},
            });
            is_being_bound(&typed(&claim).unwrap())
        };
        let provisioned = json!({"volume.kubernetes.io/storage-provisioner": "disks.example"});
        assert!(waits(provisioned.clone(), "fast", "Pending") && waits(json!({}), "", "Pending"));
        assert!(!waits(provisioned, "fast", "Bound") && !waits(json!({}), "local", "Pending"));
    }

    #[test]
    fn only_a_running_compose_job_without_retries_gets_advice_about_restart() {
        for (label, retries, ready, expected) in [
            (PROJECT_LABEL, 0, 1, true),
            (PROJECT_LABEL, 0, 0, false),
            (PROJECT_LABEL, 3, 1, false),
            ("app", 0, 1, false),
        ] {
            let job = json!({
                "metadata": {"labels": {label: "shop"}}, "spec": {"backoffLimit": retries}, "status": {"ready": ready},
            });
            assert_eq!(is_running_compose_task(&job), expected, "{job}");
        }
    }

    #[test]
    fn a_pod_is_not_stuck_while_one_of_its_project_terminates() {
        let pod = |project: &str, deleted: Option<&str>| json!({"metadata": {"labels": {PROJECT_LABEL: project}, "deletionTimestamp": deleted}});
        let others = [pod("shop", Some("t")), pod("shop", None), pod("blog", Some("t"))];
        assert_eq!(others.map(|other| is_making_room(&[pod("shop", None)], [other].iter())), [true, false, false]);
    }
}
