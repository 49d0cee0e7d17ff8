//! Compose sites: labels that configure the gateway, and releases without a health check.

use std::{fs, process::Command};

use k8s_openapi::ByteString;
use serde_json::json;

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

/// A site without a health check, whose only page responds with this status.
fn site_with_status(status: u16) -> String {
    let page = format!("#!/bin/sh\necho 'Status: {status} Any'; echo; echo {status}\n");
    let start = "busybox mkdir /cgi-bin; echo \"$$0\" >/cgi-bin/page; busybox chmod +x /cgi-bin/page; \
                 exec busybox httpd -f -h /";
    let service = json!({
        "image": BUSYBOX, "expose": [80], "stop_grace_period": "0s", "entrypoint": ["sh", "-c", start, page],
        "x-copepod": {"host": "shop.test/cgi-bin/page"},
    });
    json!({"name": "shop", "services": {"web": service}}).to_string()
}

#[test]
#[ignore = "needs root, cluster"]
fn a_release_that_responds_with_errors_replaces_only_pods_that_fail_too() {
    let cluster = LabCluster::up(1, 2);
    let directory = cluster.directory().join("shop");
    fs::create_dir_all(&directory).expect("created");
    let apply = |status: u16, flag: &str| {
        fs::write(directory.join("compose.yaml"), site_with_status(status)).expect("written");
        cluster.try_run(&["apply", flag, "-f", directory.to_str().expect("a plain path")])
    };
    let deploy = |status: u16| {
        let output = apply(status, "--wait");
        assert!(output.status.success(), "{output:?}");
    };
    let route = format!("::{}:", cluster.node_address("n1"));
    let visit = || {
        let mut curl = Command::new("curl");
        curl.args(["-sk", "--noproxy", "*", "--max-time", "30", "--connect-to", &route]);
        text(&curl.arg("https://shop.test/cgi-bin/page").output().expect("curl is installed")).trim().to_owned()
    };

    deploy(500);
    deploy(501);
    deploy(404);
    cluster.until("the fix serves", || visit() == "404");

    const FAILURE: &str = "GET shop.test/cgi-bin/page returned status 502, unlike in an old pod";
    assert!(apply(502, "--no-wait").status.success());
    cluster.until("the new pod is held", || cluster.get(&["pods"]).to_string().contains(FAILURE));
    cluster.until("apply fails with the status", || {
        let output = apply(502, "--timeout=3s");
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains(FAILURE)
    });
    assert_eq!(visit(), "404");

    deploy(200);
    cluster.until("the next fix serves", || visit() == "200");
}
