//! Applications that are reached by a name: Ingresses and balanced services, served by nodes.

use std::{fs, path::Path, process::Command};

use k8s_openapi::ByteString;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::cluster::harness::{HttpLoad, LabCluster, fetch, hello_manifest, text};

/// The load's requests name the host `test`.
const FRONT: &str = "
apiVersion: v1
kind: Service
metadata: {name: balanced}
spec:
  type: LoadBalancer
  selector: {app: hello}
  ports: [{port: 8000, targetPort: http}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: hello}
spec:
  tls: [{hosts: [secure.test], secretName: secure}]
  rules:
    - host: test
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: hello, port: {name: http}}}}]}
    - host: secure.test
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: hello, port: {number: 80}}}}]}
";

#[test]
#[ignore = "needs root, cluster"]
fn a_host_is_served_while_pods_and_agents_are_replaced() {
    let cluster = LabCluster::up(1, 2);
    cluster.apply(&hello_manifest(2, "one"));
    cluster.apply(FRONT);
    cluster.until_ready("hello", 2);
    let nodes = ["n1", "n2"].map(|node| cluster.node_address(node));
    for node in &nodes {
        cluster.until("the gateway answers", || fetch(&format!("{node}:80"), "/").is_ok());
        cluster.until("the balanced service answers", || fetch(&format!("{node}:8000"), "/").is_ok());
    }
    for kind in ["service/balanced", "ingress/hello"] {
        cluster.until(&format!("{kind} lists the nodes"), || {
            let object = cluster.get(&[kind]);
            let listed = object["status"]["loadBalancer"]["ingress"].as_array().into_iter().flatten();
            listed.filter_map(|ingress| ingress["ip"].as_str()).collect::<Vec<_>>() == nodes
        });
    }

    let load = HttpLoad::on(nodes.iter().map(|node| format!("{node}:80")).collect(), "/", 4);
    cluster.apply(&hello_manifest(2, "two"));
    let agent = cluster.process("n1");
    kill(Pid::from_raw(agent), Signal::SIGKILL).expect("the agent runs");
    cluster.until_ended(agent);
    cluster.ok(&["lab", "heal", "n1"]);
    cluster.ok(&["rollout", "status", "deployment/hello"]);
    cluster.until("the old pods are gone", || cluster.items(&["pods"]).len() == 2);
    let (answers, failures) = load.end();
    assert!(failures.is_empty(), "{} failed: {:?}", failures.len(), &failures[..failures.len().min(5)]);
    assert!(answers.keys().any(|answer| answer.starts_with("two")), "{answers:?}");
}

#[test]
#[ignore = "needs root, cluster"]
fn an_ingress_that_is_written_as_gateway_api_serves_the_same_host() {
    let cluster = LabCluster::up(1, 1);
    let file = cluster.directory().join("front.yaml").display().to_string();
    fs::write(&file, hello_manifest(1, "hello")).unwrap();
    let said = cluster.fails(&["convert", "--gateway-api", "-f", &file]);
    assert!(said.contains("contains no Ingress"), "{said}");

    fs::write(&file, format!("{}\n---{FRONT}", hello_manifest(1, "hello"))).unwrap();
    cluster.apply(&cluster.ok(&["convert", "--gateway-api", "-f", &file]));
    assert!(cluster.items(&["ingresses"]).is_empty());
    let address = format!("{}:80", cluster.node_address("n1"));
    cluster.until("the gateway answers", || fetch(&address, "/").is_ok_and(|answer| answer.starts_with("hello")));
}

