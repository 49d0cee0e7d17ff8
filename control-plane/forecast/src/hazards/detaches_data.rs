//! `detaches-data`: a workload would run without the PVC that has its data.
//!
//! A Compose file does not show that. Its PVCs are named after projects, services and paths, so moving a folder or
//! renaming a service selects another one. This rule compares workloads instead of files, so it covers every such
//! cause, and manifests too.

use std::{borrow::Cow, collections::BTreeSet, path::Path};

use copepod_api::{
    Key, Object, Resource,
    compose::{PROJECT_LABEL, SERVICE_LABEL, WRITTEN_AT_ANNOTATION, pod_template},
    config_copies,
    hazards::{Hazard, HazardKind},
    images::containers,
    json::{at, find_text, list_at, map_at, text_at},
    releases::APPLY_SET,
    request::TxnPurpose,
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PERSISTENT_VOLUME_CLAIMS, STATEFUL_SETS},
};
use copepod_releases::replacements::running_sets;
use serde_json::Value;

use super::WriteReview;

/// The workloads that continue. A Job does not, and every release may bring a new one.
const WORKLOADS: [Resource; 4] = [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, CRON_JOBS];

const ROLLBACK_FIX: &str = "to keep using that data, apply the earlier code with the current volumes instead";

/// A container's mount of a PVC. The PVC of a StatefulSet's first pod stands for all of its claim template.
#[derive(PartialEq)]
struct ClaimMount<'a> {
    path: &'a str,
    claim: Cow<'a, str>,
    is_writable: bool,
    /// Empty for the entire volume. It is `None` for an init container, or if only the PVC remembers the mount.
    sub_path: Option<&'a str>,
}

/// A workload that the requests create or change.
struct WorkloadWrite<'a> {
    review: &'a WriteReview<'a>,
    /// As it is after the requests.
    workload: &'a Object,
    /// The objects of all requests, if they apply the files of a project.
    applied: Option<&'a BTreeSet<Key>>,
    is_rollback: bool,
}

pub fn find(review: &WriteReview) -> Vec<Hazard> {
    let mut all_keys = None;
    let mut hazards = Vec::new();
    for request in review.requests.iter().filter(|request| WORKLOADS.contains(&request.target.resource)) {
        let key = request.target.key();
        let Some(workload) = review.after.object(&key).filter(|it| !it.meta.is_terminating()) else { continue };

        // An undo returns to earlier data on purpose, whereas a rollback is meant to revert only the code.
        let purpose = &request.options.purpose;
        if matches!(purpose, Some(TxnPurpose::Undo(_)))
            || review.before.count_in(&PERSISTENT_VOLUME_CLAIMS, Some(key.namespace())) == 0
            || review.before.object(&key).is_some_and(|old| has_same_mounts(old, workload))
        {
            continue;
        }

        let keys = &*all_keys.get_or_insert_with(|| review.requests.iter().map(|it| it.target.key()).collect());
        let applied = matches!(purpose, Some(TxnPurpose::Apply(_))).then_some(keys);
        let is_rollback = matches!(purpose, Some(TxnPurpose::Rollback(_)));
        hazards.extend(WorkloadWrite { review, workload, applied, is_rollback }.hazards());
    }
    hazards
}

