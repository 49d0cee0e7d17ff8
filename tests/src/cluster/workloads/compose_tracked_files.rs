//! The files that Git tracks or ignores in the writable bind mounts of a Compose project.

use std::{fs, path::PathBuf, process::Command};

use crate::cluster::harness::{BUSYBOX, LabCluster};

const PROJECT: &str = r#"
name: shop
services:
  app:
    image: $IMAGE
    entrypoint: [sleep, "3600"]
    user: "70:71"
    stop_grace_period: 0s
    volumes: ["./site:/site"]
  db:
    image: $IMAGE
    entrypoint: [sleep, "3600"]
    stop_grace_period: 0s
    volumes: ["./site/db:/db"]
"#;

struct Shop {
    cluster: LabCluster,
    directory: PathBuf,
}

impl Shop {
    fn new() -> Shop {
        let cluster = LabCluster::up(1, 1);
        let shop = Shop { directory: cluster.directory().join("shop"), cluster };
        fs::create_dir_all(shop.directory.join("site")).expect("created");
        fs::write(shop.directory.join("compose.yaml"), PROJECT.replace("$IMAGE", BUSYBOX)).expect("written");
        shop.edit("git init -q; printf '*.key\\ndist/\\n' >../.gitignore; mv .git ..");
        shop
    }

