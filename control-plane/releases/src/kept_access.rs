//! Keeps the live access rules of sites, and their Secrets, in every rollback. So a rollback never opens a site, and the
//! review has no reason to refuse it. A later change of variables converts the restored files, so it keeps them too.
//!
//! As with replicas, the record has the manifests from the files, and only the writes differ.

use copepod_api::{
    CollectMap, Key, Object, Patch, Request, RequestAction, group_version,
    json::{self, at, each, find_mut, map_at, set_field, text_at},
    releases::{Release, ReleaseCause, ReleaseSpec},
    request::TxnPurpose,
    resource::{INGRESSES, SECRETS},
};
use copepod_gateways::access_changes::{
    is_route,
    rollback::{RouteWrites, keep_rules, keep_unaltered_rules, secrets, with_deleted_routes},
};
use copepod_store::View;
use serde_json::{Value, json};

use crate::{CachedHistory, config_data, label, ownership::is_own_apply, snapshot};

/// Changes or drops requests of a rollback. Returns the line that reports what is kept.
pub fn keep(
    view: &View,
    namespace: &str,
    history: &CachedHistory,
    spec: &ReleaseSpec,
    requests: &mut Vec<Request>,
) -> Option<String> {
    requests.first().filter(|first| matches!(first.options.purpose, Some(TxnPurpose::Rollback(_))))?;

    let routes = requests.iter().filter(|request| is_route(&request.target.key()));
    let mut writes: RouteWrites = routes.map(|it| (it.target.key(), applied_manifest(it).cloned())).collect_map();
    let recreates_route = writes.iter().any(|(key, manifest)| manifest.is_some() && view.object(key).is_none());
    let released = if recreates_route { later_routes(view, namespace, history, spec) } else { Vec::new() };
    let known = with_deleted_routes(view, released);
    let secrets = keep_rules(&known, namespace, &mut writes, |live| snapshot::take(live, &Value::Null));

    let mut kept = Vec::new();
    requests.retain_mut(|request| {
        let key = request.target.key();
        let live = view.object(&key).map(|live| &**live);
        let restored = applied_manifest(request);

        let Some(write) = writes.remove(&key) else {
            let is_left = is_route(&key) || secrets.contains(&key) && live.is_some_and(|it| changes_data(it, restored));
            kept.extend(live.filter(|_| is_left).map(|live| label(&live.to_value())));
            return !is_left;
        };

        let manifest = write.map(|manifest| with_ownership(manifest, restored, live));
        if let Some(manifest) = manifest.filter(|manifest| Some(manifest) != restored) {
            kept.push(label(&manifest));
            request.target.version = group_version(text_at(&manifest, "apiVersion")).version.to_string().into();
            request.action = RequestAction::Patch { patch: Patch::Apply(manifest) };
        }
        true
    });

    (!kept.is_empty()).then(|| format!("the rollback keeps the current access rules in {}", kept.join(", ")))
}

/// Returns the manifest that a change of variables writes instead of `sent`, so that an Ingress or the Secret of a rule
/// keeps what the variables do not alter.
pub fn kept_with_variables(
    view: &View,
    history: &CachedHistory,
    spec: &ReleaseSpec,
    key: &Key,
    sent: &Value,
) -> Option<Value> {
    let live = view.object(key).filter(|_| spec.cause == ReleaseCause::Variables)?;
    if key.resource == INGRESSES {
        let mut manifest = sent.clone();
        keep_unaltered_rules(live, converted_manifest(view, history, key)?, &mut manifest);
        return Some(with_ownership(manifest, Some(sent), Some(live)));
    }

    if key.resource != SECRETS || !secrets(view, key.namespace()).contains(key) || !changes_data(live, Some(sent)) {
        return None;
    }
    let released = converted_manifest(view, history, key)?;
    let mut manifest = sent.clone();
    json::remove(&mut manifest, "stringData");
    json::copy_field(&mut manifest, "data", &live.to_value());
    (config_data::entries(&SECRETS, released) == config_data::entries(&SECRETS, sent)).then_some(manifest)
}

