//! Rolls a workload out when the ConfigMaps and Secrets that it uses change, and keeps for each revision what they held.
//!
//! The workload owns immutable copies, and an annotation of its template pins its pods to them (`api/src/config_copies.rs`).
//! So a change of configuration is a change of the template, and whatever brings an old template back brings its
//! configuration back. The annotation is this controller's field, which an apply leaves alone. It holds no hash of what a
//! Secret contains, as whoever may read the workload could test guesses against that.
//!
//! After a rollback the pins differ from the originals, and must stay so. Therefore a change is told by the copies that are
//! marked as the last seen, and not by the pins.
//!
//! The workload's own controller waits until a new template has the annotation. Pod specs name the originals; the node
//! reads the copies instead.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    CollectMap, FromJson, Key, Object, Plan, Request, RequestAction, Resource, Status, Timestamp, User,
    compose::{LITERALS_ANNOTATION, tracked_files::FileVersions},
    config_copies::{self, COPY_OF, ConfigPins, PINS, ROLL_ON_CHANGE},
    json::set_field,
    k8s_openapi::api::core::v1::{ConfigMap, PodTemplateSpec, Secret},
    resource::{CONFIG_MAPS, DAEMON_SETS, DEPLOYMENTS, REPLICA_SETS, SECRETS, STATEFUL_SETS},
    rollouts::AUTO_ROLLBACK,
    template_pins::inlined,
};
use copepod_releases::{FollowedConfig, incomplete_config};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use crate::{
    Controller, hash,
    requests::{self, ControllerEvent},
    time,
};

pub const CONTROLLER: Controller = Controller { name: "configuration-controller", wakes, all, reconcile, refused };

const WORKLOADS: [(Resource, &str); 3] =
    [(DEPLOYMENTS, "Deployment"), (STATEFUL_SETS, "StatefulSet"), (DAEMON_SETS, "DaemonSet")];
const REVISIONS: Resource = Resource::known("apps", "controllerrevisions");

/// The annotation of the copy that equals its original as this controller saw it last.
const LAST_SEEN: &str = "copepod.io/last-seen";

/// Helm and kubectl write one object after the other, and the workload last. A change waits for the rest, so that all of
/// it is one revision. `copepod apply` writes everything at once.
const SETTLE_SECONDS: i64 = 2;
const ATOMIC_MANAGER: &str = "copepod";

fn user() -> User {
    User::system("system:controller:configuration-controller")
}

fn workloads<'a>(view: &'a View, namespace: Option<&'a str>) -> impl Iterator<Item = &'a Arc<Object>> {
    WORKLOADS.into_iter().flat_map(move |(resource, _)| view.objects(&resource, namespace).collect::<Vec<_>>())
}

/// Cheaper than decoding, and wrong only towards yes.
fn mentions(object: &Object, text: &str) -> bool {
    std::str::from_utf8(&object.bytes()).is_ok_and(|json| json.contains(text))
}

/// The value of `ROLL_ON_CHANGE`. Automatic rollback implies it, as it brings the configuration back too.
fn asked_by(workload: &Object) -> Option<&str> {
    let annotations = &workload.meta.annotations;
    annotations.get(ROLL_ON_CHANGE).or(annotations.get(AUTO_ROLLBACK).filter(|value| *value == "true"))
}

fn is_concerned(view: &View, workload: &Object) -> bool {
    asked_by(workload).is_some() || mentions(workload, PINS) || copies(view, workload).next().is_some()
}

fn all(view: &View) -> Vec<Key> {
    workloads(view, None).filter(|workload| is_concerned(view, workload)).map(|it| it.key.clone()).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let (object, resource) = (&event.object, &event.object.key.resource);
    let namespace = object.key.namespace();
    let owner = || {
        let owner = object.meta.controller()?;
        let (resource, _) = WORKLOADS.into_iter().find(|(_, kind)| owner.kind == *kind)?;
        Some(Key::new(resource, namespace, owner.name.as_str()))
    };
    let is_configuration = *resource == CONFIG_MAPS || *resource == SECRETS;
    if is_configuration && !object.meta.annotations.contains_key(COPY_OF) {
        let asking = workloads(view, Some(namespace)).filter(|it| asked_by(it).is_some());
        asking.filter(|workload| mentions(workload, object.key.name())).map(|it| it.key.clone()).collect()
    } else if is_configuration || event.kind == WatchEventKind::Deleted && [REPLICA_SETS, REVISIONS].contains(resource)
    {
        owner().into_iter().collect()
    } else if WORKLOADS.iter().any(|(own, _)| own == resource) {
        let is_same = event.previous.as_ref().is_some_and(|before| {
            before.meta.generation == object.meta.generation && asked_by(before) == asked_by(object)
        });
        if is_same || !is_concerned(view, object) { Vec::new() } else { vec![object.key.clone()] }
    } else {
        Vec::new()
    }
}

