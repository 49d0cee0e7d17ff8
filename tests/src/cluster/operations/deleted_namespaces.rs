//! A deleted namespace comes back with the groups of its volumes, and with each of its projects.

use std::fs;

use serde_json::json;

use crate::cluster::harness::{LabCluster, string, text};

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn volumes_stay_together_without_their_workload() {
    let cluster = LabCluster::up(1, 1);
    let run = |line: &str| cluster.try_run(&Vec::from_iter(line.split(' ')));
    let claims = |namespace: &str| cluster.items(&["pvc", "-n", namespace]).len();
    let repository = cluster.directory().join("backups/").display().to_string();
    cluster.kubectl("create namespace shop");
    cluster.apply(&database());
    cluster.kubectl("-n shop rollout status statefulset/db --timeout=120s");
    cluster.ok(&["exec", "-n", "shop", "db-0", "--", "touch", "/data/rows", "/wal/log"]);
    cluster.ok(&["backup", &repository, "--volumes", "all", "--no-password"]);

    let restore = format!("restore {repository} -n shop --volumes all");
    let skipped = run(&restore);
    assert!(skipped.status.success() && text(&skipped).contains("no volume was changed"), "{}", text(&skipped));
    assert!(text(&skipped).contains(&format!("copepod {restore} --overwrite\n")), "{}", text(&skipped));

    let refusal = text(&run(&format!("{restore} --overwrite")));
    assert!(refusal.contains("--in-use") && refusal.contains("--accept downtime:shop/db"), "{refusal}");
    let refusal = text(&run(&format!("restore {repository} -n shop --volumes app=db")));
    assert!(refusal.contains("--in-use") && refusal.contains("--overwrite"), "{refusal}");

    let one = format!("restore {repository} -n shop --volumes metadata.name=wal-db-0 --overwrite");
    let flags = "--accept downtime:shop/db --accept inconsistent-data:shop/data-db-0";
    let refusal = text(&run(&one));
    assert!(refusal.contains("nothing was changed") && refusal.contains(flags), "{refusal}");
    let partial = text(&run(&format!("{one} {flags}")));
    assert_eq!(partial.matches("keeps its current files").count(), 1, "{partial}");
    assert_eq!(partial.matches("its previous files are kept").count(), 1, "{partial}");

    // The second PVC exists and has files, so the first one must not be created.
    let copy = format!("restore {repository} -n shop --to-namespace copy --volumes");
    assert!(run(&format!("{copy} metadata.name=wal-db-0")).status.success());
    let refusal = text(&run(&format!("{copy} all")));
    assert!(refusal.contains("restoring into copy/wal-db-0") && claims("copy") == 1, "{refusal}");

    let volume = string(&cluster.get(&["pvc", "data-db-0", "-n", "shop"])["spec"]["volumeName"]);
    cluster.kubectl("delete namespace shop");
    cluster.until("an adoption names the other copy", || {
        text(&run(&format!("volume adopt {volume} --dry-run"))).contains("of PVC wal-db-0")
    });

    cluster.ok(&["backup", &repository, "--volumes", "all", "--no-password"]);
    let extracted =
        run(&format!("restore {repository} --volumes all --to-directory {}/all", cluster.directory().display()));
    let said = text(&extracted);
    assert!(extracted.status.success() && said.contains("namespace shop: it was deleted before this backup"), "{said}");

    let skipped = text(&run(&restore));
    let (_, advice) = skipped.split_once("to bring back the deleted PVCs: copepod ").expect(&skipped);
    assert!(run(advice.lines().next().unwrap()).status.success());
    assert_eq!(claims("shop"), 2);
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn copies_that_two_restores_have_replaced_are_adopted_together() {
    let cluster = LabCluster::up(1, 1);
    let run = |line: &str| cluster.ok(&Vec::from_iter(line.split(' ')));
    let repository = cluster.directory().join("backups/").display().to_string();
    cluster.kubectl("create namespace shop");
    cluster.apply(&database());
    cluster.kubectl("-n shop rollout status statefulset/db --timeout=120s");
    run("exec -n shop db-0 -- touch /data/rows /wal/log");
    run(&format!("backup {repository} --volumes all --no-password"));
    run("exec -n shop db-0 -- touch /data/original /wal/original");
    for selector in ["metadata.name=data-db-0", "all"] {
        run(&format!("restore {repository} -n shop --volumes {selector} --overwrite --in-use --yes"));
    }

    let oldest = |claim: &str, state: &str| {
        let report: serde_json::Value = serde_json::from_str(&run("volume list -o json")).expect("JSON");
        let copies = report["copies"].as_array().into_iter().flatten();
        let copies = copies.filter(|copy| copy["claim"] == claim && copy["state"] == state);
        string(&copies.min_by_key(|copy| copy["generation"].as_u64()).expect("it has a copy")["id"])
    };
    let list = ["exec", "-n", "shop", "db-0", "--", "sh", "-c", "echo /data/orig* /wal/orig*"];
    let originals = || text(&cluster.try_run(&list));
    let data = oldest("shop/data-db-0", "Replaced");
    assert!(cluster.fails(&["volume", "adopt", &data, &data]).contains("exactly one copy for each PVC"));
    run(&format!("volume adopt {data} {}", oldest("shop/wal-db-0", "Replaced")));
    cluster.until("the pod has both originals", || originals().trim() == "/data/original /wal/original");

    run(&format!("volume adopt {} {}", oldest("shop/data-db-0", "InUse"), oldest("shop/wal-db-0", "Replaced")));
    cluster.until("the copy that was in use is kept", || originals().trim() == "/data/original /wal/orig*");
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_advice_brings_back_pvcs_that_were_deleted_at_different_times() {
    let cluster = LabCluster::up(1, 1);
    let repository = cluster.directory().join("backups/").display().to_string();
    let back_up = || cluster.ok(&["backup", &repository, "--volumes", "all", "--no-password"]);
    cluster.kubectl("create namespace shop");
    cluster.apply(&database());
    cluster.kubectl("-n shop rollout status statefulset/db --timeout=120s");
    cluster.ok(&["exec", "-n", "shop", "db-0", "--", "touch", "/data/rows", "/wal/log"]);
    cluster.kubectl("-n shop delete statefulset db --cascade=foreground");

    back_up();
    for claim in ["data-db-0", "wal-db-0"] {
        cluster.kubectl(&format!("-n shop delete pvc {claim}"));
        back_up();
    }

    let skipped = text(&cluster.try_run(&["restore", &repository, "-n", "shop", "--volumes", "all"]));
    let selector = "metadata.name in (data-db-0,wal-db-0)";
    assert!(skipped.contains(&format!("copepod restore {repository} -n shop --volumes '{selector}'\n")), "{skipped}");
    cluster.ok(&["restore", &repository, "-n", "shop", "--volumes", selector]);
    assert_eq!(cluster.items(&["pvc", "-n", "shop"]).len(), 2);
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_files_survive_delete_f_and_return_with_the_undo_of_a_namespaces_deletion() {
    let cluster = LabCluster::up(1, 1);
    let file = cluster.directory().join("shop.yaml").display().to_string();
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}});
    fs::write(&file, format!("---\n{namespace}\n---\n{}", database())).unwrap();
    let apply = ["apply", "-f", &file, "--wait"];
    cluster.ok(&apply);
    cluster.ok(&["exec", "-n", "shop", "db-0", "--", "touch", "/data/rows", "/wal/log"]);

    let deleted = cluster.try_run(&["delete", "-f", &file]);
    assert!(deleted.status.success() && text(&deleted).contains("namespace/shop is kept"), "{}", text(&deleted));

    cluster.kubectl("delete namespace shop");
    let refusal = cluster.fails(&apply);
    assert!(refusal.contains("--accept detaches-data:shop/data-db-0"), "{refusal}");

    let history = cluster.ok(&["history", "namespace/shop"]);
    let deletion = history.lines().find(|line| line.contains("kubectl")).expect(&history);
    cluster.ok(&["undo", deletion.split_whitespace().next().unwrap()]);
    cluster.ok(&apply);
    cluster.ok(&["exec", "-n", "shop", "db-0", "--", "cat", "/data/rows", "/wal/log"]);

    // A preview environment gives up its files, and then begins empty without a flag.
    cluster.ok(&["delete", "namespace", "shop", "--accept", "deletes-data:shop"]);
    cluster.ok(&[&apply[..3], &["--dry-run"]].concat());
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn each_object_returns_to_its_project() {
    let cluster = LabCluster::up(1, 0);
    let path = |name: &str| cluster.directory().join(name).display().to_string();
    let apply = |name: &str| {
        let output = cluster.try_run(&["apply", "-n", "shop", "-f", &path(name)]);
        assert!(output.status.success(), "{}", text(&output));
        text(&output)
    };
    let owners = || {
        let annotations = |name| cluster.get(&["configmap", name, "-n", "shop"])["metadata"]["annotations"].clone();
        ["blog", "wiki"].map(annotations)
    };

    cluster.kubectl("create namespace shop");
    for name in ["blog", "wiki"] {
        let config = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"a": "b"}});
        fs::create_dir_all(path(&format!("{name}/.git"))).unwrap();
        fs::write(path(&format!("{name}/config.yaml")), config.to_string()).unwrap();
        apply(name);
        cluster.ok(&["backup", &path(&format!("{name}.backup")), "--volumes", "none", "--no-password"]);
    }
    let before = owners();

    // The first backup has only one project, which can have a release at once.
    for (backup, projects) in [("blog", "blog"), ("wiki", "")] {
        cluster.kubectl("delete namespace shop");
        let directory = format!("restored-{backup}");
        cluster.ok(&["restore", &path(&format!("{backup}.backup")), "-n", "shop", "--to-directory", &path(&directory)]);
        apply(&format!("{directory}/.objects/shop.yaml"));
        assert_eq!(cluster.kubectl("get releases -n shop -o jsonpath={.items[*].spec.project}").trim(), projects);
    }

    assert_eq!(owners(), before);
    for name in ["blog", "wiki"] {
        let output = apply(name);
        assert!(!output.contains("moves from") && !output.contains("continuing"), "{output}");
    }
}

/// Returns a StatefulSet in the namespace `shop` whose pod mounts two volumes.
fn database() -> String {
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claims = ["data", "wal"].map(|name| json!({"metadata": {"name": name}, "spec": claim}));
    let mounts = ["data", "wal"].map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
    let container = json!({
        "name": "main", "image": "copepod.local/busybox:1", "command": ["sleep", "3600"], "volumeMounts": mounts,
    });
    let pod = json!({"terminationGracePeriodSeconds": 0, "containers": [container]});
    let spec = json!({
        "serviceName": "db", "selector": {"matchLabels": {"app": "db"}}, "volumeClaimTemplates": claims,
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": pod},
    });
    let metadata = json!({"name": "db", "namespace": "shop"});
    json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": spec}).to_string()
}
