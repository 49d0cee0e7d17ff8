//! Converts the services of a project, pod by pod. A pod is a service, and those that share its network.

mod binds;
mod build;
mod claims;
pub mod configuration_hash;
mod container;
pub mod container_values;
mod cron;
mod dependencies;
mod env_files;
mod environment;
mod files;
mod gpus;
mod grace_period;
mod health;
mod host_name;
mod image_volumes;
mod ingress;
mod leftovers;
mod machine;
mod mounts;
mod networks;
mod placement;
mod ports;
mod replacement;
mod resources;
mod secret_values;
mod security;
mod seed_pods;
pub mod service_images;
pub mod service_variables;
mod site_labels;
mod tmpfs;
mod ulimits;
mod words;
mod workload;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use copepod_api::{
    compose::{
        NAMES_ANNOTATION, PROJECT_LABEL, SERVICE_LABEL,
        isolation::{ISOLATED, is_isolated},
        networks::{NETWORKS_ANNOTATION, NetworkMembership},
        pod_template,
        port_scopes::{PORT_SCOPES_ANNOTATION, PortScopes},
    },
    json::list,
    pushed_images,
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{
    Checked, ComposeHost, ComposeMessage, ComposeObject, ComposeProject, ComposeSteps, ConvertedProject,
    load::{ComposeModel, SECTIONS},
    tree::YamlNode,
    unread_keys,
};

/// The length of a DNS label, which most names have to be.
const NAME_MAX: usize = 63;

/// Each service is compared with all others.
const SERVICES_MAX: usize = 500;

/// Kinds with their versions, in the order in which they are applied. A changed Job is there before the pods that wait
/// for it, which its predecessor would otherwise let start.
const KINDS: &[(&str, &str)] = &[
    ("ConfigMap", "v1"),
    ("Secret", "v1"),
    ("PersistentVolumeClaim", "v1"),
    ("NetworkPolicy", "networking.k8s.io/v1"),
    ("Service", "v1"),
    ("Ingress", "networking.k8s.io/v1"),
    ("Job", "batch/v1"),
    ("CronJob", "batch/v1"),
    ("DaemonSet", "apps/v1"),
    ("Deployment", "apps/v1"),
];

struct Project<'a> {
    model: &'a ComposeModel,
    host: &'a dyn ComposeHost,
    /// Those that the profiles enable.
    services: Vec<&'a YamlNode>,
    /// By the place of their kind in `KINDS`, and their name.
    objects: BTreeMap<(usize, String), ComposeObject>,
    /// The service that has each published port.
    published: BTreeMap<(u16, String), &'a str>,
    warnings: Vec<ComposeMessage>,
    options: &'a ComposeProject<'a>,
    /// The binds of all services within the project's directory.
    binds: Vec<binds::ProjectBind<'a>>,
    /// By PVC: the files in it that belong to the release.
    tracked: BTreeMap<String, binds::tracked::TrackedClaim>,
    /// By Service: names as they were written, which no Service can have.
    written_names: BTreeMap<String, BTreeSet<String>>,
    /// By Service: the networks in which other namespaces find it.
    memberships: BTreeMap<String, BTreeSet<NetworkMembership>>,
    /// By Service: the ports that its pods are known to listen on.
    exposed: BTreeMap<String, Value>,
    /// By Service: the scopes of its pods' host ports.
    host_port_scopes: BTreeMap<String, PortScopes>,
    /// The workloads that get new pods even if no `VOLUME` of an image gets a PVC.
    replaced: BTreeSet<String>,
    /// The services whose Job is replaced even if its values stay in its spec.
    changed_jobs: BTreeSet<String>,
    env_files: env_files::EnvFileReader,
    steps: ComposeSteps,
}

/// A pod while it is put together.
struct Pod<'a> {
    service: &'a YamlNode,
    name: String,
    metadata: Value,
    spec: Value,
    /// The container that is being put together.
    container: Value,
    /// The values that are kept out of that container's spec.
    secret_values: secret_values::SecretValues,
    /// Two of them must not run at once, as they would write the same files or need the same port.
    is_exclusive: bool,
    /// Of the content of the ConfigMaps and Secrets that are made for it.
    configuration: Sha256,
}

pub fn project(
    model: &ComposeModel,
    options: &ComposeProject,
    host: &dyn ComposeHost,
) -> Result<ConvertedProject, Vec<ComposeMessage>> {
    let converted = convert_once(model, options, host, BTreeSet::new(), BTreeSet::new())?;
    let replaced = replacement::replaced_workloads(&converted.objects, options.live);
    let changed_jobs = replacement::changed_jobs(&converted.objects, options);
    if replaced.is_empty() && changed_jobs.is_empty() {
        return Ok(converted);
    }
    convert_once(model, options, host, replaced, changed_jobs)
}