impl<'a> WorkloadWrite<'a> {
    fn hazards(&self) -> Vec<Hazard> {
        let mounts = claim_mounts(self.workload.value());
        let has_data = |claim: &str| self.review.before.bound_volume(self.namespace(), claim).is_some();
        let is_left = |old: &&ClaimMount| old.is_writable && !old.is_among(&mounts) && has_data(&old.claim);
        let (own, others) = self.previous_mounts();

        let mut hazards = Vec::new();
        for old in own.iter().filter(|old| old.is_writable && old.sub_path.is_some() && has_data(&old.claim)) {
            let is_added = |new: &ClaimMount| new.claim == old.claim && new.sub_path.is_some() && !own.contains(new);
            if mounts.iter().any(is_added) && !mounts.iter().any(|new| new.shows_files_of(old)) {
                hazards.push(self.move_hazard(old));
            }
        }
        for old in own.iter().filter(is_left) {
            match mounts.iter().find(|new| new.path == old.path && !new.is_among(&own)) {
                Some(new) if has_data(&new.claim) => hazards.push(self.hazard(old, &format!("the PVC {}", new.claim))),
                Some(_) => hazards.push(self.hazard(old, "an empty volume")),
                None if !self.is_still_written(&old.claim) => hazards.push(self.hazard(old, "no PVC")),
                None => (),
            }
        }
        for old in others.iter().filter(is_left) {
            let is_empty = match mounts.iter().find(|new| new.path == old.path) {
                Some(new) => !has_data(&new.claim),
                None => has_mount_at(self.workload.value(), old.path),
            };
            if is_empty && !self.is_still_written(&old.claim) {
                hazards.push(self.hazard(old, "an empty volume"));
            }
        }
        hazards
    }

    fn hazard(&self, old: &ClaimMount, replacement: &str) -> Hazard {
        let ClaimMount { path, claim, .. } = old;
        let fix = if self.workload.meta.labels.get(SERVICE_LABEL).is_some() {
            let changed = if has_mount_at(self.workload.value(), path) { "name" } else { "path" };
            format!(
                "to keep using that data, restore the previous {changed}; or list `{claim}:{path}` in the service's \
                 `volumes`, and add `{claim}: {{external: true}}` to the top-level `volumes`"
            )
        } else {
            format!("to keep using that data, mount the PVC {claim} at {path}")
        };
        self.hazard_with_fix(old, replacement, fix)
    }

    /// Returns the hazard of a PVC that stays mounted, but at another path or with another subpath.
    fn move_hazard(&self, old: &ClaimMount) -> Hazard {
        let part = match old.sub_path.unwrap_or_default() {
            "" => "without a subpath".to_owned(),
            sub_path => format!("with the subpath {sub_path}"),
        };
        let replacement = if has_mount_at(self.workload.value(), old.path) { "other files" } else { "no PVC" };
        let fix = format!("to keep using that data, mount its volume at {} {part}, as before", old.path);
        self.hazard_with_fix(old, replacement, fix)
    }

    fn hazard_with_fix(&self, old: &ClaimMount, replacement: &str, fix: String) -> Hazard {
        let ClaimMount { path, claim, .. } = old;
        let key = &self.workload.key;
        let workload = match self.workload.meta.labels.get(SERVICE_LABEL) {
            Some(service) => format!("the service {service}"),
            None => config_copies::label(&key.resource, key.name()),
        };

        let fix = if self.is_rollback { ROLLBACK_FIX.to_owned() } else { fix };
        let effect = format!("start {workload} with {replacement} at {path}; its data is in the PVC {claim}");
        let claim = Key::new(PERSISTENT_VOLUME_CLAIMS, self.namespace(), &**claim);
        let hidden_effect = "start a workload without its data, which is in a PVC that you may not read";
        self.review.hazard_to(&claim, HazardKind::DetachesData, effect, Some(fix), hidden_effect)
    }

