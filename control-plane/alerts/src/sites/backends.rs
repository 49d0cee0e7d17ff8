//! The Services behind an Ingress or a route, and whether they have pods.

use std::collections::BTreeMap;

use copepod_api::{
    CollectMap, Key, LabelSelector, Object, Timestamp,
    json::{find_number, find_text, list_at},
    k8s_openapi::api::{
        core::v1::Service,
        discovery::v1::{Endpoint, EndpointSlice},
        networking::v1::Ingress,
    },
    releases::{RELEASES, Release},
    resource::{INGRESSES, PODS, SERVICES},
};
use copepod_diagnosis::{RESTARTED_RUN_MIN, ScalableWorkload};
use copepod_problems::FindingSubject;
use copepod_store::View;

/// While a canary has no pod, its requests go to the main backend.
const CANARY: &str = "nginx.ingress.kubernetes.io/canary";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendState {
    Serving,
    /// All its workloads are scaled to zero, by somebody or by an autoscaler.
    Stopped,
    /// None of its containers has run, or a release creates the Service after its migration.
    NotStarted,
    NotReady,
    Missing,
}

pub struct Site {
    /// Its first host, for messages.
    pub name: String,
    /// Whether it is an Ingress with an address in its status.
    pub has_address: bool,
    /// By Service.
    pub backends: BTreeMap<Key, BackendState>,
}

impl Site {
    pub fn is_stopped(&self) -> bool {
        !self.backends.is_empty() && self.backends.values().all(|state| *state == BackendState::Stopped)
    }

    pub fn lacks_pods(&self) -> bool {
        self.backends.values().any(|state| [BackendState::NotStarted, BackendState::NotReady].contains(state))
    }
}

/// Reads the workloads of a namespace only once, and only if one of its Services has no ready pod.
pub struct BackendReader<'a> {
    view: &'a View,
    now: Timestamp,
    workloads: BTreeMap<&'a str, Vec<ScalableWorkload<'a>>>,
}

impl<'a> BackendReader<'a> {
    pub fn new(view: &'a View, now: Timestamp) -> BackendReader<'a> {
        BackendReader { view, now, workloads: BTreeMap::new() }
    }

    /// `None` for an Ingress that cannot be decoded, which its controller reports.
    pub fn site(&mut self, route: &Object) -> Option<Site> {
        let ingress = if route.key.resource == INGRESSES { Some(route.decoded::<Ingress>().ok()?) } else { None };
        let has_address = ingress.as_ref().is_some_and(has_address);
        let (host, services) = match ingress {
            Some(ingress) => of_ingress(route, ingress),
            None => of_route(route),
        };
        let backends = services.into_iter().map(|service| {
            let state = self.state(&service);
            (service, state)
        });
        Some(Site {
            name: host.unwrap_or_else(|| "the site".to_owned()),
            has_address,
            backends: backends.collect_map(),
        })
    }

    pub fn workload_of(&mut self, service: &Key) -> Option<FindingSubject> {
        let service = self.view.get::<Service>(service.namespace(), service.name())?;
        let selector = service.spec.as_ref()?.selector.as_ref()?;
        self.selected(service.key(), selector).first().map(|workload| FindingSubject::of(workload.object))
    }

    fn state(&mut self, key: &Key) -> BackendState {
        let (view, namespace) = (self.view, key.namespace());
        let Some(service) = view.get::<Service>(namespace, key.name()) else {
            return if is_held_back(view, key) { BackendState::NotStarted } else { BackendState::Missing };
        };
        let spec = service.spec.as_ref();
        let slices = view.slices_of(namespace, key.name()).filter_map(|slice| slice.typed::<EndpointSlice>().ok());
        let mut endpoints = slices.flat_map(|slice| slice.endpoints.iter().flatten());
        let is_external = spec.is_some_and(|spec| spec.type_.as_deref() == Some("ExternalName"));
        if is_external || endpoints.any(|endpoint| self.serves(namespace, endpoint)) {
            return BackendState::Serving;
        }
        let Some(labels) = spec.and_then(|spec| spec.selector.as_ref()).filter(|labels| !labels.is_empty()) else {
            return BackendState::NotStarted;
        };
        let workloads = self.selected(key, labels);
        if !workloads.is_empty() && workloads.iter().all(|workload| workload.is_stopped) {
            return BackendState::Stopped;
        }
        let selector = LabelSelector::from_map(labels);
        let has_run = |pod: &Object| pod.facts().running_since.is_some() || pod.facts().restarts > 0;
        let mut pods = view.objects(&PODS, Some(namespace)).filter(|pod| selector.matches(&pod.meta.labels));
        if pods.any(|pod| has_run(pod)) { BackendState::NotReady } else { BackendState::NotStarted }
    }

    fn serves(&self, namespace: &str, endpoint: &Endpoint) -> bool {
        let is_ready =
            endpoint.conditions.as_ref().is_none_or(|it| it.ready != Some(false) && it.serving != Some(false));
        let name = endpoint.target_ref.as_ref().and_then(|target| target.name.as_deref());
        let has_just_restarted = |pod: &Object| {
            let is_fresh = |since: Timestamp| self.now.duration_since(since).as_secs().abs() < RESTARTED_RUN_MIN;
            pod.facts().restarts > 0 && pod.facts().running_since.is_some_and(is_fresh)
        };
        let pod = || name.and_then(|name| self.view.object(&Key::new(PODS, namespace, name)));
        is_ready && pod().is_none_or(|pod| !has_just_restarted(pod))
    }

    fn selected(&mut self, service: &Key, selector: &BTreeMap<String, String>) -> Vec<&ScalableWorkload<'a>> {
        let view = self.view;
        let Some(namespace) = view.object(service).map(|service| service.key.namespace()) else { return Vec::new() };
        let all = self.workloads.entry(namespace).or_insert_with(|| ScalableWorkload::all_in(view, namespace));
        all.iter().filter(|workload| workload.is_selected_by(selector)).collect()
    }
}

