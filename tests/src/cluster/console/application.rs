//! A user with one namespace runs a Compose project from the console alone.

use serde_json::json;

use super::{ConsoleProcess, browser::Browser};
use crate::cluster::harness::{BUSYBOX, LabCluster, PATIENCE, text, within};

const PROJECT: &str = r#"
name: shop
services:
  web:
    image: IMAGE
    entrypoint: []
    command: busybox httpd -f -p 8080
    expose: [8080]
    healthcheck: {test: test -d /, interval: 1s}
    environment: {GREETING: "${GREETING:-hello}"}
    stop_grace_period: 0s
    deploy: {replicas: 2}
    x-copepod: {host: shop.test}
  report:
    image: IMAGE
    entrypoint: []
    command: echo the report is done
    x-copepod: {schedule: "0 3 1 1 *"}
"#;

/// Confirms the dialog once its plan has this text.
fn confirm(browser: &Browser, plan: &str, verb: &str) {
    browser.until_shown(plan);
    browser.click("dialog button.primary", verb);
    let is_closed = || browser.run("return document.querySelector('dialog[open]');").is_null();
    assert!(within(PATIENCE, is_closed), "{}", browser.text());
}

#[test]
#[ignore = "needs root, cluster, chromium"]
fn a_team_pastes_changes_rolls_back_stops_and_starts_its_application() {
    let cluster = LabCluster::up(1, 1);
    cluster.ok(&["create", "namespace", "team"]);
    let kubeconfig = cluster.directory().join("ada").display().to_string();
    let invitation = cluster.ok(&["user", "add", "ada", "--role", "edit", "-n", "team"]);
    cluster.ok(&["--kubeconfig", &kubeconfig, "login", invitation.trim()]);
    let console = ConsoleProcess::start_with(&cluster, &["--kubeconfig", &kubeconfig]);
    let browser = Browser::start(cluster.directory().join("browser"));
    let web = || cluster.get(&["deployment", "web", "-n", "team"]);
    let until_live = |number: u32, greeting: &str| {
        let phase = || cluster.get(&["release", &format!("shop-{number}"), "-n", "team"])["status"]["phase"].clone();
        cluster.until("the release succeeds", || phase() == "Succeeded");
        let seen =
            || text(&cluster.try_run(&["exec", "-n", "team", "deployment/web", "--", "sh", "-c", "echo $GREETING"]));
        cluster.until("its pods have the variable", || seen().lines().next() == Some(greeting));
    };

    browser.open(&console.link);
    browser.click("header button", "Create");
    browser.until_shown("Paste a Compose file");
    browser.run(&format!("document.querySelector('.editor').value = {};", json!(PROJECT.replace("IMAGE", BUSYBOX))));
    browser.click("button", "Review changes");
    browser.until_shown("deployment/web in team would be created");
    assert!(web().is_null(), "a plan changes nothing");
    confirm(&browser, "this would be release 1", "Apply");
    until_live(1, "hello");

    browser.click("button", "Set a variable");
    browser.write("dialog [name=variable]", "GREETING");
    browser.write("dialog [name=value]", "not-for-the-page");
    browser.until_shown("this would be release 2");
    assert!(!browser.text().contains("not-for-the-page"), "{}", browser.text());
    confirm(&browser, "this would be release 2", "Apply");
    until_live(2, "not-for-the-page");

    browser.click(".title button", "Roll back");
    confirm(&browser, "this would be release 3", "Roll back");
    until_live(3, "hello");
    browser.until_shown("rollback to 1");

    cluster.ok(&["delete", "deployment", "web", "-n", "team"]);
    browser.until_shown("changed since: deployment/web");
    browser.click(".title button", "Roll back");
    browser.until_shown("/web in team would be created");
    confirm(&browser, "this would be release 4", "Roll back");
    until_live(4, "hello");

    browser.click(".title button", "Stop");
    confirm(&browser, "2 pods would be terminated", "Stop");
    browser.until_shown("deployment/web is scaled to zero");
    assert_eq!(cluster.get(&["cronjob", "report", "-n", "team"])["spec"]["suspend"], true);
    browser.click(".title button", "Start");
    confirm(&browser, "2 pods would start on n1", "Start");
    browser.click(".title button", "Restart");
    confirm(&browser, "restartedAt", "Restart");
    assert!(web()["spec"]["replicas"] == 2 && web()["spec"]["template"].to_string().contains("restartedAt"));

    browser.click("button", "Run now");
    confirm(&browser, "1 pod would start on n1", "Run");
    browser.until_shown("the report is done");
}
