//! Single files and standard input as releases, and objects that several projects have.

use std::{
    fs,
    process::{Command, Stdio},
};

use serde_json::json;

use crate::cluster::harness::{LabCluster, text};

#[test]
#[ignore = "needs root, cluster, kubectl, git"]
fn every_apply_is_a_release_of_one_project() {
    let cluster = LabCluster::up(1, 0);
    a_pipe_is_rolled_back_and_its_project_ends_with_its_objects(&cluster);
    one_file_changes_only_its_objects(&cluster);
    a_shared_object_stays_until_its_last_project_is_deleted(&cluster);
    the_replicas_of_the_file_count_when_the_autoscaler_is_pruned(&cluster);
    only_its_own_files_delete_a_named_project(&cluster);
    a_clone_continues_a_compose_project_without_a_name(&cluster);
    an_older_checkout_gets_a_warning(&cluster);
    unchanged_objects_stay_in_their_projects(&cluster);
    a_compose_file_beside_a_manifest_is_chosen_without_a_warning(&cluster);
}

fn a_pipe_is_rolled_back_and_its_project_ends_with_its_objects(cluster: &LabCluster) {
    assert_eq!(cluster.apply(&config("piped", "one")), "configmap/piped created\n");
    assert_eq!(cluster.apply(&config("piped", "two")), "configmap/piped configured\n");
    assert!(cluster.ok(&["releases"]).contains("configmap/piped "), "the CRD keeps the title");
    cluster.ok(&["rollback", "stdin-piped", "--to", "1", "--yes"]);
    assert_eq!(value(cluster, "piped"), "one");

    cluster.ok(&["delete", "configmap/piped"]);
    cluster.until("its releases are gone", || cluster.kubectl("get releases -o name").is_empty());
}

fn unchanged_objects_stay_in_their_projects(cluster: &LabCluster) {
    for name in ["left", "right"] {
        cluster.ok(&["apply", "-f", &write(cluster, &format!("{name}/app.yaml"), &config(name, "one"))]);
    }

    let get = ["get", "configmap", "left", "right", "-o", "yaml"];
    let printed = cluster.ok(&get);
    let output = text(&cluster.try_run(&["apply", "-f", &write(cluster, "printed/all.yaml", &printed)]));
    assert!(output.contains("configmap/left unchanged"), "{output}");
    assert!(!output.contains("moves from") && !output.contains("has started"), "{output}");
    assert_eq!(cluster.ok(&get), printed);
}

fn a_compose_file_beside_a_manifest_is_chosen_without_a_warning(cluster: &LabCluster) {
    let compose = "name: stack\nservices: {web: {image: 'copepod.local/busybox:1'}}\n";
    cluster.kubectl("create namespace mixed");
    for (file, content) in [("mixed/stack.yaml", compose), ("mixed/worker.yaml", &deployment("worker", 0))] {
        cluster.ok(&["apply", "-n", "mixed", "-f", &write(cluster, file, content), "--no-wait"]);
    }

    let mut list = cluster.command(&["env", "list", "-n", "mixed"]);
    let output = list.current_dir(path(cluster, "mixed")).stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success() && text(&output).contains("project stack"), "{}", text(&output));
}

fn one_file_changes_only_its_objects(cluster: &LabCluster) {
    write(cluster, "shop/a.yaml", &config("a", "one"));
    write(cluster, "shop/b.yaml", &config("b", "one"));
    let shop = path(cluster, "shop");
    cluster.ok(&["apply", "-f", &shop]);

    let b = write(cluster, "shop/b.yaml", &config("b", "two"));
    cluster.ok(&["apply", "-f", &write(cluster, "shop/a.yaml", &config("a", "two"))]);
    assert_eq!(["a", "b"].map(|name| value(cluster, name)), ["two", "one"]);

    let local = write(cluster, "shop/local.yaml", &config("local", "one"));
    cluster.ok(&["apply", "-f", &local]);
    fs::remove_file(local).unwrap();
    fs::remove_file(b).unwrap();
    let output = text(&cluster.try_run(&["apply", "-f", &shop, "--prune"]));
    assert!(output.contains("configmap/b deleted") && output.contains("configmap/local is not pruned"), "{output}");

    cluster.ok(&["rollback", "shop", "--to", "2", "--yes"]);
    assert_eq!(["a", "b", "local"].map(|name| value(cluster, name)), ["two", "one", ""]);

    let output = text(&cluster.try_run(&["apply", "-f", &write(cluster, "clone/a.yaml", &config("a", "three"))]));
    assert!(output.contains("continuing the project shop") && !output.contains("belongs to"), "{output}");
    assert_eq!(value(cluster, "a"), "three");
}

