//! `copepod image push` to nodes that have image stores of their own.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};

use crate::cluster::harness::{LabCluster, busybox_root, run, string, text};

/// What `docker save` writes of busybox with one more layer, which holds the version.
fn archive(directory: &Path, version: &str) -> PathBuf {
    let files = directory.join(version);
    fs::create_dir_all(&files).expect("made");
    let at = |name: &str| files.join(name).display().to_string();
    // Several chunks, in a layer that differs from version to version.
    fs::write(at("version"), format!("{version}\n")).expect("written");
    fs::write(at("filler"), version.repeat(2_000_000)).expect("written");
    run("tar", &["cf", &at("base.tar"), "-C", &busybox_root().display().to_string(), "."]);
    run("tar", &["cf", &at("top.tar"), "-C", &at(""), "version", "filler"]);
    let digest = |name: &str| {
        let sum = Command::new("sha256sum").arg(at(name)).output().expect("sha256sum runs").stdout;
        format!("sha256:{}", String::from_utf8_lossy(&sum[..64]))
    };
    let configuration = json!({
        "config": {"Cmd": ["/bin/sh", "-c", "cat /version; sleep 3600"]},
        "rootfs": {"diff_ids": [digest("base.tar"), digest("top.tar")]},
    });
    fs::write(at("config.json"), configuration.to_string()).expect("written");
    let table = json!([{"Config": "config.json", "RepoTags": ["web:latest"], "Layers": ["base.tar", "top.tar"]}]);
    fs::write(at("manifest.json"), table.to_string()).expect("written");
    run("tar", &["cf", &at("web.tar"), "-C", &at(""), "base.tar", "top.tar", "config.json", "manifest.json"]);
    files.join("web.tar")
}

fn start(cluster: &LabCluster, namespace: &str, name: &str, node: &str) {
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "nodeName": node, "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": "web", "imagePullPolicy": "Never"}],
        },
    });
    cluster.apply(&pod.to_string());
}

fn until_it_says(cluster: &LabCluster, namespace: &str, name: &str, version: &str) {
    cluster.until(&format!("{name} runs {version}"), || {
        text(&cluster.try_run(&["logs", "-n", namespace, name])).trim() == version
    });
}

fn keepers(cluster: &LabCluster) -> Vec<String> {
    let image = cluster.items(&["pushedimages"]).remove(0);
    let nodes = image["status"]["nodes"].as_array().into_iter().flatten();
    nodes.filter(|node| node["manifest"] == image["spec"]["manifest"]).map(|node| string(&node["name"])).collect()
}

/// A kubeconfig of a service account in the namespace `team`.
fn kubeconfig_of(cluster: &LabCluster, account: &str, role: &str) -> String {
    cluster.kubectl(&format!("-n team create serviceaccount {account}"));
    cluster
        .kubectl(&format!("-n team create rolebinding {account} --clusterrole={role} --serviceaccount=team:{account}"));
    let mut config: Value = serde_json::from_str(&cluster.kubectl("config view --raw -o json")).expect("JSON");
    config["users"][0]["user"] = json!({"token": cluster.kubectl(&format!("-n team create token {account}")).trim()});
    let path = cluster.directory().join(account);
    fs::write(&path, config.to_string()).expect("written");
    path.display().to_string()
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_pushed_image_reaches_every_node_and_only_its_namespace() {
    let cluster = LabCluster::up_with(3, 3, &["--separate-images"]);
    let directory = cluster.directory().join("laptop");
    let [one, two, own] = ["one", "two", "own"].map(|version| archive(&directory, version).display().to_string());

    // A pod that waits for the image starts when it comes.
    start(&cluster, "default", "early", "n1");
    let said = cluster.ok(&["image", "push", &one]);
    assert!(said.contains("2 of 2 layers sent"), "{said}");
    until_it_says(&cluster, "default", "early", "one");

    // Docker has no such image, and Podman has a newer one.
    for (program, script) in [
        ("docker", "echo 'No such image' >&2; exit 1".to_owned()),
        ("podman", format!("test \"$*\" = 'save web:latest' && /bin/cat {two}")),
    ] {
        fs::write(directory.join(program), format!("#!/bin/sh\n{script}\n")).expect("written");
        fs::set_permissions(directory.join(program), fs::Permissions::from_mode(0o755)).expect("executable");
    }
    let saved =
        |name: &str| text(&cluster.command(&["image", "push", name]).env("PATH", &directory).output().expect("runs"));
    let said = saved("other");
    assert!(said.contains("No such image") && said.contains("podman save"), "{said}");
    let said = saved("web");
    assert!(said.contains("1 of 2 layers sent"), "{said}");

    // Half an archive changes nothing.
    let half = directory.join("half.tar");
    fs::write(&half, &fs::read(&own).expect("read")[..3_000_000]).expect("written");
    assert!(cluster.fails(&["image", "push", &half.display().to_string()]).contains("half.tar"));

    // Another namespace gets nothing of it, and what it pushes under that name is its own.
    cluster.kubectl("create namespace team");
    let (pusher, editor) = (kubeconfig_of(&cluster, "ci", "image-pusher"), kubeconfig_of(&cluster, "dev", "edit"));
    start(&cluster, "team", "theirs", "n1");
    cluster.until("the name means nothing there", || {
        cluster.kubectl("-n team get pod theirs").contains("ErrImageNeverPull")
    });
    assert!(cluster.fails(&["image", "push", &own, "--kubeconfig", &editor, "-n", "team"]).contains("image-pusher"));
    assert!(cluster.fails(&["image", "push", &own, "--kubeconfig", &pusher, "-n", "default"]).contains("Forbidden"));
    let said = cluster.ok(&["image", "push", &own, "--kubeconfig", &pusher, "-n", "team"]);
    assert!(said.contains("2 of 2 layers sent"), "{said}");
    until_it_says(&cluster, "team", "theirs", "own");
    start(&cluster, "default", "ours", "n1");
    until_it_says(&cluster, "default", "ours", "two");

    // A node joins. Both first keepers go, one after the other, and then the leader.
    let first = keepers(&cluster);
    assert_eq!(first.len(), 2);
    cluster.ok(&["up", "--servers", "3", "--nodes", "4"]);
    for node in &first {
        cluster.ok(&["lab", "stop", node]);
        cluster.until("another node has taken over", || {
            let now = keepers(&cluster);
            now.len() == 2 && !now.contains(node)
        });
    }
    cluster.ok(&["lab", "stop", &cluster.leader()]);
    cluster.until("a server leads", || cluster.try_run(&["get", "pushedimages"]).status.success());
    start(&cluster, "default", "late", "n4");
    until_it_says(&cluster, "default", "late", "two");
}
