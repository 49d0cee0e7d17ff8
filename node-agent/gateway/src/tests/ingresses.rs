//! From Ingresses through the servers' route table to a gateway and its pods.

mod access;
mod beside_nginx;
mod edge;
mod request_log;
mod routing;
mod to_pods;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{
    EncodedObject, Key, Op, Precondition, Resource, Timestamp, Txn,
    resource::{CONFIG_MAPS, INGRESS_CLASSES, INGRESSES, SECRETS, SERVICES},
};
use copepod_gateways::{RouteTable, ingress_reports};
use copepod_routes::{GatewayState, RouteEntry, TlsCertificate};
use copepod_store::View;
use serde_json::{Value, json};

use super::{
    Gateway, PLAIN_PAGE, certificate,
    clients::{ask_on, connect_tls, line, request, status},
    pods::pod,
    reserved_port,
};

/// A cluster of one gateway, with the Services `web` and `other`, and a certificate `own` for all its hosts.
struct Site {
    gateway: Gateway,
    tls_port: u16,
    view: View,
    table: RouteTable,
    pods: BTreeMap<String, Vec<SocketAddr>>,
    certificates: BTreeMap<String, TlsCertificate>,
}

/// `HOST PATH SERVICE`, where a path may begin with its type and a colon. Annotations are lines `NAME=VALUE`; a name without a
/// slash is one of ingress-nginx.
fn ingress(rule: &str, annotations: &[&str]) -> Value {
    let [host, path, service] = rule.split(' ').collect::<Vec<_>>()[..] else { panic!("{rule}") };
    let (kind, path) =
        path.split_once(":/").map_or(("Prefix", path.to_owned()), |(kind, path)| (kind, format!("/{path}")));
    let annotations = annotations.iter().map(|line| line.split_once('=').unwrap()).map(|(name, value)| {
        (if name.contains('/') { name.to_owned() } else { format!("nginx.ingress.kubernetes.io/{name}") }, value)
    });
    let paths =
        json!([{"path": path, "pathType": kind, "backend": {"service": {"name": service, "port": {"number": 80}}}}]);
    json!({
        "metadata": {"annotations": annotations.collect::<Value>()},
        "spec": {"ingressClassName": "copepod", "rules": [{"host": host, "http": {"paths": paths}}]},
    })
}

fn with_tls(mut ingress: Value) -> Value {
    ingress["spec"]["tls"] = json!([{"secretName": "own"}]);
    ingress
}

/// `POD TARGET` if a pod has responded with what it was asked; otherwise the status, and where a redirect leads.
fn outcome(answer: &str) -> String {
    match (line(answer, "x-pod"), line(answer, "location")) {
        (Some(pod), _) => {
            let asked = answer.lines().find(|line| line.ends_with(" HTTP/1.1")).unwrap_or_default();
            format!("{pod} {}", asked.split(' ').nth(1).unwrap_or_default())
        }
        (None, Some(location)) => format!("{} {location}", status(answer)),
        (None, None) => status(answer).to_owned(),
    }
}

impl Site {
    async fn start() -> Site {
        let mut site = Site {
            gateway: Gateway::start().await,
            tls_port: reserved_port(),
            view: View::default(),
            table: RouteTable::default(),
            pods: BTreeMap::new(),
            certificates: [("default/own".to_owned(), certificate(&["a.test", "b.test", "www.a.test"]))].into(),
        };
        let annotations = json!({"adopt.copepod.io/nginx": "true", "adopt.copepod.io/traefik": "true"});
        let class = json!({"metadata": {"annotations": annotations}, "spec": {"controller": "copepod.io/gateway"}});
        site.store(INGRESS_CLASSES, "/copepod", Some(class));
        site.service("web", &[pod("web").await]);
        site.service("other", &[pod("other").await]);
        site
    }

    /// `name` is in the namespace `default` unless it has a slash. `None` deletes.
    fn store(&mut self, resource: Resource, name: &str, object: Option<Value>) {
        let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
        let key = Key::new(resource, namespace, name);
        let op = match object {
            None => Op::Delete { key, expect: Precondition::Present },
            Some(mut object) => {
                (object["metadata"]["name"], object["metadata"]["namespace"]) = (json!(name), json!(namespace));
                object["metadata"]["uid"] = json!(key.to_string());
                Op::Put { key, body: EncodedObject::encode(&object), expect: Precondition::Any }
            }
        };
        let (view, events) = self.view.apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap();
        self.view = view;
        self.table.update(&self.view, &events.into_iter().collect::<Vec<_>>());
    }