    /// Returns the mounts that the workload has had so far. A new workload may be another one with a new name, so the
    /// second list has the mounts of all that are deleted or left behind.
    fn previous_mounts(&self) -> (Vec<ClaimMount<'a>>, Vec<ClaimMount<'a>>) {
        let WriteReview { before, after, .. } = *self.review;
        let (mut own, mut others) = (Vec::new(), Vec::new());
        if let Some(stored) = before.object(&self.workload.key) {
            own.extend(running_sets(before, stored).flat_map(claim_mounts));
            return (if own.is_empty() { claim_mounts(stored.value()) } else { own }, others);
        }

        for resource in &WORKLOADS {
            for other in before.objects(resource, Some(self.namespace())) {
                let is_deleted = !other.meta.is_terminating()
                    && after.object(&other.key).is_none_or(|other| other.meta.is_terminating());
                if other.meta.controller().is_none() && (is_deleted || self.is_left_behind(other)) {
                    let found = if self.shares_label(other, SERVICE_LABEL) { &mut own } else { &mut others };
                    found.extend(claim_mounts(other.value()));
                }
            }
        }

        // The PVCs of a Compose project outlive its workloads, and the project itself may return with another name.
        let mounts = claim_mounts(self.workload.value());
        let mounted = mounts.iter().map(|mount| Key::new(PERSISTENT_VOLUME_CLAIMS, self.namespace(), &*mount.claim));
        let volumes: Vec<&str> = mounted.filter_map(|key| compose_volume(after.object(&key)?)).collect();
        for claim in before.objects(&PERSISTENT_VOLUME_CLAIMS, Some(self.namespace())) {
            let is_related = self.shares_label(claim, PROJECT_LABEL)
                || compose_volume(claim).is_some_and(|it| volumes.contains(&it));
            if is_related && !claim.meta.is_terminating() {
                let paths = claim.meta.annotations.get(WRITTEN_AT_ANNOTATION).unwrap_or_default().split_terminator(',');
                let paths = paths.map(|path| path.trim_end_matches('/'));
                for path in paths.filter(|path| !self.has_successor(claim, path)) {
                    others.push(ClaimMount { path, claim: claim.key.name().into(), is_writable: true, sub_path: None });
                }
            }
        }
        others.extend(self.previous_template_mounts());
        (own, others)
    }

    /// Returns the mounts that a new StatefulSet may have had before it or a claim template was renamed. Their PVCs
    /// outlive the set, and have the labels of its selector and the other half of the name.
    fn previous_template_mounts(&self) -> Vec<ClaimMount<'a>> {
        let set = self.workload.value();
        let selector = Vec::from_iter(map_at(set, "spec.selector.matchLabels"));
        let ordinal = format!("-{}", first_ordinal(set));
        let pod = format!("-{}{ordinal}", self.workload.key.name());

        let mut mounts = Vec::new();
        for mount in claim_mounts(set).into_iter().filter(|_| self.workload.key.resource == STATEFUL_SETS) {
            let Some(template) = mount.claim.strip_suffix(&pod) else { continue };
            for claim in self.review.before.objects(&PERSISTENT_VOLUME_CLAIMS, Some(self.namespace())) {
                let name = claim.key.name();
                let has_template = name.starts_with(&format!("{template}-")) && name.ends_with(&ordinal);
                let is_selected = !selector.is_empty()
                    && selector.iter().all(|(label, value)| claim.meta.labels.get(label) == value.as_str());
                if is_selected && (has_template || name.ends_with(&pod)) && !claim.meta.is_terminating() {
                    mounts.push(ClaimMount { path: mount.path, claim: name.into(), is_writable: true, sub_path: None });
                }
            }
        }
        mounts
    }

    /// Returns whether a service of a PVC's project stays, and already writes to a PVC at this path. An unused PVC is
    /// then left over from that service, and is not the data of a new one.
    fn has_successor(&self, claim: &Object, path: &str) -> bool {
        let WriteReview { before, after, .. } = *self.review;
        let writes = |it: &Object| claim_mounts(it.value()).iter().any(|mount| mount.path == path && mount.is_writable);
        let stays = |it: &Object| !it.meta.is_terminating() && !self.is_left_behind(it) && writes(it);

        self.shares_label(claim, PROJECT_LABEL)
            && WORKLOADS.iter().any(|resource| {
                before.objects(resource, Some(self.namespace())).any(|old| {
                    self.shares_label(old, PROJECT_LABEL)
                        && writes(old)
                        && after.object(&old.key).is_some_and(|new| stays(new))
                })
            })
    }

    /// Returns whether any workload that is meant to stay writes to a PVC after the requests.
    fn is_still_written(&self, claim: &str) -> bool {
        WORKLOADS.iter().chain(&[JOBS]).any(|resource| {
            let workloads = self.review.after.objects(resource, Some(self.namespace()));
            let staying = workloads.filter(|it| !it.meta.is_terminating() && !self.is_left_behind(it));
            staying.flat_map(|it| claim_mounts(it.value())).any(|mount| mount.claim == claim && mount.is_writable)
        })
    }

    /// Returns whether a workload belongs to the applied Compose project, or a StatefulSet to the apply set of a new
    /// workload, but is missing from the files.
    fn is_left_behind(&self, other: &Object) -> bool {
        let is_in_set = other.key.resource == STATEFUL_SETS
            && self.review.before.object(&self.workload.key).is_none()
            && other
                .meta
                .annotations
                .get(APPLY_SET)
                .is_some_and(|set| self.workload.meta.annotations.get(APPLY_SET) == Some(set));
        (is_in_set || self.shares_label(other, PROJECT_LABEL))
            && self.applied.is_some_and(|applied| !applied.contains(&other.key))
    }

    fn shares_label(&self, other: &Object, name: &str) -> bool {
        self.workload.meta.labels.get(name).is_some_and(|value| other.meta.labels.get(name) == Some(value))
    }

    fn namespace(&self) -> &'a str {
        self.workload.key.namespace()
    }
}

