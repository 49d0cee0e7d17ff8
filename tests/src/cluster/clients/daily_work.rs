//! A day's work with `copepod` alone, by a user who has a token for one namespace.

use std::{fs, process::Output};

use serde_json::{Value, json};

use crate::cluster::harness::{BUSYBOX, LabCluster, text};

struct Member<'a> {
    cluster: &'a LabCluster,
    flags: Vec<String>,
}

impl Member<'_> {
    fn arguments<'w>(&'w self, words: &'w str) -> Vec<&'w str> {
        self.flags.iter().map(String::as_str).chain(words.split(' ')).collect()
    }

    fn run(&self, words: &str) -> Output {
        self.cluster.try_run(&self.arguments(words))
    }

    #[track_caller]
    fn ok(&self, words: &str) -> String {
        self.cluster.ok(&self.arguments(words))
    }

    #[track_caller]
    fn fails(&self, words: &str) -> String {
        self.cluster.fails(&self.arguments(words))
    }

    fn file(&self, content: impl ToString) -> String {
        let path = self.cluster.directory().join("manifest.yaml");
        fs::write(&path, content.to_string()).unwrap();
        path.display().to_string()
    }

    #[track_caller]
    fn apply(&self, manifest: impl ToString) -> String {
        self.ok(&format!("apply -f {}", self.file(manifest)))
    }
}

