//! Keeps the EndpointSlices of Services, which tell nodes the pods behind a service.
//!
//! A terminating pod stays listed until it is gone, marked `terminating` and not `ready`: nodes take it out of their
//! maps at once, and still know connections to it. Endpoints stay in the slice that they are in, so that a change of
//! one pod changes one slice.

mod hints;
mod ports;
mod probation;

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{
    DeleteOptions, Key, NodeReadiness, Object, Plan, Request, RequestAction, Timestamp, TypedObject, User,
    compose::ALL_PORTS_ANNOTATION,
    json::set_field,
    k8s_openapi::api::{
        core::v1::{ObjectReference, Service, ServiceSpec},
        discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice},
    },
    object::string_map::Labels,
    resource,
};
use copepod_store::{SERVICE_NAME, View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use self::probation::EndpointProbation;
use crate::{Controller, controller_refs, hash, pods, requests};

pub const CONTROLLER: Controller =
    Controller { name: "endpointslice-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// Large enough that most services have one slice, small enough that a change of one pod is cheap to send to every
/// node.
const ENDPOINTS_PER_SLICE: usize = 100;

const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "endpointslice-controller.k8s.io";
pub const HEADLESS: &str = "service.kubernetes.io/headless";
const ZONE: &str = "topology.kubernetes.io/zone";

fn all(view: &View) -> Vec<Key> {
    view.keys(&resource::SERVICES)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    let resource = &key.resource;
    if *resource == resource::SERVICES {
        return vec![key.clone()];
    }
    if *resource == resource::ENDPOINT_SLICES {
        return service_of(&event.object).into_iter().collect();
    }
    if *resource == resource::NODES {
        let zone = |node: &Object| node.meta.labels.get(ZONE).map(str::to_owned);
        if zone(&event.object) != event.previous.as_deref().and_then(zone) {
            return all(view);
        }
        let mut services = hints::wakes(view, event);
        if event.previous.as_deref().is_some_and(|before| is_silent(before) != is_silent(&event.object)) {
            services.extend(services_of(view, view.pods_on(key.name())));
        }
        return services;
    }
    let is_gone = event.kind == WatchEventKind::Deleted;
    let tells_nothing = || event.previous.as_deref().map(facts) == Some(facts(&event.object));
    if *resource != resource::PODS || (!is_gone && tells_nothing()) {
        return Vec::new();
    }
    services_of(view, [Some(&event.object), event.previous.as_ref()].into_iter().flatten())
}

/// The services that select one of these pods.
fn services_of<'a>(view: &View, pods: impl Iterator<Item = &'a Arc<Object>>) -> Vec<Key> {
    let mut by_namespace: BTreeMap<&str, Vec<&Object>> = BTreeMap::new();
    for pod in pods {
        by_namespace.entry(pod.key.namespace()).or_default().push(pod);
    }
    let selected = |(namespace, pods): (&str, Vec<&Object>)| {
        let names = view.services_that_may_select(namespace, pods.iter().map(|pod| &pod.meta.labels));
        let services = names.into_iter().filter_map(|name| view.get::<Service>(namespace, name));
        let services = services.filter(|service| pods.iter().any(|pod| selects(service, &pod.meta.labels)));
        services.map(|service| service.key().clone()).collect::<Vec<_>>()
    };
    by_namespace.into_iter().flat_map(selected).collect()
}

/// Nobody knows whether pods on a silent node still serve.
fn is_silent(node: &Object) -> bool {
    node.node_facts().health == NodeReadiness::Unknown
}

/// The service that a slice names.
pub fn service_of(slice: &Object) -> Option<Key> {
    let name = slice.meta.labels.get(SERVICE_NAME)?;
    Some(Key::new(resource::SERVICES, slice.key.namespace(), name))
}

/// The slices that this controller made for a service, without terminating ones.
pub fn own_slices(view: &View, service: &TypedObject<Service>) -> impl Iterator<Item = TypedObject<EndpointSlice>> {
    let slices = view.dependents_of::<EndpointSlice>(service.uid());
    slices.filter(|slice| {
        let meta = slice.meta();
        !meta.is_terminating() && meta.labels.get(MANAGED_BY).is_some_and(|manager| manager == MANAGER)
    })
}

/// What can change the endpoint of a pod. Most changes of a pod are about something else.
fn facts(pod: &Object) -> impl PartialEq + use<'_> {
    let facts = pod.facts();
    (
        &pod.meta.labels,
        pod.meta.is_terminating(),
        pod.node.as_deref(),
        facts.is_ready,
        facts.n_listening_ports,
        facts.has_ended(),
        &facts.addresses,
    )
}