fn convert_once(
    model: &ComposeModel,
    options: &ComposeProject,
    host: &dyn ComposeHost,
    replaced: BTreeSet<String>,
    changed_jobs: BTreeSet<String>,
) -> Result<ConvertedProject, Vec<ComposeMessage>> {
    let services = enabled_services(model).map_err(|error| vec![error])?;
    let (objects, published, warnings, binds, written_names, exposed, steps) = Default::default();
    let mut project = Project {
        model,
        host,
        services,
        objects,
        published,
        warnings,
        options,
        binds,
        tracked: BTreeMap::new(),
        written_names,
        memberships: BTreeMap::new(),
        exposed,
        host_port_scopes: BTreeMap::new(),
        replaced,
        changed_jobs,
        env_files: env_files::EnvFileReader::default(),
        steps,
    };
    project.binds = binds::all(&project);
    let (mut pods, mut errors) = (Vec::new(), Vec::new());
    for service in project.services.clone() {
        match project.pod(service) {
            Ok(pod) => pods.extend(pod),
            Err(error) => errors.push(error),
        }
    }
    let claim_groups = placement::keep_volumes_together(&project, &mut pods);
    errors.extend(dependencies::refuse_circles(&project).err());
    errors.extend(ingress::refuse_served_redirects(&project).err());
    errors.extend(pods.into_iter().filter_map(|pod| workload::add(&mut project, pod).err()));
    if !errors.is_empty() {
        errors.sort();
        errors.dedup();
        return Err(errors);
    }
    project.complete_services();
    ingress::share_certificates(&mut project);
    health::extend_deadlines(&mut project).map_err(|error| vec![error])?;
    seed_pods::complete(&mut project, &claim_groups);
    leftovers::find(&mut project);
    claims::record_written_paths(&mut project);
    // What no service uses has no effect with Compose either.
    let definitions = SECTIONS.iter().filter_map(|section| model.root.get(section)).flat_map(YamlNode::children);
    definitions.filter(|it| !it.is_read.get()).for_each(YamlNode::dismiss);
    ["name", "version"].iter().filter_map(|key| model.root.peek(key)).for_each(YamlNode::dismiss);
    let Project { objects, warnings, steps, .. } = project;
    Ok(ConvertedProject { objects: objects.into_values().collect(), warnings, steps })
}

fn enabled_services(model: &ComposeModel) -> Checked<Vec<&YamlNode>> {
    let mut active: Vec<&str> = model.profiles.iter().map(String::as_str).collect();
    for service in model.root.entries("services")? {
        if model.profiles.contains(&crate::profiles_of(&service.key)) {
            active.extend(service.texts("profiles")?);
        }
    }

    let mut enabled = Vec::new();
    for service in model.root.entries("services")? {
        let profiles = service.texts("profiles")?;
        match profiles.is_empty() || active.iter().any(|it| *it == "*" || profiles.contains(it)) {
            true => enabled.push(service),
            false => service.dismiss(),
        }
    }
    match enabled.len() {
        0 => Err(model.root.message("the file has no services, or all of them require a --profile")),
        1..=SERVICES_MAX => Ok(enabled),
        _ => Err(model.root.message(format!("a project may have at most {SERVICES_MAX} services"))),
    }
}

fn image_of(model: &ComposeModel, service: &YamlNode) -> String {
    match service.text_at("image") {
        Ok(Some(image)) => image.to_owned(),
        _ => format!("{}-{}", model.name, service.key.to_lowercase()),
    }
}

