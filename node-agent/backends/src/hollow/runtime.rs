//! A simulated runtime, whose containers have no processes.

use std::{collections::BTreeMap, path::PathBuf, sync::Mutex, time::Duration};

use copepod_api::Timestamp;
use copepod_base::lock;
use copepod_host::{Host, machine::MachineUsage, thresholds::SignalObservations};
use copepod_interfaces::{
    AttachedProcess, ContainerSpec, ContainerState, ExecOutput, Exit, PodRef, Resources, RuntimeBackend, RuntimeError,
    SandboxNetwork, SandboxSpec, SandboxState, StartError, State, StdioOptions, Usage,
};
use tokio::sync::Notify;

#[derive(Default)]
pub struct HollowRuntime {
    state: Mutex<HollowState>,
    changed: Notify,
    /// For tasks that wait for the end of a container. It is separate from `changed`, because waking them for every
    /// change is expensive with thousands of nodes.
    ended: Notify,
    is_for_local_cluster: bool,
}

#[derive(Default)]
struct HollowState {
    sandboxes: BTreeMap<String, SandboxState>,
    env: BTreeMap<String, Vec<(String, String)>>,
    log: Vec<String>,
    readings: SignalObservations,
    is_machine_ending: bool,
    refuses_waits: bool,
}

impl HollowRuntime {
    /// Creates a runtime that records no calls, reports no usage, and ends containers whose command is `true`.
    pub(super) fn for_local_cluster() -> HollowRuntime {
        HollowRuntime { is_for_local_cluster: true, ..HollowRuntime::default() }
    }

    /// Sets the remaining resources of the machine.
    pub fn set_readings(&self, readings: SignalObservations) {
        lock(&self.state).readings = readings;
    }

    /// Makes a later stop of the agent look like a shutdown of the machine.
    pub fn end_machine(&self) {
        lock(&self.state).is_machine_ending = true;
    }

    /// Makes each wait for a container fail, as when the runtime is out of reach.
    pub fn refuse_waits(&self) {
        lock(&self.state).refuses_waits = true;
    }

    /// The ids of the running containers.
    pub fn running(&self) -> Vec<String> {
        let state = lock(&self.state);
        let all = state.sandboxes.values().flat_map(|sandbox| &sandbox.containers);
        let mut ids: Vec<String> =
            all.filter(|c| matches!(c.state, State::Running { .. })).map(|c| c.id.clone()).collect();
        ids.sort();
        ids
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.state).sandboxes.is_empty()
    }

    /// The calls that the runtime got, in order.
    pub fn log(&self) -> Vec<String> {
        lock(&self.state).log.clone()
    }

    pub fn env(&self, id: &str) -> Vec<(String, String)> {
        lock(&self.state).env.get(id).cloned().unwrap_or_default()
    }

    /// Ends a container as if by itself.
    pub fn crash(&self, id: &str, code: i32) {
        self.end(id, code);
    }

    pub async fn until_running(&self, id: &str) {
        self.until(|running| running.iter().any(|other| other == id)).await;
    }

    /// Waits until the set of running containers meets a condition.
    pub async fn until(&self, holds: impl Fn(&[String]) -> bool) {
        loop {
            let changed = self.changed.notified();
            if holds(&self.running()) {
                return;
            }
            changed.await;
        }
    }

    /// Kills a sandbox with its containers.
    pub fn kill_sandbox(&self, id: &str) {
        let mut state = lock(&self.state);
        let Some(sandbox) = state.sandboxes.get_mut(id) else { return };
        sandbox.ready = false;
        let containers: Vec<String> = sandbox.containers.iter().map(|container| container.id.clone()).collect();
        drop(state);
        containers.iter().for_each(|id| self.end(id, 137));
    }

    /// Reboots the machine, which leaves nothing.
    pub fn reboot(&self) {
        lock(&self.state).sandboxes.clear();
        self.ended.notify_waiters();
        self.changed.notify_waiters();
    }

    /// Adds a running container that the agent does not know.
    pub fn plant(&self, uid: &str, pod: &str, name: &str) {
        let pod = PodRef { namespace: "d".into(), name: pod.into(), uid: uid.into() };
        let spec = ContainerSpec {
            id: format!("{uid}-{name}-0"),
            name: name.into(),
            image: "x:1".into(),
            ..ContainerSpec::default()
        };
        let id = format!("{uid}-0");
        let mut sandbox = sandbox(&SandboxSpec { id: id.clone(), pod, ..SandboxSpec::default() });
        sandbox.containers.push(container(&spec, Timestamp::now()));
        lock(&self.state).sandboxes.insert(id, sandbox);
    }

    fn find<T>(&self, id: &str, with: impl FnOnce(&mut ContainerState) -> T) -> Option<T> {
        let mut state = lock(&self.state);
        let mut all = state.sandboxes.values_mut().flat_map(|sandbox| &mut sandbox.containers);
        all.find(|container| container.id == id).map(with)
    }

    fn end(&self, id: &str, code: i32) {
        self.find(id, |container| {
            if let State::Running { since, .. } = container.state {
                let finished_at = Timestamp::now();
                let exit = Exit { code, signal: None, oom_killed: false, started_at: Some(since), finished_at };
                container.state = State::Exited(exit);
            }
        });
        self.ended.notify_waiters();
        self.changed.notify_waiters();
    }

    fn note(&self, line: String) {
        if !self.is_for_local_cluster {
            lock(&self.state).log.push(line);
        }
        self.changed.notify_waiters();
    }
}