pub fn selector(spec: &ServiceSpec) -> Option<&BTreeMap<String, String>> {
    spec.selector.as_ref().filter(|selector| !selector.is_empty() && spec.type_.as_deref() != Some("ExternalName"))
}

fn selects(service: &Service, labels: &impl Labels) -> bool {
    let selector = service.spec.as_ref().and_then(selector);
    selector.is_some_and(|selector| selector.iter().all(|(key, value)| labels.value(key) == Some(value.as_str())))
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(service) = view.get::<Service>(key.namespace(), key.name()) else {
        return plan;
    };
    let user = User::system("system:controller:endpointslice-controller");
    let Some(spec) = service.spec.as_ref().filter(|spec| selector(spec).is_some()) else {
        return plan;
    };
    // The Service of a deleted project is in use until the project's last pod has exited.
    let is_in_use = service.meta().finalizers().iter().any(|name| name == copepod_api::stops::STOP_ORDER_FINALIZER);
    if service.meta().is_terminating() && !is_in_use || !requests::is_namespace_active(view, key.namespace()) {
        return plan;
    }
    let live: Vec<TypedObject<EndpointSlice>> = own_slices(view, &service).collect();
    let mut drafts: Vec<Draft> = live.iter().map(Draft::read).collect();

    let mut probation = EndpointProbation::new(view, service.meta(), now);
    let mut wanted = wanted(view, &service, spec, &mut probation);
    plan.requeue_at(probation.next_change);
    if wanted.is_empty() {
        // One empty slice says that there are no endpoints, which is not the same as not knowing them yet.
        let family = families(spec)[0];
        let kept = drafts.iter().find(|draft| draft.family == family);
        let ports = kept.map(|draft| draft.ports.clone()).unwrap_or_default();
        let group = Group { ports, endpoints: BTreeMap::new() };
        wanted.insert(GroupKey { family, ports: ports_key(&group.ports) }, group);
    }
    for (group_key, group) in wanted {
        fill(&mut drafts, &group_key, group);
    }
    let ready = drafts.iter().flat_map(|draft| &draft.endpoints).filter(|endpoint| is_ready(endpoint)).count();
    let lacks_ipv6 = |pod: &&Arc<Object>| {
        selects(&service, &pod.meta.labels) && pods::is_ready(pod) && addresses(pod, "IPv6").is_empty()
    };
    let mut candidates = view.objects(&resource::PODS, Some(key.namespace()));
    if let Some(pod) = families(spec).contains(&"IPv6").then(|| candidates.find(lacks_ipv6)).flatten() {
        plan.because(format!("pod {} has no IPv6 address, so it gets no IPv6 traffic", pod.key.name()));
        plan.advise("replace pods from before the cluster had IPv6, for example with `copepod rollout restart`");
    } else if ready == 0 {
        plan.because("no pod that the selector matches is ready");
    }
    write_drafts(&mut plan, view, &user, &service, spec, &drafts);
    plan
}

fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false)
}

/// Endpoints of one address family whose named ports mean the same numbers share slices.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    family: &'static str,
    ports: String,
}

#[derive(Default)]
struct Group {
    ports: Vec<EndpointPort>,
    /// By the uid of the pod.
    endpoints: BTreeMap<String, Endpoint>,
}

fn ports_key(ports: &[EndpointPort]) -> String {
    serde_json::to_string(ports).unwrap_or_default()
}

pub fn families(spec: &ServiceSpec) -> Vec<&'static str> {
    let named = spec.ip_families.iter().flatten();
    let mut families: Vec<&'static str> = named.map(|family| if family == "IPv6" { "IPv6" } else { "IPv4" }).collect();
    if families.is_empty() {
        families.push("IPv4");
    }
    families
}

