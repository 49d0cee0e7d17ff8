//! `depends_on`: a scheduling gate, which the cluster opens when the other services are as far as they have to be.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::compose::{COMPLETED, DEPENDS_ON, HEALTHY, STARTED};
use serde_json::json;

use super::{Pod, Project, dns_label, health, workload};
use crate::{Checked, tree::YamlNode};

struct Dependency<'a> {
    at: &'a YamlNode,
    on: &'a YamlNode,
    condition: &'a str,
}

/// What the services in a pod depend on.
fn of<'a>(project: &Project<'a>, service: &'a YamlNode) -> Checked<Vec<Dependency<'a>>> {
    let mut all = Vec::new();
    for member in project.members(service) {
        for at in member.entries("depends_on")? {
            let condition = at.choice("condition", &[STARTED, HEALTHY, COMPLETED])?.unwrap_or(STARTED);
            match (project.service(&at.key, at), at.flag("required", true)?) {
                (Err(_), false) => at.dismiss(),
                (on, _) => all.push(Dependency { at, on: on?, condition }),
            }
        }
        for at in member.items("links")?.iter().chain(member.items("volumes_from")?) {
            let on = project.service(at.text()?.split(':').next().unwrap_or_default(), at)?;
            all.push(Dependency { at, on, condition: STARTED });
        }
    }
    Ok(all)
}

pub(super) fn add<'a>(project: &mut Project<'a>, pod: &mut Pod<'a>) -> Checked {
    let mut awaited = BTreeSet::new();
    for Dependency { at, on, condition } in of(project, pod.service)? {
        let other = project.pod_of(on)?;
        if condition == COMPLETED && project.members(other).len() > 1 {
            return Err(at.message("cannot wait for the completion of a service that shares its network"));
        }
        // Services in one pod are replaced together.
        if at.flag("restart", false)? && other.key != pod.service.key {
            let advice = "if it needs that, use `copepod rollout restart`";
            project.warn(
                at.require("restart")?,
                format!("an update of {} does not restart this service; {advice}", on.key),
            );
        }
        if other.key == pod.service.key {
            if condition != STARTED {
                project.warn(at, "services that share a network run in one pod and start together");
            }
            continue;
        }
        if condition == HEALTHY && !health::has_check(project, on)? {
            project.warn(
                at,
                "no health check is known for this service, so it counts as healthy once it runs; add a healthcheck",
            );
        }
        if workload::replicas(other)? != Some(0) {
            awaited.insert(format!("{}={condition}", dns_label(&other.key)));
        }
    }
    awaited.iter().for_each(|word| pod.annotate(DEPENDS_ON, word));
    if !awaited.is_empty() {
        close_gate(pod);
    }
    Ok(())
}

pub(super) fn close_gate(pod: &mut Pod) {
    pod.spec["schedulingGates"] = json!([{"name": DEPENDS_ON}]);
}

/// Whether some service, of whatever profile, waits for this one to complete.
pub(super) fn is_awaited(project: &Project, service: &YamlNode) -> bool {
    let services = project.model.root.peek("services").into_iter().flat_map(YamlNode::children);
    let mut conditions = services.filter_map(|other| other.peek("depends_on")?.peek(&service.key)?.peek("condition"));
    conditions.any(|condition| condition.text() == Ok(COMPLETED))
}

pub(super) fn refuse_circles(project: &Project) -> Checked {
    let mut waiting: BTreeMap<&str, Vec<(&str, &YamlNode)>> = BTreeMap::new();
    for service in &project.services {
        for Dependency { at, on, .. } in of(project, service)? {
            let other = project.pod_of(on)?;
            if other.key != service.key {
                waiting.entry(&service.key).or_default().push((&other.key, at));
            }
        }
    }
    while let Some((&free, _)) = waiting.iter().find(|(_, all)| all.iter().all(|(on, _)| !waiting.contains_key(on))) {
        waiting.remove(free);
    }
    let names = waiting.keys().copied().collect::<Vec<_>>().join(", ");
    let stuck = waiting.values().flatten().find(|(on, _)| waiting.contains_key(on));
    stuck.map_or(Ok(()), |(_, at)| {
        Err(at.message(format!("dependency cycle: {names} would wait for each other forever")))
    })
}
