//! Workloads that roll when their configuration changes.

use copepod_api::{
    Key, Patch, Request, RequestAction, TypedResource,
    config_copies::{COPY_OF, ConfigPins, PINS, ROLL_ON_CHANGE},
    k8s_openapi::api::{
        apps::v1::{DaemonSet, Deployment, StatefulSet},
        core::v1::{ConfigMap, Pod, Secret},
    },
    resource::{CONFIG_MAPS, EVENTS, SECRETS},
};
use serde_json::{Value, json};

use super::Cluster;

fn apply<T: TypedResource>(manager: &str, mut object: Value) -> Request {
    (object["apiVersion"], object["kind"]) = (json!(T::API_VERSION), json!(T::KIND));
    object["metadata"]["name"] = json!("web");
    let action = RequestAction::Patch { patch: Patch::Apply(object) };
    let mut request = Request::of::<T>(&Cluster::admin(), "default", "web", "", action);
    request.options.field_manager = manager.to_owned();
    request
}

fn settings(manager: &str, value: &str) -> Request {
    apply::<ConfigMap>(manager, json!({"data": {"v": value}}))
}

fn workload<T: TypedResource>(manager: &str, image: &str, asked: &str) -> Request {
    let container = json!({"name": "c", "image": image, "envFrom": [{"secretRef": {"name": "web", "optional": true}}]});
    let template = json!({
        "metadata": {"labels": {"app": "web"}},
        "spec": {"containers": [container], "volumes": [{"name": "v", "configMap": {"name": "web"}}]},
    });
    let spec = json!({"revisionHistoryLimit": 2, "selector": {"matchLabels": {"app": "web"}}, "template": template});
    apply::<T>(manager, json!({"metadata": {"annotations": {ROLL_ON_CHANGE: asked}}, "spec": spec}))
}

impl Cluster {
    fn applies(&mut self, requests: &[Request]) {
        self.submit(requests);
        self.settle();
    }

    /// The image of the one pod, and the value that its node would give it.
    fn runs(&self) -> String {
        let pods: Vec<_> = self.view.list::<Pod>(None).collect();
        assert_eq!(pods.len(), 1);
        let name = ConfigPins::of_pod(&pods[0]).copy(&CONFIG_MAPS, "web").unwrap_or_else(|| "web".to_owned());
        let read = self.view.get::<ConfigMap>("default", &name).expect("the copy is there");
        let image = pods[0].spec.as_ref().and_then(|spec| spec.containers[0].image.as_ref());
        format!("{} {}", image.unwrap(), read.data.as_ref().unwrap()["v"])
    }

    fn stored<T: TypedResource>(&self) -> Value {
        self.view.object(&Key::new(T::resource(), "default", "web")).unwrap().value().clone()
    }

    fn n_revisions<T: TypedResource>(&self) -> usize {
        let uid = self.stored::<T>()["metadata"]["uid"].take();
        self.view.dependents(uid.as_str().unwrap()).filter(|it| it.key.resource.group == "apps").count()
    }

    fn n_copies(&self) -> usize {
        let all = self.view.objects(&CONFIG_MAPS, None).chain(self.view.objects(&SECRETS, None));
        all.filter(|it| it.meta.annotations.contains_key(COPY_OF)).count()
    }

    fn undo<T: TypedResource>(&mut self, to: &Value) {
        let patch = Patch::Json(json!([{"op": "replace", "path": "/spec/template", "value": to["spec"]["template"]}]));
        self.applies(&[Request::of::<T>(&Cluster::admin(), "default", "web", "", RequestAction::Patch { patch })]);
    }
}