/// The endpoints as they should be.
fn wanted<'a>(
    view: &'a View,
    service: &'a TypedObject<Service>,
    spec: &ServiceSpec,
    probation: &mut EndpointProbation<'a>,
) -> BTreeMap<GroupKey, Group> {
    let mut groups: BTreeMap<GroupKey, Group> = BTreeMap::new();
    let families = families(spec);
    let candidates = view.objects(&resource::PODS, Some(service.key().namespace()));
    for object in candidates.filter(|pod| selects(service, &pod.meta.labels)) {
        if pods::has_ended(object) {
            continue;
        }
        for family in &families {
            let addresses = addresses(object, family);
            if addresses.is_empty() {
                continue;
            }
            let ports = ports::resolve(spec, object);
            let key = GroupKey { family, ports: ports_key(&ports) };
            let group = groups.entry(key).or_default();
            group.ports = ports;
            let endpoint = endpoint(view, service, spec, object, addresses);
            probation.add(object, &endpoint);
            group.endpoints.insert(object.meta.uid.clone(), endpoint);
        }
    }
    for group in groups.values_mut() {
        probation.withhold(&mut group.endpoints);
        hints::add(view, service, group.endpoints.values_mut().collect());
    }
    groups
}

/// The first address of a family: an endpoint has exactly one. An invalid address from a node is left out, so that it
/// does not keep the other pods from being served.
fn addresses(pod: &Object, family: &str) -> Vec<String> {
    let mut addresses = pod.facts().addresses.iter().map(|address| &**address);
    let found = addresses.find(|address| address.contains(':') == (family == "IPv6"));
    let found = found.filter(|address| copepod_api::validation::endpoint_ip::is_valid_endpoint_ip(address));
    found.map(str::to_owned).into_iter().collect()
}

