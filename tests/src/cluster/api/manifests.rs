//! Manifests that depend on each other, applied by one command.

use std::fs;

use crate::cluster::harness::{LabCluster, text};

const DEFINITION: &str = "\
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: crontabs.files.example.com}
spec:
  group: files.example.com
  scope: Namespaced
  names: {plural: crontabs, singular: crontab, kind: CronTab, shortNames: [ct]}
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns: [{name: Schedule, type: string, jsonPath: .spec.schedule}]
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {schedule: {type: string}}}
";

const OBJECT: &str = "\
apiVersion: files.example.com/v1
kind: CronTab
metadata: {name: nightly, namespace: ops}
spec:
  schedule: 0 3 * * *
";

#[test]
#[ignore = "needs root, cluster"]
fn custom_resources_come_with_their_definitions() {
    let cluster = LabCluster::up(1, 0);
    let directory = cluster.directory().join("manifests");
    let path = directory.display().to_string();
    fs::create_dir_all(directory.join("z")).unwrap();
    // Applied in the order of their names, each object would come before what it needs.
    fs::write(directory.join("a.yaml"), OBJECT).unwrap();
    fs::write(directory.join("b.yaml"), DEFINITION).unwrap();
    fs::write(directory.join("z/namespace.yaml"), "{apiVersion: v1, kind: Namespace, metadata: {name: ops}}").unwrap();
    let all = ["-R", "-f", &path];

    let said = cluster.fails(&["get", "crontabs"]);
    assert!(said.contains("unknown resource type \"crontabs\""), "{said}");
    let said = cluster.fails(&["apply", "-f", &format!("{path}/a.yaml")]);
    assert!(said.contains("a.yaml:2:1 (kind: CronTab)") && said.contains("CustomResourceDefinition"), "{said}");

    let said = cluster.ok(&[&["plan"][..], &all].concat());
    assert!(said.contains("crontab.files.example.com/nightly would be created"), "{said}");
    fs::write(directory.join("a.yaml"), OBJECT.replace("0 3 * * *", "[]")).unwrap();
    for verb in ["plan", "apply"] {
        let said = cluster.fails(&[&[verb][..], &all].concat());
        assert!(said.contains("a.yaml:5:3 (schedule: [])"), "{said}");
    }
    assert!(
        cluster.get(&["namespace", "ops"]).is_null(),
        "a mistake in what waits for others is known before the first change"
    );

    fs::write(directory.join("a.yaml"), OBJECT).unwrap();
    let said = cluster.ok(&[&["apply"][..], &all].concat());
    assert!(said.ends_with("crontab.files.example.com/nightly created\n"), "{said}");
    let said = cluster.ok(&["get", "ct", "-n", "ops"]);
    assert!(said.contains("SCHEDULE") && said.contains("0 3 * * *"), "{said}");
    // Completion does not wait for a slow server.
    cluster.until("shells offer it", || cluster.ok(&["complete", "--", "get", "cront"]).starts_with("crontabs\t"));
    for name in ["crontab", "CronTab", "crontabs.files.example.com", "crontabs.v1.files.example.com"] {
        let said = cluster.ok(&["describe", name, "nightly", "-n", "ops"]);
        assert!(said.lines().any(|line| line.starts_with("  Schedule: ") && line.ends_with(" 0 3 * * *")), "{said}");
    }
    let said = cluster.ok(&[&["delete"][..], &all].concat());
    assert!(said.starts_with("crontab.files.example.com/nightly deleted\n"), "{said}");
    assert!(cluster.get(&["crd", "crontabs.files.example.com"]).is_null());
}

#[test]
#[ignore = "needs root, cluster"]
fn a_pod_comes_with_what_admission_looks_for() {
    let cluster = LabCluster::up(1, 0);
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: web, namespace: shop}, spec: {serviceAccountName: web, \
               priorityClassName: high, containers: [{name: web, image: web}]}}";
    let needed = "{apiVersion: v1, kind: ServiceAccount, metadata: {name: web, namespace: shop}}\n---\n\
                  {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 10}\n---\n\
                  {apiVersion: v1, kind: Namespace, metadata: {name: shop}}";
    let refused = cluster.try_apply(&format!("{}\n---\n{needed}", pod.replace("image: web", "imgae: web")));
    assert!(text(&refused).contains("imgae"), "{}", text(&refused));
    assert!(cluster.get(&["namespace", "shop"]).is_null(), "nothing was changed");

    let said = cluster.apply(&format!("{pod}\n---\n{needed}"));
    assert!(said.ends_with("pod/web created\n"), "{said}");
    assert!(cluster.apply(&format!("{pod}\n---\n{needed}")).contains("pod/web unchanged"));
}

#[test]
#[ignore = "needs root, cluster"]
fn kustomizations_are_built_by_whoever_can() {
    let cluster = LabCluster::up(1, 0);
    let directory = cluster.directory().join("overlay");
    let path = directory.display().to_string();
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("map.yaml"), "{apiVersion: v1, kind: ConfigMap, metadata: {name: map}}").unwrap();
    fs::write(directory.join("kustomization.yaml"), "{namePrefix: test-, resources: [map.yaml]}").unwrap();
    assert_eq!(cluster.ok(&["apply", "-k", &path]), "configmap/test-map created\n");
    let output = cluster.command(&["apply", "-k", &path]).env("PATH", "/nowhere").output().unwrap();
    assert!(text(&output).contains("neither is installed"), "{}", text(&output));
}
