//! Directories as transactions, and their history, as the command line shows them.

use std::fs;

use crate::cluster::harness::{LabCluster, text};

fn config(name: &str, value: &str) -> String {
    format!("---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\ndata:\n  key: {value}\n")
}

/// The number of the last transaction in a history.
fn last(history: &str) -> &str {
    history.lines().rev().find(|line| !line.starts_with(' ')).unwrap().split(' ').next().unwrap()
}

#[test]
#[ignore = "needs root, cluster"]
fn a_directory_is_pruned_and_that_is_undone_under_another_leader() {
    let cluster = LabCluster::up(3, 0);
    let directory = cluster.directory().join("app");
    let path = directory.display().to_string();
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("a.yaml"), config("a", "one")).unwrap();
    fs::write(directory.join("b.yaml"), config("b", "one")).unwrap();
    assert_eq!(cluster.ok(&["apply", "-f", &path]), "configmap/a created\nconfigmap/b created\n");
    let first = last(&cluster.ok(&["history", "-f", &path])).to_owned();

    fs::write(directory.join("a.yaml"), config("a", "two")).unwrap();
    fs::remove_file(directory.join("b.yaml")).unwrap();
    assert_eq!(
        cluster.ok(&["plan", "-f", &path, "--prune"]),
        "configmap/a would be changed\n  - data.key: \"one\"\n  + data.key: \"two\"\nconfigmap/b would be deleted\n"
    );
    assert_eq!(cluster.ok(&["apply", "-f", &path, "--prune"]), "configmap/a configured\nconfigmap/b deleted\n");

    let leader = cluster.leader();
    let kubeconfig = cluster.directory().join(&leader).join("admin.kubeconfig").display().to_string();
    cluster.ok(&["lab", "stop", &leader]);
    cluster.ok(&["lab", "heal", &leader]);
    let history = ["--kubeconfig", &kubeconfig, "history", "-f", &path];
    cluster.until("it is back, and a server leads", || cluster.try_run(&history).status.success());
    let history = cluster.ok(&history);
    assert!(history.contains("configmap/a changed: data.key") && history.contains("configmap/b deleted"), "{history}");
    assert_eq!(cluster.get(&["configmap", "b", "--at", &first])["data"]["key"], "one");
    let diff = "configmap/a changed\n  - data.key: \"one\"\n  + data.key: \"two\"\nconfigmap/b deleted\n";
    assert_eq!(cluster.ok(&["diff", "-f", &path, "--at", &first]), diff);

    let said = cluster.fails(&["undo", &first]);
    assert!(said.contains("data.key was changed by admin in transaction"), "{said}");
    let unasked = text(&cluster.command(&["undo", "last"]).stdin(std::process::Stdio::null()).output().unwrap());
    let flag = format!("--accept reverts:{}", last(&history));
    assert!(unasked.contains("configmap/b would be created") && unasked.contains(&flag), "{unasked}");
    assert!(cluster.get(&["configmap", "b"]).is_null());
    cluster.ok(&["undo", last(&history)]);
    assert_eq!(["a", "b"].map(|name| cluster.get(&["configmap", name])["data"]["key"].clone()), ["one"; 2]);
}

#[test]
#[ignore = "needs root, cluster"]
fn a_bundle_beyond_one_transaction_is_checked_whole_before_its_parts_are_applied() {
    let cluster = LabCluster::up(1, 0);
    let file = cluster.directory().join("bundle.yaml");
    let apply = ["apply", "-f", file.to_str().unwrap(), "-n", "big", "--prune"];
    let bundle = |n_objects: usize, end: &str| {
        let objects: String = (0..n_objects).map(|n| config(&format!("m{n}"), &"x".repeat(900_000))).collect();
        fs::write(&file, format!("{{apiVersion: v1, kind: Namespace, metadata: {{name: big}}}}\n{objects}{end}"))
            .unwrap();
    };
    bundle(11, &config("last", "[]"));
    let said = cluster.fails(&apply);
    assert!(said.contains("bundle.yaml:73:3 (key: [])") && !said.contains("not found"), "{said}");
    assert!(cluster.get(&["namespace", "big"]).is_null());
    bundle(11, &config("last", "one"));
    assert_eq!(cluster.ok(&apply).matches(" created\n").count(), 13);
    bundle(11, "");
    assert!(cluster.ok(&apply).ends_with("configmap/m10 unchanged\nconfigmap/last deleted\n"));
}