fn followed_by(workload: &Object) -> Result<FollowedConfig<'_>, String> {
    asked_by(workload).map_or(Ok(FollowedConfig::Nothing), FollowedConfig::parse)
}

/// Returns the followed originals that a template uses, by label.
fn originals(followed: &FollowedConfig<'_>, namespace: &str, template: &Value) -> BTreeMap<String, Key> {
    // The registry refuses the pods of a template that cannot be decoded.
    let Ok(PodTemplateSpec { spec: Some(spec), .. }) = PodTemplateSpec::from_value(template) else {
        return BTreeMap::new();
    };
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let in_volumes = spec.volumes.iter().flatten().flat_map(config_copies::in_volume);
    // The pods of a revision that is rolled back to must know the versions of tracked files that came after it.
    let in_volumes = in_volumes.filter(|(_, name)| !FileVersions::is_secret_name(name));
    let used = containers.flat_map(config_copies::in_environment).chain(in_volumes);
    let used =
        used.map(|(resource, name)| (config_copies::label(&resource, name), Key::new(resource, namespace, name)));
    used.filter(|(label, _)| followed.includes(label)).collect_map()
}

/// Returns whether this controller has yet to start a rollout for changed configuration. Until then, the status of the
/// workload describes pods with the old configuration.
pub fn has_pending_change(view: &View, workload: &Object) -> bool {
    let Some(Ok(followed)) = asked_by(workload).map(FollowedConfig::parse) else { return false };
    let originals = originals(&followed, workload.key.namespace(), &workload.value()["spec"]["template"]);
    let own: Vec<&Arc<Object>> = copies(view, workload).collect();
    !Comparison::of(view, workload, &originals, &own).changed.is_empty() && incomplete_config(view, workload).is_none()
}

/// The plan of a workload's own controller while its template is new and not pinned yet: a revision that was made now would
/// be replaced a moment later.
pub fn wait_for_pins(workload: &Object) -> Option<Plan> {
    if workload.meta.is_terminating() || asked_by(workload).is_none() && !mentions(workload, PINS) {
        return None;
    }
    let template = &workload.value()["spec"]["template"];
    let is_pending = match (followed_by(workload).ok()?, pins_of(template)) {
        (FollowedConfig::Nothing, pins) => pins.is_some(),
        (_, pins) => pins.is_none_or(|pins| pins.template != template_hash(template)),
    };
    is_pending.then(|| {
        let mut plan = Plan::nothing();
        plan.because("waiting for copies of its ConfigMaps and Secrets; check its events for errors");
        plan
    })
}

fn pins_of(template: &Value) -> Option<ConfigPins> {
    template["metadata"]["annotations"][PINS].as_str().map(ConfigPins::parse)
}

/// Without the pins, and without what is empty: a rollback by kubectl spells that differently.
fn template_hash(template: &Value) -> String {
    fn pruned(value: &Value) -> Value {
        let Value::Object(fields) = value else {
            return value.as_array().map_or_else(|| value.clone(), |items| items.iter().map(pruned).collect());
        };
        let empty = [json!(null), json!({}), json!([]), json!(false), json!(0), json!("")];
        let fields = fields.iter().filter(|(name, value)| *name != PINS && (*name != "divisor" || *value != "0"));
        let fields =
            fields.map(|(name, value)| (name.clone(), pruned(value))).filter(|(_, value)| !empty.contains(value));
        Value::Object(fields.collect_map::<BTreeMap<_, _>>().into_iter().collect_map())
    }
    hash::encode(hash::fnv1a(&[pruned(&inlined(template)).to_string().as_bytes()]), 10)
}

fn copies<'a>(view: &'a View, workload: &'a Object) -> impl Iterator<Item = &'a Arc<Object>> {
    view.dependents(&workload.meta.uid).filter(|it| {
        [CONFIG_MAPS, SECRETS].contains(&it.key.resource)
            && it.key.namespace() == workload.key.namespace()
            && it.meta.annotations.contains_key(COPY_OF)
    })
}

/// The label of a copy's original, and the suffix of its name.
fn pin_of(copy: &Object) -> (String, String) {
    let original = copy.meta.annotations.get(COPY_OF).unwrap_or_default();
    let suffix = copy.key.name().rsplit('-').next().unwrap_or_default();
    (config_copies::label(&copy.key.resource, original), suffix.to_owned())
}

