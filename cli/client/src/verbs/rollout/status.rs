//! `copepod rollout status`. It waits as kubectl does, also while pods are stuck, and prints kubectl's sentences for the
//! scripts that read them. It fails earlier only if the rollout can never succeed.

use std::time::Duration;

use copepod_api::{
    Object,
    json::{find_number, text_at},
    releases::{Release, ReleasePhase},
    resource::{DAEMON_SETS, DEPLOYMENTS},
    rollouts::workloads::{WorkloadObjects, WorkloadVerdict, is_observed, rollout_failure},
};

use super::{Workload, check_not_paused};
use crate::{
    cluster::workloads::log_of_failure,
    deploy::releases::{follow::after_phase, lists::WorkloadLists},
    error::{CliError, CliResult},
    follow::Wait,
    output::{plain, say},
};

impl Workload<'_> {
    pub(super) async fn status(&self, timeout: Duration) -> CliResult {
        let mut wait = Wait::new(self.client, &self.label).timeout(Some(timeout).filter(|it| !it.is_zero()));

        let mut history = self.releases().await.unwrap_or_default();
        if let Some(failed) = history.problem().filter(|failed| history.live() != Some(failed)) {
            eprintln!("warning: {} failed: {}", failed.title(), plain(&failed.status.message));
        }

        // The workload does not show that a release has yet to apply it.
        while let Some(release) = history.migrating() {
            eprintln!("{} waits for its migrations", release.title());
            match after_phase(&mut wait, self.namespace, &release.metadata.name, ReleasePhase::Migrating).await? {
                Some(release) if release.status.phase == ReleasePhase::Failed => return Err(failed(&release)),
                Some(release) if release.status.phase == ReleasePhase::Migrating => {
                    return Err(timed_out(&release.status.message));
                }
                _ => history = self.releases().await.unwrap_or_default(),
            }
        }

        let success = self.until_ready(&mut wait).await?;

        // The ready pods may be those that a rollback has brought back.
        if let Some(awaited) = history.newest().filter(|newest| newest.is_under_way())
            && let Some(history) = self.releases().await
            && let Some(release) = history.get(awaited.spec.number)
            && release.status.phase == ReleasePhase::RolledBack
        {
            return Err(failed(release));
        }
        say!("{success}");
        Ok(())
    }

    /// Returns the sentence for the finished rollout.
    async fn until_ready(&self, wait: &mut Wait) -> CliResult<String> {
        let mut lists = WorkloadLists::new(self.client);
        lists.include(wait, std::slice::from_ref(&self.key)).await?;

        let mut printed = String::new();
        loop {
            let verdict = lists.judge(wait, &self.key).await?;
            let workload = lists.find(&self.key);
            let workload = workload.ok_or_else(|| CliError::new(format!("{} not found (NotFound)", self.label)))?;
            self.check_has_rollouts(workload.value())?;

            let sentence = kubectl_sentence(workload, verdict.is_none());
            let Some(verdict) = verdict else { return Ok(sentence) };
            check_not_paused(workload.value(), &self.label, self.namespace)?;
            if verdict.has_failed() {
                return Err(self.failure(workload, &verdict).await);
            }
            if wait.is_late() {
                return Err(timed_out(&verdict.to_string()));
            }

            if sentence != printed {
                say!("{sentence}");
                printed = sentence;
            }
            if !verdict.pod.is_empty() || verdict.is_stuck() {
                wait.report(&verdict.reason);
            }
            lists.next(wait, None).await?;
        }
    }

    async fn failure(&self, workload: &Object, verdict: &WorkloadVerdict) -> CliError {
        let Workload { label, name, namespace, .. } = self;
        let log = log_of_failure(self.client, namespace, &verdict.pod, &verdict.container).await;
        if let Some(failure) = rollout_failure(workload) {
            let why = failure.message();
            return CliError::new(format!("deployment \"{name}\" exceeded its progress deadline: {why}{log}"));
        }

        let error = CliError::new(format!("{label} cannot be rolled out: {}{log}", verdict.reason));
        error.hint(match self.project().await {
            Some(project) => format!("roll back with `copepod rollback {project} -n {namespace}`"),
            None => format!("roll back with `copepod rollout undo {label} -n {namespace}`"),
        })
    }
}

