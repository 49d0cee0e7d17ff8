//! A hazard of any kind refuses a script in the same way, and only its own ID lets the command continue.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Stdio},
};

use serde_json::{Value, json};

use super::{
    harness::{BUSYBOX, LabCluster, string, text},
    operations::{crash, directory, endpoint},
};

/// Each case has a namespace of its own, with the case's name. The last three take away the node of their volume.
const WORKLOAD_CASES: &[HazardCase] = &[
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
        namespace: "closed",
        prepare: |scene| {
            scene.deploy(&format!("{DATABASE}    ports: ['0.0.0.0:5432:5432']\n"));
            scene.write(&format!("{DATABASE}    ports: ['5432:5432']\n"));
        },
        command: "apply -f file.yaml --wait",
        ids: &["closes-port:closed/db:5432/tcp"],
        guarded: "releases",
        is_repeatable: true,
    },
    HazardCase {
        namespace: "reopened",
        prepare: |scene| {
            scene.deploy(&format!("{DATABASE}    ports: ['0.0.0.0:5433:5432']\n"));
            scene.deploy(DATABASE);
        },
        command: "undo last --yes",
        ids: &["opens-port:reopened/db:5433/tcp"],
        guarded: "services",
        is_repeatable: false,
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
        namespace: "tracked",
        prepare: |scene| {
            scene.track("first");
            scene.deploy(&format!("{SITE}    volumes: [\"./site:/site\"]\n").replace("shop.test", "tracked.test"));
            scene.cluster.ok(&["exec", "-n", "tracked", "deployment/web", "--", "sh", "-c", "echo own > /site/page"]);
            scene.track("second");
        },
        command: "apply -f file.yaml --wait",
        ids: &["loses-writes:"],
        guarded: "releases",
        is_repeatable: true,
    },
    HazardCase {
        namespace: "replaced",
        prepare: |scene| {
            let file =
                format!("{DATABASE}    secrets: [key]\nsecrets: {{key: {{file: key}}}}\n").replace("IMAGE", BUSYBOX);
            for checkout in ["own", "teammate"] {
                let directory = scene.directory.join(checkout);
                fs::create_dir(&directory).expect("created");
                fs::write(directory.join("compose.yaml"), &file).expect("written");
                fs::write(directory.join("key"), checkout).expect("written");
            }
            scene.ok("apply -f own --wait");
        },
        command: "apply -f teammate --wait",
        ids: &["replaces-content:replaced/shop/key"],
        guarded: "releases",
        is_repeatable: true,
    },
    HazardCase {
        namespace: "edited",
        prepare: |scene| {
            scene.deploy(&format!("{DATABASE}    environment: [\"MODE=${{MODE:-first}}\"]\n"));
            scene.ok("env set MODE=second --project-name shop");
            scene.ok("env set MODE=third --project-name shop");
            scene.ok(r#"patch secret copepod.variables.shop --type merge -p {"stringData":{"MODE":"manual"}}"#);
        },
        command: "rollback shop --to 2",
        ids: &["loses-variable:edited/shop/MODE"],
        guarded: "releases",
        is_repeatable: false,
    },
    HazardCase {
        namespace: "dropped",
        prepare: |scene| {
            scene.write(DATABASE);
            fs::write(scene.directory.join("more.yaml"), "services: {db: {}}").expect("written");
            scene.ok("apply -f file.yaml -f more.yaml");
        },
        command: "apply -f file.yaml",
        ids: &["drops-input:dropped/shop/more.yaml"],
        guarded: "releases",
        is_repeatable: true,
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
        namespace: "running",
        // The containers of a node outlive its agent, and its kernel answers probes.
        prepare: |scene| {
            scene.deploy_on_spare_node();
            scene.ok("annotate pvc shop-data copepod.io/standby=1h -n running");
            scene.cluster.until("n1 has a standby", || scene.ok("get pvc -n running").contains("n1 ("));
            scene.ok("backup $LAB/running/ --volumes all -n running --no-password");
            crash(scene.cluster, "n2");
            scene.cluster.until("n2 is silent", || scene.ok("get node n2").contains("NotReady"));

            let copies: Value =
                serde_json::from_str(&scene.cluster.ok(&["volume", "list", "-o", "json"])).expect("JSON");
            let standby = copies["copies"]
                .as_array()
                .into_iter()
                .flatten()
                .find(|it| it["node"] == "n1" && it["claim"] == "running/shop-data");
            let adoption = format!("volume adopt {} --yes", string(&standby.expect("the standby is listed")["id"]));
            for command in [
                adoption.as_str(),
                "volume promote --node n2 --dry-run",
                "restore $LAB/running/ --lost-node n2 --yes",
                "delete node n2",
            ] {
                assert!(scene.refusal(command).contains("--accept still-runs:node/n2"), "{command}");
            }
        },
        command: "volume promote shop-data -n running --yes",
        ids: &["still-runs:node/n2"],
        guarded: "pv",
        is_repeatable: false,
    },
    HazardCase {
        namespace: "stranded",
        // The volume of the case `drained` is still there. A stopped node cannot register again.
        prepare: |scene| drop(scene.cluster.ok(&["lab", "stop", "n2"])),
        command: "delete node n2 --ignore-not-found",
        ids: &["strands-data:drained/shop-data"],
        guarded: "node/n2",
        is_repeatable: true,
    },
];

