//! The templates that a set has had, as ControllerRevisions: `kubectl rollout history` lists them, and `undo` goes back
//! to one.
//!
//! A revision holds a strategic merge patch that replaces the template; kubectl sends it as it is. Revisions are found
//! by their content, never by their name. If a set returns to an old template, the old revision gets the next number.

use std::{collections::BTreeSet, sync::Arc};

use copepod_api::{
    FromJson, Key, Object, Request, RequestAction, TypedObject, TypedResource, User,
    json::set_field,
    k8s_openapi::api::{apps::v1::ControllerRevision, core::v1::PodTemplateSpec},
};
use copepod_releases::pod_template;
use copepod_store::View;
use serde_json::{Value, json};

use crate::{controller_refs, hash, requests};

/// How many unused revisions are kept if the set does not say.
const LIMIT: i32 = 10;

/// How long a name may be without the hash.
const NAME_MAX: usize = 223;

#[derive(Clone)]
pub struct TemplateRevision {
    pub name: String,
    /// The value of its hash label, by which kubectl and others find it.
    pub hash: String,
    pub template: Value,
}

pub struct TemplateRevisions {
    /// The revision of the set's current template.
    pub update: TemplateRevision,
    pub collisions: i32,
    /// Makes the current template the newest revision; `None` if it is that already.
    pub request: Option<Request>,
    label: &'static str,
    /// By number, oldest first.
    all: Vec<Arc<Object>>,
}

impl TemplateRevisions {
    /// `own`: the revisions of the set, which have their hashes in the label `label`.
    pub fn read<S: TypedResource>(
        view: &View,
        user: &User,
        set: &TypedObject<S>,
        own: &[Arc<Object>],
        (label, mut collisions): (&'static str, i32),
    ) -> TemplateRevisions {
        let mut all = own.to_vec();
        all.sort_by_key(|revision| (number(revision), revision.meta.creation_timestamp, revision.key.clone()));
        let template = &set.object().value()["spec"]["template"];
        let next = all.last().map_or(0, |newest| number(newest)).saturating_add(1);
        let equal = all.iter().rfind(|revision| is_equivalent(&template_of(revision), template));
        let is_newest = |revision: &Object| number(revision).saturating_add(1) == next;
        let (name, hash, request) = match equal {
            Some(revision) => {
                let again = || requests::patch(user, revision, json!({"revision": next}));
                let request = (!is_newest(revision)).then(again);
                (revision.key.name().to_owned(), hash_of(revision, label), request)
            }
            None => {
                let (name, hash) = free_name(view, set, template, &mut collisions);
                let object = new_revision(set, &name, (label, &hash), template, next);
                let create = RequestAction::Create { object };
                let request = Request::of::<ControllerRevision>(user, set.key().namespace(), &name, "", create);
                (name, hash, Some(request))
            }
        };
        let update = TemplateRevision { name, hash, template: template.clone() };
        TemplateRevisions { update, collisions, request, label, all }
    }

    pub fn find(&self, name: &str) -> Option<TemplateRevision> {
        let revision = self.all.iter().find(|revision| revision.key.name() == name)?;
        let hash = hash_of(revision, self.label);
        Some(TemplateRevision { name: name.to_owned(), hash, template: template_of(revision) })
    }

    /// Deletes the oldest unused revisions beyond the limit. `used` has names or hashes of revisions.
    pub fn truncate_history<'a>(
        &'a self,
        user: &User,
        mut used: BTreeSet<&'a str>,
        limit: Option<i32>,
    ) -> Vec<Request> {
        used.insert(&self.update.name);
        let is_used = |revision: &Object| {
            used.contains(revision.key.name())
                || revision.meta.labels.get(self.label).is_some_and(|hash| used.contains(hash))
        };
        let unused: Vec<&Arc<Object>> = self.all.iter().filter(|revision| !is_used(revision)).collect();
        let limit = usize::try_from(limit.unwrap_or(LIMIT)).unwrap_or(0);
        let surplus = unused.len().saturating_sub(limit);
        let doomed = unused.into_iter().take(surplus).filter(|revision| !revision.meta.is_terminating());
        doomed.map(|revision| requests::delete_unchanged(user, revision)).collect()
    }
}

fn number(revision: &Object) -> i64 {
    revision.value()["revision"].as_i64().unwrap_or(0)
}

fn hash_of(revision: &Object, label: &str) -> String {
    revision.meta.labels.get(label).unwrap_or_default().to_owned()
}

fn template_of(revision: &Object) -> Value {
    let mut template = revision.value()["data"]["spec"]["template"].clone();
    if let Some(fields) = template.as_object_mut() {
        fields.remove("$patch");
    }
    template
}

/// Whether both make the same pods. What one of them states and the other leaves out may still be the same.
fn is_equivalent(left: &Value, right: &Value) -> bool {
    let typed = |template: &Value| PodTemplateSpec::from_json(template.to_string().as_bytes()).ok();
    left == right
        || pod_template::is_equivalent(left, right)
        || typed(left).is_some_and(|left| typed(right) == Some(left))
}

/// A free name for a revision, and the hash in it. The hash names new revisions and never finds one. So if another
/// object has the name, it is enough to count the collision and try the next one.
fn free_name<S: TypedResource>(
    view: &View,
    set: &TypedObject<S>,
    template: &Value,
    collisions: &mut i32,
) -> (String, String) {
    let (name, text) = (set.key().name(), template.to_string());
    let base = name.get(..NAME_MAX).unwrap_or(name);
    loop {
        let hash = hash::encode(hash::fnv1a(&[text.as_bytes(), &collisions.to_be_bytes()]), 10);
        let name = format!("{base}-{hash}");
        let namespace = set.key().name.namespace.clone();
        if view.object(&Key::new(ControllerRevision::resource(), namespace, name.as_str())).is_none() {
            return (name, hash);
        }
        *collisions = collisions.wrapping_add(1);
    }
}

fn new_revision<S: TypedResource>(
    set: &TypedObject<S>,
    name: &str,
    (label, hash): (&str, &str),
    template: &Value,
    number: i64,
) -> Value {
    let mut labels = template["metadata"]["labels"].clone();
    set_field(&mut labels, [label], json!(hash));
    let mut patch = template.clone();
    set_field(&mut patch, ["$patch"], json!("replace"));
    let mut metadata = json!({
        "name": name, "namespace": set.key().namespace(), "labels": labels,
        "ownerReferences": [controller_refs::controller_ref(set)],
    });
    if !set.meta().annotations.is_empty() {
        set_field(&mut metadata, ["annotations"], json!(set.meta().annotations.to_map()));
    }
    json!({
        "apiVersion": "apps/v1", "kind": "ControllerRevision", "metadata": metadata,
        "data": {"spec": {"template": patch}}, "revision": number,
    })
}
