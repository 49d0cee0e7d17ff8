//! `copepod up --simulated`, for a user who has no privileges and no other program.

use std::{
    fs,
    net::TcpListener,
    os::unix::{fs::PermissionsExt, process::CommandExt},
    process::{Command, Output, Stdio},
};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::harness::{PATIENCE, has_ended, program, text, within};

const NOBODY: u32 = 65534;

/// Has everything that a node without privileges could stumble over.
const APPLICATION: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      securityContext: {fsGroup: 999, runAsNonRoot: true}
      initContainers: [{name: wait, image: 'copepod.local/wait:1'}]
      containers:
        - name: web
          image: copepod.local/web:1
          readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1}
          volumeMounts: [{name: cache, mountPath: /cache, subPath: web}]
      volumes: [{name: cache, emptyDir: {medium: Memory}}, {name: host, hostPath: {path: /srv/copepod-never}}]
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 8080}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {defaultBackend: {service: {name: web, port: {number: 8080}}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: migrate}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: migrate, image: 'copepod.local/web:1', volumeMounts: [{name: data, mountPath: /data}]}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";

/// A user whose home has the binary, and whose PATH has nothing else. The user's cluster is removed on drop.
struct OrdinaryUser {
    home: TempDir,
    /// The value of `COPEPOD_LAB`.
    lab: &'static str,
}

impl OrdinaryUser {
    fn new(lab: &'static str) -> OrdinaryUser {
        let home = tempfile::tempdir().unwrap();
        fs::set_permissions(home.path(), fs::Permissions::from_mode(0o777)).unwrap();
        let binary = home.path().join("copepod");
        let original = program().canonicalize().unwrap();
        fs::hard_link(&original, &binary).or_else(|_| fs::copy(&original, &binary).map(drop)).unwrap();
        fs::write(home.path().join("application.yaml"), APPLICATION).unwrap();

        OrdinaryUser { home, lab }
    }

    fn run(&self, words: &str) -> Output {
        let home = self.home.path();
        let mut command = Command::new(home.join("copepod"));
        command.args(words.split(' ')).current_dir(home).stdin(Stdio::null());
        command.env_clear().env("HOME", home).env("PATH", home).env("COPEPOD_LAB", self.lab);
        if nix::unistd::geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }

        command.output().expect("the binary runs")
    }

    #[track_caller]
    fn ok(&self, words: &str) -> String {
        let output = self.run(words);
        assert!(output.status.success(), "copepod {words}\n{}", text(&output));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    #[track_caller]
    fn fails(&self, words: &str, reason: &str) {
        let output = self.run(words);
        assert!(!output.status.success() && text(&output).contains(reason), "copepod {words}\n{}", text(&output));
    }

    /// Waits until the application has this many pods, which are all ready and not on the node `avoided`.
    #[track_caller]
    fn until_ready(&self, n_pods: usize, avoided: &str) {
        let is_done = within(PATIENCE, || {
            let listed: Value =
                serde_json::from_slice(&self.run("get pods -l app=web -o json").stdout).unwrap_or_default();
            let all = listed["items"].as_array().into_iter().flatten();
            let pods: Vec<&Value> = all.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()).collect();

            pods.len() == n_pods
                && pods.iter().all(|pod| pod["status"]["containerStatuses"][0]["ready"] == true)
                && pods.iter().all(|pod| pod["spec"]["nodeName"] != avoided)
        });
        assert!(is_done, "{}{}", text(&self.run("get pods -o wide")), text(&self.run("status")));
    }
}

impl Drop for OrdinaryUser {
    fn drop(&mut self) {
        self.run("down");
    }
}

#[test]
#[ignore = "needs copepod"]
fn a_user_without_privileges_has_a_cluster() {
    let user = OrdinaryUser::new("nobody");
    user.fails("up", "copepod up --simulated");

    assert!(user.ok("up --simulated --nodes 2").contains("no container runs"));
    assert!(user.ok("server list").contains("3 of 3"));
    assert!(user.ok("kubeconfig").starts_with(user.home.path().join(".local/state").to_str().unwrap()));
    let nodes = user.run("get nodes --no-headers");
    assert_eq!(String::from_utf8_lossy(&nodes.stdout).lines().count(), 2);
    assert!(String::from_utf8_lossy(&nodes.stderr).contains("no container runs"));

    user.ok("apply -f application.yaml --wait --timeout 90s");
    user.ok("scale deployment/web --replicas 4");
    user.until_ready(4, "none");
    user.fails("logs deployment/web", "runs no containers");
    user.fails("exec deployment/web -- true", "runs no containers");
    user.fails("lab partition n1", "cannot be partitioned");

    user.ok("drain n1 --force --yes");
    user.until_ready(4, "n1");
    user.ok("uncordon n1");

    user.ok("lab stop n2 s1");
    user.until_ready(4, "n2");
    user.ok("lab heal n2");

    user.fails("up --nodes 2", "is simulated");
    assert!(user.ok("up").starts_with("3 servers and 2 nodes are up"));

    let status = user.ok("lab status");
    let pids: Vec<i32> = status.lines().filter_map(|line| line.split_whitespace().nth(3)?.parse().ok()).collect();
    assert_eq!(pids.len(), 5, "{status}");
    user.ok("down");
    assert!(within(PATIENCE, || pids.iter().all(|pid| has_ended(*pid))));
    assert!(!user.home.path().join(".local/state/copepod").exists());
}

#[test]
#[ignore = "needs copepod"]
fn a_cluster_whose_context_cannot_be_written_is_the_default() {
    let user = OrdinaryUser::new("");
    let production = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = json!({
        "kind": "Config", "current-context": "prod",
        "clusters": [{"name": "prod", "cluster": {"server": format!("https://{}", production.local_addr().unwrap())}}],
        "users": [{"name": "prod", "user": {"token": "secret"}}],
        "contexts": [{"name": "prod", "context": {"cluster": "prod", "user": "prod"}}],
    });
    let directory = user.home.path().join(".kube");
    let set_mode = |mode| fs::set_permissions(&directory, fs::Permissions::from_mode(mode)).unwrap();
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("config"), config.to_string()).unwrap();

    set_mode(0o555);
    let up = user.run("up --simulated --servers 1 --nodes 1");
    set_mode(0o777);
    assert!(up.status.success() && text(&up).contains("no context was added"), "{}", text(&up));
    assert_eq!(user.ok("get nodes -o name"), "node/n1\n");

    // Once the cluster has a context, the user can leave it.
    user.ok("up");
    let switched = user.run("config use-context prod");
    assert!(switched.status.success() && !text(&switched).contains("prefers"), "{}", text(&switched));
}