impl<'a> Project<'a> {
    /// `None` for a service that runs in the pod of another.
    fn pod(&mut self, service: &'a YamlNode) -> Checked<Option<Pod<'a>>> {
        if self.pod_of(service)?.key != service.key {
            return Ok(None);
        }
        let name = dns_label(&service.key);
        let mut pod = Pod {
            service,
            metadata: json!({"labels": self.selector(&name)}),
            // Variables such as DB_PORT=tcp://… mean something else to many programs.
            spec: json!({"automountServiceAccountToken": false, "enableServiceLinks": false}),
            name,
            container: Value::Null,
            secret_values: Default::default(),
            is_exclusive: false,
            configuration: Sha256::new(),
        };
        for member in self.members(service) {
            unread_keys::refuse_unsupported(member)?;
            container::begin(self, &mut pod, member)?;
            environment::add(self, &mut pod, member)?;
            secret_values::add(self, &mut pod, member)?;
            resources::add(&mut pod, member)?;
            gpus::add(self, &mut pod, member)?;
            security::add(self, &mut pod, member)?;
            mounts::add(self, &mut pod, member)?;
            image_volumes::add(self, &mut pod, member)?;
            binds::exposure::check(self, &pod, member)?;
            image_volumes::mark_uninspected(self, &mut pod, member)?;
            machine::add_devices(self, &mut pod, member)?;
            machine::add_sysctls(self, &mut pod, member)?;
            networks::add_names(self, &mut pod, member)?;
            push(&mut pod.spec["containers"], pod.container.take());
        }
        binds::tracked::attach(self, &mut pod);
        let mut open = ports::add(self, &mut pod)?;
        ingress::add(self, &mut pod, &mut open)?;
        site_labels::remove_from_pod(self, &mut pod);
        networks::add(self, &mut pod, &open)?;
        dependencies::add(self, &mut pod)?;
        placement::add(self, &mut pod)?;
        health::schedule(self, &mut pod)?;
        host_name::add(self, &mut pod)?;
        replacement::mark_template(self, &mut pod);
        Ok(Some(pod))
    }

    /// Adds what several Compose services may say of one Service.
    fn complete_services(&mut self) {
        let own = dns_label(&self.model.name);
        let live = self.options.live.iter().filter(|it| it["kind"] == "Service");
        let live = live.filter(|it| it["metadata"]["labels"][PROJECT_LABEL] == own);
        let was_isolated = live.map(|it| is_isolated(&it["metadata"]["annotations"])).max();
        if self.options.isolates && was_isolated == Some(false) {
            self.steps.newly_isolated.push(own);
        }

        for ((_, name), made) in self.objects.iter_mut().filter(|(_, it)| it.object["kind"] == "Service") {
            if self.options.isolates || was_isolated == Some(true) {
                made.object["metadata"]["annotations"][ISOLATED] = json!("true");
            }
            if let Some(names) = self.written_names.remove(name) {
                made.object["metadata"]["annotations"][NAMES_ANNOTATION] = json!(Vec::from_iter(names).join(","));
            }
            let memberships = Vec::from_iter(self.memberships.remove(name).unwrap_or_default());
            if let Some(networks) = NetworkMembership::format_list(&memberships) {
                made.object["metadata"]["annotations"][NETWORKS_ANNOTATION] = json!(networks);
            }
            if let Some(scopes) = self.host_port_scopes.get(name).and_then(PortScopes::to_annotation) {
                made.object["metadata"]["annotations"][PORT_SCOPES_ANNOTATION] = json!(scopes);
            }
            if let Some(ports) = self.exposed.remove(name).filter(|ports| !ports.is_null()) {
                made.object["spec"]["ports"] = ports;
            }
        }
    }

    /// Returns the name of a service's image. The default is the name that `docker compose build` gives.
    fn image_of(&self, service: &YamlNode) -> String {
        image_of(self.model, service)
    }

    /// Returns whether an image was pushed to the namespace, or was just built for it.
    fn is_pushed(&self, image: &str) -> bool {
        pushed_images::key_of("", image).is_some_and(|key| self.live("PushedImage", key.name()).is_some())
    }

    /// The object that the cluster has.
    fn live(&self, kind: &str, name: &str) -> Option<&'a Value> {
        let is_it = |it: &&Value| it["kind"] == kind && it["metadata"]["name"] == name;
        self.options.live.iter().find(is_it).filter(|it| it["metadata"]["deletionTimestamp"].is_null())
    }

    /// The workloads that the cluster has of this project.
    fn live_workloads(&self) -> impl Iterator<Item = &'a Value> + use<'a> {
        let (own, live) = (dns_label(&self.model.name), self.options.live);
        // The Jobs of a CronJob are not the project's to change.
        let is_workload = |it: &&Value| {
            pod_template(it).is_object()
                && list(&it["metadata"]["ownerReferences"]).iter().all(|owner| owner["kind"] != "CronJob")
        };
        live.iter().filter(is_workload).filter(move |it| it["metadata"]["labels"][PROJECT_LABEL] == own)
    }

