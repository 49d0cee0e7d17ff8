//! Runs the commands that a pod's annotations name for before and after a backup of its volumes. The annotations are
//! Velero's.
//!
//! A post hook runs whenever its pre hook has begun. So it is written down first, and an agent that starts runs those
//! that an earlier one has left.
//!
//! What a hook prints may hold a password. It goes into an event of its pod, and nowhere else.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_api::{Timestamp, time::parse_duration};
use copepod_base::{Durability, lock, replace_file, task};
use copepod_interfaces::PodRef;
use copepod_pod_workers::{PodView, mask_output};
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::VolumeTransfers;

const PRE: &str = "pre.hook.backup.velero.io";
const POST: &str = "post.hook.backup.velero.io";
/// The older name of the pre hook.
const UNPREFIXED: &str = "hook.backup.velero.io";

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// The other volumes of a backup wait meanwhile.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

const TIME_USED_UP: &str = "the hooks of its namespace have used up the backup's --hook-timeout";

/// How much of the end of a failed command's output is shown.
const OUTPUT_CHARS_MAX: usize = 300;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct BackupHook {
    container: String,
    command: Vec<String>,
    /// `on-error: Continue`.
    may_fail: bool,
    timeout: Duration,
}

impl BackupHook {
    fn of(pod: &Pod, prefix: &str) -> Result<Option<BackupHook>, String> {
        let get = |field: &str| {
            let value = pod.metadata.annotations.as_ref()?.get(&format!("{prefix}/{field}"))?;
            Some(value.trim()).filter(|value| !value.is_empty())
        };
        let invalid = |field: &str, expected: &str| format!("annotation {prefix}/{field} must be {expected}");
        let Some(command) = get("command") else { return Ok(None) };
        let command = match command.starts_with('[') {
            true => serde_json::from_str(command).ok().filter(|words: &Vec<String>| !words.is_empty()),
            false => Some(vec![command.to_owned()]),
        };
        let command =
            command.ok_or_else(|| invalid("command", r#"a program, or a JSON array like ["sh", "-c", "sync"]"#))?;
        let containers =
            pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
        let mut names = containers.map(|container| &container.name);
        let container = names.find(|name| get("container").is_none_or(|wanted| wanted == *name));
        let container = container.ok_or_else(|| invalid("container", "the name of a container of the pod"))?.clone();
        let may_fail = match get("on-error") {
            None | Some("Fail") => false,
            Some("Continue") => true,
            Some(_) => return Err(invalid("on-error", "Fail or Continue")),
        };
        let timeout = get("timeout").map_or(Some(TIMEOUT_DEFAULT), parse_duration).filter(|it| *it <= TIMEOUT_MAX);
        let timeout =
            timeout.ok_or_else(|| invalid("timeout", "a duration with a unit, such as 90s, of at most 1h"))?;
        let timeout = if timeout.is_zero() { TIMEOUT_DEFAULT } else { timeout };
        Ok(Some(BackupHook { container, command, may_fail, timeout }))
    }

    fn both_of(pod: &Pod) -> Result<[Option<BackupHook>; 2], String> {
        let pre = BackupHook::of(pod, PRE).transpose().or_else(|| BackupHook::of(pod, UNPREFIXED).transpose());
        Ok([pre.transpose()?, BackupHook::of(pod, POST)?])
    }

    fn mentions_fsfreeze(&self) -> bool {
        self.command.iter().flat_map(|word| word.split([' ', '/', ';'])).any(|word| word == "fsfreeze")
    }

    /// It is ended after its timeout, or after `limit`. The error has nothing that the hook or the runtime printed.
    async fn run(
        &self,
        transfers: &VolumeTransfers,
        pod: &PodRef,
        phase: &str,
        limit: Option<Duration>,
    ) -> Result<(), String> {
        let run =
            transfers.workers.get(&pod.uid).and_then(|worker| worker.view.borrow().runs.get(&self.container).cloned());
        let timeout = limit.map_or(self.timeout, |limit| limit.min(self.timeout));
        let began = Instant::now();
        let (why, output) = match run.filter(|run| run.running) {
            None => (format!("container {} is not running", self.container), String::new()),
            Some(_) if timeout.is_zero() => (TIME_USED_UP.to_owned(), String::new()),
            Some(run) => match transfers.runtime.exec(&run.id, &self.command, timeout).await {
                Ok(output) if output.exit_code == 0 => return Ok(()),
                Ok(output) => (format!("exit status {}", output.exit_code), output.output),
                Err(error) if began.elapsed() < timeout => ("it could not be started".to_owned(), error.to_string()),
                Err(_) if timeout < self.timeout => (TIME_USED_UP.to_owned(), String::new()),
                Err(_) => (format!("it timed out after {timeout:?}"), String::new()),
            },
        };
        let message = format!("the {phase} hook of pod {} failed: {why}", pod.name);
        let output = mask_output(&transfers.node, pod, &output);
        transfers.events.warning(pod, None, "FailedBackupHook", with_output(&message, output.trim()));
        Err(message)
    }
}

fn with_output(message: &str, output: &str) -> String {
    let skipped = output.chars().count().saturating_sub(OUTPUT_CHARS_MAX);
    let end: String = output.chars().skip(skipped).map(|it| if it == '\n' { ' ' } else { it }).collect();
    if end.is_empty() { message.to_owned() } else { format!("{message}: {end}") }
}

/// The time that the administrator allows the hooks of one backup, and how much of it they have taken.
pub struct HookBudget {
    limit: Option<Duration>,
    spent: Mutex<Duration>,
}

impl HookBudget {
    pub fn of(millis: Option<u64>) -> Arc<HookBudget> {
        Arc::new(HookBudget { limit: millis.map(Duration::from_millis), spent: Mutex::default() })
    }

    /// `None` if there is no limit.
    pub fn spent(&self) -> Option<Duration> {
        self.limit.map(|_| *lock(&self.spent))
    }

    fn left(&self) -> Option<Duration> {
        self.limit.map(|limit| limit.saturating_sub(*lock(&self.spent)))
    }
}

/// A post hook that has to run, as it is written down.
#[derive(Serialize, Deserialize)]
struct DuePostHook {
    pod: PodRef,
    hook: BackupHook,
    /// The second at which the pre hook has ended at the latest.
    not_before: i64,
}

impl DuePostHook {
    fn write(&self, record: &Path) -> io::Result<()> {
        fs::create_dir_all(record.parent().unwrap_or(record))?;
        replace_file(record, &serde_json::to_vec(self)?, Durability::Processes)
    }

    async fn run(self, transfers: Arc<VolumeTransfers>, record: PathBuf) -> Result<(), String> {
        let outcome = self.hook.run(&transfers, &self.pod, "post", None).await;
        let _ = fs::remove_file(record);
        outcome
    }
}

/// In memory, which a full disk does not touch and which ends with the containers when the machine does.
fn records(transfers: &VolumeTransfers) -> PathBuf {
    transfers.node.memory_dir.join("backup-hooks")
}

/// The hooks of one backup, for a thread that may block. The post hooks run when it is dropped, at the latest.
pub struct BackupHooks {
    transfers: Arc<VolumeTransfers>,
    runtime: Handle,
    budget: Arc<HookBudget>,
    due: Vec<(DuePostHook, PathBuf)>,
    /// The uids of the pods whose pre hook has succeeded.
    pub prepared: Vec<String>,
    /// Failures that the annotations allow.
    pub notes: Vec<String>,
}

impl BackupHooks {
    pub fn new(transfers: Arc<VolumeTransfers>, runtime: Handle, budget: Arc<HookBudget>) -> BackupHooks {
        BackupHooks { transfers, runtime, budget, due: Vec::new(), prepared: Vec::new(), notes: Vec::new() }
    }

    /// Runs the pre hooks of these pods, one after the other. Returns whether any of them has a hook.
    pub fn run_pre(&mut self, pods: &[PodView], has_local_volume: bool) -> Result<bool, String> {
        let mut all = Vec::new();
        for view in pods {
            let of_pod = |why: String| format!("pod {}: {why}", view.pod.name);
            let hooks = BackupHook::both_of(&view.spec).map_err(of_pod)?;
            if has_local_volume && hooks.iter().flatten().any(BackupHook::mentions_fsfreeze) {
                let why = "its backup hook runs fsfreeze, which on a local volume stops the node's whole file system";
                return Err(of_pod(format!("{why}; remove the hook, since the pod is paused for the backup anyway")));
            }
            let mut containers = view.spec.spec.iter().flat_map(|spec| &spec.containers);
            match hooks {
                [None, None] => (),
                _ if !containers.any(|it| view.runs.get(&it.name).is_some_and(|run| run.running)) => {
                    self.notes.push(of_pod("its backup hooks did not run, since no container is running".to_owned()));
                }
                hooks => all.push((&view.pod, hooks)),
            }
        }
        let has_hooks = !all.is_empty();
        all.into_iter().try_for_each(|(pod, hooks)| self.begin(pod, hooks)).map(|()| has_hooks)
    }

    fn begin(&mut self, pod: &PodRef, [pre, post]: [Option<BackupHook>; 2]) -> Result<(), String> {
        let limit = self.budget.left();
        // A pre hook without time does not begin, so there is nothing for the post hook to release.
        let post = post.filter(|_| pre.is_none() || limit != Some(Duration::ZERO));
        let has_post = post.is_some();
        if let Some(hook) = post {
            let longest = pre.as_ref().map_or(0, |pre| pre.timeout.as_secs() as i64 + 1);
            let due = DuePostHook { pod: pod.clone(), hook, not_before: Timestamp::now().as_second() + longest };
            let record = records(&self.transfers).join(format!("{:016x}.json", rand::random::<u64>()));
            due.write(&record).map_err(|error| format!("cannot write {}: {error}", record.display()))?;
            self.due.push((due, record));
        }
        let Some(pre) = pre else { return Ok(()) };
        let (transfers, own, may_fail) = (self.transfers.clone(), pod.clone(), pre.may_fail);
        let outcome = self.wait(None, async move { pre.run(&transfers, &own, "pre", limit).await });
        let outcome = outcome.unwrap_or_else(|| Err(TIME_USED_UP.to_owned()));
        if let Some((due, record)) = self.due.last_mut().filter(|_| has_post) {
            due.not_before = 0;
            // The record of before only makes the next agent wait longer.
            let _ = due.write(record);
        }
        match outcome {
            Ok(()) => self.prepared.push(pod.uid.clone()),
            Err(why) if may_fail => self.notes.push(why),
            Err(why) => return Err(why),
        }
        Ok(())
    }

    /// Runs the post hooks that are due, the last first. Returns the failures that the annotations do not allow.
    pub fn run_post(&mut self) -> Vec<String> {
        let mut failures = Vec::new();
        while let Some((due, record)) = self.due.pop() {
            let may_fail = due.hook.may_fail;
            let unfinished = format!("the post hook of pod {} is still running: {TIME_USED_UP}", due.pod.name);
            // It releases what the pre hook has locked, so it is left to finish when the backup stops waiting.
            let outcome = self.wait(self.budget.left(), due.run(self.transfers.clone(), record));
            if let Err(why) = outcome.unwrap_or(Err(unfinished)) {
                if may_fail { &mut self.notes } else { &mut failures }.push(why);
            }
        }
        failures
    }

    /// As a task, the work ends with the runtime, and leaves its record to the next agent. `None` if it still runs
    /// after `patience`.
    fn wait(
        &self,
        patience: Option<Duration>,
        work: impl Future<Output = Result<(), String>> + Send + 'static,
    ) -> Option<Result<(), String>> {
        let _entered = self.runtime.enter();
        let began = Instant::now();
        let running = task::isolated("backup hook", work);
        let ended = self.runtime.block_on(tokio::time::timeout(patience.unwrap_or(Duration::MAX), running));
        *lock(&self.budget.spent) += began.elapsed();
        Some(ended.ok()?.unwrap_or_else(|_| Err("the agent is stopping".into())))
    }
}

impl Drop for BackupHooks {
    fn drop(&mut self) {
        self.run_post();
    }
}

/// Returns whether a pod has a backup hook, valid or not.
pub fn has_hooks(view: &PodView) -> bool {
    !matches!(BackupHook::both_of(&view.spec), Ok([None, None]))
}

/// Starts the post hooks that an earlier agent has left. Called once, before any backup begins.
pub fn run_leftovers(transfers: &Arc<VolumeTransfers>) {
    for record in fs::read_dir(records(transfers)).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let json = fs::read(&record).ok().filter(|_| record.extension().is_some_and(|it| it == "json"));
        let Some(due) = json.and_then(|json| serde_json::from_slice::<DuePostHook>(&json).ok()) else {
            let _ = fs::remove_file(record);
            continue;
        };
        let transfers = transfers.clone();
        task::isolated("backup hook", async move {
            let seconds = (due.not_before - Timestamp::now().as_second()).max(0).unsigned_abs();
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            if let Some(mut worker) = transfers.workers.get(&due.pod.uid) {
                // A new worker takes a moment to find its containers.
                let found = worker.view.wait_for(|view| view.runs.contains_key(&due.hook.container));
                let _ = tokio::time::timeout(TIMEOUT_DEFAULT, found).await;
            }
            let pod = due.pod.name.clone();
            let outcome = due.run(transfers, record).await;
            tracing::info!(pod, ?outcome, "ran the post hook of a backup that the agent's restart had cut off");
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn hooks(annotations: Value) -> Result<[Option<BackupHook>; 2], String> {
        let spec = json!({"containers": [{"name": "db"}, {"name": "tools"}]});
        BackupHook::both_of(
            &serde_json::from_value(json!({"metadata": {"annotations": annotations}, "spec": spec})).unwrap(),
        )
    }

    #[test]
    fn annotations_are_read_with_the_defaults_of_velero() {
        let hook = |container: &str, command: &[&str], may_fail, seconds| {
            let command = command.iter().map(ToString::to_string).collect();
            Some(BackupHook { container: container.into(), command, may_fail, timeout: Duration::from_secs(seconds) })
        };
        let both = json!({
            "hook.backup.velero.io/command": "/bin/dump all",
            "post.hook.backup.velero.io/command": r#"["sh", "-c", "/sbin/fsfreeze -u /data"]"#,
            "post.hook.backup.velero.io/container": "tools",
            "post.hook.backup.velero.io/on-error": "Continue",
            "post.hook.backup.velero.io/timeout": "1m30s",
        });
        let found = hooks(both).unwrap();
        let post = hook("tools", &["sh", "-c", "/sbin/fsfreeze -u /data"], true, 90);
        assert_eq!(found, [hook("db", &["/bin/dump all"], false, 30), post]);
        assert_eq!(found.map(|hook| hook.unwrap().mentions_fsfreeze()), [false, true]);
        assert_eq!(hooks(json!({"pre.hook.backup.velero.io/container": "db"})), Ok([None, None]));
    }

    #[test]
    fn a_wrong_annotation_is_named() {
        let wrong = [("command", "[sync]"), ("command", "[]"), ("container", "web"), ("on-error", "Ignore")];
        for (field, value) in wrong.into_iter().chain([("timeout", "300"), ("timeout", "2h")]) {
            let mut annotations = json!({"pre.hook.backup.velero.io/command": "sync"});
            annotations[format!("{PRE}/{field}")] = json!(value);
            assert!(hooks(annotations).unwrap_err().starts_with(&format!("annotation {PRE}/{field} must be")));
        }
    }
}
