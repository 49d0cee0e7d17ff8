//! What log collectors and monitoring find on a node, requested as they do it.

use std::{
    fs,
    io::Read,
    path::Path,
    process::{Command, Stdio},
};

use serde_json::Value;

use crate::cluster::harness::{BUSYBOX, LabCluster, run, string};

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: box}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: IMAGE
    command: [/bin/sh, -c, 'echo ready; sleep 1000']
    readinessProbe: {exec: {command: [/bin/test, -d, /]}}
";

/// The manifests of Kubernetes' metrics-server, without its Deployment.
const METRICS_SERVER: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: system:aggregated-metrics-reader
  labels: {k8s-app: metrics-server, rbac.authorization.k8s.io/aggregate-to-view: 'true'}
rules: [{apiGroups: [metrics.k8s.io], resources: [pods, nodes], verbs: [get, list, watch]}]
---
apiVersion: v1
kind: Service
metadata: {name: metrics-server, namespace: kube-system}
spec:
  selector: {k8s-app: metrics-server}
  ports: [{name: https, port: 443, targetPort: https}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.metrics.k8s.io}
spec:
  group: metrics.k8s.io
  version: v1beta1
  groupPriorityMinimum: 100
  versionPriority: 100
  insecureSkipTLSVerify: true
  service: {name: metrics-server, namespace: kube-system}
";

/// The line of a metric with all these labels.
fn line<'a>(page: &'a str, name: &str, labels: &[&str]) -> &'a str {
    let is_meant =
        |line: &&str| line.starts_with(&format!("{name}{{")) && labels.iter().all(|label| line.contains(label));
    page.lines().find(is_meant).unwrap_or_else(|| panic!("no {name} with {labels:?} in\n{page}"))
}

/// How a client of the kubelet port authenticates.
struct Client<'a> {
    authority: &'a Path,
    shown: Vec<String>,
}

impl Client<'_> {
    fn command(&self, url: &str, more: &[&str]) -> Command {
        let mut command = Command::new("curl");
        command.args(["--silent", "--show-error", "--http1.1", "--noproxy", "*", "--cacert"]).arg(self.authority);
        command.args(&self.shown).args(more).arg(url).stdin(Stdio::null());
        command
    }

    /// Returns status code and body. The node's certificate has to be valid.
    fn ask(&self, url: &str, more: &[&str]) -> (String, String) {
        let output = self
            .command(url, &[&["--write-out", "\n%{http_code}"], more].concat())
            .output()
            .expect("curl is installed");
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        let errors = String::from_utf8_lossy(&output.stderr);
        let (body, code) = said.rsplit_once('\n').unwrap_or_else(|| panic!("{url}: {errors}"));
        assert!(output.status.success(), "{url}: {errors}");
        (code.to_owned(), body.to_owned())
    }
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_node_is_read_like_any_node_of_kubernetes() {
    // With two servers, every other request goes to a follower.
    let cluster = LabCluster::up(2, 1);
    cluster.apply(&POD.replace("IMAGE", BUSYBOX));
    cluster.until("the pod runs", || cluster.get(&["pod", "box"])["status"]["phase"] == "Running");
    let pod = cluster.get(&["pod", "box"]);
    let id = string(&pod["status"]["containerStatuses"][0]["containerID"]).replace("copepod://", "");

    // As log collectors expect it: the link's name identifies the container, and its target is below the same
    // directory.
    let logs = cluster.directory().join("n1/var/log");
    let link = logs.join("containers").join(format!("box_default_main-{id}.log"));
    assert!(id.len() == 64 && id.bytes().all(|letter| letter.is_ascii_hexdigit()), "{id}");
    let target = fs::read_link(&link).expect("a link");
    let place = format!("pods/default_box_{}/main/0.log", string(&pod["metadata"]["uid"]));
    assert_eq!(target, logs.join(place));
    cluster.until("its log has its words", || {
        fs::read_to_string(&link).is_ok_and(|log| log.lines().any(|line| line.ends_with(" stdout F ready")))
    });

    through_the_api_server(&cluster, link.file_name().and_then(|name| name.to_str()).expect("a name"));
    at_its_port(&cluster);
    by_its_lease(&cluster);

    // The APIService of metrics-server has no program behind it. `top` still works, and its manifests can be applied
    // server-side.
    let file = cluster.directory().join("metrics-server.yaml");
    fs::write(&file, METRICS_SERVER).expect("written");
    cluster.kubectl(&format!("apply --server-side -f {}", file.display()));
    let top = cluster.kubectl("top node n1 --no-headers");
    assert!(top.starts_with("n1 "), "{top}");

    cluster.ok(&["delete", "pod", "box"]);
    cluster.until("its logs are not shown any more", || !link.is_symlink() && !target.exists());
}

