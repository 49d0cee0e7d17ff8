//! team-a: a user with the role `edit` in one namespace.

use std::collections::BTreeSet;

use http::{Method, Request, header::CONTENT_TYPE};
use kube::{
    Client, Config,
    config::{KubeConfigOptions, Kubeconfig},
};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{
    generator::{Dice, generate, long_name},
    kinds::{TenantEdit, TenantKind, collection},
    pods,
};
use crate::cluster::harness::{LabCluster, PATIENCE, hello_manifest, string};

pub const NAMESPACE: &str = "team-a";

/// A ConfigMap and a Secret with one large key, which pods refer to.
pub const CONFIG: &str = "config";
pub const CONFIG_KEY: &str = "large";

/// For one object.
const WRITES_MAX: usize = 5;

const USER: &str = "alice";
const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

pub struct Tenant {
    runtime: Runtime,
    client: Client,
    n_sent: usize,
    n_accepted: usize,
}

impl Tenant {
    /// Creates the namespace, with a running Deployment and Service `web` for other objects to select.
    pub fn settle(cluster: &LabCluster) -> Tenant {
        cluster.kubectl(&format!("create namespace {NAMESPACE}"));
        cluster.kubectl(&format!("create rolebinding edit -n {NAMESPACE} --clusterrole=edit --user={USER}"));
        let metadata = json!({"name": CONFIG, "namespace": NAMESPACE});
        let data = json!({CONFIG_KEY: "x".repeat(100_000)});
        let web = hello_manifest(1, "a").replace("{name: hello}", &format!("{{name: web, namespace: {NAMESPACE}}}"));
        let config = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data});
        cluster.apply(&format!("{}---\n{config}\n---\n{secret}", web.replace("app: hello", "app: web")));
        cluster.apply(&super::routes::gateway(NAMESPACE).to_string());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let client = runtime.block_on(async {
            let kubeconfig = Kubeconfig::read_from(cluster.kubeconfig()).expect("a kubeconfig");
            let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await;
            let mut config = config.expect("a context");
            // A retry would hide a timeout.
            config.default_retry = false;
            config.auth_info.impersonate = Some(USER.to_owned());
            Client::try_from(config).expect("a client")
        });
        Tenant { runtime, client, n_sent: 0, n_accepted: 0 }
    }

    /// How many writes were accepted, and how many were sent.
    pub fn counts(&self) -> (usize, usize) {
        (self.n_accepted, self.n_sent)
    }

    /// The paths, without a namespace, of the served collections in which this user may create objects.
    pub fn creatable_collections(&self) -> BTreeSet<String> {
        let ask = |method, path: &str, body: &Value| self.send(method, path, JSON, body).expect("it is allowed");
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectRulesReview", "spec": {"namespace": NAMESPACE}});
        let review = ask(Method::POST, "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", &review);
        let rules = list(&review["status"]["resourceRules"]);
        let groups = list(&ask(Method::GET, "/apis", &Value::Null)["groups"]);
        let versions =
            groups.iter().map(|group| format!("/apis/{}", string(&group["preferredVersion"]["groupVersion"])));
        let mut creatable = BTreeSet::new();
        for path in versions.chain(["/api/v1".to_owned()]) {
            let served = ask(Method::GET, &path, &Value::Null);
            let version = string(&served["groupVersion"]);
            let group = version.split_once('/').map_or("", |(group, _)| group);
            for resource in list(&served["resources"]).iter().filter(|resource| resource["namespaced"] == true) {
                let plural = string(&resource["name"]);
                let wanted = [("verbs", "create"), ("apiGroups", group), ("resources", &plural)];
                let allows =
                    |rule: &Value| wanted.iter().all(|(field, word)| list(&rule[field]).contains(&json!(word)));
                // That permission is for `copepod apply`: only servers write a Release.
                if !plural.contains('/') && plural != "releases" && rules.iter().any(allows) {
                    creatable.insert(collection(&version, "", &plural));
                }
            }
        }
        creatable
    }

    /// Writes versions of an object until one is accepted, and then edits it. Returns its path if it exists.
    pub fn create_and_edit(&mut self, kind: &TenantKind, seed: u64, written: &mut Vec<Value>) -> Option<String> {
        let mut dice = Dice::new(seed);
        let name = long_name(&format!("o{}", self.n_sent), dice.pick(&[0, kind.name_max]));
        let (collection, mut exists) = (kind.collection(NAMESPACE), false);
        let path = format!("{collection}/{name}");
        for _ in 0..WRITES_MAX {
            let is_whole = !exists || kind.edit != TenantEdit::Metadata;
            let template = if is_whole { kind.template } else { |g: &mut _| json!({"metadata": pods::metadata(g)}) };
            let (mut object, inflated) = generate(template, &name, dice.number());
            (object["apiVersion"], object["kind"]) = (json!(kind.api_version), json!(kind.kind));
            object["metadata"]["name"] = json!(name);
            if exists && kind.edit == TenantEdit::Workload {
                let spec = object["spec"].as_object_mut().expect("workloads have a spec");
                spec.retain(|field, _| field == "template" || field == "replicas");
            }
            let (method, target, media_type) = match exists {
                true => (Method::PATCH, path.clone(), MERGE),
                false if dice.below(2) == 0 => (Method::PATCH, format!("{path}?fieldManager=test"), APPLY),
                false => (Method::POST, collection.clone(), JSON),
            };
            eprint!("{method} {} of {} kB with large {inflated:?}: ", kind.kind, object.to_string().len() / 1000);
            written.push(object.clone());
            let response = self.send(method, &target, media_type, &object);
            eprintln!("{:.200}", response.as_ref().err().map_or("accepted", String::as_str));
            self.n_sent += 1;
            self.n_accepted += usize::from(response.is_ok());
            if exists {
                break;
            }
            exists = response.is_ok();
        }
        exists.then_some(path)
    }

    pub fn delete(&self, path: &str) {
        let deleted = self.send(Method::DELETE, path, JSON, &json!({"propagationPolicy": "Background"}));
        // Old events expire by themselves.
        assert!(deleted.is_ok() || path.contains("/events/"), "{path}: {deleted:?}");
    }

    /// A rejection is an error. Any other failure fails the test.
    fn send(&self, method: Method, path: &str, media_type: &str, body: &Value) -> Result<Value, String> {
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let request = Request::builder().method(method).uri(path).header(CONTENT_TYPE, media_type).body(body);
        let response = async { tokio::time::timeout(PATIENCE, self.client.request(request.expect("valid"))).await };
        match self.runtime.block_on(response).expect("the server responds") {
            Ok(value) => Ok(value),
            Err(kube::Error::Api(status)) if status.code < 500 => Err(format!("{} {}", status.code, status.message)),
            Err(error) => panic!("{path}: {:.1000}", error.to_string()),
        }
    }
}
