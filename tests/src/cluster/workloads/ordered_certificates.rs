//! Certificates that are ordered by ACME, from Let's Encrypt's test server Pebble.

use std::{
    fs::{self, File},
    process::{Child, Command, Stdio},
};

use k8s_openapi::ByteString;
use serde_json::{Value, json};

use crate::cluster::harness::{LAB, LabCluster, beside_program, hello_manifest, run, string, text};

/// Where the authority is, in the network namespace of the only server.
const DIRECTORY: &str = "https://127.0.0.1:14000/dir";
const NAMES: &str = "127.0.0.1:8053";

const TSIG_SECRET: &str = "YSBzZWNyZXQgdGhhdCBvbmx5IHRlc3RzIGtub3cgb2Yu";

/// The HMAC key of the external account that the authority requires.
const EAB_KEY: &str = "YSBrZXkgZm9yIHRlc3RzLCBhcyBsb25nIGFzIFNIQS0yNTYgb3IgbG9uZ2Vy";

/// In seconds: shorter than any fixed margin for renewal could be.
const LIFETIME: i64 = 1800;

/// The type of Secrets with orders, and their annotation.
const ORDER: &str = "copepod.io/acme-order";

/// The authority, and a name server that sends it to a node. It rejects a third of all good nonces.
struct Authority(Vec<Child>);

impl Authority {
    fn start(cluster: &LabCluster, http_port: u16, requires_binding: bool) -> Authority {
        let directory = cluster.directory();
        let config = json!({"pebble": {
            "listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
            "certificate": own_file("crt"), "privateKey": own_file("key"),
            "httpPort": http_port, "tlsPort": 443, "domainBlocklist": ["blocked.test"],
            "externalAccountBindingRequired": requires_binding, "externalAccountMACKeys": {"customer": EAB_KEY},
            "certificateValidityPeriod": LIFETIME,
        }});
        let file = directory.join("pebble.json");
        fs::write(&file, config.to_string()).expect("written");
        let namespace = format!("copepod-{LAB}-s1");
        let start = |program: &[&str]| {
            let log = File::create(directory.join(format!("log/{}.log", program[0]))).expect("made");
            Command::new("ip")
                .args(["netns", "exec", &namespace])
                .args(program)
                .envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "33")])
                .stdin(Stdio::null())
                .stdout(log.try_clone().expect("a file"))
                .stderr(log)
                .spawn()
                .expect("pebble and knot are installed")
        };
        let names = start(&["knotd", "--config", &name_server_config(cluster)]);
        let authority = start(&["pebble", "-config", &file.display().to_string(), "-dnsserver", NAMES]);
        Authority(vec![names, authority])
    }
}

/// Writes the settings of Knot with the zone `test`, which takes signed updates. Returns their path.
fn name_server_config(cluster: &LabCluster) -> String {
    let directory = cluster.directory().display().to_string();
    let zone = format!("@ 1 SOA web me 1 60 60 60 1\n@ 1 NS web\nweb 1 A {}\n", cluster.node_address("n1"));
    fs::write(format!("{directory}/test.zone"), zone).expect("written");
    let config = format!(
        "
server:
  listen: 127.0.0.1@8053
  rundir: {directory}
database:
  storage: {directory}
key:
  - id: acme
    algorithm: hmac-sha256
    secret: {TSIG_SECRET}
acl:
  - id: proofs
    key: acme
    action: update
zone:
  - domain: test
    storage: {directory}
    acl: proofs
"
    );
    let path = format!("{directory}/knot.conf");
    fs::write(&path, config).expect("written");
    path
}

impl Drop for Authority {
    fn drop(&mut self) {
        for process in &mut self.0 {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn ingress(name: &str, host: &str) -> Value {
    let backend = json!({"service": {"name": "hello", "port": {"number": 80}}});
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name},
        "spec": {
            "tls": [{"hosts": [host]}],
            "rules": [{"host": host, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}],
        },
    })
}