#[test]
#[ignore = "long: a watch outlasts the renewals that one read causes; needs root, cluster, kubectl"]
fn leases_are_renewed_for_the_clients_of_a_follower() {
    let cluster = LabCluster::up(3, 1);
    let follower = if cluster.leader() == "s1" { "s2" } else { "s1" };
    let server = format!("https://{}:6443", cluster.node_address_of_file(follower));
    let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

    let listed = cluster.kubectl(&format!("--server {server} get --raw {path}?resourceVersion=0"));
    assert!(listed.contains("renewTime"), "{listed}");

    // The start of the watch alone causes at most three renewals.
    let events = cluster.kubectl(&format!("--server {server} get --raw {path}?watch=true&timeoutSeconds=65"));
    assert!(events.matches("MODIFIED").count() > 3, "{events}");
}

fn by_its_lease(cluster: &LabCluster) {
    let leases = || cluster.items(&["leases", "-n", "kube-node-lease"]);
    cluster.until("the node has a lease", || !leases().is_empty());
    let first = leases().remove(0);
    assert_eq!((&first["metadata"]["name"], &first["spec"]["holderIdentity"]), (&"n1".into(), &"n1".into()));
    assert_eq!(first["spec"]["leaseDurationSeconds"], 40);
    assert_eq!(first["metadata"]["ownerReferences"][0]["uid"], cluster.get(&["node", "n1"])["metadata"]["uid"]);
    cluster.until("it is renewed", || leases()[0]["spec"]["renewTime"] != first["spec"]["renewTime"]);
}

fn through_the_api_server(cluster: &LabCluster, link: &str) {
    let raw = |path: &str| cluster.kubectl(&format!("get --raw /api/v1/nodes/{path}"));
    let json = |path: &str| -> Value { serde_json::from_str(&raw(path)).expect("JSON") };
    let page = raw("n1/proxy/metrics/cadvisor");
    let own = ["namespace=\"default\"", "pod=\"box\""];
    line(&page, "container_cpu_usage_seconds_total", &[&own[..], &["container=\"main\"", "cpu=\"total\""]].concat());
    let labels = [&own[..], &["container=\"main\"", "id=\"/copepod/"]].concat();
    let used = line(&page, "container_memory_working_set_bytes", &labels);
    assert!(!used.contains("image=\"\""), "dashboards leave out what has no image: {used}");
    line(&page, "container_network_receive_bytes_total", &[&own[..], &["interface=\"eth0\""]].concat());
    line(&page, "container_memory_working_set_bytes", &["id=\"/\""]);

    let resource = raw("n1:10250/proxy/metrics/resource");
    line(&resource, "container_cpu_usage_seconds_total", &own);
    line(&resource, "pod_memory_working_set_bytes", &own);
    assert!(resource.contains("\nnode_memory_working_set_bytes "), "{resource}");
    cluster.until("probes are counted", || raw("n1/proxy/metrics/probes").contains("probe_type=\"Readiness\""));
    assert!(raw("n1/proxy/metrics").contains("kubelet_node_name{node=\"n1\"} 1"));

    let summary = json("n1/proxy/stats/summary");
    assert_eq!(summary["node"]["nodeName"], "n1");
    let pods = summary["pods"].as_array().expect("a list");
    let pod = pods.iter().find(|pod| pod["podRef"]["name"] == "box").expect("the pod");
    assert!(pod["containers"][0]["memory"]["workingSetBytes"].as_u64().is_some_and(|used| used > 0), "{pod}");
    assert!(pod["containers"][0]["logs"]["usedBytes"].as_u64().is_some_and(|used| used > 0), "{pod}");
    assert!(pod["containers"][0]["rootfs"]["capacityBytes"].is_u64(), "{pod}");
    for path in ["n1/proxy/pods", "n1/proxy/runningpods"] {
        let items = json(path)["items"].as_array().cloned().unwrap_or_default();
        assert!(items.iter().any(|pod| pod["metadata"]["name"] == "box"), "{path}: {items:?}");
    }
    assert_eq!(json("n1/proxy/configz")["kubeletconfig"]["port"], 10250);
    assert_eq!(raw("n1/proxy/healthz"), "ok");
    assert_eq!(raw("n1/proxy/containerLogs/default/box/main?tailLines=1"), "ready\n");
    assert!(raw("n1/proxy/logs/containers/").contains(link));
}