#[test]
#[ignore = "needs root, cluster"]
fn waiting_ends_with_readiness_or_with_the_reason() {
    let cluster = LabCluster::up(1, 1);
    let file = cluster.directory().join("web.yaml");
    let apply = |image: &str, cpu: &str| {
        let container =
            format!("{{name: c, image: '{image}', command: [sleep, '3600'], resources: {{requests: {{cpu: {cpu}}}}}}}");
        let metadata = "{labels: {app: web}, annotations: {copepod.io/min-uptime-seconds: '0'}}";
        let pod =
            format!("{{metadata: {metadata}, spec: {{terminationGracePeriodSeconds: 0, containers: [{container}]}}}}");
        let spec = format!("{{selector: {{matchLabels: {{app: web}}}}, template: {pod}}}");
        fs::write(&file, format!("{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: web}}, spec: {spec}}}"))
            .unwrap();
        let output = cluster.try_run(&["apply", "-f", file.to_str().unwrap(), "--wait", "--timeout", "1m"]);
        (output.status.success(), text(&output))
    };
    let busybox = "copepod.local/busybox:1";
    for (image, cpu, verdict, reason) in [
        ("No Image", "1m", "deployment/web cannot become ready", "InvalidImageName"),
        (busybox, "500", "deployment/web is stuck", "Insufficient cpu"),
    ] {
        let (is_ready, said) = apply(image, cpu);
        assert!(!is_ready && said.contains(verdict) && said.contains(reason), "{said}");
    }
    let (is_ready, said) = apply(busybox, "1m");
    assert!(is_ready && said.contains("deployment.apps/web is ready"), "{said}");
    assert_eq!(cluster.ready_pods("web").len(), 1);
    cluster.ok(&["scale", "deployment/web", "--replicas", "0"]);
    let (_, said) = apply(busybox, "1m");
    assert!(said.contains("deployment.apps/web is scaled to 0"), "{said}");
}

#[test]
#[ignore = "needs root, cluster"]
fn a_clone_continues_its_project_and_another_project_cannot_delete_it() {
    let cluster = LabCluster::up(1, 0);
    let checkout = |repository: &str, names: &[&str]| {
        let top = cluster.directory().join(repository);
        fs::create_dir_all(top.join(".git")).unwrap();
        fs::create_dir_all(top.join("deploy")).unwrap();
        let manifests: String = names.iter().map(|name| config(name, repository)).collect();
        fs::write(top.join("deploy/all.yaml"), manifests).unwrap();
        top.join("deploy").display().to_string()
    };
    let exists = |name: &str| !cluster.get(&["configmap", name]).is_null();
    cluster.ok(&["apply", "-f", &checkout("shop", &["web", "db", "extra"])]);

    let clone = checkout("clone", &["web", "db"]);
    let output = text(&cluster.try_run(&["apply", "-f", &clone, "--prune"]));
    assert!(output.contains("continuing the project shop/deploy") && !exists("extra"), "{output}");
    let releases = cluster.items(&["releases"]);
    assert_eq!(releases.iter().map(|release| &release["spec"]["project"]).collect::<Vec<_>>(), ["shop-deploy"; 2]);

    let wiki = checkout("wiki", &["wiki", "db"]);
    let output = cluster.fails(&["delete", "-f", &wiki]);
    assert!(output.contains("belongs to the project shop/deploy") && exists("db"), "{output}");

    let output = text(&cluster.try_run(&["apply", "-f", &wiki]));
    assert!(output.contains("configmap/db moves from the project shop/deploy"), "{output}");

    let clone = checkout("clone", &["web"]);
    let unasked = cluster.command(&["delete", "-f", &clone]).stdin(std::process::Stdio::null()).output().unwrap();
    assert!(!unasked.status.success() && text(&unasked).contains("--set shop-deploy") && exists("web"));
    cluster.ok(&["delete", "-f", &clone, "--set", "shop-deploy"]);
    assert_eq!(["web", "db", "wiki"].map(exists), [false, true, true]);

    cluster.ok(&["delete", "-f", &checkout("part", &["db"]), "--set", "wiki/deploy"]);
    assert_eq!(["db", "wiki"].map(exists), [false, true]);

    // A script may delete with a copy of the files, but not with other files that use the same names.
    let original = checkout("blog", &["posts"]);
    cluster.ok(&["apply", "-f", &original]);
    let unpacked = checkout("unpacked", &["posts"]);
    let delete = || cluster.command(&["delete", "-f", &unpacked]).stdin(std::process::Stdio::null()).output().unwrap();
    assert!(!delete().status.success() && exists("posts"));

    fs::copy(format!("{original}/all.yaml"), format!("{unpacked}/all.yaml")).unwrap();
    let output = delete();
    assert!(output.status.success() && !exists("posts"), "{}", text(&output));
    assert!(text(&output).contains("applied from another path"));
}
