//! Plans a reboot: drains and uncordons the nodes in turn on one fork, so each drain sees the pods that earlier ones
//! have moved.

use std::collections::BTreeMap;

use copepod_api::{
    Key, Request, Status, StatusResult, Timestamp, User,
    drain::{DrainFailure, DrainRequest, DrainState, DrainStatus, MoveMethod, MoveState, describe_job_wait},
    hazards::Hazard,
    k8s_openapi::api::core::v1::Node,
    reboots::{RebootPlan, RebootRequest},
    resource::NODES,
    time::{SignedDuration, format_seconds},
};
use copepod_controllers::nodes::{
    drain::{jobs, workload},
    reboot::{dns_wait, release_patch},
};
use copepod_problems::MemoryShortfall;
use copepod_scheduler::MeasuredMemory;
use copepod_store::View;

use crate::{
    checks::{KnownServer, OutageChecker, memory},
    drains,
    fork::{Fork, PlayLimit},
};

const ONLY_NODE: &str = "all workloads are down until the machine is back, because it is the only node";
const STAYS_CORDONED: &str = "the node stays cordoned, so pods that fit only there stay down until you uncordon it";
const NOT_FORECAST: &str = "the simulation has reached its time limit; the drain waits if a workload finds no room";

/// The result of draining one node.
#[derive(Default)]
struct Turn {
    lines: Vec<String>,
    shortages: Vec<MemoryShortfall>,
    hazards: Vec<Hazard>,
}

/// Forecasts what the reboots do to workloads. Fails if a node cannot be drained.
pub fn plan_reboot(
    view: &View,
    request: RebootRequest,
    measured_memory: &MeasuredMemory,
    servers: &[KnownServer],
    now: Timestamp,
    dice: &mut dyn FnMut() -> u64,
    goes_on: &dyn Fn() -> bool,
) -> StatusResult<RebootPlan> {
    let mut request = RebootRequest { announced: BTreeMap::new(), skips_drain: view.count(&NODES) == 1, ..request };
    let mut fork = Fork::of(view, now, dice);
    fork.scheduler.set_measured_memory(measured_memory.clone());

    let checker = OutageChecker::new(view, servers);
    let mut effects = BTreeMap::new();
    let mut all_hazards = Vec::new();
    for node in request.nodes.clone() {
        let n_arrived =
            fork.view.pods_on(&node).filter(|pod| view.object(&pod.key).is_none_or(|old| old.node != pod.node)).count();
        let Turn { mut lines, shortages, hazards } = if request.skips_drain {
            let wait = describe_job_wait(request.job_wait_seconds(), None);
            let jobs = jobs::running(view).into_iter().map(|job| format!("{job} {wait}"));
            Turn { lines: jobs.chain([ONLY_NODE.to_owned()]).collect(), ..Turn::default() }
        } else {
            play_turn(&mut fork, &node, &mut request, measured_memory, goes_on)?
        };
        if n_arrived > 0 {
            let noun = if n_arrived == 1 { "pod" } else { "pods" };
            lines.insert(0, format!("by then, the earlier reboots have moved {n_arrived} {noun} to {node}"));
        }
        if let Some(wait) = dns_wait(view, &node, &request) {
            let wait = format_seconds(wait.as_secs() as i64);
            lines.push(format!("its address is withdrawn first, and DNS records get {wait} to expire"));
        }

        let names = std::slice::from_ref(&node);
        lines.extend(checker.check(names, shortages).planned_lines(names, now));
        effects.insert(node, lines);
        all_hazards.extend(hazards);
    }

    Ok(RebootPlan { request, effects, warnings: Vec::new(), hazards: all_hazards })
}

/// Drains and releases one node. Returns the effects, and announces their methods in the request.
fn play_turn(
    fork: &mut Fork<'_>,
    node: &str,
    request: &mut RebootRequest,
    measured_memory: &MeasuredMemory,
    goes_on: &dyn Fn() -> bool,
) -> StatusResult<Turn> {
    let unknown = Turn { lines: vec![NOT_FORECAST.to_owned()], ..Turn::default() };
    if !goes_on() {
        return Ok(unknown);
    }

    let before = fork.view.clone();
    let user = User::system("system:forecast");
    let keys = [Key::new(NODES, "", node)];
    let was_cordoned = fork.view.object(&keys[0]).is_some_and(|node| node.value()["spec"]["unschedulable"] == true);
    let drain = DrainRequest { announced: None, ..request.drain() };
    fork.commit(&[Request::merge::<Node>(&user, "", node, drain.to_patch())])?;

    let is_settled = drains::play(fork, &keys, goes_on);
    let Some(mut status) = drains::statuses(fork, &keys).remove(node).filter(|_| is_settled) else {
        return Ok(unknown);
    };
    if status.state != DrainState::Drained {
        return Err(Status::new(
            409,
            "Conflict",
            format!("node/{node} cannot be drained: {}", obstacle(node, &status)),
        ));
    }

    let shortages = memory::shortages(&before, fork, measured_memory);
    drains::report_shortages(&mut status, &shortages, &before, fork);
    let preempted = std::mem::take(&mut fork.preempted);
    let hazards = drains::hazards(&before, status.workloads.iter(), &preempted, &shortages, &|_| true);

    let mut lines = Vec::new();
    for job in &status.jobs.awaited {
        let interruption = status.workloads.iter().find(|entry| entry.workload == *job);
        lines.push(format!("{job} {}", describe_job_wait(request.job_wait_seconds(), interruption)));
    }
    for entry in &status.workloads {
        if !status.jobs.awaited.contains(&entry.workload) {
            lines.push(format!("{} {}", entry.workload, entry.message));
        }
        if entry.method != MoveMethod::StartFirst {
            let announced = request.announced.entry(entry.workload.id()).or_insert(entry.method);
            *announced = entry.method.max(*announced);
        }
    }
    for pod in preempted.iter().filter_map(|key| before.object(key)) {
        lines.push(format!("{} loses a pod to one with a higher priority", workload::of_pod(&before, pod)));
    }
    if was_cordoned {
        lines.push(STAYS_CORDONED.to_owned());
    }

    fork.commit(&[Request::merge::<Node>(&user, "", node, release_patch(was_cordoned))])?;
    fork.run_until_stable(PlayLimit::EndOfDrains, goes_on);

    // Creation times have whole seconds, so the next drain could take this one's replacements for its own.
    fork.now = fork.now.checked_add(SignedDuration::from_secs(1)).unwrap_or(fork.now);
    Ok(Turn { lines, shortages, hazards })
}

/// Why a drain has not succeeded on the fork, and what to do.
fn obstacle(node: &str, status: &DrainStatus) -> String {
    if let DrainState::Failed { cause: DrainFailure::Refused, message, hint } = &status.state {
        return format!("{message}; {hint}");
    }

    match status.workloads.iter().find(|entry| entry.state == MoveState::Blocked) {
        Some(entry) => format!(
            "{} {}; change the PodDisruptionBudget, or ignore it by running `copepod drain {node} --disable-eviction`, \
             `copepod reboot {node}` and `copepod uncordon {node}`",
            entry.workload, entry.message
        ),
        None => "it would wait for the drain of another node, which cannot finish; uncordon that node".to_owned(),
    }
}
