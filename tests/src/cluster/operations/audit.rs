//! Each verb that reads a Secret, writes, or opens a stream is found in the audit log by the name of its object.

use std::{
    fs,
    io::{BufRead, BufReader},
    net::TcpStream,
    process::Stdio,
};

use copepod_api::Timestamp;

use crate::cluster::harness::{BUSYBOX, HELLO, LabCluster, hello_manifest, text};

const WRITE: &str = "--verb create,update,patch,delete,post";

/// Does something, and waits for an event from that time on. `query` begins with the object.
fn assert_found(cluster: &LabCluster, query: &str, what: &str, action: impl FnOnce()) {
    let search = format!("audit {query} --since {} -o json", Timestamp::now());
    action();
    // A request for the whole collection does not count.
    let name = words(query)[0].split_once('/').map_or("", |(_, name)| name);
    let names_it = |event: &str| event.contains(name);
    cluster.until(&format!("`{search}` finds `{what}`"), || cluster.ok(&words(&search)).lines().any(names_it));
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn each_verb_is_found_by_the_name_of_its_object() {
    let cluster = LabCluster::up(1, 1);
    let files = tempfile::tempdir().unwrap();
    let dir = files.path().display();
    let secret = |name: &str| format!("{{apiVersion: v1, kind: Secret, metadata: {{name: {name}}}}}");
    fs::write(files.path().join("kept.yaml"), secret("kept")).unwrap();
    fs::write(files.path().join("old.yaml"), secret("pruned")).unwrap();
    cluster.apply(&hello_manifest(0, "hello"));
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: shell, labels: {{app: shell}}}},
          spec: {{terminationGracePeriodSeconds: 0,
          containers: [{{name: c, image: '{BUSYBOX}', command: [sh, -c, 'while echo up; do sleep 1; done']}}]}}}}"
    ));
    let found = |line: &str, query: &str| assert_found(&cluster, query, line, || drop(cluster.ok(&words(line))));
    let writes = |line: &str, object: &str| found(line, &format!("{object} {WRITE}"));

    writes(&format!("apply -f {dir}"), "secret/pruned");
    fs::remove_file(files.path().join("old.yaml")).unwrap();
    writes(&format!("plan -f {dir} --prune"), "secret/pruned");
    writes(&format!("apply -f {dir} --prune"), "secret/pruned");
    for (line, object) in [
        ("undo last --yes", "secret/pruned"),
        ("create secret generic db --from-literal a=b", "secret/db"),
        ("create configmap web --from-literal a=b", "configmap/web"),
        ("create namespace shop", "namespace/shop"),
        ("create serviceaccount robot", "serviceaccount/robot"),
        ("create rolebinding viewers --clusterrole view --serviceaccount default:robot", "rolebinding/viewers"),
        ("history secret/db", "secret/db"),
        ("delete configmap/web", "configmap/web"),
        ("scale deployment/hello --replicas 1", "deployment/hello"),
        ("rollout restart deployment/hello", "deployment/hello"),
        ("rollout undo deployment/hello", "deployment/hello"),
        ("rollout pause deployment/hello", "deployment/hello"),
        ("rollout resume deployment/hello", "deployment/hello"),
        ("revoke --user somebody", "revocations"),
        ("alerts add-receiver phone https://alerts.invalid/", "secrets -n kube-system"),
        ("token create", "secrets -n kube-system"),
        ("keys rotate", "secrets -n kube-system"),
        (&format!("image push {HELLO} --name own"), "pushedimages"),
        ("cordon n1", "node/n1"),
        ("uncordon n1", "node/n1"),
    ] {
        writes(line, object);
    }
    found("get secret db -o yaml", "secret/db --verb get,list");
    found("describe secret db", "secret/db --verb get,list");
    found("create token robot", "serviceaccount/robot --subresource token");

    let mut invitation = String::new();
    let add = "user add ada --role view -n shop";
    assert_found(&cluster, &format!("user/ada {WRITE}"), add, || invitation = cluster.ok(&words(add)));
    found(&format!("login {} --kubeconfig {dir}/ada", invitation.trim()), "user/ada --user ada");
    writes("user invite ada", "user/ada");
    writes("user remove ada", "user/ada");

    cluster.until_ready("shell", 1);
    found("logs shell", "pod/shell --subresource log");
    found("exec shell -- id", "pod/shell --subresource exec");
    found(&format!("cp shell:/etc/hostname {dir}/hostname"), "pod/shell --subresource exec");
    assert_streams_are_found(&cluster);
    writes("drain n1 --force --yes", "node/n1");
}

fn assert_streams_are_found(cluster: &LabCluster) {
    let mut children = Vec::new();
    let mut first_line = |line: &str| {
        let mut child = cluster.command(&words(line)).stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let mut first = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut first).unwrap();
        children.push(child);
        first
    };
    assert_found(cluster, "pod/shell --subresource attach", "attach", || drop(first_line("attach shell")));
    assert_found(cluster, "pod/shell --subresource portforward", "port-forward", || {
        let said = first_line("port-forward shell :80");
        let address = said.split(' ').find(|word| word.starts_with("127.0.0.1:"));
        TcpStream::connect(address.unwrap_or_else(|| panic!("no address in {said:?}"))).unwrap();
    });
    for mut child in children {
        child.kill().unwrap();
        child.wait().unwrap();
    }
    // The second time, the node knows the permission already.
    let node = format!("--server https://{}:10250 --insecure-skip-tls-verify", cluster.node_address("n1"));
    for _ in 0..2 {
        assert_found(cluster, "pod/shell --subresource exec --user admin", "/run", || {
            let run = format!("{node} create --raw /run/default/shell/c?cmd=id -f /dev/null");
            let output = cluster.try_kubectl(&words(&run));
            assert!(output.status.success(), "{}", text(&output));
        });
    }
}