    fn service(&mut self, name: &str, pods: &[SocketAddr]) {
        self.store(SERVICES, name, Some(json!({"spec": {"ports": [{"port": 80}]}})));
        self.pods.insert(name.rsplit('/').next().unwrap().to_owned(), pods.to_vec());
    }

    fn secret(&mut self, name: &str, data: &[(&str, &str)]) {
        let data: Value = data.iter().map(|(key, value)| (*key, BASE64_STANDARD.encode(value))).collect();
        self.store(SECRETS, name, Some(json!({"data": data})));
    }

    async fn settings(&mut self, data: Value) {
        self.store(CONFIG_MAPS, "kube-system/copepod-gateway", Some(json!({"data": data})));
        self.serve().await;
    }

    async fn apply(&mut self, name: &str, ingress: Value) {
        self.store(INGRESSES, name, Some(ingress));
        self.serve().await;
    }

    /// Replaces the Ingress `main`, all of whose annotations have to be followed.
    async fn main(&mut self, ingress: Value) {
        self.apply("main", ingress).await;
        assert_eq!(self.warnings("main"), "");
    }

    fn warnings(&self, name: &str) -> String {
        let (warnings, _) =
            ingress_reports::warnings(&self.view, self.view.object(&Key::new(INGRESSES, "default", name)).unwrap());
        warnings.into_iter().map(|(_, message)| message).collect::<Vec<_>>().join("\n")
    }

    /// Does what an agent does.
    async fn serve(&mut self) {
        assert_eq!(self.table.entries(), RouteTable::of(&self.view).entries(), "a change was missed");
        let mut state = GatewayState::default();
        for (key, entry) in self.table.entries() {
            let key = key.split_once(' ').unwrap().1.to_owned();
            match entry.clone() {
                RouteEntry::Port(port) => {
                    state
                        .ports
                        .insert(format!(":{}", if key == ":443" { self.tls_port } else { self.gateway.port }), port);
                }
                RouteEntry::Host(host) => drop(state.hosts.insert(key, host)),
                RouteEntry::Stream(stream) => drop(state.streams.insert(key, stream)),
                RouteEntry::AuthFile(file) => drop(state.auth_files.insert(key, file)),
                RouteEntry::Backend(target) => {
                    let pods = self.pods.get(&target.service).filter(|_| target.port == 80);
                    state.backends.insert(key, Arc::new(target.with_endpoints(pods.cloned().unwrap_or_default())));
                }
                _ => (),
            }
        }
        for name in self.table.secrets().iter().map(|key| key.name.to_string()) {
            state.certificates.insert(name.clone(), Arc::new(self.certificates[&name].clone()));
        }
        self.gateway.state = state;
        self.gateway.serve().await;
    }

    /// The servers of a test are on the loopback, which gateways do not dial for tenants.
    async fn allow_loopback(&mut self) {
        for name in self.gateway.state.backends.keys().cloned().collect::<Vec<_>>() {
            let backend = Arc::make_mut(self.gateway.state.backends.get_mut(&name).unwrap());
            backend
                .external
                .iter_mut()
                .for_each(|server| (server.host, server.excluded) = ("localhost".into(), Vec::new()));
        }
        self.gateway.serve().await;
    }

    /// `url` is `HOST/PATH`.
    async fn ask(&self, url: &str, headers: &[&str]) -> String {
        let (host, path) = url.split_once('/').unwrap();
        self.gateway.ask(&request(&format!("GET /{path}"), host, headers, "")).await
    }

    async fn get(&self, url: &str) -> String {
        outcome(&self.ask(url, &[]).await)
    }

    /// Returns what the access log says of a request whose visitor gets only the plain page.
    async fn hidden_error(&mut self, headers: &[&str]) -> String {
        self.settings(json!({"enable-access-log": "true"})).await;
        let path = format!("/?{}", rand::random::<u64>());
        let answer = self.ask(&format!("a.test{path}"), headers).await;
        assert!(answer.ends_with(PLAIN_PAGE), "{answer}");

        loop {
            let log = std::fs::read_to_string(super::log_path(self.gateway.directory.path())).unwrap();
            let mut entries = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            if let Some(entry) = entries.find(|entry| entry["path"] == path) {
                return entry["error"].as_str().unwrap().to_owned();
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    }

    fn tls_address(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.tls_port))
    }