/// A cluster that knows the authority, with an application. `http_port` is where the authority looks for proofs by HTTP.
fn cluster_with_authority(http_port: u16) -> (LabCluster, Authority) {
    let certificate = create_directory_certificate();
    let [tsig, eab, settings] = ["tsig", "eab", "yaml"].map(own_file);
    fs::write(&tsig, format!("hmac-sha256:acme:{TSIG_SECRET}\n")).expect("written");
    fs::write(&eab, format!("{EAB_KEY}\r\n")).expect("written");
    let server = json!({
        "acmeEABKeyId": "customer", "acmeEABKeyFile": eab,
        "acmeDirectory": DIRECTORY, "acmeAgreeTOS": true, "acmeEmail": "me@example.org", "acmeCAFile": certificate,
        "acmeDNSDomains": ["own.test", "lost.example"], "acmeDNSServer": NAMES, "acmeDNSKeyFile": tsig, "acmeDNSWait": "0s",
    });
    fs::write(&settings, json!({ "server": server }).to_string()).expect("written");
    let cluster = LabCluster::up_with(1, 1, &["--config", &settings]);
    let authority = Authority::start(&cluster, http_port, true);
    start_application(&cluster);
    (cluster, authority)
}

/// Creates the certificate of the authority's own server, and returns its path.
fn create_directory_certificate() -> String {
    let [certificate, key] = ["crt", "key"].map(own_file);
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=acme -addext \
                   subjectAltName=IP:127.0.0.1";
    run("openssl", &request.split(' ').chain(["-keyout", &key, "-out", &certificate]).collect::<Vec<_>>());
    certificate
}

/// Starts an application, and waits for it and for the authority.
fn start_application(cluster: &LabCluster) {
    cluster.apply(&hello_manifest(1, "hello"));
    cluster.until_ready("hello", 1);
    cluster.until("the name server answers", || records("A", "web.test").contains(&cluster.node_address("n1")));
    cluster.until("the authority answers", || root_certificate().contains("CERTIFICATE"));
}

fn own_file(extension: &str) -> String {
    beside_program(&format!("acme-{LAB}.{extension}")).display().to_string()
}

/// What a command prints in the server's network.
fn at_server(command: &str) -> String {
    let mut ip = Command::new("ip");
    text(&ip.args(["netns", "exec", &format!("copepod-{LAB}-s1")]).args(command.split(' ')).output().expect("it runs"))
}

fn root_certificate() -> String {
    at_server("curl -sk --noproxy * https://127.0.0.1:15000/roots/0")
}

fn records(kind: &str, name: &str) -> String {
    at_server(&format!("busybox nslookup -type={kind} {name} {NAMES}"))
}

/// Waits until a client that trusts the authority alone gets an answer.
#[track_caller]
fn until_trusted(cluster: &LabCluster, host: &str) {
    let (root, node) = (cluster.directory().join("root.crt"), cluster.node_address("n1"));
    fs::write(&root, root_certificate()).expect("written");
    cluster.until("the ordered certificate is served", || {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--max-time", "5", "--cacert"]).arg(&root);
        curl.args(["--resolve", &format!("{host}:443:{node}"), &format!("https://{host}/")]);
        text(&curl.output().expect("curl is installed")).starts_with("hello from")
    });
}

#[test]
#[ignore = "needs root, cluster, knotd, kubectl, openssl, pebble"]
fn hosts_are_proved_in_the_dns_and_by_tls_where_port_80_is_closed() {
    let (cluster, _authority) = cluster_with_authority(81);
    // Both proofs stand under one name.
    let mut wild = ingress("wild", "*.own.test");
    wild["spec"]["tls"][0]["hosts"] = json!(["*.own.test", "own.test"]);
    cluster.apply(&wild.to_string());
    until_trusted(&cluster, "any.own.test");
    cluster.until("the proofs are gone", || records("TXT", "_acme-challenge.own.test").contains("NXDOMAIN"));

    cluster.apply(&ingress("web", "web.test").to_string());
    cluster.until("the proof by HTTP has failed", || cluster.ok(&["why", "ingress/web"]).contains("web.test:81"));
    cluster.apply(&ingress("web", "web.test").to_string());
    until_trusted(&cluster, "web.test");

    cluster.apply(&ingress("lost", "*.lost.example").to_string());
    cluster.until("the name server's refusal is told", || {
        cluster.ok(&["why", "ingress/lost"]).contains("no zone contains")
    });
}