/// Not `Object::value`, which would keep the decoded form of every Secret.
fn decode(object: &Object) -> Value {
    object.to_value()
}

/// What a copy of this ConfigMap or Secret holds.
fn content(object: &Object) -> Value {
    let mut object = decode(object);
    let fields = ["data", "binaryData"]
        .map(|field| (field.to_owned(), object.get_mut(field).map(Value::take).unwrap_or_default()));
    Value::Object(fields.into_iter().filter(|(_, it)| it.as_object().is_some_and(|it| !it.is_empty())).collect_map())
}

/// The copies of a workload, against the originals as they are now.
#[derive(Default)]
struct Comparison {
    /// The pins for the originals as they are.
    current: BTreeMap<String, String>,
    /// Those that differ from what was last seen.
    changed: Vec<String>,
    /// When whoever changed them is taken to have finished.
    settled_at: Option<Timestamp>,
    /// The copies that are the last seen after `requests`.
    last_seen: BTreeSet<Key>,
    requests: Vec<Request>,
}

impl Comparison {
    fn of(view: &View, workload: &Object, originals: &BTreeMap<String, Key>, own: &[&Arc<Object>]) -> Comparison {
        let mut comparison = Comparison::default();
        for (label, key) in originals {
            let of_it = || own.iter().filter(|copy| pin_of(copy).0 == *label && !copy.meta.is_terminating());
            let seen = of_it().find(|copy| copy.meta.annotations.contains_key(LAST_SEEN));
            let Some(original) = view.object(key).filter(|it| !it.meta.annotations.contains_key(COPY_OF)) else {
                // Pods that start without it would fail, so a deletion is no change. What comes in its place may be one.
                comparison.last_seen.extend(seen.map(|copy| copy.key.clone()));
                continue;
            };
            let held = content(original);
            let equal = seen.into_iter().chain(of_it()).find(|copy| content(copy) == held);
            if seen.is_some_and(|seen| equal.is_none_or(|equal| equal.key != seen.key)) {
                comparison.changed.push(label.clone());
                comparison.settled_at = comparison.settled_at.max(settled_at(original));
            }
            let suffix = match equal {
                Some(copy) => {
                    comparison.last_seen.insert(copy.key.clone());
                    pin_of(copy).1
                }
                None => {
                    let (suffix, request) = new_copy(view, workload, original, held);
                    comparison.requests.push(request);
                    suffix
                }
            };
            comparison.current.insert(label.clone(), suffix);
        }
        comparison
    }
}

fn settled_at(original: &Object) -> Option<Timestamp> {
    let original = decode(original);
    let writes = original["metadata"]["managedFields"].as_array()?.iter();
    let writes =
        writes.filter_map(|write| Some((write["time"].as_str()?.parse().ok()?, write["manager"] != ATOMIC_MANAGER)));
    let (at, is_piecemeal): (Timestamp, bool) = writes.max()?;
    is_piecemeal.then(|| time::after(at, SETTLE_SECONDS))
}