    async fn ask_tls(&self, url: &str, headers: &[&str], own: Option<&TlsCertificate>) -> String {
        let (host, path) = url.split_once('/').unwrap();
        let stream = connect_tls(self.tls_address(), host, &self.certificates["default/own"], own, &[]).await;
        ask_on(stream.unwrap(), &request(&format!("GET /{path}"), host, headers, "")).await
    }
}

#[test]
fn every_annotation_of_the_manual_has_a_test() {
    let tests = [
        include_str!("ingresses/access.rs"),
        include_str!("ingresses/routing.rs"),
        include_str!("ingresses/to_pods.rs"),
    ];
    let manual = include_str!("../../../../docs/reference/ingress-annotations.md");
    let rows = manual.split("\n## Without effect").next().unwrap().lines().filter(|line| line.starts_with("| `"));
    let names: Vec<&str> = rows.flat_map(|row| row.split('|').nth(1).unwrap().split('`').skip(1).step_by(2)).collect();
    let untested = names.iter().filter(|name| !tests.iter().any(|text| text.contains(&format!("\"{name}="))));
    assert_eq!((untested.collect::<Vec<_>>(), names.len() > 70), (Vec::new(), true));
}

#[tokio::test]
async fn no_value_is_ignored_in_silence() {
    let mut site = Site::start().await;
    for (annotations, answer, told) in [
        (&["proxy-read-timeout=60s"][..], "web /", "proxy-read-timeout: 60s is ignored: expected a number of seconds"),
        (&["ssl-redirect=no"], "web /", "ssl-redirect: no is ignored: expected true or false"),
        (&["backend-protocol=AUTO_HTTP"], "web /", "AUTO_HTTP is ignored"),
        (&["upstream-hash-by=$geoip_city"], "web /", "the variable $geoip_city is not supported"),
        (&["proxy-http-version=1.0"], "web /", "the gateway ignores nginx.ingress.kubernetes.io/proxy-http-version"),
        (&["auth-secret=users", "cors-max-age=1"], "web /", "auth-secret, nginx.ingress.kubernetes.io/cors-max-age"),
        (&["configuration-snippet=gzip on;"], "web /", "the gateway ignores"),
        (&["configuration-snippet=return 403;"], "500", "cannot enforce the access rule"),
        (&["backend-protocol=FCGI"], "500", "FCGI is not supported"),
        (&["permanent-redirect=b.test"], "500", "expected a URL that begins with"),
        (&["rewrite-target=/$tenant"], "500", "the variable $tenant is not supported"),
        (&["denylist-source-range=10.0.0.0/33"], "500", "10.0.0.0/33 is not an IP address"),
        (&["whitelist-source-range=,"], "500", "expected a list of CIDRs"),
        (&["whitelist-source-range=office"], "403", "office is not a CIDR"),
        (&["whitelist-source-range=192.0.2.1", "allowlist-source-range=0.0.0.0/0"], "500", "remove one of them"),
        (&["enable-modsecurity=true"], "500", "cannot enforce"),
        (&["auth-type=digest"], "500", "expected basic"),
        (&["auth-type=basic"], "500", "auth-secret is missing"),
        (&["auth-type=basic", "auth-secret=kube-system/users"], "500", "a Secret in the namespace default"),
        (&["auth-url=http://$http_x_server/"], "500", "its host must be"),
        (&["auth-url=http://login.test$http_x_server/"], "500", "no other variable"),
        (&["auth-url=http://$host/a", "auth-snippet=return 200;"], "500", "proxy_set_header NAME VALUE"),
        (&["auth-url=http://$host/a", "auth-proxy-set-headers=map"], "500", "cannot enforce"),
        (&["auth-tls-secret=none"], "500", "there is no Secret none, so it rejects all requests for the hosts"),
        (&["backend-protocol=HTTPS", "proxy-ssl-verify=on"], "500", "proxy-ssl-secret is missing"),
    ] {
        site.apply("main", ingress("a.test / web", annotations)).await;
        assert_eq!(site.get("a.test/").await, answer, "{annotations:?}");
        assert!(site.warnings("main").contains(told), "{}", site.warnings("main"));
    }
    site.main(ingress(
        "a.test / web",
        &["proxy-buffer-size=128k", "proxy-http-version=1.1", "enable-global-auth=false"],
    ))
    .await;
    assert_eq!(site.get("a.test/").await, "web /");
}
