//! Finds the object that a name without a type refers to: `web` instead of `deployment/web`.
//!
//! Most applications have a workload and a Service of the same name, so the workload is preferred. Objects that match
//! equally well are an error that lists them. A deletion prefers nothing.

use std::{cmp::Reverse, collections::BTreeSet};

use copepod_api::{
    Kind,
    compose::{ONE_OFF_LABEL, PROJECT_LABEL, SERVICE_LABEL, pod_template},
    json::{self, at, text_at},
};
use futures::future::try_join_all;
use serde_json::Value;

pub use copepod_compose::service_label;

use crate::{
    connection::{Client, rest_mapper::built_in_named},
    error::{CliError, CliResult, FailureCause},
    output::{abridged, list, text},
};

pub(super) const WORKLOADS: [&str; 5] = ["deployments", "statefulsets", "daemonsets", "cronjobs", "jobs"];

/// The number of names that a hint lists.
const LISTED_MAX: usize = 12;

/// What a command does with the object, which decides the kinds that its name may refer to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NameUse {
    Object,
    Workload,
    /// A workload, or a Compose service that shares one.
    Service,
    /// The command uses the object's pods. The caller has already looked for a pod of that name.
    Pods,
    Deletion,
}

/// An object that a name may refer to.
pub(super) struct NamedObject {
    pub kind: &'static Kind,
    pub object: Value,
    /// The container of a Compose service, if this workload's pods have several.
    pub container: Option<String>,
}

/// How an object matches a name, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    Direct,
    /// A Job of a Compose service. Each release may leave one behind.
    ServiceJob,
    Container,
    Service,
}

/// Returns the only object that a name refers to.
pub(super) async fn find(client: &Client, namespace: &str, name: &str, usage: NameUse) -> CliResult<NamedObject> {
    if name.is_empty() {
        return Err(CliError::new("the name is empty"));
    }

    let others: &[&str] = match usage {
        NameUse::Workload | NameUse::Service => &[],
        NameUse::Pods => &["services"],
        NameUse::Object => &["services", "pods", "nodes"],
        NameUse::Deletion => &["services", "pods", "nodes", "namespaces", "pvc", "configmaps", "ingresses"],
    };
    let mut requests = Vec::new();
    for plural in WORKLOADS.iter().chain(others) {
        if let Some(kind) = built_in_named(plural) {
            requests.push(read(client, namespace, kind, name));
        }
    }

    let mut objects = Vec::new();
    let mut refusal = None;
    for answer in try_join_all(requests).await? {
        match answer {
            Ok(found) => objects.extend(found),
            Err(error) => refusal = refusal.or(Some(error)),
        }
    }

    match (choose(objects, namespace, name, usage), refusal) {
        (Err(error), Some(refusal)) if error.cause == Some(FailureCause::UnknownName) => {
            Err(error.hint(format!("not all types could be searched: {}", refusal.message)))
        }
        (chosen, _) => chosen,
    }
}

/// Returns the Compose services that share the network, and therefore the pods, of a workload. Each is a container of its
/// name. The list is empty if the workload has only one.
pub fn shared_services(workload: &Value) -> Vec<&str> {
    let containers = list(at(pod_template(workload), "spec.containers"));
    if containers.len() < 2 || at(workload, "metadata.labels").get(SERVICE_LABEL).is_none() {
        return Vec::new();
    }
    containers.iter().map(|container| text_at(container, "name")).collect()
}

pub(super) fn is_workload(kind: &Kind) -> bool {
    matches!(&*kind.group, "apps" | "batch") && WORKLOADS.contains(&&*kind.plural)
}

/// Returns the name of the object in `deployment/my_app`. No workload or Service can have an underscore in its name.
pub(super) fn object_name(kind: &Kind, written: &str) -> String {
    if written.contains('_') && (is_workload(kind) || kind.group.is_empty() && kind.plural == "services") {
        return service_label(written);
    }
    written.to_owned()
}

impl NamedObject {
    pub fn name(&self) -> &str {
        text_at(&self.object, "metadata.name")
    }

    pub fn reference(&self) -> String {
        format!("{}/{}", self.kind.singular, self.name())
    }