/// A copy has nothing of its original but the data: no labels that others select, and no type that others act on.
fn new_copy(view: &View, workload: &Object, original: &Object, mut object: Value) -> (String, Request) {
    let (resource, namespace) = (&original.key.resource, workload.key.namespace());
    let mut seed = hash::fnv1a(&[workload.meta.uid.as_bytes(), &original.revision.0.to_be_bytes()]);
    let (suffix, name) = loop {
        let suffix = hash::encode(seed, config_copies::SUFFIX_LETTERS);
        let name = config_copies::copy_name(original.key.name(), &suffix);
        if view.object(&Key::new(resource.clone(), namespace, name.as_str())).is_none() {
            break (suffix, name);
        }
        seed = seed.wrapping_add(1);
    };
    let owner = json!({
        "apiVersion": "apps/v1", "kind": workload.value()["kind"], "name": workload.key.name(), "uid": workload.meta.uid,
        "controller": true,
    });
    set_field(&mut object, ["apiVersion"], json!("v1"));
    set_field(&mut object, ["kind"], json!(if *resource == SECRETS { "Secret" } else { "ConfigMap" }));
    set_field(&mut object, ["immutable"], json!(true));
    set_field(
        &mut object,
        ["metadata"],
        json!({
            "name": name, "namespace": namespace, "ownerReferences": [owner],
            "annotations": {COPY_OF: original.key.name(), LAST_SEEN: "true"},
        }),
    );
    // Without it, ordinary words such as `production` would be masked in the pods' output.
    if let Some(literals) = original.meta.annotations.get(LITERALS_ANNOTATION) {
        set_field(&mut object, ["metadata", "annotations", LITERALS_ANNOTATION], literals.into());
    }
    let of = if *resource == SECRETS { Request::of::<Secret> } else { Request::of::<ConfigMap> };
    (suffix, of(&user(), namespace, &name, "", RequestAction::Create { object }))
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let workload = view.object(key).filter(|it| !it.meta.is_terminating() && is_concerned(view, it));
    let Some(workload) = workload.filter(|_| requests::is_namespace_active(view, key.namespace())) else { return plan };
    let followed = match followed_by(workload) {
        Ok(followed) => followed,
        Err(message) => {
            plan.because(&message);
            let news = ControllerEvent { kind: "Warning", reason: "InvalidAnnotation", message };
            requests::record_event(&mut plan, view, &user(), workload, news, now);
            return plan;
        }
    };
    let template = &workload.value()["spec"]["template"];
    let (originals, pins) = (originals(&followed, key.namespace(), template), pins_of(template));
    let own: Vec<&Arc<Object>> = copies(view, workload).collect();
    let Comparison { current, changed, settled_at, last_seen, requests } =
        Comparison::of(view, workload, &originals, &own);
    let current = ConfigPins { template: template_hash(template), suffixes: current };
    let there: BTreeSet<(String, String)> = own.iter().map(|copy| pin_of(copy)).collect();
    let fits = pins.as_ref().is_some_and(|pins| {
        pins.template == current.template
            && current.suffixes.keys().all(|label| pins.suffixes.contains_key(label))
            && pins.suffixes.clone().into_iter().all(|pin| originals.contains_key(&pin.0) && there.contains(&pin))
    });
    // Clients may write the times of managed fields, so one that lies ahead does not count.
    if let Some(at) = settled_at.filter(|at| fits && now < *at && *at <= time::after(now, SETTLE_SECONDS)) {
        plan.because(format!("{} changed; waiting briefly for further changes", changed.join(", ")));
        plan.requeue_at(at);
        return plan;
    }
    if fits
        && !changed.is_empty()
        && let Some(source) = incomplete_config(view, workload)
    {
        plan.because(format!("it is not restarted, because its new pods require a key that {source} is missing"));
        return plan;
    }
    let wanted = match followed {
        FollowedConfig::Nothing => None,
        _ if fits && changed.is_empty() => pins.clone(),
        _ => Some(current),
    };
    plan.requests = requests;
    if wanted != pins {
        let annotations = json!({PINS: wanted.as_ref().map(ToString::to_string)});
        plan.push(requests::patch(
            &user(),
            workload,
            json!({"spec": {"template": {"metadata": {"annotations": annotations}}}}),
        ));
        if !changed.is_empty() {
            let message = format!("Rolling out because {} changed", changed.join(", "));
            let news = ControllerEvent { kind: "Normal", reason: "ConfigurationChanged", message };
            requests::record_event(&mut plan, view, &user(), workload, news, now);
        }
    }
    let pinned = history(view, workload).chain(pins).chain(wanted).flat_map(|pins| pins.suffixes).collect();
    plan.requests.extend(own.iter().filter_map(|copy| tidy(copy, &last_seen, &pinned)));
    plan
}

/// The pins of all revisions that a workload keeps.
fn history<'a>(view: &'a View, workload: &'a Object) -> impl Iterator<Item = ConfigPins> + 'a {
    let revisions =
        view.dependents(&workload.meta.uid).filter(|it| [REPLICA_SETS, REVISIONS].contains(&it.key.resource));
    revisions.map(|revision| decode(revision)).filter_map(|revision| {
        pins_of(&revision["spec"]["template"]).or_else(|| pins_of(&revision["data"]["spec"]["template"]))
    })
}

/// Deletes a copy that nothing needs, or corrects its mark.
fn tidy(copy: &Object, last_seen: &BTreeSet<Key>, pinned: &BTreeSet<(String, String)>) -> Option<Request> {
    let is_last = last_seen.contains(&copy.key);
    if !is_last && !pinned.contains(&pin_of(copy)) && !copy.meta.is_terminating() {
        return Some(requests::delete_unchanged(&user(), copy));
    }
    let mark = json!({"metadata": {"annotations": {LAST_SEEN: is_last.then_some("true")}}});
    (is_last != copy.meta.annotations.contains_key(LAST_SEEN)).then(|| requests::patch(&user(), copy, mark))
}

fn refused(view: &View, key: &Key, refusal: &Status, now: Timestamp) -> Plan {
    let message = format!("Failed to pin the configuration: {}", refusal.message());
    requests::report_refusal(view, &user(), key, (message, refusal), now)
}
