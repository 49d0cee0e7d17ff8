//! Makes the Job of a one-off command from the workload of a service.
//!
//! Its pod lacks the labels by which Services, the workload and the ordering of Compose services know the service's
//! pods. So it gets no traffic and holds up no release. NetworkPolicies that select by those labels are copied for it.

use std::{collections::BTreeMap, time::Duration};

use copepod_api::{
    CollectMap,
    compose::{
        AWAIT_ATTACH_ANNOTATION, DEPENDS_ON, HOST_PATHS_SUFFIX, NO_ENTRYPOINT_ANNOTATION, ONE_OFF_LABEL, PROJECT_LABEL,
        SERVICE_LABEL, is_data_path, isolation::ONE_OFF_PROJECT_LABEL, machine::MachineTie, pod_template,
        tasks::RESTART_ANNOTATION,
    },
    json::{self, map_at, set_field},
    log_search::CRON_JOB_ANNOTATION,
    persistent_volumes::WrittenVolume,
    selector::LabelSelector,
};
use serde_json::{Value, json};

use crate::{
    error::{CliError, CliResult, ErrorContext},
    output::text,
};

/// How long a Job stays after its end, if no client deletes it. A client reads the exit status from its pod.
const KEPT_SECONDS: u32 = 60;

/// The same for a detached command, whose user may look at the result the next morning.
const DETACHED_KEPT_SECONDS: u32 = 24 * 3600;

/// The label that the pod has from its Job, and the other ones of Jobs.
const JOB_NAME: &str = "batch.kubernetes.io/job-name";
const JOB_LABELS: [&str; 4] = [JOB_NAME, "batch.kubernetes.io/controller-uid", "controller-uid", "job-name"];

type Labels = BTreeMap<String, String>;

pub struct OneOffOptions<'a> {
    pub name: String,
    /// Empty for the service's own.
    pub command: &'a [String],
    pub variables: &'a [(String, String)],
    /// Whether the values of `variables` are in the `variables_secret`, instead of the pod's spec.
    pub has_secret: bool,
    pub entrypoint: Option<&'a str>,
    pub has_tty: bool,
    pub writes_volumes: bool,
    /// How long the command runs unless its client extends that. A detached command has no client, and no limit.
    pub lease: Option<Duration>,
}

/// What the namespace has.
pub struct Surroundings<'a> {
    pub workloads: &'a [Value],
    pub services: &'a [Value],
    pub policies: &'a [Value],
    /// The ConfigMap of `host_paths_record`, or null.
    pub host_paths: &'a Value,
}

pub struct OneOff {
    pub job: Value,
    pub policies: Vec<Value>,
    pub container: String,
    /// Where the service writes, and the command may only read.
    pub read_only_paths: Vec<String>,
}

/// The name of the ConfigMap that says on which node a service runs, if it is tied to a machine.
pub fn host_paths_record(workload: &Value) -> Option<String> {
    let project = workload["metadata"]["labels"][PROJECT_LABEL].as_str()?;
    let template = pod_template(workload);
    let ties = MachineTie::of(template);

    // A service without files on its machine follows its volume, which may have moved since the service last ran.
    let has_host_data = ties.iter().any(|tie| matches!(tie, MachineTie::Path(path) if is_data_path(path)));
    let has_claim = json::list_at(template, "spec.volumes").iter().any(|it| it["persistentVolumeClaim"].is_object());

    (has_host_data || !ties.is_empty() && !has_claim).then(|| format!("{project}{HOST_PATHS_SUFFIX}"))
}

/// Returns the Secret that keeps the values of `--env` from those who may only read Jobs and pods. Its keys are
/// positions, because not every name of a variable is a valid key.
pub fn variables_secret(job: &str, variables: &[(String, String)]) -> Value {
    let values = variables.iter().enumerate().map(|(index, (_, value))| (index.to_string(), json!(value)));
    let metadata = json!({"name": job, "labels": {ONE_OFF_LABEL: job}});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": Value::from_iter(values)})
}