fn at_its_port(cluster: &LabCluster) {
    let node = cluster.get(&["node", "n1"]);
    let port = &node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"];
    let url = |path: &str| format!("https://{}:{port}/{path}", cluster.node_address("n1"));
    let authority = cluster.directory().join("authority.pem");
    let bundle = cluster.get(&["configmap", "kube-root-ca.crt"]);
    fs::write(&authority, string(&bundle["data"]["ca.crt"])).expect("written");

    // Prometheus and metrics-server authenticate by service account tokens.
    cluster.kubectl("create serviceaccount scraper");
    cluster.kubectl("create clusterrole scraper --verb=get --resource=nodes/metrics");
    cluster.kubectl("create clusterrolebinding scraper --clusterrole=scraper --serviceaccount=default:scraper");
    let token = cluster.kubectl("create token scraper");
    let with_token = |token: &str| vec!["--header".to_owned(), format!("Authorization: Bearer {}", token.trim())];
    let stranger = Client { authority: &authority, shown: Vec::new() };
    let liar = Client { authority: &authority, shown: with_token("nonsense") };
    let scraper = Client { authority: &authority, shown: with_token(&token) };
    for path in ["metrics/resource", "healthz", "exec/default/box/main", "nothing"] {
        assert_eq!([stranger.ask(&url(path), &[]).0, liar.ask(&url(path), &[]).0], ["401", "401"], "{path}");
    }
    let (code, page) = scraper.ask(&url("metrics/resource"), &[]);
    assert_eq!(code, "200", "{page}");
    line(&page, "container_cpu_usage_seconds_total", &["pod=\"box\""]);
    for path in ["pods", "stats/summary", "logs/", "containerLogs/default/box/main", "exec/default/box/main"] {
        let (code, why) = scraper.ask(&url(path), &[]);
        assert!(code == "403" && why.contains("system:serviceaccount:default:scraper"), "{path}: {code} {why}");
    }

    // An administrator authenticates by certificate.
    let own = ["client-certificate-data", "client-key-data"].map(|part| {
        let path = cluster.directory().join(part);
        let encoded = cluster.kubectl(&format!("config view --raw -o jsonpath={{.users[0].user.{part}}}"));
        run("sh", &["-c", &format!("echo {} | base64 -d > {}", encoded.trim(), path.display())]);
        path.display().to_string()
    });
    let [certificate, key] = own;
    let shown = vec!["--cert".to_owned(), certificate, "--key".to_owned(), key];
    let admin = Client { authority: &authority, shown };
    assert_eq!(admin.ask(&url("healthz"), &[]), ("200".to_owned(), "ok".to_owned()));
    let run = admin.ask(&url("run/default/box/main?cmd=echo+from+inside"), &["--request", "POST"]);
    assert_eq!(run, ("200".to_owned(), "from inside\n".to_owned()));

    // The connection is upgraded to a WebSocket, which carries the command's output.
    let switched = [
        "Connection: Upgrade",
        "Upgrade: websocket",
        "Sec-WebSocket-Version: 13",
        "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
        "Sec-WebSocket-Protocol: v4.channel.k8s.io",
    ];
    let headers: Vec<&str> = switched.iter().flat_map(|header| ["--header", header]).collect();
    let path = url("exec/default/box/main?command=echo&command=over+a+socket&output=1");
    let mut child = admin.command(&path, &[&headers[..], &["--no-buffer", "--include", "--max-time", "60"]].concat());
    let mut child = child.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("curl is installed");
    let (mut said, mut part) = (Vec::new(), [0; 4096]);
    let mut output = child.stdout.take().expect("piped");
    while !String::from_utf8_lossy(&said).contains("over a socket\n") {
        let n_bytes = output.read(&mut part).expect("it speaks");
        assert!(n_bytes > 0, "it said only {}", String::from_utf8_lossy(&said));
        said.extend_from_slice(&part[..n_bytes]);
    }
    child.kill().and_then(|()| child.wait()).expect("it ends");
}
