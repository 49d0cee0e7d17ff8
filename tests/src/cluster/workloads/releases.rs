//! From a folder to HTTPS and back, with Buildah, as a user who has one namespace.

use std::{fs, process::Command};

use serde_json::{Value, json};

use crate::cluster::harness::{HttpLoad, LabCluster, busybox_root, fetch, run, text};

const DOCKERFILE: &str = r#"
FROM scratch
COPY root /
COPY start /start
CMD ["/bin/sh", "/start"]
"#;

const PROJECT: &str = r#"
services:
  web:
    build: .
    ports: ["8088:8080"]
    environment: [WORD]
    stop_grace_period: 0s
    x-copepod: {host: shop.example.test}
    deploy: {update_config: {failure_action: rollback}}
  shop_db:
    image: shop-web
    pull_policy: never
    command: sleep 3600
    stop_grace_period: 0s
    volumes: ["./data:/data"]
"#;

/// A kubeconfig that may edit and push in the namespace `shop`.
fn kubeconfig(cluster: &LabCluster) -> String {
    cluster.kubectl("create namespace shop");
    cluster.kubectl("-n shop create serviceaccount ci");
    for role in ["edit", "image-pusher"] {
        cluster.kubectl(&format!("-n shop create rolebinding {role} --clusterrole={role} --serviceaccount=shop:ci"));
    }
    let mut config: Value = serde_json::from_str(&cluster.kubectl("config view --raw -o json")).expect("JSON");
    config["users"][0]["user"] = json!({"token": cluster.kubectl("-n shop create token ci").trim()});
    config["contexts"][0]["context"]["namespace"] = json!("shop");
    let path = cluster.directory().join("ci");
    fs::write(&path, config.to_string()).expect("written");
    path.display().to_string()
}

#[test]
fn a_folder_is_built_and_served_and_a_bad_release_goes_back() {
    let cluster = LabCluster::up(1, 1);
    let (directory, config) = (cluster.directory().join("shop"), kubeconfig(&cluster));
    let write = |name: &str, text: &str| fs::write(directory.join(name), text).expect("written");
    let project = directory.to_str().expect("a plain path");
    fs::create_dir_all(directory.join("data")).expect("made");
    run("cp", &["-a", &busybox_root().display().to_string(), &format!("{project}/root")]);
    write("Dockerfile", DOCKERFILE);
    write("compose.yaml", PROJECT);
    write("data/rows", "precious");
    write(
        "storage.conf",
        &format!("[storage]\ndriver = 'vfs'\ngraphroot = '{project}.graph'\nrunroot = '{project}.run'\n"),
    );
    let as_user = |words: &[&str]| {
        let mut command = cluster.command(&[&["--kubeconfig", &config], words].concat());
        let output = command.env("CONTAINERS_STORAGE_CONF", directory.join("storage.conf")).output().expect("runs");
        (output.status.success(), text(&output))
    };
    let release = |word: &str, program: &str| {
        write(".env", &format!("WORD={word}"));
        write("start", program);
        as_user(&["apply", "-f", project, "--build", "--builder", "buildah"])
    };
    let server = |version: &str| format!("echo {version} $WORD >/page; exec busybox httpd -f -p 8080 -h /");
    let node = cluster.node_address("n1");
    let address = format!("{node}:8088");
    let serves = |words: &str| fetch(&address, "/page").is_ok_and(|answer| answer.contains(words));

    let (is_ready, said) = release("red", &server("one"));
    assert!(is_ready && said.contains("web is at https://shop.example.test"), "{said}");
    cluster.until("the host is served with TLS", || {
        let resolve = format!("shop.example.test:443:{node}");
        let page = Command::new("curl")
            .args(["-sk", "--noproxy", "*", "--resolve", &resolve, "https://shop.example.test/page"])
            .output();
        text(&page.expect("curl runs")).contains("one red")
    });
    let script = "echo more >>/data/rows && cat /data/rows && nslookup shop_db.shop.svc.cluster.local";
    let (has_worked, said) = as_user(&["exec", "deployment/shop-db", "--", "sh", "-c", script]);
    assert!(has_worked && said.contains("preciousmore"), "{said}");

    // From here on without the database, whose pod each new image would replace too.
    write("compose.yaml", PROJECT.split("  shop_db").next().expect("the first service"));
    let load = HttpLoad::on(vec![address.clone()], "/page", 1);
    let (is_ready, said) = release("blue", "echo no database; exit 3");
    assert!(!is_ready && said.contains("Rolled back to revision 1") && said.contains("no database"), "{said}");
    assert!(said.contains("`copepod undo ") && said.contains("`copepod delete deployment/shop-db"), "{said}");
    let (is_ready, said) = release("blue", "echo no database; exit 3");
    assert!(!is_ready && said.contains("deployment.apps/web unchanged"), "{said}");
    assert!(!cluster.try_kubectl(&["-n", "shop", "rollout", "status", "deployment/web"]).status.success());
    let (answers, failures) = load.end();
    assert!(!answers.is_empty() && failures.is_empty(), "{failures:?}");
    // A replacement has the old image and the old Secret.
    assert!(as_user(&["delete", "pods", "-l", "compose.copepod.io/service=web"]).0);
    cluster.until("the first release serves", || serves("one red"));

    let (is_ready, said) = release("green", &server("two"));
    assert!(is_ready && serves("two green"), "{said}");
    assert!(as_user(&["undo", "last", "--yes"]).0);
    cluster.until("the release before runs and goes back again", || {
        cluster.kubectl("-n shop get deployment web -o jsonpath={.status.conditions}").contains("Rolled back")
    });

    write("compose.yaml", "services: {web: {image: shop-web, pull_policy: never}}");
    let (_, said) = as_user(&["apply", "-f", &format!("{project}/compose.yaml")]);
    assert!(said.contains("service/web-published deleted") && said.contains("secret/shop-web-env deleted"), "{said}");
    cluster.until("the port is closed", || !serves(""));
}