fn endpoint(
    view: &View,
    service: &TypedObject<Service>,
    spec: &ServiceSpec,
    pod: &Object,
    addresses: Vec<String>,
) -> Endpoint {
    let node = pod.node.as_ref().and_then(|node| view.object(&Key::new(resource::NODES, "", node.clone())));
    let is_lost = node.is_some_and(|node| is_silent(node));
    let (serving, terminating) = (pods::is_ready(pod) && !is_lost, pod.meta.is_terminating());
    let facts = pod.facts();
    // A cluster IP with all ports falls back to unready pods by itself. The gateway has to tell them apart, and wait.
    let has_all_ports = service.meta().annotations.get(ALL_PORTS_ANNOTATION) == Some("true");
    let is_always_ready = spec.publish_not_ready_addresses == Some(true) && !has_all_ports;
    let is_named = facts.subdomain.as_deref() == Some(service.key().name());
    Endpoint {
        addresses,
        conditions: Some(EndpointConditions {
            ready: Some(is_always_ready || (serving && !terminating)),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname: facts.hostname.as_deref().filter(|_| is_named).map(str::to_owned),
        zone: node.and_then(|node| node.meta.labels.get(ZONE).map(str::to_owned)),
        node_name: pod.node.as_deref().map(str::to_owned),
        target_ref: Some(ObjectReference {
            kind: Some("Pod".to_owned()),
            name: Some(pod.key.name().to_owned()),
            namespace: Some(pod.key.namespace().to_owned()),
            uid: Some(pod.meta.uid.clone()),
            ..ObjectReference::default()
        }),
        ..Endpoint::default()
    }
}

/// One slice as it is and as it should be.
struct Draft {
    live: Option<TypedObject<EndpointSlice>>,
    family: String,
    ports: Vec<EndpointPort>,
    endpoints: Vec<Endpoint>,
    used: bool,
}

impl Draft {
    fn read(live: &TypedObject<EndpointSlice>) -> Draft {
        Draft {
            family: live.address_type.clone(),
            ports: live.ports.clone().unwrap_or_default(),
            endpoints: live.endpoints.clone().unwrap_or_default(),
            live: Some(live.clone()),
            used: false,
        }
    }
}

/// Puts a group into slices: endpoints first stay in their slice, then fill slices with room, then new ones.
fn fill(drafts: &mut Vec<Draft>, key: &GroupKey, mut group: Group) {
    let is_own = |draft: &Draft| draft.family == key.family && ports_key(&draft.ports) == key.ports;
    for draft in drafts.iter_mut().filter(|draft| is_own(draft)) {
        draft.used = true;
        let present = std::mem::take(&mut draft.endpoints);
        draft.endpoints = present
            .iter()
            .filter_map(|endpoint| endpoint.target_ref.as_ref()?.uid.as_deref())
            .filter_map(|uid| group.endpoints.remove(uid))
            .collect();
    }
    let mut rest = group.endpoints.into_values();
    for draft in drafts.iter_mut().filter(|draft| is_own(draft)) {
        let room = ENDPOINTS_PER_SLICE.saturating_sub(draft.endpoints.len());
        draft.endpoints.extend(rest.by_ref().take(room));
    }
    // An empty slice is kept only where it is the group's only one.
    let mut full = drafts.iter().filter(|draft| is_own(draft) && !draft.endpoints.is_empty()).count();
    for draft in drafts.iter_mut().filter(|draft| is_own(draft) && draft.endpoints.is_empty()) {
        draft.used = full == 0;
        full += 1;
    }
    let rest: Vec<Endpoint> = rest.collect();
    let new = |endpoints: &[Endpoint]| Draft {
        live: None,
        family: key.family.to_owned(),
        ports: group.ports.clone(),
        endpoints: endpoints.to_vec(),
        used: true,
    };
    drafts.extend(rest.chunks(ENDPOINTS_PER_SLICE).map(new));
    if full == 0 && rest.is_empty() {
        drafts.push(new(&[]));
    }
}

fn write_drafts(
    plan: &mut Plan,
    view: &View,
    user: &User,
    service: &TypedObject<Service>,
    spec: &ServiceSpec,
    drafts: &[Draft],
) {
    let labels = labels(service, spec);
    let mut taken = Vec::new();
    for draft in drafts {
        match &draft.live {
            Some(live) if !draft.used => plan.push(requests::delete(user, live.object(), DeleteOptions::default())),
            Some(live) => {
                let mut patch = json!({});
                if live.endpoints.as_deref().unwrap_or_default() != draft.endpoints {
                    set_field(&mut patch, ["endpoints"], json!(draft.endpoints));
                }
                for (key, value) in &labels {
                    if live.meta().labels.get(key) != Some(value) {
                        set_field(&mut patch, ["metadata", "labels", key], json!(value));
                    }
                }
                for key in live.meta().labels.keys().filter(|key| !labels.contains_key(*key)) {
                    set_field(&mut patch, ["metadata", "labels", key], Value::Null);
                }
                if patch != json!({}) {
                    plan.push(requests::patch(user, live.object(), patch));
                }
            }
            None => {
                let name = free_name(view, service, &mut taken);
                let object = json!({
                    "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
                    "metadata": {
                        "name": name, "generateName": format!("{}-", service.key().name()),
                        "namespace": service.key().namespace(), "labels": labels,
                        "ownerReferences": [controller_refs::controller_ref(service)],
                    },
                    "addressType": draft.family, "ports": draft.ports, "endpoints": draft.endpoints,
                });
                let create = RequestAction::Create { object };
                plan.push(Request::of::<EndpointSlice>(user, service.key().namespace(), &name, "", create));
            }
        }
    }
}

fn labels(service: &TypedObject<Service>, spec: &ServiceSpec) -> BTreeMap<String, String> {
    let mut labels = service.meta().labels.to_map();
    labels.insert(SERVICE_NAME.to_owned(), service.key().name().to_owned());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    if spec.cluster_ip.as_deref() == Some("None") {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels
}

fn free_name(view: &View, service: &TypedObject<Service>, taken: &mut Vec<String>) -> String {
    let mut index = 0_u64;
    loop {
        let suffix = hash::encode(hash::fnv1a(&[service.uid().as_bytes(), &index.to_be_bytes()]), 5);
        let name = format!("{}-{suffix}", service.key().name());
        let key = Key::new(resource::ENDPOINT_SLICES, service.key().namespace(), name.as_str());
        if view.object(&key).is_none() && !taken.contains(&name) {
            taken.push(name.clone());
            return name;
        }
        index += 1;
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Op, Precondition, Txn};
    use insta::assert_snapshot;

    use crate::fixture::ControllerFixture;

    fn plan(fixture: &str) -> String {
        let world = ControllerFixture::read(fixture);
        world.print(&world.plan(&super::CONTROLLER, "services default/web"))
    }

    #[test]
    fn a_service_without_pods_has_one_empty_slice() {
        assert_snapshot!(plan("service web 80"), @r"
            create endpointslice web-5t2kr 
            because no pod that the selector matches is ready
        ");
    }

    #[test]
    fn terminating_pods_stay_listed_but_are_not_ready() {
        assert_snapshot!(
            plan("service web 80 | pod a - app=web ready ip=10.0.0.1 on=n1 | pod b - app=web ready ip=10.0.0.2 leaving \
                  | pod c - app=web ip=10.0.0.3 | pod d - app=web | pod e - app=web failed ip=10.0.0.5"),
            @"create endpointslice web-5t2kr [10.0.0.1 ready serving][10.0.0.2 serving terminating][10.0.0.3] :80");
    }

    #[test]
    fn pods_of_a_silent_node_are_not_ready_whatever_they_said() {
        let mut world = ControllerFixture::read(
            "service web 80 | service other 80 | node n1 | node n2 \
             | pod a - app=web ready ip=10.0.0.1 on=n1 | pod b - app=web ready ip=10.0.0.2 on=n2",
        );
        let silent = EncodedObject::encode(&ControllerFixture::read("node n1 silent").value(&world.key("nodes n1")));
        let silent = Op::Put { key: world.key("nodes n1"), body: silent, expect: Precondition::Present };
        let (view, events) = world.view.apply(&Txn { ops: vec![silent] }, world.now).unwrap();
        assert_eq!((super::CONTROLLER.wakes)(&view, &events[0]), [world.key("services default/web")]);
        world.view = view;
        let plan = world.plan(&super::CONTROLLER, "services default/web");
        assert_snapshot!(world.print(&plan), @"create endpointslice web-5t2kr [10.0.0.1][10.0.0.2 ready serving] :80");
    }

    #[test]
    fn a_pod_that_is_gone_wakes_its_services_whatever_was_known_of_it() {
        let world = ControllerFixture::read("service web 80 | pod a - app=web ready ip=10.0.0.1");
        let gone = Op::Delete { key: world.key("pods default/a"), expect: Precondition::Present };
        let (view, events) = world.view.apply(&Txn { ops: vec![gone] }, world.now).unwrap();
        assert_eq!((super::CONTROLLER.wakes)(&view, &events[0]), [world.key("services default/web")]);
    }

    #[test]
    fn a_slice_holds_a_hundred() {
        let mut fixture = "service web 80".to_owned();
        for n in 0..250 {
            fixture.push_str(&format!(" | pod p{n} - app=web ready ip=10.0.1.{n}"));
        }
        let mut world = ControllerFixture::read(&fixture);
        world.run_until_stable();
        assert_snapshot!(world.summary_of("endpointslices.discovery.k8s.io"), @r"
            2 × 100 endpoints
            50 endpoints
        ");
        world.edit("pods default/p7", |pod| pod["metadata"]["labels"]["app"] = "other".into());
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "services default/web")).len(), @"2590");
    }

    #[test]
    fn named_ports_of_different_numbers_do_not_share_a_slice() {
        assert_snapshot!(
            plan("service web http | pod a - app=web ready ip=10.0.0.1 port=http:8080 \
                  | pod b - app=web ready ip=10.0.0.2 port=http:9090"),
            @r"
    create endpointslice web-5t2kr [10.0.0.1 ready serving] :8080
    create endpointslice web-4xgtx [10.0.0.2 ready serving] :9090
");
    }
}