/// Returns whether an Ingress or the Secret of a rule exists although the live release's files do not have it, as when
/// a rollback has kept it. A change of variables must not delete it.
pub fn is_kept_object(view: &View, history: &CachedHistory, key: &Key) -> bool {
    let is_of_rule =
        key.resource == INGRESSES || key.resource == SECRETS && secrets(view, key.namespace()).contains(key);
    is_of_rule && converted_manifest(view, history, key).is_none()
}

/// Returns the releases that have the live release's files and variables. The record of an automatic rollback has
/// snapshots instead of converted manifests, so the oldest comes first.
pub fn converted_releases(history: &CachedHistory) -> impl DoubleEndedIterator<Item = &Release> {
    let inputs = |release: &Release| (release.origin(), release.spec.variables_of);
    let live = history.live().map(inputs);
    history.all().iter().rev().filter(move |release| Some(inputs(release)) == live)
}

fn converted_manifest<'a>(view: &View, history: &'a CachedHistory, key: &Key) -> Option<&'a Value> {
    converted_releases(history).find_map(|release| history.manifest(view, release, key))
}

/// Returns the routes of each release after the target of a manual rollback, the newest first. The record of another
/// rollback does not have the rules that it kept.
fn later_routes(view: &View, namespace: &str, history: &CachedHistory, spec: &ReleaseSpec) -> Vec<RouteWrites> {
    let Some(target) = spec.restores.filter(|_| spec.cause == ReleaseCause::Rollback) else { return Vec::new() };

    let later = history.all().iter().filter(|it| it.spec.number > target && it.spec.restores.is_none());
    let routes = later.map(|release| {
        // These are not cached, so that only one release is in memory at a time.
        let manifests = crate::content(view, release).map(|content| content.manifests).unwrap_or_default();
        let members = release.spec.objects.iter().zip(manifests);
        let writes = members.map(|(object, manifest)| (object.key(namespace), Some(manifest)));
        writes.filter(|(key, _)| is_route(key)).collect_map()
    });
    routes.collect()
}

pub fn applied_manifest(request: &Request) -> Option<&Value> {
    let RequestAction::Patch { patch: Patch::Apply(manifest) } = &request.action else { return None };
    Some(manifest)
}

fn changes_data(secret: &Object, manifest: Option<&Value>) -> bool {
    manifest.is_none_or(|it| config_data::entries(&SECRETS, it) != config_data::entries(&SECRETS, &secret.to_value()))
}

/// Leaves each kept annotation with its manager, so that the next apply treats it as it would have before.
pub fn with_ownership(mut manifest: Value, restored: Option<&Value>, live: Option<&Object>) -> Value {
    let Some(restored) = restored else { return manifest };
    let live = live.map(Object::to_value).unwrap_or_default();
    let stated = at(restored, "metadata.annotations");

    let added = map_at(&manifest, "metadata.annotations").filter(|(name, value)| stated[name] != **value);
    for (name, value) in Vec::from_iter(added.map(|(name, value)| (name.to_owned(), value.clone()))) {
        let stays = stated[&name].is_null()
            && at(&live, "metadata.annotations")[&name] == value
            && !snapshot::is_removed_if_omitted(&live, "f:metadata.f:annotations", &name);
        if stays {
            find_mut(&mut manifest, "metadata.annotations").into_iter().for_each(|all| json::remove(all, &name));
            continue;
        }

        // An automatic rollback restores the previous field managers. No apply could remove an annotation without one.
        let entries = find_mut(&mut manifest, "metadata").into_iter().flat_map(|it| each(it, "managedFields"));
        for entry in entries.filter(|entry| is_own_apply(entry)) {
            set_field(entry, ["fieldsV1", "f:metadata", "f:annotations", &format!("f:{name}")], json!({}));
        }
    }

    if at(&manifest, "metadata.annotations") == &json!({}) && stated.is_null() {
        return restored.clone();
    }
    manifest
}