impl OneOff {
    pub fn of(workload: &Value, options: &OneOffOptions, around: &Surroundings) -> CliResult<OneOff> {
        let template = pod_template(workload);
        let service = super::service_of(workload);
        let mut container = container(workload, options);
        let name = text(&container["name"]).to_owned();
        let read_only_paths = match options.writes_volumes {
            true => Vec::new(),
            false => protect_volumes(workload, &mut container, around.workloads),
        };
        let mut spec = pod_spec(template, container);
        let mut nodes = map_at(around.host_paths, "data").filter(|(key, _)| key.starts_with(&format!("{service}.")));
        if let Some((_, node)) = nodes.next().filter(|_| spec["affinity"]["nodeAffinity"].is_null()) {
            let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
            let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
            set_field(&mut spec, ["affinity", "nodeAffinity"], required);
        }
        let before = labels_at(template, "metadata.labels");
        let mut labels = unselected(before.clone(), workload, around.services);
        let policies = policies(&before, &labels, &options.name, around.policies)?;
        let own_label = service.chars().take(63).collect::<String>().trim_end_matches(['-', '.']).to_owned();
        labels.insert(ONE_OFF_LABEL.to_owned(), own_label.clone());
        let mut annotations = labels_at(template, "metadata.annotations");
        annotations.remove(DEPENDS_ON);
        annotations.remove(RESTART_ANNOTATION);
        if options.lease.is_some() {
            annotations.insert(AWAIT_ATTACH_ANNOTATION.to_owned(), name.clone());
        }

        // With these annotations, a search of the service's logs includes this pod.
        let pairs: Vec<String> = before.iter().map(|(key, value)| format!("{key}={value}")).collect();
        annotations.insert(ONE_OFF_LABEL.to_owned(), pairs.join(","));
        if workload["kind"] == "CronJob" {
            annotations.insert(CRON_JOB_ANNOTATION.to_owned(), json::text_at(workload, "metadata.name").to_owned());
        }

        let job = json!({
            "apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": options.name, "labels": {ONE_OFF_LABEL: own_label}},
            "spec": {
                "backoffLimit": 0, "activeDeadlineSeconds": options.lease.map(|lease| lease.as_secs()),
                "ttlSecondsAfterFinished": if options.lease.is_some() { KEPT_SECONDS } else { DETACHED_KEPT_SECONDS },
                "template": {"metadata": {"labels": labels, "annotations": annotations}, "spec": spec},
            },
        });
        Ok(OneOff { job, policies, container: name, read_only_paths })
    }
}

fn labels_at(object: &Value, path: &str) -> Labels {
    map_at(object, path).map(|(key, value)| (key.to_owned(), text(value).to_owned())).collect_map()
}

/// As with `docker compose run`, the command follows the entrypoint. Outside Compose, `command` is mostly all of it.
fn container(workload: &Value, options: &OneOffOptions) -> Value {
    let mut container = pod_template(workload)["spec"]["containers"][0].clone();
    for field in ["ports", "readinessProbe", "livenessProbe", "startupProbe", "lifecycle", "restartPolicy"] {
        json::remove(&mut container, field);
    }
    // Nodes would expand `$(NAME)`.
    let escaped = |word: &str| word.replace('$', "$$");
    let words: Value = options.command.iter().map(|word| escaped(word)).collect();
    let metadata = &workload["metadata"];
    let keeps_entrypoint =
        metadata["labels"][SERVICE_LABEL].is_string() && metadata["annotations"][NO_ENTRYPOINT_ANNOTATION].is_null();
    match options.entrypoint {
        Some(program) if !program.is_empty() => {
            json::set(&mut container, "command", json!([escaped(program)]));
            json::set(&mut container, "args", words);
        }
        _ if options.command.is_empty() => (),
        None if keeps_entrypoint => json::set(&mut container, "args", words),
        _ => {
            json::set(&mut container, "command", words);
            json::remove(&mut container, "args");
        }
    }
    for (index, (name, value)) in options.variables.iter().enumerate() {
        let variable = if options.has_secret {
            json!({"name": name, "valueFrom": {"secretKeyRef": {"name": options.name, "key": index.to_string()}}})
        } else {
            json!({"name": name, "value": escaped(value)})
        };
        set_variable(&mut container, variable);
    }
    let is_attached = options.lease.is_some();
    for (field, value) in [("stdin", is_attached), ("stdinOnce", is_attached), ("tty", options.has_tty)] {
        json::set(&mut container, field, value);
    }
    container
}

