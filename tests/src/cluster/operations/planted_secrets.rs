//! A marked secret is planted in each place where users keep one. No output that they did not ask for may show it.

use std::{fs, path::PathBuf, process::Command};

use super::alerts::Inbox;
use crate::cluster::harness::{BUSYBOX, LabCluster, text};

/// Each planted value contains this.
const MARK: &str = "m4rk3d";

/// `leak` prints every secret that the container has. `FAILING` selects what fails afterwards.
const PROJECT: &str = r#"
name: shop
x-service: &service
  image: IMAGE
  entrypoint: []
  stop_grace_period: 0s
  env_file: web.env
  environment:
    DATABASE_URL: postgres://shop:${DB_PASSWORD}@db/shop
    WRITTEN: m4rk3d-in-the-file
    MODE: production
    FAILING: ${FAILING}
  secrets: [signing]
  configs: [leak, settings]
  volumes: [./app.env:/app.env:ro]
services:
  migrate:
    <<: *service
    command: [sh, -c, '[ $$FAILING != job ] || { sh /leak; exit 1; }']
  web:
    <<: *service
    command: [sh, -c, '[ $$FAILING != web ] || { sh /leak | busybox tee /dev/termination-log; exit 1; }; sleep 3600']
    healthcheck: {test: [CMD-SHELL, '[ ! -e /tmp/sick ] || { sh /leak; exit 1; }'], interval: 1s, retries: 1}
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {update_config: {failure_action: rollback}}
secrets:
  signing: {file: ./signing.key}
configs:
  settings: {content: 'token: ${TOKEN}'}
  leak:
    content: |
      password=$${DATABASE_URL#*shop:}
      echo "error in $$MODE: $$DATABASE_URL $${password%@*} $$WRITTEN $$IN_ENV_FILE"
      busybox cat /run/secrets/signing /app.env /settings
"#;

const FILES: [(&str, &str); 3] = [
    ("web.env", "IN_ENV_FILE=m4rk3d-in-an-env-file\n"),
    ("signing.key", "first-m4rk3d-line\nsecond-m4rk3d-line\n"),
    ("app.env", "DEBUG=0\nKEY=m4rk3d-in-a-mount\n"),
];

/// Its hook prints a value that is cut in two where messages are truncated.
const MANIFESTS: &str = r#"
{apiVersion: v1, kind: Secret, metadata: {name: manual}, stringData: {KEY: m4rk3d-in-a-manifest}}
---
{apiVersion: v1, kind: Pod, metadata: {name: hooked}, spec: {terminationGracePeriodSeconds: 0, containers: [{
  name: c, image: 'IMAGE', args: [-c, 'echo $KEY; sleep 3600'], envFrom: [{secretRef: {name: manual}}],
  lifecycle: {postStart: {exec: {command: [sh, -c, 'printf "hook %0285d$KEY" 0; exit 1']}}}}]}}
"#;

struct Shop {
    cluster: LabCluster,
    directory: PathBuf,
}

impl Shop {
    /// Runs a command in the project's directory, and returns whether it has succeeded, and its output without a mark.
    #[track_caller]
    fn run(&self, words: &str) -> (bool, String) {
        let mut command = self.cluster.command(&words.split(' ').collect::<Vec<_>>());
        let output = command.current_dir(&self.directory).stdin(std::process::Stdio::null()).output().unwrap();
        let said = text(&output);
        assert!(!said.contains(MARK), "copepod {words}\n{said}");
        (output.status.success(), said)
    }

    #[track_caller]
    fn ok(&self, words: &str) -> String {
        let (has_succeeded, said) = self.run(words);
        assert!(has_succeeded, "copepod {words}\n{said}");
        said
    }

    /// The command must fail, and still show the program's error.
    #[track_caller]
    fn fails_with_excerpt(&self, words: &str) {
        let (has_succeeded, said) = self.run(words);
        assert!(!has_succeeded && said.contains("error in production: ${DATABASE_URL}"), "copepod {words}\n{said}");
    }
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn no_output_alert_event_report_or_view_response_has_a_planted_secret() {
    let cluster = LabCluster::up(1, 1);
    let inbox = Inbox::open(&cluster);
    let project = tempfile::tempdir().unwrap();
    let shop = Shop { cluster, directory: project.path().to_owned() };
    fs::write(shop.directory.join("compose.yaml"), PROJECT.replace("IMAGE", BUSYBOX)).unwrap();
    for (name, content) in FILES {
        fs::write(shop.directory.join(name), content).unwrap();
    }
    shop.cluster.apply(&MANIFESTS.replace("IMAGE", BUSYBOX));

    shop.ok("env set DB_PASSWORD=m4rk3d-first TOKEN=m4rk3d-token FAILING=job");
    shop.fails_with_excerpt("apply");
    shop.ok("env set FAILING=no");
    shop.ok("apply");
    assert!(shop.ok("plan").contains("nothing would change"));

    // The rollback deletes the pod, and restores the Secrets. Only the failed release has this password then.
    shop.fails_with_excerpt("env set DB_PASSWORD=m4rk3d-second FAILING=web");
    shop.cluster.until("an alert has arrived", || inbox.mentions(&["ReleaseFailed"]));
    shop.ok("env set DB_PASSWORD=m4rk3d-third");
    shop.ok("rollback");

    shop.ok("exec web -- busybox touch /tmp/sick");
    shop.cluster.until("the probe and the hook fail", || {
        let events = shop.ok("get events");
        events.contains("probe failed: error in production") && events.contains("0${KEY}")
    });

    let viewer = shop.directory.join("viewer").display().to_string();
    shop.ok(&format!("user add eve --role view -n default --kubeconfig-out {viewer}"));
    for user in [String::new(), format!("--kubeconfig {viewer} ")] {
        assert!(shop.run(&format!("{user}why web")).1.contains("error in production"));
        for words in ["why", "why pod/hooked", "status", "ps", "releases", "alerts", "history", "describe pods"] {
            shop.run(&format!("{user}{words}"));
        }
        shop.ok(&format!("{user}get pods,deployments,replicasets,jobs,configmaps,events,releases -o json"));
    }
    assert!(!inbox.mentions(&[MARK]));

    shop.ok("report -o report.tar.gz");
    let report = Command::new("tar").arg("-xzOf").arg(shop.directory.join("report.tar.gz")).output().unwrap();
    assert!(report.status.success() && !text(&report).contains(MARK));

    // Whoever asks for the log gets it as it is.
    shop.cluster.until("the log has the value", || text(&shop.cluster.try_run(&["logs", "hooked"])).contains(MARK));
}
