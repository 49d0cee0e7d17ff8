//! Users: logging in, working in one namespace, and losing access.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::{Child, Stdio},
};

use crate::cluster::harness::{BUSYBOX, LabCluster, text};

fn talker(min_ready_seconds: u32) -> String {
    format!(
        "
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: talker}}
spec:
  minReadySeconds: {min_ready_seconds}
  selector: {{matchLabels: {{app: talker}}}}
  template:
    metadata: {{labels: {{app: talker}}, annotations: {{copepod.io/min-uptime-seconds: '0'}}}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{{name: c, image: {BUSYBOX}, command: [sh, -c, 'echo started; exec sleep 3600']}}]
"
    )
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Starts a command that does not end by itself, and waits for its first line.
fn stream(cluster: &LabCluster, arguments: &[&str]) -> Child {
    let mut child = cluster.command(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let n_bytes = BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    assert!(n_bytes > 0, "{arguments:?} printed nothing");
    child
}

fn until_all_end(cluster: &LabCluster, streams: impl IntoIterator<Item = Child>) {
    for (index, mut stream) in streams.into_iter().enumerate() {
        cluster.until(&format!("stream {index} ends"), || stream.try_wait().unwrap().is_some());
    }
}

#[test]
#[ignore = "needs root, cluster"]
fn a_user_works_in_one_namespace_until_access_is_withdrawn() {
    let cluster = LabCluster::up(3, 1);
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let (ada, manifest) = (path("ada"), path("talker.yaml"));
    let follower = if cluster.leader() == "s1" { "s2" } else { "s1" };
    let admin = cluster.directory().join(follower).join("admin.kubeconfig").display().to_string();
    let as_admin = |line: &str| cluster.ok(&words(&format!("--kubeconfig {admin} {line}")));
    let of_ada = |line: &str| format!("--kubeconfig {ada} {line}");
    let as_ada = |line: &str| cluster.ok(&words(&of_ada(line)));
    as_admin("create namespace shop");
    as_admin("create configmap not-for-ada");

    let invitation = as_admin("user add ada --role edit -n shop --pod-security privileged");
    as_ada(&format!("login {} --device laptop", invitation.trim()));
    assert!(cluster.fails(&["--kubeconfig", &path("again"), "login", invitation.trim()]).contains("has been used"));
    let (shared, guests) = (path("shared"), ["g1", "g2", "g3", "g4"]);
    std::thread::scope(|scope| {
        for guest in guests {
            let (line, as_admin) =
                (format!("user add {guest} --role view -n shop --kubeconfig-out {shared}"), &as_admin);
            scope.spawn(move || as_admin(&line));
        }
    });
    let contexts = fs::read_to_string(&shared).unwrap();
    assert!(guests.iter().all(|guest| contexts.contains(&format!("{guest}@"))), "a concurrent command lost a context");
    fs::write(&manifest, talker(0)).unwrap();
    assert!(as_ada(&format!("plan -f {manifest}")).contains("1 pod would start on n1"));
    as_ada(&format!("apply -f {manifest} --wait"));
    fs::write(&manifest, talker(1)).unwrap();
    as_ada(&format!("apply -f {manifest}"));
    let history = as_ada("history -A");
    assert!(history.contains("spec.minReadySeconds") && !history.contains("not-for-ada"), "{history}");
    as_ada("undo last --yes");
    as_ada("why statefulset/talker");
    assert!(cluster.fails(&words(&of_ada(&format!("plan -f {manifest} -n default")))).contains("cannot"));
    let is_used = |line: &str| line.contains("laptop") && line.matches("never").count() == 1;
    cluster.until("the use of the token is recorded", || as_admin("user list").lines().any(is_used));

    let shell = ["--kubeconfig", &ada, "exec", "talker-0", "--", "sh", "-c", "echo in; sleep 3600"];
    let streams = ["get pods --watch", "logs -f talker-0"].map(|line| stream(&cluster, &words(&of_ada(line))));
    let leaked = path("leaked");
    fs::copy(&admin, &leaked).unwrap();
    // Unlike a log, a watch outlasts a change of leader.
    let mut of_admin = stream(&cluster, &["--kubeconfig", &leaked, "get", "namespaces", "--watch"]);
    let shell = stream(&cluster, &shell);
    as_admin("user remove ada");
    until_all_end(&cluster, streams.into_iter().chain([shell]));
    assert!(cluster.fails(&words(&of_ada("get pods"))).contains("was removed"));
    assert!(
        cluster
            .fails(&words(&format!("--kubeconfig {admin} undo last --yes -n shop")))
            .contains("could restore access")
    );
    assert!(of_admin.try_wait().unwrap().is_none());

    as_admin("user add bob");
    as_admin("revoke --user bob");
    assert!(as_admin("revoke --user bob").contains("exists already"));
    assert!(as_admin("user list").contains("revoked"));
    assert!(cluster.fails(&["user", "invite", "bob"]).contains("is denied by revocation/user-"));

    as_admin("revoke --user system:node:n1");
    cluster.until("the node is cut off", || as_admin("get nodes").contains("NotReady"));
    as_admin("revoke --admin");
    until_all_end(&cluster, [of_admin]);
    for command in ["get nodes", "server list"] {
        let refusal = cluster.fails(&words(&format!("--kubeconfig {leaked} {command}")));
        assert!(refusal.contains("is denied by revocation/admin-"), "{refusal}");
    }
    let works = || text(&cluster.try_run(&["--kubeconfig", &admin, "get", "revocations"])).contains("system:node:n1");
    cluster.until("the server has written a new admin.kubeconfig", works);
    // The rotation goes on with the file that its first step writes.
    as_admin("ca rotate --compromised");
}

#[test]
#[ignore = "needs root, cluster"]
fn a_pod_security_level_confines_the_users_of_a_namespace() {
    const PROBLEM: &str = "UnconfinedRole";
    const CONFINED: &str = "the namespace shop gets the Pod Security level baseline";
    let cluster = LabCluster::up(1, 1);
    let directory = tempfile::tempdir().unwrap();
    let ada = directory.path().join("ada").display().to_string();
    let stderr_of = |line: &str| {
        let output = cluster.try_run(&words(line));
        assert!(output.status.success(), "{}", text(&output));
        String::from_utf8_lossy(&output.stderr).into_owned()
    };

    cluster.ok(&words("create namespace shop"));
    assert!(!stderr_of("user add ada --role view -n shop").contains(CONFINED));
    assert!(stderr_of(&format!("user add ada --role edit -n shop --kubeconfig-out {ada}")).contains(CONFINED));

    let unlabel = "label namespace shop pod-security.kubernetes.io/enforce-";
    assert!(cluster.fails(&words(&format!("--kubeconfig {ada} {unlabel}"))).contains("forbidden"));

    let status = || text(&cluster.try_run(&words("status -o json")));
    for grant in ["user invite ada", "create rolebinding team --clusterrole edit --group team -n shop"] {
        cluster.ok(&words(unlabel));
        assert!(status().contains(PROBLEM));
        assert!(stderr_of(grant).contains(CONFINED), "{grant}");
        assert!(!status().contains(PROBLEM));
    }

    assert!(cluster.fails(&words("user add bob -n shop --pod-security privileged")).contains("stricter"));
    assert!(cluster.fails(&words("user add bob --pod-security baseline")).contains("needs --namespace"));

    cluster.ok(&words("user add cy --role view -A"));
    for add in ["user add cy --role edit -A", "user add di --role edit -n kube-system"] {
        assert!(cluster.fails(&words(add)).contains("could become root"), "{add}");
        cluster.ok(&words(&format!("{add} --pod-security privileged")));
    }
    assert!(!status().contains(PROBLEM));

    let manifest = directory.path().join("web.yaml").display().to_string();
    let spec = "{ports: [{port: 8080}], externalIPs: [198.51.100.7]}";
    fs::write(&manifest, format!("apiVersion: v1\nkind: Service\nmetadata: {{name: web}}\nspec: {spec}\n")).unwrap();
    assert!(cluster.fails(&["--kubeconfig", &ada, "apply", "-f", &manifest]).contains("cannot claim"));

    // The team can update a Service whose address an administrator has assigned.
    cluster.ok(&["apply", "-f", &manifest, "-n", "shop"]);
    cluster.ok(&["--kubeconfig", &ada, "patch", "service/web", "-p", r#"{"metadata":{"labels":{"tier":"front"}}}"#]);
}

#[test]
#[ignore = "needs root, cluster"]
fn allowed_alert_networks_and_roles_are_deleted_with_their_namespace() {
    let cluster = LabCluster::up(1, 1);
    for (namespace, address) in [("shop", "198.51.100.7"), ("bank", "198.51.100.8")] {
        cluster.ok(&["create", "namespace", namespace]);
        cluster.ok(&["alerts", "allow", address, "-n", namespace]);
        cluster.apply(&format!(
            "{{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {{name: {namespace}}},
              roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}},
              subjects: [{{kind: ServiceAccount, name: default, namespace: {namespace}}}]}}"
        ));
    }

    cluster.ok(&words("delete namespace shop"));
    let get = words("get configmap/copepod-alert-networks -n kube-system -o json");
    cluster.until("the permission is removed", || !cluster.ok(&get).contains("198.51.100.7"));
    assert!(cluster.ok(&get).contains("198.51.100.8"));

    let has_subjects = |name| cluster.get(&["clusterrolebinding", name])["subjects"].is_array();
    assert_eq!(["shop", "bank"].map(has_subjects), [false, true]);
}

#[test]
#[ignore = "needs root, cluster"]
fn the_kubeconfigs_of_users_fail_over() {
    let cluster = LabCluster::up(3, 1);
    let directory = tempfile::tempdir().unwrap();
    let invited = directory.path().join("invited").display().to_string();
    let issued = directory.path().join("issued").display().to_string();
    let admin = cluster.directory().join("s1/admin.kubeconfig").display().to_string();

    let add = "user add dev --role admin -n default --pod-security privileged";
    let invitation = cluster.ok(&words(&format!("--kubeconfig {admin} {add}")));
    cluster.ok(&["--kubeconfig", &invited, "login", invitation.trim()]);
    cluster.ok(&["--kubeconfig", &admin, "user", "invite", "dev", "--kubeconfig-out", &issued]);
    cluster.ok(&["lab", "stop", "s1"]);

    for kubeconfig in [invited, issued] {
        cluster.until(&format!("{kubeconfig} reaches another server"), || {
            cluster.command(&["--kubeconfig", &kubeconfig, "get", "pods"]).output().unwrap().status.success()
        });
    }
}