/// Replaces a variable where it is, because later ones may refer to it, or adds it.
fn set_variable(container: &mut Value, variable: Value) {
    let mut env = json::list_at(container, "env").to_vec();
    match env.iter_mut().rfind(|other| other["name"] == variable["name"]) {
        Some(existing) => *existing = variable,
        None => env.push(variable),
    }
    json::set(container, "env", env);
}

fn pod_spec(template: &Value, container: Value) -> Value {
    let mut spec = template["spec"].clone();
    let of_service = ["hostname", "hostnameOverride", "subdomain", "readinessGates", "topologySpreadConstraints"];
    for field in of_service.into_iter().chain(["schedulingGates", "activeDeadlineSeconds"]) {
        json::remove(&mut spec, field);
    }
    if let Some(affinity) = spec.get_mut("affinity") {
        json::remove(affinity, "podAntiAffinity");
    }
    json::set(&mut spec, "containers", json!([container]));
    json::set(&mut spec, "restartPolicy", "Never");
    spec
}

/// Makes the mounts read-only to which nothing writes beside the service, not even its own next pod: a database's
/// files may be there. Returns their paths.
fn protect_volumes(workload: &Value, container: &mut Value, workloads: &[Value]) -> Vec<String> {
    let spec = &workload["spec"];
    let stops_first = spec["strategy"]["type"] == "Recreate" || workload["kind"] == "DaemonSet";
    if !stops_first || spec["replicas"].as_u64().is_some_and(|replicas| replicas != 1) {
        return Vec::new();
    }
    // A Job may be meant to run before the service.
    let others = workloads.iter().filter(|other| *other != workload && other["kind"] != "Job");
    let shared: Vec<WrittenVolume> = others.flat_map(|other| WrittenVolume::of(pod_template(other))).collect();
    let mut paths = Vec::new();
    for mount in json::each(container, "volumeMounts") {
        let volumes = &pod_template(workload)["spec"]["volumes"];
        let alone = json!({"spec": {"containers": [{"volumeMounts": [mount]}], "volumes": volumes}});
        if WrittenVolume::of(&alone).iter().any(|volume| !shared.contains(volume)) {
            json::set(mount, "readOnly", true);
            paths.push(text(&mount["mountPath"]).to_owned());
        }
    }
    paths
}

/// Takes away the labels by which the workload or a Service would select the pod.
fn unselected(mut labels: Labels, workload: &Value, services: &[Value]) -> Labels {
    let own = labels_at(workload, "spec.selector.matchLabels");
    let is_of_workload =
        |key: &str| own.contains_key(key) || JOB_LABELS.contains(&key) || [PROJECT_LABEL, SERVICE_LABEL].contains(&key);
    labels.retain(|key, _| !is_of_workload(key));
    for selector in services.iter().map(|service| labels_at(service, "spec.selector")) {
        if selector.iter().all(|(key, value)| labels.get(key) == Some(value)) {
            labels.retain(|key, _| !selector.contains_key(key));
        }
    }
    labels
}