#[test]
#[ignore = "needs root, cluster, kubectl, openssl"]
fn a_secret_gives_a_host_its_certificate() {
    let cluster = LabCluster::up(1, 1);
    cluster.apply(&hello_manifest(1, "hello"));
    cluster.apply(FRONT);
    cluster.until_ready("hello", 1);
    let directory = cluster.directory();
    let (certificate, key) = (directory.join("secure.crt"), directory.join("secure.key"));
    let made = Command::new("openssl")
        .args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2"])
        .args(["-subj", "/CN=secure.test", "-addext", "subjectAltName=DNS:secure.test", "-keyout"])
        .arg(&key)
        .arg("-out")
        .arg(&certificate)
        .output()
        .expect("openssl is installed");
    assert!(made.status.success(), "{}", text(&made));
    let node = cluster.node_address("n1");
    let ask_trusting = |authority: &Path, url: &str, arguments: &[&str]| {
        let mut command = Command::new("curl");
        command.args(["-sS", "--noproxy", "*", "--max-time", "5", "--cacert"]).arg(authority);
        for port in [80, 443] {
            command.args(["--resolve", &format!("secure.test:{port}:{node}")]);
        }
        let output = command.args(arguments).arg(url).output().expect("curl is installed");
        text(&output)
    };
    let ask = |url: &str, arguments: &[&str]| ask_trusting(&certificate, url, arguments);
    // Until somebody brings a certificate, there is one of the cluster's own authority.
    let authority = directory.join("authority.crt");
    cluster.until("the cluster has made a Secret", || {
        let made = cluster.get(&["secrets", "secure"])["data"]["ca.crt"].clone();
        fs::write(&authority, serde_json::from_value::<ByteString>(made).unwrap_or_default().0).expect("written");
        ask_trusting(&authority, "https://secure.test/", &[]).starts_with("hello from")
    });
    assert!(ask("https://secure.test/", &[]).contains("certificate"));
    let files = [("--cert", &certificate), ("--key", &key)].map(|(flag, path)| format!("{flag}={}", path.display()));
    let own = cluster.kubectl(&format!("create secret tls secure {} --dry-run=client -o yaml", files.join(" ")));
    cluster.apply(&own);
    cluster.until("the host has its certificate", || ask("https://secure.test/", &[]).starts_with("hello from"));
    assert_eq!(ask("https://secure.test/", &["-o", "/dev/null", "-w", "%{http_version}"]), "2");
    let elsewhere = ask("http://secure.test/a?b", &["-o", "/dev/null", "-w", "%{http_code} %{redirect_url}"]);
    assert_eq!(elsewhere, "308 https://secure.test/a?b");

    // The users of a login reach the node as an entry of their own.
    cluster.kubectl("create secret generic users --from-literal=auth=ann:{SHA}0nofEXcSAJSXFLGvmfBIpBb11vQ=");
    let nginx = "nginx.ingress.kubernetes.io";
    cluster.kubectl(&format!("annotate ingress hello {nginx}/auth-type=basic {nginx}/auth-secret=users"));
    cluster.until("the host asks for a password", || ask("https://secure.test/", &[]).starts_with("401"));
    assert!(ask("https://secure.test/", &["-u", "ann:right"]).starts_with("hello from"));
}

const GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: front}
spec:
  gatewayClassName: copepod
  listeners: [{name: http, port: 8088, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: hello}
spec:
  parentRefs: [{name: front}]
  rules:
    - matches: [{path: {type: PathPrefix, value: /shop}}]
      filters:
        - {type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}
      backendRefs: [{name: hello, port: 80}]
";

#[test]
#[ignore = "needs root, cluster"]
fn a_gateway_leads_its_routes_to_pods() {
    let cluster = LabCluster::up(1, 2);
    cluster.apply(&hello_manifest(1, "hello"));
    cluster.apply(GATEWAY);
    cluster.until_ready("hello", 1);
    for node in ["n1", "n2"].map(|node| cluster.node_address(node)) {
        cluster.until("the gateway answers", || {
            fetch(&format!("{node}:8088"), "/shop/").is_ok_and(|answer| answer.starts_with("hello"))
        });
        assert!(fetch(&format!("{node}:8088"), "/other").is_err_and(|head| head.starts_with("HTTP/1.1 404")));
    }
    let condition = |conditions: &serde_json::Value, kind: &str| {
        let found = conditions.as_array().into_iter().flatten().find(|condition| condition["type"] == kind);
        found.is_some_and(|condition| condition["status"] == "True")
    };
    // A node serves before it has reported that it listens.
    cluster.until("the gateway is programmed on both nodes, and counts its route", || {
        let status = &cluster.get(&["gateway/front"])["status"];
        condition(&status["conditions"], "Programmed")
            && status["addresses"].as_array().map(Vec::len) == Some(2)
            && status["listeners"][0]["attachedRoutes"] == 1
    });
    cluster.until("the route is accepted", || {
        condition(&cluster.get(&["httproute/hello"])["status"]["parents"][0]["conditions"], "Accepted")
    });
}