    fn new(kind: &'static Kind, mut object: Value) -> NamedObject {
        // The items of a list may have no kind.
        json::set(&mut object, "kind", &*kind.name);
        NamedObject { kind, object, container: None }
    }

    fn label(&self, key: &str) -> &str {
        text(&at(&self.object, "metadata.labels")[key])
    }

    /// Returns whether this is a workload, other than one run of a cron job or of `copepod run`.
    fn is_application(&self) -> bool {
        let is_owned = !list(at(&self.object, "metadata.ownerReferences")).is_empty();
        let is_run = self.kind.plural == "jobs" && (is_owned || !self.label(ONE_OFF_LABEL).is_empty());
        is_workload(self.kind) && !is_run
    }

    fn compose_service(&self) -> Option<&str> {
        Some(self.label(SERVICE_LABEL)).filter(|service| !service.is_empty() && self.is_application())
    }

    fn matching(&self, name: &str) -> Option<Match> {
        let service = service_label(name);
        if self.kind.plural == "services" {
            return (self.name() == name || self.name() == service).then_some(Match::Service);
        }
        if self.compose_service() == Some(service.as_str()) {
            return Some(if self.kind.plural == "jobs" { Match::ServiceJob } else { Match::Direct });
        }
        if self.name() == name {
            return Some(Match::Direct);
        }

        self.shares_pod_with(&service).then_some(Match::Container)
    }

    /// Returns whether this workload runs several Compose services, and this is one of them.
    fn shares_pod_with(&self, service: &str) -> bool {
        self.compose_service().is_some() && shared_services(&self.object).contains(&service)
    }
}

/// Reads the objects of one kind that may match. The inner error says that the user may not read that kind.
async fn read(
    client: &Client,
    namespace: &str,
    kind: &'static Kind,
    name: &str,
) -> CliResult<CliResult<Vec<NamedObject>>> {
    let api = client.api_of(kind, namespace);
    if is_workload(kind) {
        match api.all().await {
            Ok(all) => return Ok(Ok(all.into_iter().map(|object| NamedObject::new(kind, object)).collect())),
            // A role may allow only some names.
            Err(error) if error.is_forbidden() => (),
            Err(error) => return Err(error),
        }
    }

    let name = if kind.plural == "services" { service_label(name) } else { object_name(kind, name) };
    match api.get(&name).await? {
        Ok(object) => Ok(Ok(vec![NamedObject::new(kind, object)])),
        Err(status) if status.code() == 403 && kind.is_namespaced() => Ok(Err(status.into())),
        Err(status) if matches!(status.code(), 403 | 404) => Ok(Ok(Vec::new())),
        Err(status) => Err(status.into()),
    }
}

fn choose(mut objects: Vec<NamedObject>, namespace: &str, name: &str, usage: NameUse) -> CliResult<NamedObject> {
    let Some(best) = objects.iter().filter_map(|object| object.matching(name)).min() else {
        return Err(unknown(&objects, namespace, name, usage));
    };

    let is_deletion = usage == NameUse::Deletion;
    objects.retain(|object| object.matching(name).is_some_and(|own| own == best || is_deletion));
    if best == Match::ServiceJob && !is_deletion {
        // Only the newest Job of each project counts.
        objects.sort_by_key(|job| Reverse(text_at(&job.object, "metadata.creationTimestamp").to_owned()));
        let mut projects = BTreeSet::new();
        objects.retain(|job| projects.insert(job.label(PROJECT_LABEL).to_owned()));
    }
    if objects.len() > 1 {
        let candidates = abridged(BTreeSet::from_iter(objects.iter().map(NamedObject::reference)), LISTED_MAX);
        return Err(CliError::new(format!("{name} is ambiguous")).hint(format!("specify one of {candidates}")));
    }

    let mut chosen = objects.remove(0);
    let reference = chosen.reference();
    if best == Match::Container && !matches!(usage, NameUse::Pods | NameUse::Service) {
        return Err(CliError::new(format!("{name} is a container of {reference}, and has no pod of its own"))
            .hint(format!("specify {reference}, or use `copepod exec -it {name} -n {namespace} -- sh`")));
    }
    chosen.container = Some(service_label(name)).filter(|service| chosen.shares_pod_with(service));

    let is_deletable = is_workload(chosen.kind) || chosen.kind.plural == "pods";
    if is_deletion && !is_deletable {
        return Err(CliError::new(format!("{name} is not a workload or a pod"))
            .hint(format!("if you mean {reference}, specify it with its type")));
    }
    Ok(chosen)
}