    /// Runs a script in the mounted directory, and stages all changes.
    fn edit(&self, script: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("{script}; git add -A ..")]).current_dir(self.directory.join("site"));
        assert!(shell.status().expect("a shell").success(), "{script}");
    }

    /// Returns whether the command has succeeded, and all that it has printed.
    fn deploy(&self, words: &[&str]) -> (bool, String) {
        let output = self.cluster.try_run(&[words, &["-f", self.directory.to_str().expect("a plain path")]].concat());
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    fn apply(&self) -> String {
        let (has_succeeded, printed) = self.deploy(&["apply", "--wait"]);
        assert!(has_succeeded, "{printed}");
        printed
    }

    fn run(&self, service: &str, command: &str) -> String {
        let output = self.cluster.ok(&["exec", &format!("deployment/{service}"), "--", "sh", "-c", command]);
        output.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn files(&self) -> String {
        self.run("app", "cd /site; busybox grep -r '[a-z]' . | busybox sort | busybox cut -c3-")
    }
}

#[test]
#[ignore = "needs root, cluster, git"]
fn a_release_changes_tracked_files_and_a_rollback_reverts_them() {
    let shop = Shop::new();
    shop.edit("mkdir old; echo v1 | tee edited kept old/removed; head -c 2000000 /dev/zero >medium");
    shop.apply();
    shop.run("app", "cd /site; echo own >rendered; echo own >kept");
    shop.run("db", "busybox touch /dev/shm/same-container");

    shop.edit("mkdir new; echo v2 | tee edited new/added; rm -r old");
    let (_, plan) = shop.deploy(&["plan"]);
    assert!(plan.contains("(edited, new/added) and 1 deletion (old/removed)"), "{plan}");
    let printed = shop.apply();
    assert!(!printed.contains("warning"), "{printed}");
    assert_eq!(shop.files(), "edited:v2 kept:own new/added:v2 rendered:own");
    assert_eq!(shop.run("app", "busybox stat -c %u:%g /site/edited /site/new/added"), "70:71 70:71");

    shop.cluster.ok(&["rollback", "shop"]);
    assert_eq!(shop.files(), "edited:v1 kept:own old/removed:v1 rendered:own");

    shop.edit("echo v3 >kept");
    let (has_succeeded, printed) = shop.deploy(&["apply", "--wait"]);
    assert!(!has_succeeded && printed.contains("has changed: kept in app:/site"), "{printed}");
    assert_eq!(shop.files(), "edited:v1 kept:own old/removed:v1 rendered:own");

    assert!(shop.deploy(&["apply", "--wait", "--force"]).0);
    assert_eq!(shop.files(), "edited:v2 kept:v3 new/added:v2 rendered:own");
    shop.run("db", "test -e /dev/shm/same-container");

    // A file that the release has no room for is uploaded, and a restart does not bring back a deleted one.
    shop.edit("mkdir media; head -c 5000000 /dev/zero >media/large");
    shop.apply();
    shop.run("app", "busybox rm /site/edited");
    shop.cluster.ok(&["restart", "app"]);
    shop.apply();
    assert_eq!(shop.run("app", "test ! -e /site/edited && busybox stat -c %s /site/media/large"), "5000000");
}

#[test]
#[ignore = "needs root, cluster, git"]
fn ignored_files_are_sent_only_if_they_are_mounted_and_until_the_service_writes() {
    let mut shop = Shop::new();
    let project = PROJECT.replace(r#""./site:/site""#, r#""./site:/site", "./site/dist:/site/dist""#);
    fs::write(shop.directory.join("compose.yaml"), project.replace("$IMAGE", BUSYBOX)).expect("written");
    shop.edit("mkdir dist; echo v1 | tee index dist/a own.key");
    assert!(shop.apply().contains("what Git ignores: site/own.key\n"));

    shop.edit("rm dist/a; echo v2 | tee index dist/b");
    assert!(!shop.deploy(&["plan"]).1.contains("nothing would change"));
    shop.apply();

    // A teammate who shares the administrator's kubeconfig has another build.
    shop.edit("cp -a .. ../../clone");
    shop.directory.set_file_name("clone");
    shop.edit("echo v3 >dist/b");
    let (has_succeeded, printed) = shop.deploy(&["apply", "--wait"]);
    let id = printed.split_whitespace().find(|word| word.starts_with("replaces-content:"));
    let id = id.filter(|_| !has_succeeded).expect(&printed);
    assert_eq!(shop.files(), "dist/a:v1 dist/b:v2 index:v2");
    assert!(shop.deploy(&["apply", "--wait", "--accept", id]).0);
    assert_eq!(shop.files(), "dist/a:v1 dist/b:v3 index:v2");

    shop.run("db", "echo order >/db/orders");
    shop.edit("echo v4 | tee dist/b dist/c");
    let printed = shop.apply();
    assert!(
        printed.contains(": dist/b, dist/c (Git does not track them") && printed.contains("copepod cp "),
        "{printed}"
    );
    assert_eq!(shop.files(), "db/orders:order dist/a:v1 dist/b:v3 index:v2");
    assert!(shop.deploy(&["plan"]).1.contains("nothing would change"));
}

#[test]
#[ignore = "needs root, cluster, git"]
fn a_failed_migration_and_a_late_write_lose_nothing() {
    let shop = Shop::new();
    let project = format!(
        r#"
name: shop
x-usual: &usual {{image: {BUSYBOX}, entrypoint: [sh, -c], volumes: ["./site:/site"]}}
services:
  migrate: {{<<: *usual, command: ["test ! -e /site/broken"]}}
  app:
    <<: *usual
    command: ["trap 'echo saved >/site/code; exit' TERM; sleep 3600 & wait"]
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
"#
    );
    fs::write(shop.directory.join("compose.yaml"), project).expect("written");
    shop.edit("echo v1 >code");
    assert!(shop.apply().contains(":ro would allow updates without downtime"));

    shop.edit("echo v2 | tee code broken");
    assert!(!shop.deploy(&["apply", "--wait"]).0);
    assert_eq!(shop.files(), "code:v1");

    // A migration would get the new file before the old container overwrites it, so this release has none.
    shop.edit("rm broken; echo v3 >code; sed -i '/migrate/d' ../compose.yaml");
    let (has_succeeded, printed) = shop.deploy(&["apply", "--wait", "--prune"]);
    assert!(has_succeeded && !printed.contains(":ro"), "{printed}");
    assert_eq!(shop.run("app", "cd /site; cat code code.replaced-*"), "v3 saved");
}
