//! The project of `manifests/django` on a cluster, with a user who may only edit and push in its namespaces.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Output},
};

use serde_json::{Value, json};

use crate::cluster::harness::{LabCluster, run, text};

pub const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
pub const HOST: &str = "shop.example.org";

pub struct DjangoShop {
    pub cluster: LabCluster,
    pub node: String,
    /// It has `manifests`, as a checkout does. The project's copy is `shop` in it.
    home: PathBuf,
}

impl DjangoShop {
    pub fn prepare(namespaces: &[&str]) -> DjangoShop {
        let cluster = LabCluster::up(1, 1);
        let home = cluster.directory().join("home");
        fs::create_dir_all(home.join("shop")).expect("made");
        std::os::unix::fs::symlink(format!("{ROOT}/manifests"), home.join("manifests")).expect("linked");
        let shop = DjangoShop { node: cluster.node_address("n1"), cluster, home };
        shop.add_user(namespaces);
        shop.add_images();
        shop
    }

    fn add_user(&self, namespaces: &[&str]) {
        self.cluster.kubectl("create serviceaccount developer");
        for namespace in namespaces {
            self.cluster.kubectl(&format!("create namespace {namespace}"));
            for role in ["edit", "image-pusher"] {
                let binding = format!("rolebinding {role} --clusterrole={role} --serviceaccount=default:developer");
                self.cluster.kubectl(&format!("-n {namespace} create {binding}"));
            }
        }
        let mut config: Value = serde_json::from_str(&self.cluster.kubectl("config view --raw -o json")).expect("JSON");
        config["users"][0]["user"] =
            json!({"token": self.cluster.kubectl("create token developer --duration 8h").trim()});
        fs::write(self.home.join("kubeconfig"), config.to_string()).expect("written");
    }

    /// Under the names that the project's files have.
    fn add_images(&self) {
        let home = self.home.display().to_string();
        run(&format!("{ROOT}/tests/src/cluster/workloads/django/images.sh"), &[&home]);
        // vfs copies the whole image for each layer, but works on any file system.
        for driver in ["overlay", "vfs"] {
            let places = format!("graphroot = '{home}/{driver}'\nrunroot = '{home}/{driver}.run'");
            let options = "[storage.options.overlay]\nskip_mount_home = 'true'";
            let storage = format!("[storage]\ndriver = '{driver}'\n{places}\n{options}\n");
            fs::write(self.home.join("storage.conf"), storage).expect("written");
            if self.try_shell("buildah info").status.success() {
                break;
            }
        }
        self.shell(
            "base=$(buildah from scratch); buildah add -q $base ../python /
            buildah config --env PATH=/usr/local/bin:/bin $base
            buildah commit -q --rm $base docker.io/library/python:3.12-slim",
        );
        let build = |name: &str, root: &str, flags: &[&str]| {
            self.cluster.ok(&[&["image", "build", name, "--directory", &format!("{home}/{root}")], flags].concat())
        };
        build("nginx:stable", "nginx", &["--cmd", "nginx", "--cmd=-g", "--cmd", "daemon off; error_log stderr;"]);
        build("postgres:17", "postgres", &["--entrypoint", "/usr/local/bin/entrypoint", "--cmd", "postgres"]);
    }

    /// Runs a script in the project's folder, as the user.
    pub fn try_shell(&self, script: &str) -> Output {
        let script = format!("copepod() {{ '{}' \"$@\"; }}\n{script}", self.cluster.copepod.display());
        let mut command = Command::new("sh");
        command.args(["-ec", &script]).current_dir(self.home.join("shop"));
        command.env("KUBECONFIG", self.home.join("kubeconfig")).env("COPEPOD_BUILDER", "buildah");
        command.env("CONTAINERS_STORAGE_CONF", self.home.join("storage.conf")).env("BUILDAH_ISOLATION", "chroot");
        command.output().expect("a shell")
    }

    /// Returns all that the script has printed.
    pub fn shell(&self, script: &str) -> String {
        let output = self.try_shell(script);
        assert!(output.status.success(), "{script}: {}", text(&output));
        text(&output)
    }

    pub fn until_serves(&self, host: &str, words: &str) {
        let serves = || request(&self.node, host, "/", &[]).is_ok_and(|page| page.contains(words));
        self.cluster.until(&format!("{host} says {words}"), serves);
    }
}

/// An HTTPS request through the gateway of a node, with further arguments for curl.
pub fn request(node: &str, host: &str, path: &str, arguments: &[&str]) -> Result<String, String> {
    let mut curl = Command::new("curl");
    curl.args(["-sSkf", "-m", "60", "--noproxy", "*", "--resolve", &format!("{host}:443:{node}")]);
    let output = curl.args(arguments).arg(format!("https://{host}{path}")).output().expect("curl runs");
    if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
}