fn a_shared_object_stays_until_its_last_project_is_deleted(cluster: &LabCluster) {
    let [blog, wiki] = ["blog", "wiki"].map(|name| {
        write(cluster, &format!("{name}/app.yaml"), &(deployment(name, 0) + &config("shared", "one")));
        cluster.ok(&["apply", "-f", &path(cluster, name)]);
        path(cluster, name)
    });

    write(cluster, "wiki/app.yaml", &deployment("wiki", 0));
    cluster.ok(&["apply", "-f", &wiki, "--prune"]);
    assert_eq!(value(cluster, "shared"), "one");

    write(cluster, "wiki/shared.yaml", &config("shared", "one"));
    assert_eq!(cluster.ok(&["delete", "-f", &wiki]), "deployment.apps/wiki deleted\n");
    assert_eq!(cluster.ok(&["delete", "-f", &blog]), "configmap/shared deleted\ndeployment.apps/blog deleted\n");
}

fn the_replicas_of_the_file_count_when_the_autoscaler_is_pruned(cluster: &LabCluster) {
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let autoscaler = json!({
        "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"},
        "spec": {"scaleTargetRef": target, "minReplicas": 2, "maxReplicas": 2},
    });

    for manifests in [format!("{}---\n{autoscaler}", deployment("web", 2)), deployment("web", 1)] {
        cluster.ok(&["apply", "-f", &write(cluster, "scaled/web.yaml", &manifests), "--prune"]);
    }
    assert_eq!(cluster.get(&["deployment", "web"])["spec"]["replicas"], 1);
}

fn only_its_own_files_delete_a_named_project(cluster: &LabCluster) {
    let [own, other] = ["own", "other"].map(|name| {
        write(cluster, &format!("{name}/db.yaml"), &config("db", name));
        path(cluster, name)
    });

    cluster.ok(&["apply", "-f", &own, "--set", "named"]);
    assert_deletion_is_refused(cluster, &other, "these objects belong to");
    assert_eq!(value(cluster, "db"), "own");
    cluster.ok(&["delete", "-f", &own]);
    assert_eq!(value(cluster, "db"), "");

    // Version 0.3.0 recorded no source.
    cluster.ok(&["apply", "-f", &own, "--set", "named"]);
    assert!(cluster.try_kubectl(&["annotate", "configmap/db", "copepod.io/applied-by-"]).status.success());
    write(cluster, "other/app.yaml", &config("app", "other"));
    assert_deletion_is_refused(cluster, &other, "other projects use these objects");
    cluster.ok(&["delete", "-f", &own]);

    cluster.apply(&config("db", "piped"));
    assert_deletion_is_refused(cluster, &other, "other projects use these objects");
    assert_eq!(value(cluster, "db"), "piped");
}

