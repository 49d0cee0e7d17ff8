//! Records what ran before a project's first release as a release too, so that the first one can be rolled back.

use copepod_api::{
    Timestamp, group_version,
    json::{self, at, text_at},
    projects::OWNER_ANNOTATIONS,
    releases::{ReleaseCause, ReleaseSpec, ReleaseStatus, ReleasedObject, content::ReleaseContent},
    resource::JOBS,
};
use copepod_store::View;
use serde_json::Value;

use crate::{ReleaseDraft, draft::member, drift, images, observed, snapshot, writes::target};

/// Describes the previously applied objects that a draft writes or deletes. Returns `None` if none is a workload.
pub fn adopt(
    view: &View,
    draft: &ReleaseDraft,
    now: Timestamp,
) -> Option<(ReleaseSpec, ReleaseStatus, ReleaseContent)> {
    let mut members = Vec::new();
    let mut manifests = Vec::new();
    for (key, next) in draft.targets() {
        let Some(object) = view.object(&key) else { continue };
        if object.meta.is_terminating() || snapshot::applied_fields(&object.to_value()).is_none() {
            continue;
        }

        let step = (key.resource != JOBS).then_some(0);
        let manifest = with_owner_of(snapshot::take(object, next), next);
        let target = target(key, &group_version(text_at(&manifest, "apiVersion")).version);
        let (released, manifest) = member(&target, manifest);
        members.push(ReleasedObject { step, ..released });
        manifests.push(manifest);
    }
    members.iter().find(|object| images::has_template(&object.resource()) && object.step.is_some())?;

    let (phase, message) = observed::outcome(view, &draft.namespace, &members, now);
    let spec = ReleaseSpec {
        project: draft.spec.project.clone(),
        title: draft.spec.title.clone(),
        number: draft.history.next_number(),
        cause: ReleaseCause::Adopted,
        objects: members,
        ..ReleaseSpec::default()
    };
    let status = ReleaseStatus {
        phase,
        message,
        since: Some(now),
        rolled_out_at: Some(now),
        templates: drift::templates(view, &draft.namespace, &spec),
        digests: crate::pins::late_digests(view, &draft.namespace, &spec),
        ..ReleaseStatus::default()
    };
    let ReleaseContent { user, options, .. } = &draft.content;
    Some((
        spec,
        status,
        ReleaseContent { user: user.clone(), options: options.clone(), manifests, ..Default::default() },
    ))
}

/// Marks a snapshot with the project that adopts it, so that a rollback does not return the object to its previous one.
fn with_owner_of(mut snapshot: Value, next: &Value) -> Value {
    for name in OWNER_ANNOTATIONS {
        if let Some(owner) = at(next, "metadata.annotations").get(name) {
            json::set_field(&mut snapshot, ["metadata", "annotations", name], owner.clone());
        }
    }
    snapshot
}