fn workload(kind: &str, name: &str, replicas: u32, script: &str) -> Value {
    let container = json!({"name": "c", "image": BUSYBOX, "command": ["/bin/sh", "-c", script]});
    let pod = json!({"terminationGracePeriodSeconds": 0, "containers": [container]});
    let metadata = json!({"labels": {"app": name}, "annotations": {"copepod.io/min-uptime-seconds": "0"}});
    let template = json!({"metadata": metadata, "spec": pod});
    let spec = json!({"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template});
    json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

#[test]
#[ignore = "needs root, cluster"]
fn a_member_of_one_namespace_needs_no_kubectl() {
    let cluster = LabCluster::up(1, 2);
    let admin = Member { cluster: &cluster, flags: Vec::new() };
    admin.ok("create namespace shop");
    admin.ok("create serviceaccount ada -n shop");
    admin.ok("create rolebinding ada -n shop --clusterrole edit --serviceaccount shop:ada");
    let token = admin.ok("create token ada -n shop");
    let ada = Member { cluster: &cluster, flags: ["-n", "shop", "--token", token.trim()].map(String::from).to_vec() };
    assert!(
        cluster.fails(&["get", "nodes", "--token", token.trim()]).contains("Forbidden"),
        "it replaces the certificate"
    );

    ada.ok("create secret generic db --from-literal a.b=x --dry-run=server");
    assert_eq!(ada.ok("get secret db --ignore-not-found") + &ada.ok("delete secret db --ignore-not-found"), "");
    ada.ok("create secret generic db --from-literal a.b=x");
    assert_eq!(ada.ok(r"get secret db -o jsonpath={.data.a\.b}"), "eA==");

    assert!(ada.ok("get --raw /api/v1/namespaces/shop/secrets/db").contains(r#""a.b":"eA==""#));
    assert!(ada.fails("get --raw /api/v1/nodes").contains("Forbidden"));

    a_patch_says_whether_it_has_changed_anything(&ada);
    a_finalizer_is_removed_as_why_advises(&ada);
    a_rollback_removes_what_a_patch_has_added(&ada);
    no_undo_is_advised_for_an_apply_that_has_changed_nothing(&ada);
    logs_are_merged(&ada);
    own_commands_do_not_fail_an_apply(&ada);
    the_last_crash_is_shown_without_escape_codes(&ada);
}

fn a_patch_says_whether_it_has_changed_anything(ada: &Member) {
    let label = || ada.ok("get secret db -o jsonpath={.metadata.labels.team}");
    let set = r#"patch secret/db -p {"metadata":{"labels":{"team":"a"}}}"#;
    assert_eq!(ada.ok(&format!("{set} --dry-run")), "secret/db patched (dry run)\n");
    assert_eq!(label(), "");
    assert_eq!(ada.ok(set), "secret/db patched\n");
    assert_eq!(ada.ok(set), "secret/db patched (no change)\n");
    assert_eq!(label(), "a");
    ada.ok(r#"patch secret db --type json -p [{"op":"remove","path":"/metadata/labels/team"}]"#);
    assert_eq!(label(), "");
    assert!(ada.fails(r#"patch secret/db -p {"metadata":{"lables":{"team":"a"}}}"#).contains("metadata.lables"));
    assert!(ada.fails("patch secret/db -p team=a").contains("--patch"));
    assert!(ada.fails("patch secret/db -p []").contains("--type json"));
    assert_eq!(ada.ok(&format!("{set} --dry-run -o jsonpath={{.metadata.labels.team}}")), "a");
}

fn a_finalizer_is_removed_as_why_advises(ada: &Member) {
    let metadata = json!({"name": "held", "finalizers": ["example.org/cleanup"]});
    ada.apply(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}));
    ada.ok("delete configmap/held --no-wait");
    let why = text(&ada.run("why configmap/held"));
    let cure = why.split('`').find_map(|it| it.strip_prefix("copepod ")).unwrap_or_else(|| panic!("no cure in {why}"));
    // The member's own flags name the namespace, and there is no shell to remove quotes.
    let cure = cure.replace(" -n shop", "").replace('\'', "");
    assert!(ada.ok(&format!("{cure} --dry-run")).contains("is deleted with its last finalizer"));
    assert_eq!(ada.ok(&cure), "configmap/held patched\n");
    assert_eq!(ada.ok("get configmap/held --ignore-not-found"), "");
}

fn a_rollback_removes_what_a_patch_has_added(ada: &Member) {
    let file = ada.cluster.directory().join("compose.yaml");
    let service = json!({"image": BUSYBOX, "command": ["-c", "sleep 999"], "stop_grace_period": "0s"});
    fs::write(&file, json!({"name": "hotfix", "services": {"api": service}}).to_string()).unwrap();
    ada.ok(&format!("apply -f {} --wait", file.display()));
    let variable = json!({"name": "api", "env": [{"name": "DEBUG", "value": "1"}]});
    ada.ok(&format!("patch deployment/api -p {}", json!({"spec": {"template": {"spec": {"containers": [variable]}}}})));
    ada.cluster.until("the edit is noticed", || ada.ok("releases hotfix").contains("Changed"));
    assert!(ada.ok("rollback hotfix --yes").contains("manual changes to deployment/api would be reverted"));
    assert!(!ada.ok("get deployment/api -o json").contains("DEBUG"));

    ada.ok("patch deployment/api -p {\"metadata\":{\"labels\":{\"tried\":\"yes\"}}}");
    ada.ok("run api -- -c true");
    assert!(ada.ok("undo last --yes").contains("deployment.apps/api would be changed"));
    ada.ok(&format!("delete -f {}", file.display()));
}

fn no_undo_is_advised_for_an_apply_that_has_changed_nothing(ada: &Member) {
    let mut homeless = workload("Deployment", "homeless", 1, "exec sleep 999");
    homeless["spec"]["template"]["spec"]["nodeSelector"] = json!({"disk": "none"});
    let apply = format!("apply --wait --timeout 1s -f {}", ada.file(homeless));
    assert!(ada.fails(&apply).contains("is applied; apply a fix"));
    let again = ada.fails(&apply);
    assert!(again.contains("is unchanged") && !again.contains("copepod undo"), "{again}");
    ada.ok("delete deployment/homeless");
}

fn logs_are_merged(ada: &Member) {
    const LINES: usize = 20_000;
    let script = format!("busybox seq {LINES}; exec sleep 999");
    ada.apply(workload("StatefulSet", "talk", 2, &script));
    ada.ok("rollout status statefulset/talk --timeout 2m");
    let followed = ada.cluster.directory().join("followed");
    let mut follower = ada.cluster.command(&ada.arguments("logs -l app=talk -f"));
    let mut follower = follower.stdout(fs::File::create(&followed).unwrap()).spawn().unwrap();
    let n_followed = || fs::read_to_string(&followed).unwrap().lines().count();
    ada.cluster.until("both pods have written", || n_followed() == 2 * LINES);

    // Its successor has the same name.
    ada.ok("delete pod talk-1");
    ada.cluster.until("the new pod is followed", || n_followed() == 3 * LINES);
    follower.kill().and_then(|()| follower.wait()).unwrap();
    let of_pod = |all: &str, pod: &str| -> Vec<usize> {
        all.lines().filter_map(|line| line.strip_prefix(&format!("[pod/{pod}/c] "))?.parse().ok()).collect()
    };
    for all in [fs::read_to_string(&followed).unwrap(), ada.ok("logs talk --since 1h --prefix")] {
        assert!(of_pod(&all, "talk-0").into_iter().eq(1..=LINES));
        assert!(of_pod(&all, "talk-1").into_iter().eq((1..=LINES).chain(1..=LINES)));
    }

    // As in kubectl, these read only the current pods.
    for (what, n_pods) in
        [("statefulset/talk", 1), ("talk-1", 1), ("statefulset/talk --all-pods", 2), ("-l app=talk", 2)]
    {
        let printed = ada.run(&format!("logs {what} --since 1h")).stdout;
        assert_eq!(String::from_utf8_lossy(&printed).lines().count(), n_pods * LINES, "{what}");
    }

    assert_eq!(ada.ok("logs -l app=talk --grep ^77$ --prefix=false"), "77\n77\n77\n");
    assert_eq!(ada.ok("logs talk --since 7d --until 0s --grep ^77$"), "77\n77\n77\n");
    assert!(!ada.ok("logs talk --until 1d").contains("77"));
    assert_eq!(ada.ok("logs talk --tail 1"), format!("{LINES}\n{LINES}\n"));
    assert_eq!(ada.run("logs statefulset/talk --tail 1").stdout, format!("{LINES}\n").into_bytes());
    ada.fails("logs no-such-name --since 7d");
    let timed = ada.ok("logs -l app=talk --gone --timestamps --prefix=false");
    assert!(timed.lines().map(|line| line.split(' ').next()).is_sorted() && timed.lines().count() == 3 * LINES);
    assert!(ada.ok("events --for pod/talk-0").contains("Started"));
    assert!(ada.ok("describe pod talk-0").contains("running, started"));
}

fn own_commands_do_not_fail_an_apply(ada: &Member) {
    for kind in ["Deployment", "StatefulSet"] {
        let release = |number: u32| {
            let mut release = workload(kind, "web", 1, &format!("exec sleep 99{number}"));
            release["spec"]["template"]["metadata"]["annotations"][format!("release-{number}")] = json!("x");
            release
        };
        for number in [1, 2] {
            ada.apply(release(number));
            ada.ok(&format!("rollout status {kind}/web"));
        }
        ada.ok(&format!("rollout undo {kind}/web"));
        ada.ok(&format!("scale {kind}/web --replicas 2"));
        ada.ok(&format!(r#"patch {kind}/web -p {{"spec":{{"replicas":0}}}}"#));
        let plan = ada.ok(&format!("plan -f {}", ada.file(release(3))));
        assert!(plan.contains("  - spec.replicas: 0\n  + spec.replicas: 1\n") && plan.contains("sleep 991"), "{plan}");
        ada.apply(release(3));
        let annotations = ada.ok(&format!("get {kind}/web -o jsonpath={{.spec.template.metadata.annotations}}"));
        let annotations: std::collections::BTreeMap<String, String> = serde_json::from_str(&annotations).expect("JSON");
        let names = Vec::from_iter(annotations.keys());
        assert_eq!(names, ["copepod.io/min-uptime-seconds", "digest.copepod.io/c", "release-3"]);

        let printed = ada.ok(&format!("get {kind}/web -o yaml"));
        assert!(ada.apply(&printed).ends_with("/web unchanged\n"));
        ada.ok(&format!("delete {kind}/web"));
        assert!(ada.apply(&printed).ends_with("/web created\n"));
        ada.ok(&format!("delete {kind}/web"));
    }
}

fn the_last_crash_is_shown_without_escape_codes(ada: &Member) {
    ada.apply(workload("StatefulSet", "crash", 1, r"printf '\033[2Jrun '; cat /proc/sys/kernel/random/uuid; exit 1"));
    let state = || text(&ada.run("get pod crash-0 -o jsonpath={..restartCount}{..state.waiting.reason}"));
    ada.cluster.until("the previous log is that of the crash that it waits after", || {
        let before = state();
        let [last, previous] = ["logs crash-0", "logs crash-0 --previous"].map(|words| ada.run(words).stdout);
        let why = text(&ada.run("why pod/crash-0"));
        let waits = before.ends_with("CrashLoopBackOff") && state() == before;
        waits && last.starts_with(b"\x1b[2Jrun ") && last == previous && why.contains("    run ")
    });
}

#[test]
#[ignore = "needs root, cluster"]
fn a_wait_survives_a_restart_of_the_only_server() {
    let cluster = LabCluster::up(1, 1);
    let admin = Member { cluster: &cluster, flags: Vec::new() };
    admin.ok("create serviceaccount ada");
    cluster.kubectl("create role unwatching --verb get,delete --resource configmaps");
    admin.ok("create rolebinding ada --role unwatching --serviceaccount default:ada");
    let token = admin.ok("create token ada");
    let ada = Member { cluster: &cluster, flags: vec!["--token".to_owned(), token.trim().to_owned()] };

    // The administrator watches, and Ada has to poll.
    let said = |name: &str| fs::read_to_string(cluster.directory().join(name)).unwrap();
    let mut deletions = Vec::new();
    for (name, member) in [("watched", &admin), ("polled", &ada)] {
        admin.ok(&format!("create configmap {name}"));
        admin.ok(&format!(r#"patch configmap {name} -p {{"metadata":{{"finalizers":["example.com/hold"]}}}}"#));

        let words = format!("delete configmap/{name}");
        let log = fs::File::create(cluster.directory().join(name)).unwrap();
        deletions.push((name, cluster.command(&member.arguments(&words)).stderr(log).spawn().unwrap()));
        cluster.until("the command waits", || said(name).contains("waits for example.com/hold"));
    }

    cluster.ok(&["lab", "stop", "s1"]);
    cluster.until("both notice the outage", || deletions.iter().all(|(name, _)| said(name).contains("; retrying")));
    cluster.ok(&["lab", "heal", "s1"]);

    for (name, mut deletion) in deletions {
        let release = format!(r#"patch configmap {name} -p {{"metadata":{{"finalizers":null}}}}"#);
        cluster.until("the finalizer is removed", || admin.run(&release).status.success());
        assert!(deletion.wait().unwrap().success(), "{}", said(name));
        assert!(!said(name).contains("rustls"), "{}", said(name));
    }
}
