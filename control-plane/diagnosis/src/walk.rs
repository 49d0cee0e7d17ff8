//! The parts that an object needs in order to work. `status`, `why` and alerts all use this walk to find a cause.
//!
//! ```text
//! Ingress or route --> Service --> workload and its pods --> PVCs --> node of the volume
//!                                    ^     |      '--------> node
//!                                    '-----' depends_on
//! ```
//!
//! The deepest problem is not always the cause. A replica that fails beside a healthy one takes no site down, and a
//! database cannot explain why the image of its client is missing. So each part has a state, which says whether it can
//! be blamed, and the walk follows `depends_on` only from pods that a dependency can keep from working.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, LabelSelector, NodeReadiness, Object, Timestamp,
    compose::{COMPLETED, DEPENDS_ON, ONE_OFF_LABEL, PROJECT_LABEL, SERVICE_LABEL},
    json::{find_text, list_at},
    k8s_openapi::api::{
        core::v1::{ContainerStatus, Pod, Service},
        networking::v1::Ingress,
    },
    pod::status,
    releases::Release,
    resource::{CRON_JOBS, INGRESSES, JOBS, NODES, PERSISTENT_VOLUME_CLAIMS, PODS, REPLICA_SETS, SERVICES},
    volume_copies::VolumeRecord,
};
use copepod_controllers::{storage::claim_users, workloads::finished_tasks};
use copepod_store::View;

use crate::{lost_volumes::node_without_volume, scalable_workloads::ScalableWorkload};

/// How many backends of a route, and how many pods of a workload, are followed.
const BRANCHES_MAX: usize = 20;

/// How many workloads one walk enters. This also limits its recursion.
const WORKLOADS_MAX: usize = 50;

/// A container that crashes without a readiness probe is ready for a moment after each restart. It counts as serving
/// when it has run for so many seconds.
pub const RESTARTED_RUN_MIN: i64 = 20;

/// An object on a walk.
pub struct WalkPart<'a> {
    pub object: &'a Object,
    pub state: PartState,
    /// The pods of a workload. Pods without a known workload are one part, whose `object` is the first of them.
    pub pods: Vec<&'a Object>,
}

/// The state of a workload's pods, the worst first. A node or a PVC has the worst state of a workload whose failing pod
/// uses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartState {
    /// No pod serves, so a problem of this part explains the failure of the start.
    Down,
    /// Some pods serve.
    Degraded,
    /// All pods appear to serve.
    Up,
}

impl WalkPart<'_> {
    pub fn includes(&self, key: &Key) -> bool {
        self.object.key == *key || self.pods.iter().any(|pod| pod.key == *key)
    }
}

/// Walks a view. It reads the workloads of a namespace once for all of its walks.
pub struct DependencyWalker<'a> {
    view: &'a View,
    now: Timestamp,
    workloads: BTreeMap<&'a str, Vec<ScalableWorkload<'a>>>,
    /// The result of the current walk so far.
    parts: Vec<WalkPart<'a>>,
    /// The workloads that the current walk has entered.
    entered: BTreeSet<&'a Key>,
}

