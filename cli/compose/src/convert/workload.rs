//! What keeps a pod running: a Deployment, a DaemonSet, a Job or a CronJob.

use copepod_api::{
    compose::{
        NO_ENTRYPOINT_ANNOTATION, SERVICE_LABEL,
        tasks::{RESTART_ANNOTATION, ServiceRestart},
    },
    pushed_images,
    rollouts::{AUTO_ROLLBACK, MAX_UNREADY, WATCH_SECONDS},
};
use serde_json::{Value, json};

use super::{
    Pod, Project, configuration_hash, container, cron, dependencies, dns_label, environment, grace_period, health,
    list, replacement, short_hash,
};
use crate::{Checked, tree::YamlNode};

#[derive(Clone, Copy, PartialEq)]
enum Restart {
    Always,
    OnFailure { attempts: Option<u32> },
    Never,
}

pub(super) fn add<'a>(project: &mut Project<'a>, mut pod: Pod<'a>) -> Checked {
    let service = pod.service;
    configuration_hash::add(project, &mut pod);
    let mut metadata = json!({"labels": project.selector(&pod.name)});
    environment::annotate(project, &mut metadata, service.entries("deploy.labels")?)?;
    let mode = service.choice("deploy.mode", &["replicated", "global", "replicated-job"])?;
    let restart = restart(service)?;
    let may_end = restart.filter(|restart| *restart != Restart::Always);
    if container::has_empty_entrypoint(service)? {
        metadata["annotations"][NO_ENTRYPOINT_ANNOTATION] = json!("true");
    }
    if let Some(at) = project.members(service).into_iter().skip(1).find_map(cron::schedule) {
        return Err(at.message("a service that shares another service's network cannot have a schedule"));
    }
    if let Some(schedule) = cron::schedule(service) {
        let name = pod.name.clone();
        cron::check(project, service, &name)?;
        let mut job = job(pod, may_end.unwrap_or(Restart::Never))?;
        grace_period::extend(project, service, &mut job["template"])?;
        let spec = cron::spec(project, service, schedule, job)?;
        return project.add(schedule, "CronJob", &name, json!({"metadata": metadata, "spec": spec}));
    }
    if is_job(project, service)? {
        let name = pod.name.clone();
        let mut spec = job(pod, restart.unwrap_or(Restart::Never))?;
        // A migration keeps its name with either default grace period, so that it does not run again after a rollback.
        let of_migration = dependencies::is_awaited(project, service).then(|| spec.to_string());
        grace_period::extend(project, service, &mut spec["template"])?;

        // A Job cannot be changed. The cluster deletes it when there is a newer one of its service.
        let identity =
            of_migration.unwrap_or_else(|| spec.to_string()) + &pushed_digests(project, &spec["template"]["spec"]);
        let name = dns_label(&format!("{name}-{}", short_hash(identity.as_bytes())));
        return project.add(service, "Job", &name, json!({"metadata": metadata, "spec": spec}));
    }
    let mut spec = json!({"selector": {"matchLabels": project.selector(&pod.name)}});
    if let Some(seconds) = service.seconds_at("deploy.update_config.delay")? {
        spec["minReadySeconds"] = json!(seconds);
    }
    let is_global = mode == Some("global");
    if !is_global {
        annotate_restarts(project, &mut pod)?;
    }
    failure_action(project, service, is_global, &mut metadata)?;
    configuration_hash::pin_literals(project, &pod, &mut metadata);
    spec[if is_global { "updateStrategy" } else { "strategy" }] = strategy(&pod, is_global)?;
    // Without a number, `scale` and autoscalers keep theirs.
    if let Some(replicas) = replicas(service)?.filter(|_| !is_global) {
        spec["replicas"] = json!(replicas);
    }
    spec["template"] = json!({"metadata": pod.metadata, "spec": pod.spec});
    grace_period::extend(project, service, &mut spec["template"])?;
    let kind = if is_global { "DaemonSet" } else { "Deployment" };
    project.add(service, kind, &pod.name, json!({"metadata": metadata, "spec": spec}))
}

fn is_declared_job(project: &Project, service: &YamlNode) -> bool {
    service.text_at("deploy.mode") == Ok(Some("replicated-job")) || dependencies::is_awaited(project, service)
}

/// Tells the agent which containers may finish. This alone never replaces a running pod.
fn annotate_restarts<'a>(project: &Project<'a>, pod: &mut Pod<'a>) -> Checked {
    let is_annotated = replacement::has_current_template(project, pod.service);
    for member in project.members(pod.service) {
        let policy = match restart(member)? {
            _ if serves_port(member) => ServiceRestart::Always,
            Some(Restart::Always) => ServiceRestart::Always,
            Some(Restart::Never) => ServiceRestart::OnFailure { retries: Some(0) },
            // For Docker, a limit of 0 is no limit.
            Some(Restart::OnFailure { attempts }) => ServiceRestart::OnFailure { retries: attempts.filter(|n| *n > 0) },
            None => ServiceRestart::OnFailure { retries: None },
        };
        if is_annotated {
            pod.annotate(RESTART_ANNOTATION, &format!("{}={policy}", dns_label(&member.key)));
        }
    }

    Ok(())
}

fn serves_port(service: &YamlNode) -> bool {
    ["ports", "expose", "x-copepod"].iter().filter_map(|key| service.peek(key)).any(|it| !it.children().is_empty())
}

