//! A build sends neither its base nor the unchanged files of a changed layer, and does not depend on the registry later.

use std::{fs, io::Read, process::Command};

use super::{NAME, Registry};
use crate::cluster::harness::{LabCluster, busybox_root, run, text};

const PROJECT: &str = r#"
services:
  web: {build: ., entrypoint: [/busybox, sleep, "3600"], stop_grace_period: 0s, healthcheck: {test: [CMD, /busybox, "true"]}}
"#;

fn megabytes(said: &str) -> f64 {
    let number = said.split_once("layers sent (").and_then(|(_, rest)| rest.split_once(" MB"));
    number.and_then(|(number, _)| number.parse().ok()).unwrap_or_else(|| panic!("{said}"))
}

#[test]
#[ignore = "needs root, cluster, buildah, docker-registry, kubectl, skopeo, umoci"]
fn a_build_sends_only_what_neither_the_registry_nor_the_node_has() {
    let cluster = LabCluster::up_with(1, 1, &["--separate-images"]);
    let host = format!("{}.1", cluster.node_address("n1").rsplit_once('.').unwrap().0);
    let mut registry = Registry::new(&cluster, &host);
    registry.start();
    let busybox = busybox_root().join("bin/busybox");
    registry.push(&busybox, "one");

    // Only n2 can reach the registry, and it receives the pushes.
    cluster.ok(&["up", "--servers", "1", "--nodes", "2", "--mirror", &format!("{NAME}=http://{}", registry.address)]);
    cluster.kubectl("cordon n1");

    let directory = cluster.directory().join("shop");
    let project = directory.display().to_string();
    let write = |name: &str, content: &[u8]| fs::write(directory.join(name), content).unwrap();
    fs::create_dir_all(directory.join("packages")).unwrap();
    fs::copy(&busybox, directory.join("packages/busybox")).unwrap();
    write("compose.yaml", PROJECT.as_bytes());
    write("Dockerfile", format!("FROM {NAME}/hello:one\nCOPY packages /\n").as_bytes());
    let storage = format!("[storage]\ndriver = 'vfs'\ngraphroot = '{project}.graph'\nrunroot = '{project}.run'\n");
    write("storage.conf", storage.as_bytes());

    let pulled = format!("{}/hello:one", registry.address);
    let script = format!(
        "buildah pull -q --tls-verify=false {pulled} && buildah tag {pulled} {NAME}/hello:one && buildah rmi {pulled}"
    );
    let mut prepare = Command::new("sh");
    let prepared =
        prepare.args(["-c", &script]).env("CONTAINERS_STORAGE_CONF", directory.join("storage.conf")).output();
    assert!(prepared.as_ref().unwrap().status.success(), "{prepared:?}");

    // A push does not wait for a slow node. So this build ends only when the node has the base.
    let has_base =
        format!("find {} -maxdepth 7 -path '*/pushed/n2/*.layer' | grep -q .", cluster.directory().display());
    let wait = format!("for _ in $(seq 600); do {has_base} && break; sleep 0.1; done");
    let wrapper =
        format!("#!/bin/sh\ncase $* in build\\ --tag*) {wait} ;; esac\nPATH=${{PATH#*:}} exec buildah \"$@\"\n");
    write("buildah", wrapper.as_bytes());
    run("chmod", &["+x", &format!("{project}/buildah")]);

    let mut random = vec![0; 2_000_000];
    fs::File::open("/dev/urandom").unwrap().read_exact(&mut random).unwrap();
    let deploy = |version: &str| {
        // Like compiled Python files, all of them begin with something new.
        for (number, content) in random.chunks(20_000).enumerate() {
            write(&format!("packages/{number}"), &[version.as_bytes(), content].concat());
        }

        let mut command = cluster.command(&["apply", "-f", &project, "--build", "--builder", "buildah"]);
        command.env("CONTAINERS_STORAGE_CONF", directory.join("storage.conf"));
        let output = command.env("PATH", format!("{project}:{}", std::env::var("PATH").unwrap())).output().unwrap();
        assert!(output.status.success() && text(&output).contains("1 of 2 layers sent"), "{}", text(&output));
        megabytes(&text(&output))
    };
    let runs = |version: &str| {
        let output = cluster.try_run(&["exec", "web", "--", "/busybox", "cat", "/99"]);
        output.stdout == [version.as_bytes(), &random[1_980_000..]].concat()
    };

    assert!(deploy("one") > 2.0);
    registry.stop();
    assert!(deploy("two") < 0.2);
    cluster.until("the rebuilt layer runs", || runs("two"));

    // The other node gets both the pulled and the rebuilt layer from the cluster.
    cluster.kubectl("uncordon n1");
    cluster.kubectl("cordon n2");
    cluster.kubectl("delete pods --all");
    cluster.until("the copy runs", || runs("two"));
    cluster.ok(&["rollback"]);
    cluster.until("the first release runs", || runs("one"));

    // Whoever may not run a pod may neither have a node connect to a registry, nor learn what a layer contains.
    cluster.kubectl("create rolebinding pusher --clusterrole=image-pusher --user=pusher");
    write("hint.json", format!(r#"{{"image": "{NAME}/hello:one"}}"#).as_bytes());
    let path = "/apis/copepod.io/v1/namespaces/default/pushedimages/any/content";
    let hint = format!("{project}/hint.json");
    for query in ["base=true", "blocks=any", "rebuild=true"] {
        let url = format!("{path}?{query}");
        let refusal = text(&cluster.try_kubectl(&["--as=pusher", "create", "--raw", &url, "-f", &hint]));
        assert!(refusal.contains(r#"cannot create resource "pods""#), "{query}: {refusal}");
    }
}