impl<'a> DependencyWalker<'a> {
    pub fn new(view: &'a View, now: Timestamp) -> DependencyWalker<'a> {
        DependencyWalker { view, now, workloads: BTreeMap::new(), parts: Vec::new(), entered: BTreeSet::new() }
    }

    /// Returns `start` and all that it needs, the most likely cause first: by state, and then the deepest first.
    pub fn walk(&mut self, start: &'a Object) -> Vec<WalkPart<'a>> {
        self.entered.clear();
        match (&*start.key.resource.group, &*start.key.resource.plural) {
            ("networking.k8s.io", "ingresses") | ("gateway.networking.k8s.io", "httproutes" | "grpcroutes") => {
                self.visit_route(start);
            }
            ("", "services") => self.visit_service(start),
            ("", "pods") | ("apps", "deployments" | "replicasets" | "statefulsets" | "daemonsets") => {
                // The question is about the failing pods, even if others serve.
                let group = self.group_of(start);
                let state = if group.state() == PartState::Up { PartState::Up } else { PartState::Down };
                self.visit_group(group, state);
            }
            ("copepod.io", "releases") => self.visit_release(start),
            _ => self.add(start, PartState::Down),
        }

        let mut parts = std::mem::take(&mut self.parts);
        parts.sort_by_key(|part| part.state);
        parts
    }

    fn visit_route(&mut self, route: &'a Object) {
        for name in backends(route).into_iter().take(BRANCHES_MAX) {
            if let Some(service) = self.view.object(&Key::new(SERVICES, route.key.namespace(), name)) {
                self.visit_service(service);
            }
        }
        self.add(route, PartState::Down);
    }

    fn visit_service(&mut self, service: &'a Object) {
        let selector = service.decoded::<Service>().ok().and_then(|service| service.spec?.selector);
        if let Some(labels) = selector.filter(|labels| !labels.is_empty()) {
            self.visit_selection(service.key.namespace(), &labels, |_| true);
        }
        self.add(service, PartState::Down);
    }

    /// Visits the workload that made a release fail, or else its migrations. A rollback may have repaired them since.
    fn visit_release(&mut self, object: &'a Object) {
        if let Some(release) = Release::of(object) {
            let failure = release.status.failure.as_ref();
            for member in &release.spec.objects {
                if failure.map_or(member.migration, |failure| failure.object == member.label())
                    && let Some(workload) = self.view.object(&member.key(object.key.namespace()))
                {
                    self.add(workload, PartState::Down);
                }
            }
        }
        self.add(object, PartState::Down);
    }

    /// Visits the workloads and the other pods with these labels. Returns their best state, or `None` if there are none.
    fn visit_selection(
        &mut self,
        namespace: &'a str,
        labels: &BTreeMap<String, String>,
        is_member: fn(&Object) -> bool,
    ) -> Option<PartState> {
        let view = self.view;
        let workloads = self.workloads.entry(namespace).or_insert_with(|| ScalableWorkload::all_in(view, namespace));
        let selected: Vec<&Object> =
            workloads.iter().filter(|it| it.is_selected_by(labels)).map(|it| it.object).collect();
        let mut groups: Vec<PodGroup<'a>> = selected.into_iter().map(|workload| self.group_of(workload)).collect();

        let owned: BTreeSet<&Key> = groups.iter().flat_map(PodGroup::pods).map(|pod| &pod.key).collect();
        let selector = LabelSelector::from_map(labels);
        let mut others: Vec<&Object> = view.objects(&PODS, Some(namespace)).map(|pod| &**pod).collect();
        others.retain(|pod| selector.matches(&pod.meta.labels) && !owned.contains(&pod.key));
        others.retain(|pod| !pod.facts().has_ended() && is_member(pod));
        if let Some(first) = others.iter().copied().find(|pod| !pod.meta.is_terminating()) {
            groups.push(self.group(first, others, 0));
        }

        // While one workload serves, the others take nothing down.
        let best = groups.iter().map(PodGroup::state).max()?;
        for group in groups {
            let state = group.state().max(best.min(PartState::Degraded));
            self.visit_group(group, state);
        }
        Some(best)
    }

    fn visit_group(&mut self, group: PodGroup<'a>, state: PartState) {
        if self.entered.len() >= WORKLOADS_MAX || !self.entered.insert(&group.object.key) {
            return;
        }

        if let Some(pod) = group.pods().find(|pod| can_fail_for_dependency(self.view, pod)) {
            self.visit_dependencies(pod, None);
        }
        if let Some(pod) = group.pods().find(|pod| pod.node.is_none()).filter(|pod| awaits_dependencies(pod)) {
            self.visit_dependencies(pod, Some(state));
        }

        let failing = group.failing.iter().map(|pod| (pod, state));
        let serving = group.serving.iter().map(|pod| (pod, PartState::Up));
        for (pod, state) in failing.chain(serving).take(BRANCHES_MAX) {
            self.visit_machines(pod, state);
        }
        self.parts.push(WalkPart { object: group.object, state, pods: group.pods().collect() });
    }

    /// Visits the services in a pod's `depends_on`. Those that run to their end matter only while the pod waits for them.
    /// They then get `waiting`, the state of its workload, because they take down no pod that already serves.
    fn visit_dependencies(&mut self, pod: &'a Object, waiting: Option<PartState>) {
        let (view, namespace) = (self.view, pod.key.namespace());
        for (service, condition) in dependencies(pod) {
            let mut labels = BTreeMap::from([(SERVICE_LABEL.to_owned(), service.to_owned())]);
            labels.extend(pod.meta.labels.get(PROJECT_LABEL).map(|it| (PROJECT_LABEL.to_owned(), it.to_owned())));

            let selector = LabelSelector::from_map(&labels);
            let mut jobs = [JOBS, CRON_JOBS].into_iter().flat_map(|kind| view.objects(&kind, Some(namespace)));
            let job = jobs.find(|it| {
                selector.matches(&it.meta.labels)
                    && it.meta.controller().is_none()
                    && !it.meta.labels.contains_key(ONE_OFF_LABEL)
            });
            if job.is_some() || condition == COMPLETED {
                if let Some((job, state)) = job.filter(|job| job.key.resource == JOBS).zip(waiting) {
                    self.add(job, state);
                }
                continue;
            }

            let is_lasting = |pod: &Object| pod.meta.controller().is_some_and(|owner| owner.kind != "Job");
            let state = self.visit_selection(namespace, &labels, is_lasting);
            if let Some(service) = view.object(&Key::new(SERVICES, namespace, service)) {
                self.add(service, state.unwrap_or(PartState::Down));
            }
        }
    }

    /// Visits a pod's node, and its PVCs with the nodes of their local volumes.
    fn visit_machines(&mut self, pod: &'a Object, state: PartState) {
        let view = self.view;
        for claim in claims(view, pod) {
            if let Some(volume) = view.bound_volume(claim.key.namespace(), claim.key.name())
                && let Some(record) = VolumeRecord::of(&volume)
                && let Some(node) = view.object(&Key::new(NODES, "", record.node))
            {
                self.add(node, state);
            }
            self.add(claim, state);
        }

        if let Some(node) = node_of(view, pod) {
            self.add(node, state);
        }
    }

    /// Adds a part without pods. One that is reached twice keeps its deeper place and its worse state.
    fn add(&mut self, object: &'a Object, state: PartState) {
        match self.parts.iter_mut().find(|part| part.object.key == object.key) {
            Some(part) => part.state = part.state.min(state),
            None => self.parts.push(WalkPart { object, state, pods: Vec::new() }),
        }
    }

    /// Returns the pods of a workload, or a pod by itself.
    fn group_of(&self, object: &'a Object) -> PodGroup<'a> {
        let view = self.view;
        let mut members = vec![object];
        for owned in view.dependents(&object.meta.uid) {
            if owned.key.resource == REPLICA_SETS {
                members.extend(view.dependents(&owned.meta.uid).map(|pod| &**pod));
            }
            members.push(owned);
        }
        members.retain(|it| it.key.resource == PODS && !it.facts().has_ended());

        let Some(workload) = ScalableWorkload::of(object) else { return self.group(object, members, 0) };
        let n_wanted = workload.replicas.saturating_sub(finished_tasks::count(view, object));
        PodGroup { is_stopped: workload.is_stopped, ..self.group(object, members, n_wanted) }
    }

    fn group(&self, object: &'a Object, pods: Vec<&'a Object>, n_wanted: usize) -> PodGroup<'a> {
        let (serving, mut failing): (Vec<&Object>, Vec<&Object>) = pods.into_iter().partition(|pod| self.serves(pod));

        // A terminating pod matters only until its replacement serves or crashes. On a lost node, it can stay for weeks.
        let n_crashing = failing.iter().filter(|pod| !pod.meta.is_terminating() && pod.facts().restarts > 0).count();
        failing.retain(|pod| !pod.meta.is_terminating() || serving.len() + n_crashing < n_wanted);
        PodGroup { object, serving, failing, n_wanted, is_stopped: false }
    }

    fn serves(&self, pod: &'a Object) -> bool {
        let facts = pod.facts();
        let is_fresh = |since: Timestamp| self.now.duration_since(since).as_secs().abs() < RESTARTED_RUN_MIN;
        let has_just_restarted = facts.restarts > 0 && facts.running_since.is_some_and(is_fresh);

        facts.is_ready
            && !has_just_restarted
            && !pod.meta.is_terminating()
            && node_of(self.view, pod).is_some_and(|node| node.node_facts().health == NodeReadiness::Ready)
            && claims(self.view, pod).all(|claim| node_without_volume(self.view, claim).is_none())
    }
}

/// Returns the Compose services that a pod depends on, each with its condition.
pub fn dependencies(pod: &Object) -> impl Iterator<Item = (&str, &str)> {
    let list = pod.meta.annotations.get(DEPENDS_ON).unwrap_or_default();
    list.split_terminator(',').map(|dependency| dependency.split_once('=').unwrap_or((dependency, "")))
}

/// The pods of one part.
struct PodGroup<'a> {
    object: &'a Object,
    serving: Vec<&'a Object>,
    failing: Vec<&'a Object>,
    n_wanted: usize,
    is_stopped: bool,
}

impl<'a> PodGroup<'a> {
    fn pods(&self) -> impl Iterator<Item = &'a Object> {
        self.serving.iter().chain(&self.failing).copied()
    }