fn a_clone_continues_a_compose_project_without_a_name(cluster: &LabCluster) {
    let compose = "services: {till: {image: 'copepod.local/busybox:1', deploy: {replicas: 0}, \
                   environment: {MODE: '${TILL_MODE:-one}'}}}\n";
    write(cluster, "store/compose.yaml", compose);
    for words in ["init", "add .", "commit -m first", "clone . ../copy"] {
        git(cluster, "store", words);
    }
    cluster.ok(&["apply", "-f", &path(cluster, "store"), "--wait"]);

    for (file, content, collides) in [
        ("copy/compose.yaml", format!("name: copy\n{compose}"), true),
        ("copy/compose.yaml", compose.replace("till", "unrelated"), false),
        ("copy/store/compose.yaml", compose.to_owned(), true),
    ] {
        let file = cluster.directory().join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, content).unwrap();

        let plan = cluster.try_run(&["plan", "-f", &path(cluster, "copy")]);
        let output = text(&plan);
        assert_eq!(plan.status.success(), !collides, "{output}");
        assert_eq!(output.contains("give each project its own namespace"), collides, "{output}");
        assert!(!output.contains("continuing"), "{output}");

        fs::remove_file(file).unwrap();
        write(cluster, "copy/compose.yaml", compose);
    }

    // The later commands find a live release that was applied from the clone.
    write(cluster, "copy/compose.yaml", &compose.replace("one", "two"));
    for words in
        ["plan -f .", "apply -f . --wait", "env set TILL_MODE=three", "rollback 2 --yes", "env set A=1", "delete -f ."]
    {
        let words: Vec<&str> = words.split(' ').collect();
        let output = cluster.command(&words).current_dir(path(cluster, "copy")).stdin(Stdio::null()).output().unwrap();
        assert!(output.status.success(), "{words:?}: {output:?}");
        assert!(text(&output).contains("continuing the Compose project store"), "{words:?}: {output:?}");
        assert_eq!(text(&output).contains("add `name: store`"), words[0] == "delete", "{words:?}: {output:?}");
    }
    cluster
        .until("the service is gone", || cluster.kubectl("get deployment till --ignore-not-found -o name").is_empty());
}

fn an_older_checkout_gets_a_warning(cluster: &LabCluster) {
    write(cluster, "blog/config.yaml", &config("blog", "one"));
    for words in ["init", "add .", "commit -m first", "commit --allow-empty -m second"] {
        git(cluster, "blog", words);
    }
    cluster.ok(&["apply", "-f", &path(cluster, "blog")]);

    for (words, is_older) in [("checkout HEAD", false), ("checkout HEAD~", true)] {
        git(cluster, "blog", words);
        let output = text(&cluster.try_run(&["plan", "-f", &path(cluster, "blog")]));
        assert_eq!(output.contains("does not contain commit"), is_older, "{output}");
    }
}

fn git(cluster: &LabCluster, directory: &str, words: &str) {
    let mut git = Command::new("git");
    git.args(["-c", "user.name=test", "-c", "user.email=test@example.com"]).args(words.split(' '));
    let output = git.current_dir(path(cluster, directory)).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[track_caller]
fn assert_deletion_is_refused(cluster: &LabCluster, path: &str, reason: &str) {
    let refusal = cluster.fails(&["delete", "-f", path]);
    assert!(refusal.contains(&format!("nothing was deleted, because {reason}")), "{refusal}");
}

fn config(name: &str, value: &str) -> String {
    format!("---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}, data: {{key: {value}}}}}\n")
}

fn deployment(name: &str, replicas: u32) -> String {
    let pod = json!({"containers": [{"name": "c", "image": "copepod.local/busybox:1"}]});
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
    let spec = json!({"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec});
    format!("---\n{deployment}\n")
}

/// Returns an empty text if the ConfigMap does not exist.
fn value(cluster: &LabCluster, name: &str) -> String {
    cluster.kubectl(&format!("get configmap {name} --ignore-not-found -o jsonpath={{.data.key}}"))
}

fn path(cluster: &LabCluster, name: &str) -> String {
    cluster.directory().join(name).display().to_string()
}

/// Writes a file into the top directory of a repository, and returns its path.
fn write(cluster: &LabCluster, name: &str, content: &str) -> String {
    let file = cluster.directory().join(name);
    fs::create_dir_all(file.with_file_name(".git")).unwrap();
    fs::write(file, content).unwrap();
    path(cluster, name)
}
