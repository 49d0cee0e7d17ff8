//! Decides which objects a release is judged by: those that it applies or restarts.
//!
//! A release of single files contains the changes of the releases before it. If those have failed or had no outcome,
//! their objects count too. Otherwise an unrelated file would turn a broken state into a target for rollbacks.

use std::collections::BTreeSet;

use copepod_api::{
    Key,
    releases::{Release, ReleaseCause, ReleasePhase, ReleaseSpec, ReleasedObject},
};
use copepod_store::View;

/// An object that counts for the outcome of a release.
pub struct JudgedObject<'a> {
    pub member: &'a ReleasedObject,
    /// Whether an automatic rollback of the release would revert this object.
    pub is_revertible: bool,
}

/// Returns the objects that count for the outcome of a release.
pub fn objects<'a>(view: &View, namespace: &str, spec: &'a ReleaseSpec) -> Vec<JudgedObject<'a>> {
    let mut revertible: BTreeSet<Key> = written(namespace, spec).collect();
    let mut inherited = BTreeSet::new();

    if spec.partial {
        let history = crate::history(view, namespace, &spec.project);
        let earlier = history.all().iter().filter(|it| it.spec.number < spec.number);
        let rolled_out = earlier.filter(|it| it.status.rolled_out_at.is_some() && !it.is_undone());

        let untested = rolled_out.clone().take_while(|it| is_untested(it));
        revertible.extend(untested.flat_map(|it| written(namespace, &it.spec)));

        let unproven = rolled_out.take_while(|it| is_untested(it) || it.status.phase == ReleasePhase::Failed);
        inherited.extend(unproven.flat_map(|it| written(namespace, &it.spec)));
    }

    let members = spec.objects.iter();
    let members =
        members.map(|member| JudgedObject { member, is_revertible: revertible.contains(&member.key(namespace)) });
    members.filter(|it| it.is_revertible || inherited.contains(&it.member.key(namespace))).collect()
}

/// Returns whether an apply was replaced before it had an outcome. It may be the cause of the next release's failure.
pub fn is_untested(release: &Release) -> bool {
    release.spec.cause == ReleaseCause::Apply
        && matches!(release.status.phase, ReleasePhase::Progressing | ReleasePhase::Superseded)
}

fn written(namespace: &str, spec: &ReleaseSpec) -> impl Iterator<Item = Key> {
    spec.objects.iter().filter(|it| it.is_written()).map(move |it| it.key(namespace))
}
