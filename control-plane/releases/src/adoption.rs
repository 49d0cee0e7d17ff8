//! Records what ran before a project's first release as a release too, so that the first one can be rolled back.

use copepod_api::{
    Timestamp, group_version,
    json::text_at,
    releases::{ReleaseCause, ReleaseSpec, ReleaseStatus, ReleasedObject, content::ReleaseContent},
    resource::JOBS,
};
use copepod_store::View;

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
        let manifest = snapshot::take(object, next);
        let target = target(key, &group_version(text_at(&manifest, "apiVersion")).version);
        let (released, manifest) = member(&target, manifest);
        members.push(ReleasedObject { step, ..released });
        manifests.push(manifest);
    }
    members.iter().find(|object| images::has_template(&object.resource()) && object.step.is_some())?;

    let (phase, message) = observed::outcome(view, &draft.namespace, &members);
    let spec = ReleaseSpec {
        project: draft.spec.project.clone(),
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
        ..ReleaseStatus::default()
    };
    let ReleaseContent { user, options, .. } = &draft.content;
    Some((
        spec,
        status,
        ReleaseContent { user: user.clone(), options: options.clone(), manifests, ..Default::default() },
    ))
}
