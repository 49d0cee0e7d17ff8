//! kubectl's commands, typed into `copepod`.

use std::{env, fs, os::unix::fs::PermissionsExt, process::Stdio};

use crate::cluster::harness::{LabCluster, text};

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn kubectl_commands_work_in_copepod() {
    let cluster = LabCluster::up(1, 1);
    ok(&cluster, "create namespace shop");
    ok(&cluster, "-n shop create role reader --verb get --resource pods");
    ok(&cluster, "-n shop label role reader colour=red");
    assert_eq!(colour(&cluster), "red");

    ok(&cluster, "taint n1 gpu=a:NoSchedule");
    assert!(ok(&cluster, "get node n1 -o jsonpath={.spec.taints[*].key}").contains("gpu"));

    assert!(ok(&cluster, "get cs").contains("scheduler"));
    ok(&cluster, "-n shop create clusterrole reader --verb get --resource pods");
    ok(&cluster, r#"-n shop patch clusterrole reader -p {"rules":[]}"#);
    ok(&cluster, "-n shop delete clusterrole reader");
    a_plugin_reaches_the_same_cluster(&cluster);

    // The token replaces the administrator's certificate.
    ok(&cluster, "-n shop create serviceaccount ada");
    let token = ok(&cluster, "-n shop create token ada");
    let mut whoami = cluster.command(&["auth", "whoami", "--token", token.trim()]);
    let output = text(&whoami.env("HOME", cluster.directory()).output().unwrap());
    assert!(output.contains("system:serviceaccount:shop:ada"), "{output}");

    // A link to Copepod is not kubectl.
    std::os::unix::fs::symlink(whoami.get_program(), cluster.directory().join("kubectl")).unwrap();
    let output = text(&whoami.env("PATH", cluster.directory()).output().unwrap());
    assert!(output.contains("install kubectl and run") && !output.contains(token.trim()), "{output}");

    let compose = cluster.directory().join("compose.yaml");
    fs::write(&compose, "services: {web: {image: web}}").unwrap();
    assert!(cluster.fails(&["create", "-f", compose.to_str().unwrap()]).contains("is a Compose file"));

    an_edit_is_stored_or_kept(&cluster);
}

fn a_plugin_reaches_the_same_cluster(cluster: &LabCluster) {
    let directory = cluster.directory().join("plugins");
    let plugin = directory.join("kubectl-list_roles");
    fs::create_dir(&directory).unwrap();
    fs::write(&plugin, "#!/bin/sh\nexec kubectl get roles \"$@\"\n").unwrap();
    fs::set_permissions(&plugin, fs::Permissions::from_mode(0o755)).unwrap();

    let path = format!("{}:{}", directory.display(), env::var("PATH").unwrap());
    let output = text(&cluster.command(&["list-roles", "-n", "shop"]).env("PATH", path).output().unwrap());
    assert!(output.contains("reader"), "{output}");
}

fn an_edit_is_stored_or_kept(cluster: &LabCluster) {
    let mut edit = cluster.command(&["edit", "role/reader", "-n", "shop"]);
    edit.stdin(Stdio::null()).env("TMPDIR", cluster.directory());

    let output = text(&edit.env("KUBE_EDITOR", "sed -i 's/: red$/: blue/'").output().unwrap());
    assert_eq!(colour(cluster), "blue", "{output}");

    let output = text(&edit.env("KUBE_EDITOR", "sed -i 's/: blue$/: not valid/'").output().unwrap());
    let path = output.lines().find_map(|line| line.strip_prefix("your edit is saved in ")).expect(&output);
    assert!(fs::read_to_string(path).unwrap().contains("colour: not valid"));
    assert_eq!(colour(cluster), "blue");
}

fn colour(cluster: &LabCluster) -> String {
    ok(cluster, "get role reader -n shop -o go-template={{.metadata.labels.colour}}")
}

#[track_caller]
fn ok(cluster: &LabCluster, line: &str) -> String {
    cluster.ok(&line.split(' ').collect::<Vec<_>>())
}
