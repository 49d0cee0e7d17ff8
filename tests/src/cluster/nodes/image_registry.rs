//! An image registry that is down for a while.

mod base_layers;
mod logins;
mod pins;
mod updates;

use std::{
    fs,
    io::{BufRead, BufReader},
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::json;

use crate::cluster::harness::{LabCluster, hello, run, string};

/// Name of the registry. A mirror setting maps it to the address.
const NAME: &str = "registry.test";

/// The login of a private registry, and its line for a password file.
const PASSWORD: &str = "open-sesame";
const HTPASSWD: &str = "ada:$2b$04$abcdefghijklmnopqrstuuXcjcm5avyCiJoD2uS24xa2lb6fjMB3G";

/// A real registry on the lab's bridge, with a directory of its own.
struct Registry {
    directory: PathBuf,
    address: String,
    is_private: bool,
    process: Option<Child>,
}

impl Registry {
    fn new(cluster: &LabCluster, host: &str) -> Registry {
        let directory = cluster.directory().join("registry");
        fs::create_dir_all(&directory).expect("made");
        // The port was free a moment ago, and no other test takes fixed ports there.
        let free = TcpListener::bind((host, 0)).expect("an address of the bridge").local_addr().expect("bound");
        Registry { directory, address: free.to_string(), is_private: false, process: None }
    }

    fn start(&mut self) {
        let config = self.directory.join("config.yml");
        let storage = self.directory.join("storage");
        let mut text = format!(
            "version: 0.1\nlog: {{level: info, formatter: text}}\nstorage: {{filesystem: {{rootdirectory: {}}}}}\n\
             http: {{addr: {}}}\n",
            storage.display(),
            self.address
        );
        if self.is_private {
            let passwords = self.directory.join("htpasswd");
            fs::write(&passwords, HTPASSWD).expect("written");
            text += &format!("auth: {{htpasswd: {{realm: test, path: {}}}}}\n", passwords.display());
        }
        fs::write(&config, text).expect("written");
        let mut process = Command::new("docker-registry")
            .arg("serve")
            .arg(&config)
            .env("OTEL_TRACES_EXPORTER", "none")
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("docker-registry is installed");
        let mut lines = BufReader::new(process.stderr.take().expect("piped")).lines();
        let listens = lines.any(|line| line.is_ok_and(|line| line.contains("listening on")));
        assert!(listens, "the registry ended before it listened");
        // The registry would stop if nobody read its output.
        std::thread::spawn(move || lines.for_each(drop));
        self.process = Some(process);
    }

    fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().expect("it runs");
            process.wait().expect("it ends");
        }
    }

    /// Pushes an image that consists of one program.
    fn push(&self, program: &Path, tag: &str) {
        self.push_with(program, tag, &[]);
    }

    /// `settings` are further flags of `umoci config`.
    fn push_with(&self, program: &Path, tag: &str, settings: &[&str]) {
        let layout = self.directory.join("layout").display().to_string();
        let image = format!("{layout}:{tag}");
        if !Path::new(&layout).exists() {
            run("umoci", &["init", "--layout", &layout]);
        }
        run("umoci", &["new", "--image", &image]);
        run("umoci", &["insert", "--image", &image, &program.display().to_string(), "/hello"]);
        // Without this, two images of the same program would be identical.
        let label = format!("tag={tag}");
        let config = ["config", "--image", &image, "--config.entrypoint", "/hello", "--config.label", &label];
        run("umoci", &[&config, settings].concat());
        let policy = self.directory.join("policy.json");
        fs::write(&policy, r#"{"default":[{"type":"insecureAcceptAnything"}]}"#).expect("written");
        let (policy, to) = (policy.display().to_string(), format!("docker://{}/hello:{tag}", self.address));
        let login = format!("--dest-creds=ada:{PASSWORD}");
        run(
            "skopeo",
            &["--policy", &policy, "copy", "-q", &login, "--dest-tls-verify=false", &format!("oci:{image}"), &to],
        );
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.stop();
    }
}

fn deployment(name: &str, tag: &str) -> String {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": {
            "metadata": {"labels": {"app": name}},
            "spec": {"nodeName": "n2", "containers": [{"name": "hello", "image": format!("{NAME}/hello:{tag}")}]},
        }},
    })
    .to_string()
}

#[test]
#[ignore = "needs root, cluster, docker-registry, skopeo, umoci"]
fn pods_go_on_while_the_registry_is_down_and_new_ones_start_when_it_is_back() {
    let cluster = LabCluster::up(1, 1);
    let node = cluster.node_address("n1");
    let host = format!("{}.1", node.rsplit_once('.').expect("an address").0);
    let mut registry = Registry::new(&cluster, &host);
    registry.start();
    let program = hello();
    registry.push(&program, "one");
    registry.push(&program, "two");
    let mirror = format!("{NAME}=http://{}", registry.address);
    cluster.ok(&["up", "--servers", "1", "--nodes", "2", "--mirror", &mirror]);
    cluster.apply(&deployment("before", "one"));
    cluster.until_ready("before", 1);
    let running = cluster.running_programs("n2");
    assert_eq!(running.len(), 1);

    registry.stop();
    cluster.apply(&deployment("later", "two"));
    let mut seen = String::new();
    cluster.until("the pod waits for its image, and says for which", || {
        let pods = cluster.pods("later");
        let Some(pod) = pods.first() else { return false };
        let waiting = &pod["status"]["containerStatuses"][0]["state"]["waiting"];
        seen = string(&waiting["message"]);
        ["ErrImagePull", "ImagePullBackOff"].contains(&string(&waiting["reason"]).as_str())
            && seen.contains(&format!("{NAME}/hello:two"))
    });
    // A restarted agent needs no registry for images in the store.
    let agent = cluster.process("n2");
    kill(Pid::from_raw(agent), Signal::SIGKILL).expect("it runs");
    cluster.until_ended(agent);
    cluster.ok(&["lab", "heal", "n2"]);
    cluster.apply(&deployment("same", "one"));
    cluster.until_ready("same", 1);
    cluster.until_ready("before", 1);
    assert!(cluster.ready_pods("later").is_empty(), "{seen}");

    registry.start();
    cluster.until_ready("later", 1);
    assert!(running.is_subset(&cluster.running_programs("n2")), "nobody was disturbed");
}
