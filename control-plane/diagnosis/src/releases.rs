//! Why a release has failed or does not go on, and what a workload has to do with one.

use copepod_api::{
    Key, Object,
    releases::{Release, ReleaseCause, ReleaseHistory, ReleasePhase},
    resource::PODS,
};
use copepod_problems::{Cause, ContainerLogChoice, Finding, FindingSubject};

use crate::{inquiry::Inquiry, workloads};

pub fn explain(inquiry: &mut Inquiry<'_>, object: &Object) {
    let Some(release) = Release::of(object) else { return };
    if release.spec.cause == ReleaseCause::Adopted && release.status.phase == ReleasePhase::Superseded {
        let message = format!("a rollback skips it, unless --to names it: {}", release.status.message);
        inquiry.findings.push(Finding::new(Cause::Remark, object, message));
    }
    let history = copepod_releases::history(inquiry.view, object.key.namespace(), &release.spec.project);
    let Some(finding) = finding(object, &release, &history).or_else(|| edits(object, &release, &history)) else {
        return;
    };
    let is_current = finding.past.is_none();
    inquiry.findings.push(finding);
    let n_findings = inquiry.findings.len();
    // The workloads of an earlier release are those of a later one by now.
    if is_current && release.status.phase != ReleasePhase::RolledBack {
        let applied = release.spec.objects.iter().filter(|it| it.step.is_some() && !release.holds_back(it));
        for member in applied.filter(|it| !it.images.is_empty() && it.plural != "cronjobs") {
            if let Some(workload) = inquiry.read(&member.key(object.key.namespace())) {
                workloads::explain(inquiry, workload);
            }
        }
    }
    // Its node keeps the log of a deleted pod for a while.
    let failure = release.status.failure.filter(|it| !it.pod.is_empty() && inquiry.findings.len() == n_findings);
    if let Some(failure) = failure.filter(|_| is_current && inquiry.may_list(&PODS, object.key.namespace())) {
        inquiry.findings.push(Finding {
            object: FindingSubject::new(&Key::new(PODS, object.key.namespace(), failure.pod), "Pod"),
            container: Some(failure.container),
            log: Some(ContainerLogChoice::Current),
            ..Finding::new(Cause::Exited, object, "it has failed the release")
        });
    }
}

/// Tells that a workload is not what was last applied, because that release has failed or has not got to it.
pub fn explain_for_workload(inquiry: &mut Inquiry<'_>, workload: &Object) {
    let namespace = workload.key.namespace();
    for history in copepod_releases::histories(inquiry.view, Some(namespace)) {
        let is_about_it = |it: &&Release| {
            let has_not_taken_over = it.status.rolled_out_at.is_none() || it.status.phase == ReleasePhase::RolledBack;
            has_not_taken_over && it.spec.objects.iter().any(|it| !it.migration && it.key(namespace) == workload.key)
        };
        let Some(release) = history.migrating().or(history.problem()).filter(is_about_it) else { continue };
        if let Some(finding) = inquiry.read(&release.key()).and_then(|object| finding(object, release, &history)) {
            // The workload itself is as it should be.
            inquiry.findings.push(Finding { past: release.status.since, ..finding });
        }
    }
}

fn finding(object: &Object, release: &Release, history: &ReleaseHistory) -> Option<Finding> {
    let Release { spec, status, metadata } = release;
    // The command has the stored name, because several projects may have the same title.
    let rollback = format!("`copepod rollback {} -n {}`", spec.project, metadata.namespace);
    let running = history.live().filter(|live| live.spec.number != spec.number);
    let (cause, state, cure) = match status.phase {
        ReleasePhase::Succeeded | ReleasePhase::Superseded | ReleasePhase::Cancelled => return None,
        ReleasePhase::Migrating if running.is_some() => {
            (Cause::Waiting, "waits for its migrations", format!("to cancel it, run {rollback}"))
        }
        ReleasePhase::Migrating => {
            (Cause::Waiting, "waits for its migrations", "if it is stuck, apply a fix".to_owned())
        }
        ReleasePhase::Progressing => (Cause::Waiting, "is being rolled out", "if it is stuck, apply a fix".to_owned()),
        ReleasePhase::RolledBack => (Cause::RolledBack, "was rolled back", "apply a fix".to_owned()),
        ReleasePhase::Failed if status.rolled_out_at.is_none() => {
            let flag = spec.image_flag();
            (
                Cause::JobFailed,
                "has failed before its rollout",
                format!("apply a fix, or apply again{flag} to try again"),
            )
        }
        ReleasePhase::Failed if !status.changed.is_empty() => {
            (Cause::RolloutStuck, "has failed, and was edited since", "apply again to make a new release".to_owned())
        }
        ReleasePhase::Failed if history.previous().is_none() => {
            (Cause::RolloutStuck, "has failed", "apply a fix".to_owned())
        }
        ReleasePhase::Failed => (Cause::RolloutStuck, "has failed", format!("apply a fix, or run {rollback}")),
    };
    let colon = if status.message.is_empty() { "" } else { ": " };
    let message = format!("release {} of {} {state}{colon}{}", spec.number, spec.shown_name(), status.message);
    let mut finding = Finding::new(cause, object, message);
    let is_current = history.newest().into_iter().chain(history.problem()).any(|it| it.spec.number == spec.number);
    if !is_current {
        return Some(Finding { past: status.since, ..finding });
    }
    finding.details.extend(running.map(|live| format!("release {} is live", live.spec.number)));
    Some(finding.cure(cure))
}

/// The finding for a live release whose workloads were changed without a release.
fn edits(object: &Object, release: &Release, history: &ReleaseHistory) -> Option<Finding> {
    let Release { spec, status, metadata } = release;
    if status.changed.is_empty() || history.live()?.spec.number != spec.number {
        return None;
    }
    let changed = status.changed.join(", ");
    let message =
        format!("{changed} changed since release {} of {}, without a release", spec.number, spec.shown_name());
    let cure = format!(
        "find the changes with `copepod history -n {0}`; revert them with `copepod rollback {1} -n {0}`, or put them \
         into the manifests and apply again",
        metadata.namespace, spec.project
    );
    Some(Finding::new(Cause::Condition, object, message).cure(cure))
}