    /// The service that a setting names.
    fn service(&self, name: &str, at: &YamlNode) -> Checked<&'a YamlNode> {
        self.services.iter().copied().find(|service| *service.key == *name).ok_or_else(|| {
            match self.model.root.peek("services").and_then(|all| all.peek(name)) {
                Some(_) => at.message(format!("service {name} is not enabled; enable its profile with --profile")),
                None => at.message(format!("service {name} is not defined")),
            }
        })
    }

    /// The service in whose pod a service runs: mostly itself.
    fn pod_of(&self, service: &'a YamlNode) -> Checked<&'a YamlNode> {
        let Some(mode) = service.get("network_mode") else { return Ok(service) };
        let (name, other) = match mode.text()?.split_once(':') {
            Some(("service", name)) => (name, self.service(name, mode)?),
            Some(("container", name)) => {
                let is_named = |it: &&YamlNode| it.peek("container_name").is_some_and(|own| own.text() == Ok(name));
                let found = self.services.iter().copied().find(is_named);
                (name, found.ok_or_else(|| mode.message(format!("no service has the container_name {name}")))?)
            }
            _ => return Ok(service),
        };
        match other.text_at("network_mode")?.is_some_and(|mode| mode.contains(':')) {
            true => {
                Err(mode
                    .message(format!("{name} also shares another service's network; refer to that service directly")))
            }
            false => Ok(other),
        }
    }

    /// The services in the pod of this one, itself first.
    fn members(&self, service: &'a YamlNode) -> Vec<&'a YamlNode> {
        let joins =
            |other: &&'a YamlNode| other.key != service.key && self.pod_of(other).is_ok_and(|it| it.key == service.key);
        [service].into_iter().chain(self.services.iter().copied().filter(joins)).collect()
    }

    /// An entry of `volumes`, `networks`, `configs` or `secrets`.
    fn definition(&self, section: &str, name: &str, at: &YamlNode) -> Checked<&'a YamlNode> {
        let found = self.model.root.peek(section).and_then(|all| all.peek(name)).inspect(|it| it.is_read.set(true));
        found.ok_or_else(|| at.message(format!("{name} is not defined: add it to `{section}` at the top level")))
    }

    /// The name of a definition in the cluster.
    fn name_of(&self, definition: &YamlNode) -> Checked<String> {
        Ok(match definition.text_at("name")?.or(definition.text_at("external.name")?) {
            Some(name) => dns_label(name),
            None if is_external(definition)? => dns_label(&definition.key),
            None => self.prefixed(&definition.key),
        })
    }

    fn prefixed(&self, name: &str) -> String {
        dns_label(&format!("{}-{name}", self.model.name))
    }

    fn labels(&self) -> Value {
        json!({PROJECT_LABEL: dns_label(&self.model.name)})
    }

    fn selector(&self, pod: &str) -> Value {
        json!({PROJECT_LABEL: dns_label(&self.model.name), SERVICE_LABEL: pod})
    }

    fn warn(&mut self, at: &YamlNode, text: impl Display) {
        self.warnings.push(at.message(text));
    }

    /// Adds an object, unless it is there already.
    fn add(&mut self, at: &YamlNode, kind: &str, name: &str, mut object: Value) -> Checked {
        let place = KINDS.iter().position(|(known, _)| *known == kind).expect("only these kinds are made");
        object["apiVersion"] = json!(KINDS[place].1);
        object["kind"] = json!(kind);
        object["metadata"]["name"] = json!(name);
        object["metadata"]["labels"][PROJECT_LABEL] = json!(dns_label(&self.model.name));
        let new = || ComposeObject { object: object.clone(), file: at.file.name.clone(), line: at.line };
        let known = self.objects.entry((place, name.to_owned())).or_insert_with(new);
        match known.object == object {
            true => Ok(()),
            false => Err(at.message(format!(
                "{}:{} also creates a {kind} named {name}; rename one of them",
                known.file, known.line
            ))),
        }
    }
}

impl Pod<'_> {
    /// Adds a word to an annotation that is a list.
    fn annotate(&mut self, annotation: &str, word: &str) {
        let list = &mut self.metadata["annotations"][annotation];
        *list = json!(list.as_str().map_or(word.to_owned(), |before| format!("{before},{word}")));
    }
}

fn is_external(definition: &YamlNode) -> Checked<bool> {
    Ok(definition.get("external").is_some_and(YamlNode::is_map) || definition.flag("external", false)?)
}

/// Adds an item to a list, which may be missing, unless it is in it.
fn push(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) if items.contains(&item) => (),
        Value::Array(items) => items.push(item),
        _ => *list = json!([item]),
    }
}

/// The nearest name that the API takes.
pub fn dns_label(name: &str) -> String {
    let plain = name.to_ascii_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    let plain = plain.trim_matches('-');
    let hash = short_hash(name.as_bytes());
    match plain.len() {
        0 => hash,
        1..=NAME_MAX => plain.to_owned(),
        _ => format!("{}-{hash}", &plain[..NAME_MAX - 1 - hash.len()]),
    }
}

fn short_hash(bytes: &[u8]) -> String {
    copepod_api::hex(&Sha256::digest(bytes)[..4])
}