/// Keeps only the part of the spec that the agent reads later: there may be thousands of nodes in this process.
fn sandbox(spec: &SandboxSpec) -> SandboxState {
    let SandboxSpec { id, pod, attempt, .. } = spec;
    let spec = SandboxSpec { id: id.clone(), pod: pod.clone(), attempt: *attempt, ..SandboxSpec::default() };
    SandboxState { spec, ready: true, containers: Vec::new() }
}

fn container(spec: &ContainerSpec, since: Timestamp) -> ContainerState {
    ContainerState {
        id: spec.id.clone(),
        name: spec.name.clone(),
        attempt: spec.attempt,
        image: spec.image.clone(),
        image_id: spec.image_id.clone(),
        cgroup: String::new(),
        stop_signal: None,
        state: State::Running { pid: 0, since },
    }
}

#[tonic::async_trait]
impl RuntimeBackend for HollowRuntime {
    async fn list(&self) -> Result<Vec<SandboxState>, RuntimeError> {
        Ok(lock(&self.state).sandboxes.values().cloned().collect())
    }

    async fn create_sandbox(&self, spec: &SandboxSpec) -> Result<SandboxNetwork, RuntimeError> {
        lock(&self.state).sandboxes.insert(spec.id.clone(), sandbox(spec));
        self.note(format!("create sandbox {}", spec.id));
        Ok(SandboxNetwork::Namespace("/run/netns".into()))
    }

    async fn has_sandbox(&self, id: &str) -> Result<bool, RuntimeError> {
        Ok(lock(&self.state).sandboxes.get(id).is_some_and(|sandbox| sandbox.ready))
    }

    async fn remove_sandbox(&self, id: &str) -> Result<(), RuntimeError> {
        lock(&self.state).sandboxes.remove(id);
        self.ended.notify_waiters();
        self.note(format!("remove sandbox {id}"));
        Ok(())
    }

    async fn start(&self, spec: &ContainerSpec) -> Result<Timestamp, StartError> {
        let since = Timestamp::now();
        let mut state = lock(&self.state);
        if !self.is_for_local_cluster {
            state.env.insert(spec.id.clone(), spec.env.clone());
        }
        let sandbox = state.sandboxes.get_mut(&spec.sandbox_id);
        sandbox.ok_or_else(|| StartError::Create("no sandbox".into()))?.containers.push(container(spec, since));
        drop(state);
        self.note(format!("start {}", spec.id));
        if self.is_for_local_cluster && spec.args == ["true"] {
            self.end(&spec.id, 0);
        }
        Ok(since)
    }

    async fn wait(&self, id: &str) -> Result<Exit, RuntimeError> {
        if lock(&self.state).refuses_waits {
            self.note(format!("refuse wait {id}"));
            return Err("out of reach".into());
        }
        loop {
            let ended = self.ended.notified();
            match self.find(id, |container| container.state.clone()) {
                None => return Err("no such container".into()),
                Some(State::Exited(exit)) => return Ok(exit),
                Some(State::Running { .. }) => ended.await,
            }
        }
    }

    async fn stop(&self, id: &str, _: Duration) -> Result<(), RuntimeError> {
        self.note(format!("stop {id}"));
        self.end(id, 143);
        Ok(())
    }

    async fn resize(&self, id: &str, resources: &Resources) -> Result<(), RuntimeError> {
        self.note(format!("resize {id} {}", resources.cpu_shares.unwrap_or_default()));
        Ok(())
    }

    async fn remove_container(&self, id: &str) -> Result<(), RuntimeError> {
        for sandbox in lock(&self.state).sandboxes.values_mut() {
            sandbox.containers.retain(|container| container.id != id);
        }
        Ok(())
    }

    async fn exec(&self, _: &str, _: &[String], _: Duration) -> Result<ExecOutput, RuntimeError> {
        Ok(ExecOutput::default())
    }

    async fn run(&self, _: &str, _: &[String], _: StdioOptions) -> Result<AttachedProcess, RuntimeError> {
        Err("nothing runs here".into())
    }

    async fn attach(&self, _: &str, _: StdioOptions) -> Result<AttachedProcess, RuntimeError> {
        Err("nothing runs here".into())
    }

    fn network_namespace(&self, _: &str) -> Option<PathBuf> {
        None
    }

    /// Each container uses a tenth of a core and some memory, so that heartbeats are as large as those of real nodes.
    async fn usage(&self) -> Vec<Usage> {
        let now = Timestamp::now();
        let mut all = Vec::new();
        for sandbox in lock(&self.state).sandboxes.values() {
            all.extend(sandbox.containers.iter().filter_map(|container| {
                let State::Running { since, .. } = container.state else { return None };
                let lived = u64::try_from(now.duration_since(since).as_nanos()).unwrap_or(0);
                let (memory_bytes, cpu_nanoseconds) =
                    if self.is_for_local_cluster { (0, 0) } else { (16 << 20, lived / 10) };
                Some(Usage {
                    pod_uid: sandbox.spec.pod.uid.clone(),
                    container: container.name.clone(),
                    memory_bytes,
                    cache_bytes: 0,
                    cpu_nanoseconds,
                })
            }));
        }
        all
    }

    fn version(&self) -> String {
        // Clients recognize simulated nodes by this name.
        if self.is_for_local_cluster { "simulated://1" } else { "hollow://1" }.into()
    }
}

#[tonic::async_trait]
impl Host for HollowRuntime {
    /// Not the real usage: thousands of nodes would all read the files of the same machine.
    fn usage(&self) -> MachineUsage {
        MachineUsage::default()
    }

    /// The values that the test has set.
    fn readings(&self) -> SignalObservations {
        lock(&self.state).readings.clone()
    }

    async fn is_shutting_down(&self) -> bool {
        lock(&self.state).is_machine_ending
    }
}