#[test]
#[ignore = "needs root, cluster, knotd, kubectl, openssl, pebble"]
fn a_certificate_is_ordered_served_and_renewed() {
    let (cluster, _authority) = cluster_with_authority(80);
    assert!(cluster.ok(&["letsencrypt", "off"]).contains("is off"));
    cluster.ok(&["letsencrypt", "on", "me@example.org", "--agree-tos", "--directory", DIRECTORY]);
    cluster.apply(&ingress("web", "web.test").to_string());
    until_trusted(&cluster, "web.test");
    let proofs = || cluster.get(&["configmaps", "acme-challenges", "-n", "kube-system"])["data"].clone();
    assert!(proofs().as_object().is_none_or(serde_json::Map::is_empty), "{}", proofs());

    let secret = || cluster.get(&["secrets", "web-tls"]);
    let chain = || serde_json::from_value::<ByteString>(secret()["data"]["tls.crt"].clone()).unwrap_or_default().0;
    let first = chain();
    let made = string(&secret()["metadata"]["annotations"]["copepod.io/certificate"]);
    let mut made: Value = serde_json::from_str(&made).expect("JSON");
    let time = |name: &str| string(&made[name]).parse::<copepod_api::Timestamp>().expect("a time").as_second();
    assert!((LIFETIME / 2..LIFETIME).contains(&(time("renewal") - time("start"))), "{made}");
    let metric = format!(r#"expiration_timestamp_seconds{{namespace="default",secret="web-tls"}} {}"#, time("end"));
    assert!(cluster.kubectl("get --raw /api/v1/nodes/n1/proxy/metrics/gateway").contains(&metric));
    made["renewal"] = json!("2001-01-01T00:00:00Z");
    cluster.kubectl(&format!("annotate --overwrite secret web-tls copepod.io/certificate={made}"));
    cluster.until("the certificate is renewed", || !chain().is_empty() && chain() != first);
    let mut orders = cluster.items(&["secrets", "-n", "kube-system"]);
    orders.retain(|secret| secret["type"] == ORDER);
    assert!(orders.is_empty(), "nothing is left to order: {orders:?}");

    let [certificate, key] = ["crt", "key"].map(own_file);
    cluster.kubectl(&format!("create secret tls mine-tls --cert {certificate} --key {key}"));
    cluster.apply(&ingress("mine", "mine.test").to_string());
    cluster.until("a certificate for another name is reported", || {
        cluster.kubectl("get events --field-selector reason=CertificateInvalid").contains("the host mine.test")
    });

    cluster.apply(&ingress("blocked", "blocked.test").to_string());
    cluster.until("the authority's own words are told", || {
        cluster.ok(&["why", "ingress/blocked"]).contains("forbidden by policy")
    });
}

#[test]
#[ignore = "needs root, cluster, knotd, kubectl, openssl, pebble"]
fn an_administrator_turns_it_on_and_a_user_retries_by_applying() {
    let certificate = create_directory_certificate();
    let cluster = LabCluster::up(1, 1);
    // The first order fails, because nothing listens on port 81. The second one uses port 443.
    let _authority = Authority::start(&cluster, 81, false);
    start_application(&cluster);

    let [user, manifest, root] =
        ["ada", "web.json", "root.crt"].map(|name| cluster.directory().join(name).display().to_string());
    cluster.ok(&[
        "user",
        "add",
        "ada",
        "--role",
        "edit",
        "-n",
        "default",
        "--pod-security=privileged",
        "--kubeconfig-out",
        &user,
    ]);
    fs::write(&manifest, ingress("web", "web.test").to_string()).expect("written");
    fs::write(&root, root_certificate()).expect("written");
    let apply_says = |expected: &str| {
        let mut apply = cluster.command(&["apply", "-f", &manifest, "--wait", "--kubeconfig", &user]);
        let output = apply.env("SSL_CERT_FILE", &root).output().expect("it runs");
        assert!(output.status.success() && text(&output).contains(expected), "{}", text(&output));
    };
    apply_says("web.test has no trusted certificate: the cluster's own CA");

    let mut on = vec!["letsencrypt", "on", "me@example.org", "--directory", DIRECTORY, "--ca-file", &certificate];
    assert!(cluster.fails(&on).contains("--agree-tos"));
    on.push("--agree-tos");
    cluster.ok(&on);
    assert!(cluster.fails(&["letsencrypt", "off", "--kubeconfig", &user]).contains("Forbidden"));
    let edit = cluster.try_kubectl(&["annotate", "secret", "copepod-acme", "edited=yes", "-n", "kube-system"]);
    assert!(text(&edit).contains("only `copepod letsencrypt`"), "{}", text(&edit));

    cluster.until("the first order has failed", || cluster.ok(&["letsencrypt", "status"]).contains("web.test:81"));
    apply_says("web.test has a trusted certificate");
    until_trusted(&cluster, "web.test");

    assert!(cluster.ok(&["letsencrypt", "off"]).contains("is off"));
    apply_says("web.test has a trusted certificate");
    fs::write(&manifest, ingress("new", "new.test").to_string()).expect("written");
    apply_says("new.test has no trusted certificate: the cluster's own CA");
}