fn failed(release: &Release) -> CliError {
    CliError::new(format!("{} failed: {}", release.title(), release.status.message))
}

fn timed_out(why: &str) -> CliError {
    CliError::new(format!("timed out waiting for the condition: {why}"))
}

/// Returns what `kubectl rollout status` prints for a workload.
fn kubectl_sentence(workload: &Object, is_ready: bool) -> String {
    let name = workload.key.name();
    let count = |path: &str| find_number(workload.value(), path).unwrap_or(0);
    let (kind, units, [wanted, updated, available]) = match &workload.key.resource {
        own if *own == DEPLOYMENTS => (
            "deployment",
            "replicas",
            ["spec.replicas", "status.updatedReplicas", "status.availableReplicas"].map(count),
        ),
        own if *own == DAEMON_SETS => {
            let paths = ["status.desiredNumberScheduled", "status.updatedNumberScheduled", "status.numberAvailable"];
            ("daemon set", "pods", paths.map(count))
        }
        _ => return stateful_set_sentence(workload, is_ready),
    };

    let waiting = format!("Waiting for {kind} \"{name}\" rollout to finish");
    let n_old = count("status.replicas") - updated;
    if is_ready {
        format!("{kind} \"{name}\" successfully rolled out")
    } else if !is_observed(workload) {
        format!("Waiting for {kind} spec update to be observed...")
    } else if updated < wanted {
        format!("{waiting}: {updated} out of {wanted} new {units} have been updated...")
    } else if n_old > 0 {
        format!("{waiting}: {n_old} old replicas are pending termination...")
    } else {
        format!("{waiting}: {available} of {updated} updated {units} are available...")
    }
}

fn stateful_set_sentence(set: &Object, is_ready: bool) -> String {
    let count = |path: &str| find_number(set.value(), path).unwrap_or(0);
    let updated = count("status.updatedReplicas");
    let n_unavailable = count("spec.replicas") - count("status.availableReplicas");
    let revision = text_at(set.value(), "status.updateRevision");

    if !is_observed(set) {
        return "Waiting for statefulset spec update to be observed...".to_owned();
    }
    if n_unavailable > 0 {
        return format!("Waiting for {n_unavailable} pods to be ready...");
    }
    match (find_number(set.value(), "spec.updateStrategy.rollingUpdate.partition"), is_ready) {
        (Some(_), true) => format!("partitioned roll out complete: {updated} new pods have been updated..."),
        (Some(partition), false) => format!(
            "Waiting for partitioned roll out to finish: {updated} out of {} new pods have been updated...",
            count("spec.replicas") - partition
        ),
        (None, true) => format!("statefulset rolling update complete {updated} pods at revision {revision}..."),
        (None, false) => {
            format!("waiting for statefulset rolling update to complete {updated} pods at revision {revision}...")
        }
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Key, Revision};
    use serde_json::json;

    use super::*;

    /// The expected sentences are those of `rollout_status.go` in kubectl.
    #[test]
    fn a_deployment_is_described_as_by_kubectl() {
        let waiting = "Waiting for deployment \"web\" rollout to finish";
        for (observed, [all, updated, available], is_ready, expected) in [
            (1, [2, 2, 2], false, "Waiting for deployment spec update to be observed...".to_owned()),
            (2, [3, 1, 2], false, format!("{waiting}: 1 out of 2 new replicas have been updated...")),
            (2, [3, 2, 2], false, format!("{waiting}: 1 old replicas are pending termination...")),
            (2, [2, 2, 1], false, format!("{waiting}: 1 of 2 updated replicas are available...")),
            (2, [2, 2, 2], true, "deployment \"web\" successfully rolled out".to_owned()),
        ] {
            let status = json!({
                "observedGeneration": observed, "replicas": all, "updatedReplicas": updated, "availableReplicas": available,
            });
            let value = json!({"metadata": {"generation": 2}, "spec": {"replicas": 2}, "status": status});
            let key = Key::new(DEPLOYMENTS, "default", "web");
            let deployment = Object::store(key, &EncodedObject::encode(&value), Revision(1)).unwrap();
            assert_eq!(kubectl_sentence(&deployment, is_ready), expected);
        }
    }
}
