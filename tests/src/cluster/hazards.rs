//! A hazard of any kind refuses a script in the same way, and only its own ID lets the command continue.

use std::{fs, path::PathBuf, process::Stdio};

use serde_json::{Value, json};

use super::harness::{BUSYBOX, LabCluster, text};

/// Each case has a namespace of its own, with the case's name. The last two take away the node of their volume.
const CASES: &[HazardCase] = &[
    HazardCase {
        namespace: "renamed",
        prepare: |scene| {
            scene.deploy(DATABASE);
            scene.write(&DATABASE.replace("data:", "files:"));
        },
        command: "apply -f file.yaml --wait",
        ids: &["detaches-data:renamed/shop-data"],
        guarded: "deployment/db",
        is_repeatable: true,
    },
    HazardCase {
        namespace: "scaled",
        prepare: |scene| scene.deploy(DATABASE),
        command: "scale db=2",
        ids: &["second-writer:scaled/shop-data"],
        guarded: "deployment/db",
        is_repeatable: true,
    },
    HazardCase {
        namespace: "opened",
        prepare: |scene| {
            scene.deploy(&format!("{SITE}{ALLOW_LIST}"));
            scene.write(SITE);
        },
        command: "apply -f file.yaml --wait",
        ids: &["opens-site:shop.test/"],
        guarded: "releases",
        is_repeatable: true,
    },
    HazardCase {
        namespace: "deleted",
        prepare: |scene| scene.deploy(DATABASE),
        command: "delete namespace deleted --ignore-not-found",
        ids: &["deletes-data:deleted"],
        guarded: "namespace/deleted",
        is_repeatable: true,
    },
    HazardCase {
        namespace: "seeded",
        prepare: |scene| {
            fs::create_dir(scene.directory.join("data")).expect("created");
            fs::write(scene.directory.join("data/postmaster.pid"), "1\n").expect("written");
            scene.write(&DATABASE.replace("volumes: {data: {}}", "").replace("data:/data", "./data:/data"));
        },
        command: "apply -f file.yaml --wait",
        ids: &["inconsistent-data:"],
        guarded: "releases",
        is_repeatable: true,
    },
    HazardCase {
        namespace: "edited",
        prepare: |scene| {
            scene.deploy(&format!("{DATABASE}    environment: [\"MODE=${{MODE:-first}}\"]\n"));
            scene.ok("env set MODE=second --project-name shop");
            scene.ok(r#"patch secret copepod.variables.shop --type merge -p {"stringData":{"MODE":"third"}}"#);
        },
        command: "rollback shop --to 1",
        ids: &["loses-variable:edited/shop/MODE"],
        guarded: "releases",
        is_repeatable: false,
    },
    HazardCase {
        namespace: "undone",
        prepare: |scene| {
            scene.deploy(SETTINGS);
            scene.deploy(&SETTINGS.replace("first", "second"));
        },
        command: "undo last",
        ids: &["reverts:"],
        guarded: "configmap/settings",
        is_repeatable: false,
    },
    HazardCase {
        namespace: "drained",
        prepare: |scene| scene.deploy_on_spare_node(),
        command: "drain n2",
        ids: &["downtime:drained/db"],
        guarded: "node/n2",
        is_repeatable: true,
    },
    HazardCase {
        namespace: "stranded",
        // The volume of the previous case is still there. A stopped node cannot register again.
        prepare: |scene| drop(scene.cluster.ok(&["lab", "stop", "n2"])),
        command: "delete node n2 --ignore-not-found",
        ids: &["strands-data:drained/shop-data"],
        guarded: "node/n2",
        is_repeatable: true,
    },
];

const DATABASE: &str = r#"
name: shop
volumes: {data: {}}
services:
  db:
    image: IMAGE
    entrypoint: []
    command: [sh, -c, "echo row > /data/table; sleep 1000"]
    healthcheck: {test: test -s /data/table, interval: 1s}
    stop_grace_period: 0s
    volumes: ["data:/data"]
"#;

const SITE: &str = "
name: shop
services:
  web:
    image: IMAGE
    entrypoint: []
    command: busybox httpd -f -p 8080
    expose: [8080]
    healthcheck: {test: test -d /, interval: 1s}
    stop_grace_period: 0s
    x-copepod: {host: shop.test}
";

const SETTINGS: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: settings}\ndata: {mode: first}\n";

const ALLOW_LIST: &str = "    labels: {nginx.ingress.kubernetes.io/whitelist-source-range: 192.0.2.0/24}\n";