fn is_held_back(view: &View, service: &Key) -> bool {
    let namespace = service.namespace();
    let releases = view.objects(&RELEASES, Some(namespace)).filter_map(|object| Release::of(object));
    releases.filter(Release::is_under_way).any(|release| {
        release.spec.objects.iter().any(|object| object.key(namespace) == *service && release.holds_back(object))
    })
}

fn has_address(ingress: &Ingress) -> bool {
    let addresses = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    addresses.is_some_and(|addresses| !addresses.is_empty())
}

/// Its first host, and its Services.
fn of_ingress(object: &Object, ingress: Ingress) -> (Option<String>, Vec<Key>) {
    let spec = ingress.spec.unwrap_or_default();
    let rules = spec.rules.unwrap_or_default();
    let host = rules.iter().find_map(|rule| rule.host.clone());
    if object.meta.annotations.get(CANARY) == Some("true") {
        return (host, Vec::new());
    }
    let paths = rules.into_iter().filter_map(|rule| rule.http).flat_map(|http| http.paths);
    let services = paths.map(|path| path.backend).chain(spec.default_backend).filter_map(|backend| backend.service);
    (host, services.map(|service| Key::new(SERVICES, object.key.namespace(), service.name)).collect())
}

/// The same of an HTTPRoute or a GRPCRoute. Whoever reads its alert need not know of Services in other namespaces, so
/// those are judged by their requests alone.
fn of_route(object: &Object) -> (Option<String>, Vec<Key>) {
    let (route, namespace) = (object.to_value(), object.key.namespace());
    let host = list_at(&route, "spec.hostnames").first().and_then(|host| host.as_str()).map(str::to_owned);
    let backends = list_at(&route, "spec.rules").iter().flat_map(|rule| list_at(rule, "backendRefs"));
    let used = backends.filter(|backend| {
        find_number(backend, "weight") != Some(0)
            && find_text(backend, "kind").is_none_or(|kind| kind == "Service")
            && find_text(backend, "namespace").is_none_or(|other| other == namespace)
    });
    (host, used.filter_map(|backend| Some(Key::new(SERVICES, namespace, find_text(backend, "name")?))).collect())
}
