//! A Compose site whose labels configure the gateway.

use std::{fs, process::Command};

use k8s_openapi::ByteString;

use crate::cluster::harness::{BUSYBOX, LabCluster, text};

const PROJECT: &str = r#"
name: shop
x-usual: &usual {image: $IMAGE, expose: [80], stop_grace_period: 0s, healthcheck: {test: [CMD, sh, -c, ":"], interval: 1s}}
services:
  web:
    <<: *usual
    entrypoint: [sh, -c, "echo front >/page; exec busybox httpd -f -h /"]
    x-copepod: {host: shop.test}
    labels: {nginx.ingress.kubernetes.io/from-to-www-redirect: true}
  admin:
    <<: *usual
    entrypoint: [sh, -c, "busybox mkdir /admin; echo staff >/admin/page; exec busybox httpd -f -h /"]
    x-copepod: {host: shop.test/admin}
    labels: {nginx.ingress.kubernetes.io/auth-type: basic, nginx.ingress.kubernetes.io/auth-secret: users}
secrets:
  users: {file: users}
"#;

/// The password is `right`.
const USERS: &str = "ann:$apr1$abcd1234$xv1A9HPxHW3YRxIrhvUd81\n";

#[test]
#[ignore = "needs root, cluster"]
fn a_site_has_its_redirect_path_and_password_in_the_file() {
    let cluster = LabCluster::up(1, 1);
    let directory = cluster.directory().join("shop");
    let project = PROJECT.replace("$IMAGE", BUSYBOX);
    let run = |project: &str, words: &[&str]| {
        fs::write(directory.join("compose.yaml"), project).expect("written");
        let output = cluster.try_run(&[words, &["-f", directory.to_str().expect("a plain path")]].concat());
        assert!(output.status.success(), "{output:?}");
        text(&output)
    };
    fs::create_dir_all(&directory).expect("created");
    fs::write(directory.join("users"), USERS).expect("written");
    assert!(!run(&project, &["apply", "--wait"]).contains("warning"));

    let authority = cluster.directory().join("authority.crt");
    let made = cluster.get(&["secrets", "web-tls.www"])["data"]["ca.crt"].clone();
    fs::write(&authority, serde_json::from_value::<ByteString>(made).expect("a certificate").0).expect("written");
    let node = cluster.node_address("n1");
    let visit = |url: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-sSL", "--noproxy", "*", "--max-time", "30", "--cacert"]).arg(&authority);
        text(&curl.args(["--connect-to", &format!("::{node}:"), url]).output().expect("curl is installed"))
    };
    cluster.until("www leads to the site", || visit("https://www.shop.test/page").trim() == "front");
    cluster.until("the password opens the path", || visit("https://ann:right@shop.test/admin/page").trim() == "staff");
    assert!(visit("https://shop.test/admin/page").starts_with("401"));

    // The rule follows the labels to a new name, and its loss has to be accepted once.
    let renamed = project.replace("  admin:", "  staff:");
    assert!(!run(&renamed, &["plan", "--prune"]).contains("opens-site"));
    let open = renamed.lines().filter(|line| !line.contains("auth-type")).collect::<Vec<_>>().join("\n");
    let said = run(&open, &["plan", "--prune"]);
    assert!(said.contains("--accept opens-site:shop.test/admin"), "{said}");
    let said = cluster.fails(&["apply", "--prune", "-f", directory.to_str().expect("a plain path")]);
    assert!(said.contains("serve shop.test/admin without basic auth"), "{said}");
    assert!(visit("https://shop.test/admin/page").starts_with("401"));
    run(&open, &["apply", "--prune", "--accept", "opens-site:shop.test/admin", "--no-wait"]);
    run(&open, &["apply", "--prune", "--no-wait"]);

    cluster.ok(&["stop", "web"]);
    let page = "503 Service Unavailable: this site is not available right now; please try again later";
    cluster.until("visitors get the plain page", || visit("https://shop.test/page").trim() == page);
}