struct HazardCase {
    namespace: &'static str,
    prepare: fn(&HazardScene),
    command: &'static str,
    /// The IDs that the refusal must print. One that ends with a colon has a subject that differs from run to run.
    ids: &'static [&'static str],
    /// What the command changes, as an operand of `get`.
    guarded: &'static str,
    /// False if the command would then ask for something else, as a second `undo last` does.
    is_repeatable: bool,
}

struct HazardScene<'a> {
    cluster: &'a LabCluster,
    namespace: &'a str,
    directory: PathBuf,
}

impl HazardScene<'_> {
    /// Runs a command as a script does. Returns whether it has succeeded, and its output.
    fn try_run(&self, command: &str) -> (bool, String) {
        let mut words: Vec<&str> = command.split_whitespace().collect();
        // These commands act on a node or on a namespace itself.
        if !["delete", "drain", "cordon", "uncordon"].contains(&words[0]) {
            words.extend(["-n", self.namespace]);
        }

        let output = self.cluster.command(&words).current_dir(&self.directory).stdin(Stdio::null()).output();
        let output = output.expect("the binary runs");
        (output.status.success(), text(&output))
    }

    #[track_caller]
    fn ok(&self, command: &str) -> String {
        let (has_succeeded, output) = self.try_run(command);
        assert!(has_succeeded, "{}: {command}\n{output}", self.namespace);
        output
    }

    fn write(&self, file: &str) {
        fs::write(self.directory.join("file.yaml"), file.replace("IMAGE", BUSYBOX)).expect("written");
    }

    fn deploy(&self, file: &str) {
        self.write(file);
        self.ok("apply -f file.yaml --wait");
    }

    /// Makes the database the only workload of n2.
    fn deploy_on_spare_node(&self) {
        self.ok("uncordon n2");
        self.ok("cordon n1");
        self.deploy(DATABASE);
        self.ok("uncordon n1");
    }

    /// Returns the parts of objects that only a command changes.
    fn state(&self, operand: &str) -> Vec<Value> {
        let found = self.cluster.get(&[operand, "-n", self.namespace]);
        let objects = found["items"].as_array().cloned().unwrap_or_else(|| vec![found]);
        let parts =
            |it: &Value| json!([it["metadata"]["uid"], it["metadata"]["deletionTimestamp"], it["spec"], it["data"]]);
        objects.iter().map(parts).collect()
    }

    /// Returns the flags that a refused command prints.
    fn refusal(&self, command: &str) -> String {
        let (has_succeeded, output) = self.try_run(command);
        let flags = output.lines().find_map(|line| line.strip_prefix("hint: to continue anyway, add "));
        match flags {
            Some(flags) if !has_succeeded => flags.to_owned(),
            _ => panic!("{}: {command} was not refused for a hazard\n{output}", self.namespace),
        }
    }

    fn check(&self, case: &HazardCase) {
        let HazardCase { namespace, command, .. } = case;
        let before = self.state(case.guarded);

        let flags = self.refusal(command);
        let ids: Vec<&str> = flags.split(' ').filter(|word| *word != "--accept").collect();
        let fits = |(id, wanted): (&&str, &&str)| id == wanted || wanted.ends_with(':') && id.starts_with(wanted);
        assert!(ids.len() == case.ids.len() && ids.iter().zip(case.ids).all(fits), "{namespace}: {flags}");

        let of_other_subjects: Vec<String> = ids.iter().map(|id| format!("--accept {id}0")).collect();
        assert_eq!(self.refusal(&format!("{command} {}", of_other_subjects.join(" "))), flags);
        assert_eq!(self.state(case.guarded), before, "{namespace}: a refused command changes nothing");

        let output = self.ok(&format!("{command} {flags}"));
        assert!(!output.contains("was not needed"), "{namespace}: {output}");
        assert_ne!(self.state(case.guarded), before, "{namespace}: the accepted command takes effect");

        if case.is_repeatable {
            self.ok(command);
        }
    }
}

#[test]
#[ignore = "needs root, cluster"]
fn a_script_is_refused_until_it_accepts_the_printed_id() {
    let cluster = LabCluster::up(1, 2);
    let files = tempfile::tempdir().expect("a directory");
    cluster.ok(&["cordon", "n2"]);

    for case in CASES {
        let directory = files.path().join(case.namespace);
        fs::create_dir(&directory).expect("created");
        cluster.ok(&["create", "namespace", case.namespace]);

        let scene = HazardScene { cluster: &cluster, namespace: case.namespace, directory };
        (case.prepare)(&scene);
        scene.check(case);
    }
}