/// Returns whether a service is a Job. `restart: "no"` makes it one, so that `apply` waits for its exit.
/// `on-failure` does not, because workers and databases have it too, but a service that already is a Job stays one.
pub(super) fn is_job<'a>(project: &Project<'a>, service: &'a YamlNode) -> Checked<bool> {
    let is_own = |it: &Value| it["kind"] == "Job" && it["metadata"]["labels"][SERVICE_LABEL] == dns_label(&service.key);
    let ends = match restart(service)? {
        Some(Restart::Never) => true,
        Some(Restart::OnFailure { .. }) => project.live_workloads().any(is_own),
        Some(Restart::Always) | None => false,
    };
    let serves = ["ports", "expose", "healthcheck", "x-copepod"].iter().any(|key| service.peek(key).is_some());
    let is_task = ends && !serves && service.text_at("deploy.mode")?.is_none() && project.members(service).len() == 1;
    Ok(is_task || is_declared_job(project, service))
}

/// Whether a service becomes a Deployment with one pod, which may end before its successor starts.
pub(super) fn has_one_writer<'a>(project: &Project<'a>, service: &'a YamlNode) -> Checked<bool> {
    Ok(!is_job(project, service)?
        && cron::schedule(service).is_none()
        && service.text_at("deploy.mode")? != Some("global")
        && service.text_at("deploy.update_config.order")? != Some("start-first")
        && replicas(service)?.is_none_or(|n| n <= 1))
}

/// Returns whether a service's pod is meant to run several times.
pub(super) fn has_replicas<'a>(project: &Project<'a>, service: &'a YamlNode) -> bool {
    let first = project.pod_of(service).unwrap_or(service);
    first.text_at("deploy.mode") == Ok(Some("global")) || replicas(first).is_ok_and(|n| n > Some(1))
}

/// The manifests of the pushed images that a pod runs. A Job runs again when one of them changes.
fn pushed_digests(project: &Project, pod: &Value) -> String {
    let keys = list(&pod["containers"]).iter().filter_map(|it| pushed_images::key_of("", it["image"].as_str()?));
    keys.filter_map(|key| project.live("PushedImage", key.name())?["spec"]["manifest"].as_str()).collect()
}

fn failure_action(project: &mut Project, service: &YamlNode, is_global: bool, metadata: &mut Value) -> Checked {
    let key = "deploy.update_config.failure_action";
    match service.choice(key, &["continue", "pause", "rollback"])? {
        Some("rollback") if is_global => {
            project.warn(
                service.require(key)?,
                "a global service is not rolled back; its rollout stops at the first failure",
            );
        }
        Some("rollback") => {
            metadata["annotations"][AUTO_ROLLBACK] = json!("true");
            if let Some(seconds) = health::unhealthy_after(project, service)? {
                metadata["annotations"][MAX_UNREADY] = json!(seconds.min(u32::MAX.into()).to_string());
            }
            let key = "deploy.update_config.monitor";
            if service.seconds_at(key)? > Some(WATCH_SECONDS.into()) {
                project.warn(
                    service.require(key)?,
                    format!("a release is watched for {WATCH_SECONDS} s after its rollout"),
                );
            }
        }
        Some("continue") => service.require(key)?.is_read.set(false),
        _ => (),
    }
    Ok(())
}

pub(super) fn replicas(service: &YamlNode) -> Checked<Option<u32>> {
    Ok(service.number_at("deploy.replicas")?.or(service.number_at("scale")?))
}

fn restart(service: &YamlNode) -> Checked<Option<Restart>> {
    let Some(at) = service.get("deploy.restart_policy.condition").or(service.get("restart")) else { return Ok(None) };
    let restart = match at.text()? {
        "always" | "unless-stopped" | "any" => Restart::Always,
        "no" | "none" | "false" => Restart::Never,
        "on-failure" => Restart::OnFailure { attempts: service.number_at("deploy.restart_policy.max_attempts")? },
        other => match other.strip_prefix("on-failure:").and_then(|attempts| attempts.parse().ok()) {
            None => return Err(at.expected("no, always, on-failure or unless-stopped")),
            attempts => Restart::OnFailure { attempts },
        },
    };
    Ok(Some(restart))
}

fn job(mut pod: Pod, restart: Restart) -> Checked<Value> {
    // The gate also waits for the pods of the Job before.
    dependencies::close_gate(&mut pod);
    let n = replicas(pod.service)?.unwrap_or(1);
    let mut spec = json!({"completions": n, "parallelism": n});
    spec["backoffLimit"] = match restart {
        Restart::Never => json!(0),
        Restart::OnFailure { attempts: Some(attempts @ 1..) } => json!(attempts),
        _ => json!(i32::MAX),
    };
    pod.spec["restartPolicy"] = json!(if restart == Restart::Never { "Never" } else { "OnFailure" });
    if restart == Restart::Never {
        // It is not the program's failure if its node is drained.
        let evicted = json!([{"type": "DisruptionTarget", "status": "True"}]);
        spec["podFailurePolicy"] = json!({"rules": [{"action": "Ignore", "onPodConditions": evicted}]});
    }
    spec["template"] = json!({"metadata": pod.metadata, "spec": pod.spec});
    Ok(spec)
}

fn strategy(pod: &Pod, is_global: bool) -> Checked<Value> {
    let order = pod.service.choice("deploy.update_config.order", &["start-first", "stop-first"])?;
    let step = match pod.service.number_at("deploy.update_config.parallelism")? {
        Some(0) => json!("100%"),
        step => json!(step.unwrap_or(1)),
    };
    let stops_first = order.map_or(pod.is_exclusive || is_global, |order| order == "stop-first");
    // Only `Recreate` waits until the old pod has ended.
    if stops_first && !is_global && replicas(pod.service)?.is_none_or(|n| n <= 1) {
        return Ok(json!({"type": "Recreate"}));
    }
    let (surge, unavailable) = if stops_first { (json!(0), step) } else { (step, json!(0)) };
    Ok(json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}))
}