impl ClaimMount<'_> {
    fn is_among(&self, mounts: &[ClaimMount]) -> bool {
        mounts.iter().any(|other| other.path == self.path && other.claim == self.claim)
    }

    /// Returns whether the files of an earlier mount are still at its path.
    fn shows_files_of(&self, old: &ClaimMount) -> bool {
        let (Some(sub_path), Some(old_sub_path)) = (self.sub_path, old.sub_path) else { return false };
        let Ok(below) = Path::new(old.path).strip_prefix(self.path) else { return false };

        let root = Path::new("/");
        self.claim == old.claim && root.join(sub_path).join(below) == root.join(old_sub_path)
    }
}

fn has_same_mounts(old: &Object, new: &Object) -> bool {
    // Moving the range of ordinals is scaling.
    old.revision == new.revision || pod_mounts(old.value(), 0) == pod_mounts(new.value(), 0)
}

/// Returns what identifies a PVC within its Compose project: its name without the project's prefix.
fn compose_volume(claim: &Object) -> Option<&str> {
    claim.key.name().strip_prefix(claim.meta.labels.get(PROJECT_LABEL)?)?.strip_prefix('-')
}

fn has_mount_at(workload: &Value, path: &str) -> bool {
    let mut mounts = containers(workload).flat_map(|container| list_at(container, "volumeMounts"));
    mounts.any(|mount| text_at(mount, "mountPath").trim_end_matches('/') == path)
}

fn first_ordinal(workload: &Value) -> i64 {
    at(workload, "spec.ordinals.start").as_i64().unwrap_or(0)
}

fn claim_mounts(workload: &Value) -> Vec<ClaimMount<'_>> {
    pod_mounts(workload, first_ordinal(workload))
}