/// Copies of the policies that select the service's pods, and would miss this one.
fn policies(of_service: &Labels, of_pod: &Labels, job: &str, all: &[Value]) -> CliResult<Vec<Value>> {
    let mut copies = Vec::new();
    for policy in all {
        let what = || format!("the NetworkPolicy {}", text(&policy["metadata"]["name"]));
        let selector = match &policy["spec"]["podSelector"] {
            Value::Null => Default::default(),
            selector => serde_json::from_value(selector.clone()).context(what())?,
        };
        let selector =
            LabelSelector::from_typed(&selector).map_err(|why| CliError::new(format!("{}: {why}", what())))?;
        if selector.matches(of_service) && !selector.matches(of_pod) {
            let mut spec = policy["spec"].clone();
            json::set(&mut spec, "podSelector", json!({"matchLabels": {JOB_NAME: job}}));
            let mut metadata = json!({"name": format!("{job}-{}", copies.len()), "labels": {ONE_OFF_LABEL: job}});
            if let Some(project) = policy["metadata"]["labels"].get(PROJECT_LABEL) {
                set_field(&mut metadata, ["labels", ONE_OFF_PROJECT_LABEL], project.clone());
            }
            let kind = "NetworkPolicy";
            copies
                .push(json!({"apiVersion": "networking.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec}));
        }
    }
    Ok(copies)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workload(service: &str, claims: &[&str]) -> Value {
        let selector = json!({PROJECT_LABEL: "shop", SERVICE_LABEL: service});
        let labels = json!({PROJECT_LABEL: "shop", SERVICE_LABEL: service, "network": "back", "tier": "data"});
        let mounts: Value = claims.iter().map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
        let volumes: Value =
            claims.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})).collect();
        let container = json!({"name": service, "command": ["entry"], "args": ["serve"], "volumeMounts": mounts});
        json!({
            "kind": "Deployment", "metadata": {"name": service, "labels": selector},
            "spec": {
                "replicas": 1, "strategy": {"type": "Recreate"}, "selector": {"matchLabels": selector},
                "template": {"metadata": {"labels": labels}, "spec": {"containers": [container], "volumes": volumes}},
            },
        })
    }

    fn one_off(workloads: &[Value], services: &[Value], policies: &[Value]) -> OneOff {
        let options = OneOffOptions {
            name: "job".to_owned(),
            command: &["echo".to_owned(), "$(A)".to_owned()],
            variables: &[("API TOKEN".to_owned(), "hunter2".to_owned())],
            has_secret: true,
            entrypoint: None,
            has_tty: false,
            writes_volumes: false,
            lease: Some(Duration::from_secs(1)),
        };
        let around = Surroundings { workloads, services, policies, host_paths: &Value::Null };
        OneOff::of(&workloads[0], &options, &around).unwrap()
    }

    #[test]
    fn no_service_selects_the_pod_and_its_policies_still_do() {
        let policy =
            |labels: Value| json!({"spec": {"podSelector": {"matchLabels": labels}, "policyTypes": ["Egress"]}});
        let policies = [json!({SERVICE_LABEL: "db"}), json!({SERVICE_LABEL: "web"}), json!({})].map(policy);
        let made = one_off(&[workload("db", &[])], &[json!({"spec": {"selector": {"tier": "data"}}})], &policies);
        assert_eq!(pod_template(&made.job)["metadata"]["labels"], json!({ONE_OFF_LABEL: "db", "network": "back"}));
        assert_eq!(
            Vec::from_iter(made.policies.iter().map(|it| &it["spec"])),
            [&policy(json!({JOB_NAME: "job"}))["spec"]]
        );
    }

    #[test]
    fn the_value_of_a_variable_is_only_in_the_secret() {
        let made = one_off(&[workload("db", &[])], &[], &[]);
        assert_eq!(
            pod_template(&made.job)["spec"]["containers"][0]["env"],
            json!([{"name": "API TOKEN", "valueFrom": {"secretKeyRef": {"name": "job", "key": "0"}}}])
        );

        let secret = variables_secret("job", &[("API TOKEN".to_owned(), "$(hunter2)".to_owned())]);
        assert_eq!(secret["metadata"]["name"], "job");
        assert_eq!(secret["stringData"], json!({"0": "$(hunter2)"}));
    }

    #[test]
    fn only_a_volume_with_one_running_writer_is_read_only() {
        let mut workloads = [workload("db", &["data", "uploads"]), workload("web", &["uploads"])];
        assert_eq!(one_off(&workloads, &[], &[]).read_only_paths, ["/data"]);
        workloads[0]["spec"]["replicas"] = json!(0);
        assert!(one_off(&workloads, &[], &[]).read_only_paths.is_empty());
    }

    #[test]
    fn the_command_follows_the_entrypoint_unless_that_is_empty() {
        let line = |workload: Value| {
            let made = one_off(&[workload], &[], &[]);
            let container = &pod_template(&made.job)["spec"]["containers"][0];
            json!([container["command"], container["args"]])
        };
        let mut workload = workload("db", &[]);
        assert_eq!(line(workload.clone()), json!([["entry"], ["echo", "$$(A)"]]));
        workload["metadata"]["annotations"] = json!({NO_ENTRYPOINT_ANNOTATION: "true"});
        assert_eq!(line(workload), json!([["echo", "$$(A)"], null]));
    }

    #[test]
    fn a_command_of_a_cron_job_counts_as_its_run_in_the_logs() {
        let job = workload("report", &[]);
        let cron_job = json!({"kind": "CronJob", "metadata": job["metadata"], "spec": {"jobTemplate": job}});
        let made = one_off(&[cron_job], &[], &[]);
        assert_eq!(pod_template(&made.job)["metadata"]["annotations"][CRON_JOB_ANNOTATION], "report");
    }
}
