//! Health checks: the file's `healthcheck`, merged field by field with the image's `HEALTHCHECK`.
//!
//! A check becomes a readiness probe and no liveness probe, because Docker does not restart unhealthy containers.
//! The pod template records the image's check. So an unchanged service needs no lookup, and keeps its pods if the
//! registry is down.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    compose::{
        SERVICE_LABEL,
        lifecycle::{ImageHealthCheck, START_PERIOD_ANNOTATION_PREFIX},
        stops_before_replacement,
    },
    json::{each, set_field, text_at},
    rollouts::MAX_UNREADY,
};
use serde_json::{Value, json};

use super::{Pod, Project, dns_label, image_volumes, replacement, words::CommandWord, workload};
use crate::{Checked, tree::YamlNode};

/// Followed by a container's name: the check of its image, as JSON.
const IMAGE_CHECK_ANNOTATION_PREFIX: &str = "healthcheck.compose.copepod.io/";

/// Docker's defaults.
const CHECK_SECONDS: u64 = 30;
const START_INTERVAL_SECONDS: u64 = 5;
const CHECK_RETRIES: u32 = 3;

/// The default `progressDeadlineSeconds`. Half of it is always left for pulls and migrations.
const DEADLINE_SECONDS: u64 = 600;

/// A busy node needs some seconds to run the first check and report it, however short the interval is.
const MIN_UNREADY_SECONDS: u64 = 10;

/// The largest number that the fields of a probe or a Deployment accept.
const FIELD_MAX: u64 = i32::MAX as u64;

/// A check with all defaults filled in. Durations are in seconds.
struct MergedCheck<'a> {
    command: Vec<CommandWord<'a>>,
    interval: u64,
    timeout: u64,
    start_period: u64,
    start_interval: u64,
    retries: u32,
}

/// Returns the readiness probe of a service, and records its image's check in the pod.
pub(super) fn probe(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked<Option<Value>> {
    if uses_image_check(project, service)? && is_check_outdated(project, service) {
        let image = project.image_of(service);
        image_volumes::look_up(project, service, &image);
    }
    if let Some(check) = image_check(project, service)? {
        pod.annotate(&image_check_key(service), &json!(check).to_string());
    }

    let Some(check) = merged(project, service)? else { return Ok(None) };
    let command =
        pod.secret_values.exec_command(project, service.get("healthcheck").unwrap_or(service), &check.command);
    Ok(Some(json!({
        "exec": {"command": command}, "periodSeconds": check.interval,
        "timeoutSeconds": check.timeout, "failureThreshold": check.retries,
    })))
}

/// Puts the checks of a complete pod on Docker's schedule, if it writes to a volume.
pub(super) fn schedule<'a>(project: &mut Project<'a>, pod: &mut Pod<'a>) -> Checked {
    let template = json!({"metadata": pod.metadata, "spec": pod.spec});
    if !replacement::has_current_template(project, pod.service) || !stops_before_replacement(&template) {
        return Ok(());
    }

    for member in project.members(pod.service) {
        let Some(check) = merged(project, member)? else { continue };
        let name = dns_label(&member.key);
        let delay = if check.start_period > 0 { check.start_interval.min(check.start_period) } else { check.interval };
        for container in each(&mut pod.spec, "containers").filter(|it| text_at(it, "name") == name) {
            set_field(container, ["readinessProbe", "initialDelaySeconds"], delay.into());
        }
        pod.annotate(&format!("{START_PERIOD_ANNOTATION_PREFIX}{name}"), &check.start_period.to_string());

        if workload::has_one_writer(project, pod.service)? {
            publish_while_unready(project, &pod.name);
        }
    }
    Ok(())
}

/// Returns whether a service is checked, by its file or its image.
pub(super) fn has_check(project: &Project, service: &YamlNode) -> Checked<bool> {
    Ok(merged(project, service)?.is_some())
}