fn rolls_and_rolls_back<T: TypedResource>() {
    let mut cluster = Cluster::new(1);
    let manifests = |image: &str, value: &str| [settings("copepod", value), workload::<T>("copepod", image, "true")];
    cluster.applies(&manifests("web:1", "a"));
    assert_eq!((cluster.runs(), cluster.n_revisions::<T>()), ("web:1 a".into(), 1));
    let first = cluster.stored::<T>();

    cluster.applies(&manifests("web:1", "b"));
    assert_eq!((cluster.runs(), cluster.n_revisions::<T>()), ("web:1 b".into(), 2));
    let revision = cluster.view.revision();
    cluster.applies(&manifests("web:1", "b"));
    assert_eq!(cluster.view.revision(), revision, "the same manifests change nothing");

    cluster.undo::<T>(&first);
    cluster.wait(60);
    assert_eq!((cluster.runs(), cluster.n_revisions::<T>()), ("web:1 a".into(), 2));
    cluster.applies(&manifests("web:2", "b"));
    assert_eq!(cluster.runs(), "web:2 b", "a new template is meant for the present configuration");

    for value in ["c", "d", "e", "f"] {
        cluster.applies(&manifests("web:2", value));
    }
    assert_eq!((cluster.runs(), cluster.n_revisions::<T>(), cluster.n_copies()), ("web:2 f".into(), 3, 3));

    cluster.applies(&[workload::<T>("copepod", "web:2", "false")]);
    assert!(cluster.stored::<T>()["spec"]["template"]["metadata"]["annotations"][PINS].is_null());
    for image in ["web:3", "web:4"] {
        cluster.applies(&[workload::<T>("copepod", image, "false")]);
    }
    assert_eq!((cluster.runs(), cluster.n_copies()), ("web:4 f".into(), 0));
}

#[test]
fn each_revision_has_its_configuration() {
    rolls_and_rolls_back::<Deployment>();
    rolls_and_rolls_back::<StatefulSet>();
    rolls_and_rolls_back::<DaemonSet>();
}

#[test]
fn a_release_that_is_written_object_by_object_is_one_revision() {
    let mut cluster = Cluster::new(1);
    for (image, value, n_revisions) in [("web:1", "a", 1), ("web:2", "b", 2), ("web:1", "a", 2)] {
        cluster.applies(&[settings("helm", value)]);
        cluster.applies(&[workload::<Deployment>("helm", image, "true")]);
        cluster.wait(10);
        assert_eq!((cluster.runs(), cluster.n_revisions::<Deployment>()), (format!("{image} {value}"), n_revisions));
    }
    cluster.applies(&[settings("helm", "c")]);
    cluster.wait(2);
    assert_eq!(cluster.runs(), "web:1 c");
}

#[test]
fn a_secret_rolls_when_it_comes_and_not_when_it_goes_and_its_copy_is_only_data() {
    let mut cluster = Cluster::new(1);
    cluster.applies(&[settings("copepod", "a"), workload::<Deployment>("copepod", "web:1", "secret/web")]);
    cluster.applies(&[settings("copepod", "b")]);
    assert_eq!((cluster.n_revisions::<Deployment>(), cluster.n_copies()), (1, 0), "the ConfigMap is not listed");

    let secret = json!({"metadata": {"labels": {"a": "b"}}, "type": "example.org/login", "data": {"k": "eA=="}});
    cluster.applies(&[apply::<Secret>("copepod", secret)]);
    cluster.applies(&[Request::delete::<Secret>(&Cluster::admin(), "default", "web", Default::default())]);
    assert_eq!(cluster.n_revisions::<Deployment>(), 2);
    let copy = cluster.view.objects(&SECRETS, None).next().unwrap().value();
    assert_eq!(
        (&copy["type"], &copy["immutable"], &copy["data"]["k"]),
        (&json!("Opaque"), &json!(true), &json!("eA=="))
    );
    assert!(copy["metadata"]["labels"].is_null());

    cluster.applies(&[workload::<Deployment>("copepod", "web:1", "yes")]);
    let mut events = cluster.view.objects(&EVENTS, None).map(|event| event.value()["message"].to_string());
    assert!(events.any(|message| message.contains(ROLL_ON_CHANGE) && message.contains("yes")));
}

#[test]
fn a_rollback_to_a_config_map_that_was_out_of_use_gets_what_it_held_then() {
    let mut cluster = Cluster::new(1);
    cluster.applies(&[settings("copepod", "a"), workload::<Deployment>("copepod", "web:1", "true")]);
    let first = cluster.stored::<Deployment>();
    cluster.patch::<Deployment>("web", json!({"spec": {"template": {"spec": {"volumes": null}}}}));
    cluster.settle();
    cluster.applies(&[settings("copepod", "b")]);
    cluster.undo::<Deployment>(&first);
    assert_eq!(cluster.runs(), "web:1 a");
    cluster.applies(&[settings("copepod", "c")]);
    assert_eq!(cluster.runs(), "web:1 c");
}
