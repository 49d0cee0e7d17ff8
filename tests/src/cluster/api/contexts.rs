//! Contexts and the name of a cluster, for users who have another cluster too.

use std::{
    fs,
    os::unix::fs::{MetadataExt, chown, symlink},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use crate::cluster::harness::{LAB, LabCluster, program, text};

/// The IDs of the user `nobody`, who stands in for the user of a laptop.
const NOBODY: u32 = 65534;

const REMOTE: &str = "apiVersion: v1
kind: Config
current-context: remote
clusters: [{name: remote, cluster: {server: 'https://127.0.0.1:1'}}]
users: [{name: remote, user: {token: secret}}]
contexts: [{name: remote, context: {cluster: remote, user: remote}}]
";

/// A home directory of `nobody`, whose kubeconfig selects a remote cluster.
struct Home(tempfile::TempDir);

impl Home {
    fn new() -> Home {
        let home = Home(tempfile::tempdir().unwrap());
        fs::create_dir(home.path(".kube")).unwrap();
        fs::write(home.path(".kube/config"), REMOTE).unwrap();

        for name in ["", ".kube", ".kube/config"] {
            chown(home.path(name), Some(NOBODY), Some(NOBODY)).unwrap();
        }
        home
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, program: &Path, line: &str) -> Command {
        let mut command = Command::new(program);
        command.args(line.split(' ')).env("HOME", self.0.path()).stdin(Stdio::null());
        command.env_remove("KUBECONFIG").env_remove("COPEPOD_LAB").env_remove("SUDO_USER");
        command
    }

    /// Runs `copepod` with nothing but the kubeconfig to select a cluster.
    fn try_run(&self, line: &str) -> Output {
        self.command(&program(), line).env("KUBECONFIG", self.path(".kube/config")).output().unwrap()
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        succeeded(self.try_run(line))
    }

    /// Runs `copepod` for the test's lab as `sudo --preserve-env` does.
    #[track_caller]
    fn sudo(&self, line: &str) -> String {
        succeeded(self.command(&program(), line).env("COPEPOD_LAB", LAB).env("SUDO_USER", "nobody").output().unwrap())
    }
}

#[track_caller]
fn succeeded(output: Output) -> String {
    assert!(output.status.success(), "{}", text(&output));
    text(&output)
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_local_cluster_is_a_context_of_the_user_who_ran_sudo() {
    let cluster = LabCluster::up(3, 0);
    let home = Home::new();
    let up = "up --servers 3 --nodes 0";

    home.sudo(up);
    home.sudo(up);
    assert_eq!(home.ok("config get-contexts -o name"), format!("admin@{LAB}\nremote\n"));
    assert_eq!(home.path(".kube/config").metadata().unwrap().uid(), NOBODY);
    assert!(home.ok("version").contains(&format!("cluster: {LAB} at ")));

    // A link to a file of root does not get root's privileges.
    let linked = Home::new();
    let of_root = cluster.directory().join("kubeconfig-of-root");
    fs::write(&of_root, REMOTE).unwrap();
    fs::remove_file(linked.path(".kube/config")).unwrap();
    symlink(&of_root, linked.path(".kube/config")).unwrap();
    assert!(linked.sudo(up).contains("no context was added"));
    assert_eq!(fs::read_to_string(&of_root).unwrap(), REMOTE);

    // kubectl follows to the server that `copepod` has found.
    cluster.ok(&["lab", "stop", "s1"]);
    cluster.until("another server answers", || home.try_run("get namespaces").status.success());
    succeeded(home.command(Path::new("kubectl"), "get namespaces").output().unwrap());

    // The local cluster has no precedence, except through COPEPOD_LAB.
    home.ok("config use-context remote");
    assert!(text(&home.try_run("get namespaces")).contains("127.0.0.1:1"));
    home.sudo("get namespaces");
    assert!(
        text(&home.command(&program(), "version --context remote").env("COPEPOD_LAB", LAB).output().unwrap())
            .contains("127.0.0.1:1")
    );

    home.ok(&format!("config use-context admin@{LAB}"));
    assert!(home.sudo("down").contains("remote is the current context again"));
    assert_eq!(home.ok("config get-contexts -o name"), "remote\n");
    assert_eq!(home.ok("config current-context"), "remote\n");

    // A command for a local cluster that is gone does not reach the current context.
    let output = home.command(&program(), "get namespaces").env("COPEPOD_LAB", LAB).output().unwrap();
    let said = text(&output);
    assert!(!output.status.success() && said.contains(&format!("error: there is no local cluster {LAB}")), "{said}");
    assert!(!said.contains("127.0.0.1:1"), "{said}");
}

#[test]
#[ignore = "needs root, cluster"]
fn a_user_of_one_namespace_sees_the_name_of_the_cluster() {
    let cluster = LabCluster::up(1, 0);
    let home = Home::new();
    cluster.ok(&["user", "add", "ada", "--role", "edit", "-n", "default", "--pod-security=privileged"]);
    let login = || format!("login {}", cluster.ok(&["user", "invite", "ada"]).trim());

    // The refused login does not use up its invitation.
    let first = login();
    assert!(text(&home.try_run(&format!("{first} --context remote"))).contains("belongs to another cluster"));
    home.ok(&first);
    home.ok(&login());
    assert_eq!(home.ok("config get-contexts -o name"), format!("ada@{LAB}\nremote\n"));

    // A login is not written to the file that `down` deletes.
    let mut exported = home.command(&program(), &format!("{} --context work", login()));
    succeeded(exported.env("KUBECONFIG", cluster.kubeconfig()).output().unwrap());
    assert_eq!(home.ok("config current-context"), "work\n");

    // A restart with the unchanged setting does not revert a new name.
    cluster.ok(&["patch", "configmap", "cluster-name", "-n", "kube-public", "-p", r#"{"data": {"name": "prod"}}"#]);
    cluster.ok(&["lab", "stop", "s1"]);
    cluster.ok(&["lab", "heal", "s1"]);
    cluster.until("the server leads again", || home.try_run("create configmap first").status.success());

    let manifest = home.path("second.yaml");
    fs::write(&manifest, "{apiVersion: v1, kind: ConfigMap, metadata: {name: second}}").unwrap();
    let plan = format!("plan -f {}", manifest.display());
    assert!(home.ok(&plan).contains("plan for the cluster prod at "));
    let planned: serde_json::Value = serde_json::from_str(&home.ok(&format!("{plan} -o json"))).unwrap();
    assert_eq!(planned["cluster"], "prod");

    // The server holds a lock on its data directory.
    let beside_server = cluster.directory().join("s1/ci.kubeconfig").display().to_string();
    cluster.ok(&["user", "add", "ci", "--kubeconfig-out", &beside_server]);
    assert_eq!(cluster.ok(&["config", "current-context", "--kubeconfig", &beside_server]), "ci@prod\n");
}

#[test]
#[ignore = "needs root, copepod, kubectl"]
fn the_verbs_for_contexts_agree_with_kubectl() {
    let homes = [Home::new(), Home::new()];
    for home in &homes {
        fs::write(home.path("second"), "{kind: Config, apiVersion: v1, contexts: [{name: z, context: {user: u}}]}")
            .unwrap();
    }
    let run = |home: &Home, program: &Path, line: &str| {
        let listed = std::env::join_paths(["missing", ".kube/config", "second"].map(|name| home.path(name))).unwrap();
        let output = home.command(program, &format!("config {line}")).env("KUBECONFIG", listed).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };

    for line in [
        "current-context",
        "get-contexts --no-headers",
        "get-contexts -o name",
        "get-contexts -o json",
        "get-contexts z unknown",
        "use-context unknown",
        "use-context z",
        "set-context",
        "set-context z --current",
        "set-context --current --namespace shop",
        "set-context new --cluster remote --user remote --namespace=web",
        "get-contexts",
        "set-context new --namespace=",
        "use new",
    ] {
        assert_eq!(run(&homes[0], &program(), line), run(&homes[1], Path::new("kubectl"), line), "{line}");
    }

    // Both have changed the same files in the same way.
    for file in [".kube/config", "second"] {
        let [own, of_kubectl] = homes.each_ref().map(|home| {
            run(home, Path::new("kubectl"), &format!("view --raw --kubeconfig {}", home.path(file).display()))
        });
        assert_eq!(own, of_kubectl, "{file}");
    }
}