/// Returns after how many seconds Docker calls a container unhealthy that never passes its check.
pub(super) fn unhealthy_after(project: &Project, service: &YamlNode) -> Checked<Option<u64>> {
    // The port of a host name is probed instead.
    let of_port =
        service.peek("x-copepod").and_then(|it| it.peek("host")).map(|_| CHECK_SECONDS * u64::from(CHECK_RETRIES));
    let Some(check) = merged(project, service)? else { return Ok(of_port) };
    Ok(Some(check.start_period + check.interval * u64::from(check.retries)))
}

/// Gives each Deployment enough time for its own checks, and for those of the services that it waits for.
pub(super) fn extend_deadlines(project: &mut Project) -> Checked {
    let mut waits = BTreeMap::new();
    for service in project.services.iter().filter(|it| replacement::has_current_template(project, it)) {
        if let Some(check) = merged(project, service)? {
            // The first check after the start period may come just too early.
            waits.insert(dns_label(&service.key), check.start_period + 2 * check.interval);
        }
    }

    for service in project.services.clone() {
        let wait: u64 = awaited_services(project, service).iter().filter_map(|name| waits.get(name)).sum();
        let deadline = (wait + DEADLINE_SECONDS / 2).min(FIELD_MAX);

        let name = dns_label(&service.key);
        let mut named = project.objects.iter_mut().filter(|((_, own), _)| *own == name).map(|(_, it)| &mut it.object);
        let Some(deployment) = named.find(|it| text_at(it, "kind") == "Deployment") else { continue };
        if deadline > DEADLINE_SECONDS {
            set_field(deployment, ["spec", "progressDeadlineSeconds"], deadline.into());
        }
        allow_for_last_check(deployment);
    }
    Ok(())
}

/// A rollback has to wait for the result of a slow check. On Docker's schedule, it only starts after `unhealthy_after`.
fn allow_for_last_check(deployment: &mut Value) {
    let limit = deployment["metadata"]["annotations"][MAX_UNREADY].as_str().and_then(|it| it.parse::<u64>().ok());
    let Some(limit) = limit else { return };

    let probe = &deployment["spec"]["template"]["spec"]["containers"][0]["readinessProbe"];
    let start = if probe["initialDelaySeconds"].is_number() { limit } else { 0 };
    let result = start + probe["timeoutSeconds"].as_u64().unwrap_or_default();

    let limit = limit.max(result).clamp(MIN_UNREADY_SECONDS, FIELD_MAX);
    set_field(deployment, ["metadata", "annotations", MAX_UNREADY], limit.to_string().into());
}

/// Returns the services in a service's pod, and all that they depend on, directly or indirectly.
fn awaited_services<'a>(project: &Project<'a>, service: &'a YamlNode) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut pending = project.members(service);
    while let Some(next) = pending.pop() {
        if found.insert(&*next.key) {
            let dependencies = next.peek("depends_on").map(YamlNode::children).unwrap_or_default();
            pending.extend(dependencies.iter().filter_map(|at| project.service(&at.key, at).ok()));
        }
    }
    found.into_iter().map(dns_label).collect()
}

/// Opens a single writer's published ports regardless of its health, as Docker does. No other pod could take the
/// traffic, and its first check may be minutes away.
fn publish_while_unready(project: &mut Project, pod: &str) {
    for object in project.objects.values_mut().map(|made| &mut made.object) {
        if text_at(object, "kind") == "Service" && object["spec"]["selector"][SERVICE_LABEL] == pod {
            set_field(object, ["spec", "publishNotReadyAddresses"], true.into());
        }
    }
}

/// Returns whether the image's check applies. A Job is judged by its exit.
fn uses_image_check(project: &Project, service: &YamlNode) -> Checked<bool> {
    let first = project.pod_of(service)?;
    Ok(replacement::has_current_template(project, first) && image_volumes::is_lasting(project, first)?)
}

/// Returns whether the running pods may not have the check of the service's image.
fn is_check_outdated(project: &Project, service: &YamlNode) -> bool {
    replacement::gets_new_pods(project, service) || image_volumes::live_mark(project, service).is_some()
}