fn pod_mounts(workload: &Value, ordinal: i64) -> Vec<ClaimMount<'_>> {
    let templates = list_at(workload, "spec.volumeClaimTemplates");
    let volumes = list_at(pod_template(workload), "spec.volumes");
    let main_containers = list_at(pod_template(workload), "spec.containers");

    let mut mounts = Vec::new();
    for mount in containers(workload).flat_map(|container| list_at(container, "volumeMounts")) {
        let (name, path) = (text_at(mount, "name"), text_at(mount, "mountPath").trim_end_matches('/'));
        let is_writable = mount["readOnly"] != true;
        let is_main = main_containers.iter().any(|container| list_at(container, "volumeMounts").contains(mount));
        let sub_path = is_main.then(|| find_text(mount, "subPath").unwrap_or(text_at(mount, "subPathExpr")));
        let volume = volumes.iter().find(|volume| volume["name"] == name);
        if templates.iter().any(|template| text_at(template, "metadata.name") == name) {
            let claim = format!("{name}-{}-{ordinal}", text_at(workload, "metadata.name"));
            mounts.push(ClaimMount { path, claim: claim.into(), is_writable, sub_path });
        } else if let Some(source) = volume.map(|volume| &volume["persistentVolumeClaim"])
            && let Some(claim) = find_text(source, "claimName")
        {
            mounts.push(ClaimMount {
                path,
                claim: claim.into(),
                is_writable: is_writable && source["readOnly"] != true,
                sub_path,
            });
        }
    }
    mounts
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        Patch, Request, RequestAction, Timestamp, TypedResource,
        k8s_openapi::api::{
            apps::v1::{Deployment, StatefulSet},
            core::v1::PersistentVolumeClaim,
        },
    };
    use serde_json::json;

    use super::*;
    use crate::hazards::{
        deletes_data::tests::{after, delete, ids, request, shop, with_purpose},
        review,
    };

    fn apply<T: TypedResource>(object: Value) -> Request {
        let name = format!("shop/{}", text_at(&object, "metadata.name"));
        let request = request::<T>(&name, RequestAction::Patch { patch: Patch::Apply(object) });
        with_purpose(request, TxnPurpose::Apply("".into()))
    }

    /// Returns the requests for a Compose service with one volume, from `PROJECT SERVICE VOLUME PATH`.
    fn service(text: &str) -> Vec<Request> {
        let [project, name, volume, path] = text.split(' ').collect::<Vec<_>>()[..] else { panic!("{text}") };
        let labels = json!({PROJECT_LABEL: project, SERVICE_LABEL: name});
        let claim_name = format!("{project}-{volume}");

        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": claim_name, "labels": {PROJECT_LABEL: project}, "annotations": {WRITTEN_AT_ANNOTATION: path}},
            "spec": {"storageClassName": "local", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        });
        let pod = json!({
            "containers": [{"name": "c", "image": "i", "volumeMounts": [{"name": "d", "mountPath": path}]}],
            "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": claim_name}}],
        });
        let workload = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name, "labels": labels},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
        });
        vec![apply::<PersistentVolumeClaim>(claim), apply::<Deployment>(workload)]
    }

    #[test]
    fn a_service_does_not_start_empty_while_its_data_is_elsewhere() {
        let running = after(&shop("Retain"), &service("app pg data /data"));
        let deleted = after(&running, &[delete::<Deployment>("shop/pg")]);

        for (view, services, is_refused) in [
            (&running, "app pg renamed /data", true),
            (&running, "app renamed other /data", true),
            (&deleted, "app pg renamed /data", true),
            (&deleted, "renamed pg data /data", true),
            (&running, "app pg data /data", false),
            (&running, "app pg data /moved", true),
            (&running, "app renamed data /data", false),
            (&running, "app pg data /data, app cache other /data", false),
            (&running, "second cache data /data", false),
            (&deleted, "app pg data /data", false),
            (&deleted, "second cache other /data", false),
            (&deleted, "second cache data /elsewhere", false),
        ] {
            let requests: Vec<Request> = services.split(", ").flat_map(service).collect();
            let expected = Vec::from_iter(is_refused.then_some("detaches-data:shop/app-data"));
            assert_eq!(ids(view, &requests), expected, "{services}");
        }
    }

    #[test]
    fn the_files_of_a_mounted_claim_stay_at_their_path() {
        let mounted = |mounts: &[(&str, &str)]| {
            let mut requests = service("app pg data /data");
            let RequestAction::Patch { patch: Patch::Apply(object) } = &mut requests[1].action else { unreachable!() };
            object["spec"]["template"]["spec"]["containers"][0]["volumeMounts"] =
                mounts.iter().map(|(path, sub)| json!({"name": "d", "mountPath": path, "subPath": sub})).collect();
            requests
        };

        for (old, new, is_refused) in [
            (vec![("/data", "")], vec![("/data", "pg")], true),
            (vec![("/data", "pg")], vec![("/data", "db")], true),
            (vec![("/data", "")], vec![("/data", ""), ("/logs", "logs")], false),
            (vec![("/data", ""), ("/logs", "logs")], vec![("/data", "")], false),
            (vec![("/data/pg", "pg")], vec![("/data", "")], false),
        ] {
            let running = after(&shop("Retain"), &mounted(&old));
            let expected = Vec::from_iter(is_refused.then_some("detaches-data:shop/app-data"));
            assert_eq!(ids(&running, &mounted(&new)), expected, "{old:?} to {new:?}");
        }
    }

    #[test]
    fn the_previous_claim_of_a_staying_service_is_not_the_data_of_a_new_one() {
        let running = after(&shop("Retain"), &service("app pg data /data"));
        let renamed = after(&running, &service("app pg renamed /data"));
        let added = service("app second other /data");

        assert_eq!(ids(&renamed, &[service("app pg renamed /data"), added.clone()].concat()), [""; 0]);
        assert!(!ids(&renamed, &added).is_empty());
    }

    /// Returns the request for a StatefulSet with a volume at `/data`, from `APPLY_SET NAME APP TEMPLATE REPLICAS`.
    fn stateful_set(text: &str) -> Request {
        let [set, name, app, template, replicas] = text.split(' ').collect::<Vec<_>>()[..] else { panic!("{text}") };
        let claim = json!({"storageClassName": "local", "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}}});
        let pod = json!({"containers": [{"name": "c", "image": "i",
            "volumeMounts": [{"name": template, "mountPath": "/data"}]}]});
        apply::<StatefulSet>(json!({"apiVersion": "apps/v1", "kind": "StatefulSet",
            "metadata": {"name": name, "annotations": {APPLY_SET: set}},
            "spec": {
                "replicas": replicas.parse::<u32>().unwrap(), "selector": {"matchLabels": {"app": app}},
                "template": {"metadata": {"labels": {"app": app}}, "spec": pod},
                "volumeClaimTemplates": [{"metadata": {"name": template}, "spec": claim}],
            },
        }))
    }

    #[test]
    fn a_stateful_set_does_not_start_empty_after_a_rename() {
        let running = after(&shop("Retain"), &[stateful_set("a pg pg data 1")]);
        let deleted = after(&running, &[delete::<StatefulSet>("shop/pg")]);
        let renamed = after(&deleted, &[stateful_set("a new pg data 1")]);

        for (view, sets, is_refused) in [
            (&running, "a new new data 1", true),
            (&running, "-pg, b new new data 1", true),
            (&deleted, "a new pg data 1", true),
            (&deleted, "a pg pg renamed 1", true),
            (&running, "a pg pg data 3", false),
            (&running, "a pg pg data 1, a cache cache data 1", false),
            (&running, "a pg pg data 1, a replica pg data 1", false),
            (&running, "b cache cache data 1", false),
            (&deleted, "a cache cache data 1", false),
            (&deleted, "a pg pg data 1", false),
            (&renamed, "a new pg data 2", false),
            (&renamed, "a pg pg data 1", false),
            (&renamed, "-new, a pg pg data 1", false),
        ] {
            let request = |text: &str| match text.strip_prefix('-') {
                Some(name) => delete::<StatefulSet>(&format!("shop/{name}")),
                None => stateful_set(text),
            };
            let expected = Vec::from_iter(is_refused.then_some("detaches-data:shop/data-pg-0"));
            assert_eq!(ids(view, &Vec::from_iter(sets.split(", ").map(request))), expected, "{sets}");
        }
    }

    #[test]
    fn an_accepted_rename_is_no_hazard_again_but_its_rollback_is() {
        let running = after(&shop("Retain"), &service("app pg data /data"));
        let rename = service("app pg renamed /data");
        assert_eq!(
            review(&running, &rename, Timestamp::UNIX_EPOCH, &|_| true)[0].effect,
            "start the service pg with an empty volume at /data; its data is in the PVC app-data"
        );

        let renamed = after(&running, &rename);
        let mut previous = service("app pg data /data");
        assert_eq!(ids(&renamed, &rename), [""; 0]);
        assert_eq!(ids(&renamed, &previous), ["detaches-data:shop/app-renamed"]);

        previous.iter_mut().for_each(|request| request.options.purpose = Some(TxnPurpose::Rollback("app".into())));
        assert_eq!(ids(&renamed, &previous), ["detaches-data:shop/app-renamed"]);
        assert_eq!(ids(&running, &previous), [""; 0]);
    }
}