    fn state(&self) -> PartState {
        if self.failing.is_empty() && self.serving.len() >= self.n_wanted && !self.is_stopped {
            PartState::Up
        } else if self.serving.is_empty() {
            PartState::Down
        } else {
            PartState::Degraded
        }
    }
}

/// Returns whether a pod has run, and is not kept from running by its node, its memory limit or its command.
fn can_fail_for_dependency(view: &View, pod: &Object) -> bool {
    let facts = pod.facts();
    if node_of(view, pod).is_none_or(|node| node.node_facts().health == NodeReadiness::Unknown) {
        return false;
    }
    if facts.is_ready {
        return true;
    }

    let has_run = facts.running_since.is_some() || facts.restarts > 0;
    has_run && !pod.decoded::<Pod>().is_ok_and(|pod| status::all_containers(&pod).any(is_down_for_own_reason))
}

fn is_down_for_own_reason(container: &ContainerStatus) -> bool {
    let end = status::terminated(container).or(status::last_terminated(container));
    let reason = end.and_then(|end| end.reason.as_deref());
    !status::is_running(container) && matches!(reason, Some("OOMKilled" | "StartError" | "ContainerCannotRun"))
}

fn awaits_dependencies(pod: &Object) -> bool {
    let gates = pod.decoded::<Pod>().ok().and_then(|pod| pod.spec?.scheduling_gates);
    gates.into_iter().flatten().any(|gate| gate.name == DEPENDS_ON)
}