fn image_check_key(service: &YamlNode) -> String {
    format!("{IMAGE_CHECK_ANNOTATION_PREFIX}{}", dns_label(&service.key))
}

/// Returns the check that was looked up for new pods, or else the one that the running pods have.
fn image_check(project: &Project, service: &YamlNode) -> Checked<Option<ImageHealthCheck>> {
    if !uses_image_check(project, service)? {
        return Ok(None);
    }
    if let Some(Ok(image)) = project.options.image_volumes.get(&project.image_of(service))
        && is_check_outdated(project, service)
    {
        return Ok(image.health_check.clone());
    }

    let key = image_check_key(service);
    let templates = replacement::live_templates(project, service);
    Ok(templates.iter().find_map(|it| serde_json::from_str(it["metadata"]["annotations"][&key].as_str()?).ok()))
}

fn merged<'a>(project: &Project, service: &'a YamlNode) -> Checked<Option<MergedCheck<'a>>> {
    if service.flag("healthcheck.disable", false)? || service.texts("healthcheck.test")?.first() == Some(&"NONE") {
        service.require("healthcheck")?.dismiss();
        return Ok(None);
    }

    let image = image_check(project, service)?.unwrap_or_default();
    let Some(command) = written_command(service)?.or_else(|| image_command(&image)) else { return Ok(None) };
    let retries = [service.number_at("healthcheck.retries")?.unwrap_or(0), image.retries];
    Ok(Some(MergedCheck {
        command,
        interval: seconds(service, "healthcheck.interval", image.interval)?.unwrap_or(CHECK_SECONDS),
        timeout: seconds(service, "healthcheck.timeout", image.timeout)?.unwrap_or(CHECK_SECONDS),
        start_period: seconds(service, "healthcheck.start_period", image.start_period)?.unwrap_or(0),
        start_interval: seconds(service, "healthcheck.start_interval", image.start_interval)?
            .unwrap_or(START_INTERVAL_SECONDS),
        retries: retries.into_iter().find(|n| *n > 0).unwrap_or(CHECK_RETRIES),
    }))
}

/// Returns the file's duration, or else the image's. Zero counts as unset in both.
fn seconds(service: &YamlNode, path: &str, image_nanoseconds: u64) -> Checked<Option<u64>> {
    let candidates = [service.seconds_at(path)?.unwrap_or(0), image_nanoseconds.div_ceil(1_000_000_000)];
    Ok(candidates.into_iter().find(|seconds| *seconds > 0).map(|seconds| seconds.min(FIELD_MAX)))
}

fn written_command(service: &YamlNode) -> Checked<Option<Vec<CommandWord<'_>>>> {
    let Some(written) = service.get("healthcheck.test") else { return Ok(None) };
    let items = service.items("healthcheck.test")?;
    let (shell, arguments): (&[&str], _) = match service.texts("healthcheck.test")?[..] {
        [] => return Ok(None),
        [_] if written.children().is_empty() => (&["/bin/sh", "-c"], items),
        ["CMD-SHELL", _, ..] => (&["/bin/sh", "-c"], &items[1..]),
        ["CMD", _, ..] => (&[], &items[1..]),
        _ => return Err(written.message("the list must be NONE, or CMD or CMD-SHELL followed by the command")),
    };

    let mut command: Vec<_> = shell.iter().copied().map(CommandWord::literal).collect();
    for argument in arguments {
        command.push(CommandWord::of(argument)?);
    }
    Ok(Some(command))
}

fn image_command(image: &ImageHealthCheck) -> Option<Vec<CommandWord<'static>>> {
    let (form, arguments) = image.test.as_ref()?.split_first().filter(|(_, arguments)| !arguments.is_empty())?;
    let shell: &[&str] = match form.as_str() {
        "CMD-SHELL" => &["/bin/sh", "-c"],
        "CMD" => &[],
        _ => return None,
    };
    Some(shell.iter().copied().chain(arguments.iter().map(String::as_str)).map(CommandWord::literal).collect())
}