/// These change the whole cluster, so they have one without sites. The last one replaces it with a restored copy.
const CLUSTER_CASES: &[HazardCase] = &[
    HazardCase {
        namespace: "certified",
        // Without a site, no certificate is ordered, so nothing connects to either directory.
        prepare: |scene| drop(scene.ok("letsencrypt on me@example.org --agree-tos --directory https://localhost/old")),
        command: "letsencrypt on me@example.org --agree-tos --directory https://localhost/new",
        ids: &["replaces-certificates:localhost"],
        guarded: "secrets -n kube-system",
        is_repeatable: true,
    },
    HazardCase {
        namespace: "expired",
        prepare: |scene| {
            scene.ok("backup schedule nightly $LAB/nightly/ --volumes none --cron @yearly --keep 0 --no-password");
            scene.ok("backup run nightly");

            // This retention was chosen for another destination.
            scene.ok("backup schedule nightly $LAB/brief/ --keep 1 --keep-hourly 0 --no-password");
            scene.ok("backup run nightly");
        },
        command: "backup schedule nightly $LAB/nightly/ --volumes none --cron @yearly --no-password",
        ids: &["deletes-backups:nightly"],
        guarded: "backupschedules",
        is_repeatable: true,
    },
    HazardCase {
        namespace: "doubled",
        prepare: |scene| {
            scene.ok("backup $LAB/doubled/ --volumes none --no-password");
            scene.ok("restore $LAB/doubled/ --data-dir rehearsal --name spare --advertise 127.0.0.1:9 --rehearsal");
        },
        command: "restore $LAB/doubled/ --data-dir copy --name spare --advertise 127.0.0.1:9 --yes",
        ids: &["still-runs:server/s1"],
        guarded: "./copy",
        is_repeatable: false,
    },
    HazardCase {
        namespace: "forked",
        prepare: |scene| {
            scene.deploy(DATABASE);
            scene.ok("backup $LAB/forked/ --volumes all --no-password");
            scene.restore_server("$LAB/forked/");
            scene.cluster.until("the copy takes a backup", || scene.try_run("backup $LAB/forked/ --volumes all").0);
        },
        command: "restore $LAB/forked/ --volumes all --to-directory restored",
        ids: &["other-cluster:"],
        guarded: "./restored",
        is_repeatable: false,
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
    /// `$LAB` stands for the cluster's directory.
    command: &'static str,
    /// The IDs that the refusal must print. One that ends with a colon has a subject that differs from run to run.
    ids: &'static [&'static str],
    /// What the command changes, as the arguments of `get`, or as a path that begins with `./`.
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
        let command = command.replace("$LAB", &self.cluster.directory().to_string_lossy());
        let mut words: Vec<&str> = command.split_whitespace().collect();
        // The other commands act on the cluster, a node or a namespace itself.
        if ["apply", "scale", "env", "patch", "rollback", "undo"].contains(&words[0]) {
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

    /// Writes `site/page`, and adds it to Git's index.
    fn track(&self, content: &str) {
        let script = format!("git init -q; mkdir -p site; echo {content} > site/page; git add site");
        let status = Command::new("sh").args(["-ec", &script]).current_dir(&self.directory).status();
        assert!(status.expect("a shell").success(), "{script}");
    }

    /// Replaces the only server with one that is restored from a repository.
    fn restore_server(&self, repository: &str) {
        let (data, address) = (directory(self.cluster, "s1"), endpoint(self.cluster, "s1"));
        crash(self.cluster, "s1");
        fs::remove_dir_all(&data).expect("removed");

        self.ok(&format!("restore {repository} --data-dir {data} --name s1 --advertise {address}"));
        self.ok("up --servers 1 --nodes 1");
    }

    /// Makes the database the only workload of n2.
    fn deploy_on_spare_node(&self) {
        self.ok("uncordon n2");
        self.ok("cordon n1");
        self.deploy(DATABASE);
        self.ok("uncordon n1");
    }

    /// Returns the parts of objects that only a command changes.
    fn state(&self, guarded: &str) -> Vec<Value> {
        if guarded.starts_with("./") {
            return vec![json!(self.directory.join(guarded).exists())];
        }

        let mut words: Vec<&str> = guarded.split_whitespace().collect();
        if !words.contains(&"-n") {
            words.extend(["-n", self.namespace]);
        }
        let found = self.cluster.get(&words);
        let mut objects = found["items"].as_array().cloned().unwrap_or_else(|| vec![found]);

        // A controller taints a node some time after it has stopped.
        for spec in objects.iter_mut().filter_map(|it| it.get_mut("spec")?.as_object_mut()) {
            spec.remove("taints");
        }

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

fn check_all(cluster: &LabCluster, cases: &[HazardCase]) {
    let files = tempfile::tempdir().expect("a directory");
    for case in cases {
        let directory = files.path().join(case.namespace);
        fs::create_dir(&directory).expect("created");
        cluster.ok(&["create", "namespace", case.namespace]);

        let scene = HazardScene { cluster, namespace: case.namespace, directory };
        (case.prepare)(&scene);
        scene.check(case);
    }
}

#[test]
#[ignore = "needs root, cluster, git"]
fn a_script_is_refused_until_it_accepts_the_printed_id() {
    let cluster = LabCluster::up(1, 2);
    cluster.ok(&["cordon", "n2"]);
    check_all(&cluster, WORKLOAD_CASES);
}

#[test]
#[ignore = "needs root, cluster"]
fn hazards_of_certificates_and_backups_need_the_printed_id() {
    check_all(&LabCluster::up(1, 1), CLUSTER_CASES);
}