fn unknown(objects: &[NamedObject], namespace: &str, name: &str, usage: NameUse) -> CliError {
    let applications = objects.iter().filter(|object| object.is_application());
    let names: BTreeSet<&str> = applications.map(|it| it.compose_service().unwrap_or(it.name())).collect();
    let known = abridged(names, LISTED_MAX);
    let hint = if known.is_empty() { "choose the namespace with -n".to_owned() } else { format!("it has {known}") };

    let kinds = if matches!(usage, NameUse::Workload | NameUse::Service) {
        "service or workload"
    } else {
        "service, workload or pod"
    };
    CliError::new(format!("{kinds} {name:?} not found in namespace {namespace}"))
        .hint(hint)
        .caused_by(FailureCause::UnknownName)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Parses `TYPE/NAME[=SERVICE[+CONTAINER]]`. Later objects are newer.
    fn object((index, word): (usize, &str)) -> NamedObject {
        let (word, joined) = word.split_once('+').map_or((word, None), |(word, joined)| (word, Some(joined)));
        let (word, service) = word.split_once('=').unwrap_or((word, ""));
        let (kind, name) = word.split_once('/').unwrap();
        let containers: Value = [name].into_iter().chain(joined).map(|name| json!({"name": name})).collect();
        let object = json!({
            "metadata": {"name": name, "labels": {SERVICE_LABEL: service}, "creationTimestamp": index.to_string()},
            "spec": {"template": {"spec": {"containers": containers}}},
        });
        NamedObject::new(built_in_named(kind).unwrap(), object)
    }

    fn resolved(objects: &str, name: &str, usage: NameUse) -> CliResult<NamedObject> {
        choose(objects.split(' ').enumerate().map(object).collect(), "shop", name, usage)
    }

    #[test]
    fn a_name_selects_its_workload() {
        for (objects, name, usage, expected) in [
            ("svc/web deploy/web deploy/db", "web", NameUse::Object, "deployment/web"),
            ("svc/web deploy/web-v2", "web", NameUse::Pods, "service/web"),
            ("deploy/my-app=my-app svc/my-app", "my_app", NameUse::Object, "deployment/my-app"),
            ("job/init-b=init job/init-a=init", "init", NameUse::Workload, "job/init-a"),
            ("deploy/init=init job/init-a=init", "init", NameUse::Workload, "deployment/init"),
            ("deploy/worker", "worker", NameUse::Deletion, "deployment/worker"),
        ] {
            assert_eq!(resolved(objects, name, usage).unwrap().reference(), expected, "{objects}");
        }
    }

    #[test]
    fn a_doubtful_name_lists_the_candidates() {
        for (objects, usage, expected) in [
            ("deploy/web cronjob/web svc/web", NameUse::Pods, "one of cronjob/web, deployment/web"),
            ("deploy/web pod/web", NameUse::Object, "one of deployment/web, pod/web"),
            ("deploy/web svc/web", NameUse::Deletion, "one of deployment/web, service/web"),
            ("job/web-a=web job/web-b=web", NameUse::Deletion, "one of job/web-a, job/web-b"),
            ("namespace/web", NameUse::Deletion, "if you mean namespace/web"),
            ("deploy/vpn=vpn+web", NameUse::Deletion, "specify deployment/vpn"),
            ("deploy/api+web job/init-a=init", NameUse::Pods, "it has api, init"),
        ] {
            let error = resolved(objects, "web", usage).err().expect(objects);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn a_service_in_a_shared_pod_selects_its_container() {
        for service in ["vpn", "web"] {
            let chosen = resolved("deploy/vpn=vpn+web svc/web", service, NameUse::Pods).unwrap();
            assert_eq!((chosen.name(), chosen.container.as_deref()), ("vpn", Some(service)));
        }
    }
}