fn node_of<'a>(view: &'a View, pod: &Object) -> Option<&'a Object> {
    view.object(&Key::new(NODES, "", pod.node.clone()?)).map(|node| &**node)
}

fn claims<'a>(view: &'a View, pod: &'a Object) -> impl Iterator<Item = &'a Object> {
    let names = claim_users::claims_if_named(pod, "claimName").into_iter();
    let keys = names.map(|name| Key::new(PERSISTENT_VOLUME_CLAIMS, pod.key.namespace(), name));
    keys.filter_map(|key| view.object(&key)).map(|claim| &**claim)
}

/// Returns the names of the Services that an Ingress or a route has in its own namespace.
fn backends(route: &Object) -> BTreeSet<String> {
    if route.key.resource == INGRESSES {
        let spec = route.decoded::<Ingress>().ok().and_then(|ingress| ingress.spec).unwrap_or_default();
        let paths = spec.rules.into_iter().flatten().filter_map(|rule| rule.http).flat_map(|http| http.paths);
        let backends = paths.map(|path| path.backend).chain(spec.default_backend);
        return backends.filter_map(|backend| Some(backend.service?.name)).collect();
    }

    // The kinds of the Gateway API are custom resources.
    let value = route.to_value();
    let backends = list_at(&value, "spec.rules").iter().flat_map(|rule| list_at(rule, "backendRefs"));
    let local = backends.filter(|it| find_text(it, "namespace").is_none_or(|other| other == route.key.namespace()));
    local.filter_map(|backend| find_text(backend, "name")).map(str::to_owned).collect()
}
