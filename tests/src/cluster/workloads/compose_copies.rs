//! What a container sees of the read-only copies of a Compose project.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
};

use crate::cluster::harness::{BUSYBOX, LabCluster};

const PROJECT: &str = r#"
services:
  app:
    image: $IMAGE
    entrypoint: [sleep, "3600"]
    user: "70:71"
    stop_grace_period: 0s
    volumes: ["./hooks:/hooks:ro", "./key:/key:ro", "./large:/large:ro"]
    tmpfs: [/hooks/cache, /large/cache]
    secrets: [{source: token, uid: "5", gid: "71", mode: 0440}]
secrets: {token: {file: key}}
"#;

#[test]
#[ignore = "needs root, cluster"]
fn copies_have_plain_files_with_owners_and_modes() {
    let cluster = LabCluster::up(1, 1);
    let directory = cluster.directory().join("shop");
    fs::create_dir_all(directory.join("hooks/empty")).expect("created");
    fs::create_dir_all(directory.join("large")).expect("created");
    symlink("start", directory.join("hooks/link")).expect("created");
    for (name, text, mode) in [
        ("compose.yaml", PROJECT.replace("$IMAGE", BUSYBOX), 0o644),
        ("hooks/start", "#!/bin/sh\necho started".to_owned(), 0o755),
        ("key", "sesame".to_owned(), 0o600),
        ("large/file", "x".repeat(9_000_000), 0o644),
    ] {
        fs::write(directory.join(name), text).expect("written");
        fs::set_permissions(directory.join(name), Permissions::from_mode(mode)).expect("changed");
    }

    let project = directory.to_str().expect("a plain path");
    assert!(cluster.ok(&["plan", "-f", project]).contains("app: ./hooks at /hooks is a read-only copy"));
    cluster.ok(&["apply", "-f", project, "--wait"]);

    for (command, expected) in [
        ("busybox find /hooks -type f", "/hooks/start"),
        ("test -L /hooks/link && test -d /hooks/empty && /hooks/link", "started"),
        ("busybox stat -c %u:%g:%a /key /run/secrets/token", "70:71:600\n5:71:440"),
        ("busybox stat -c %s /large/file", "9000000"),
        ("busybox touch /hooks/new /large/new 2>&1 | busybox grep -c Read-only", "2"),
    ] {
        assert_eq!(cluster.ok(&["exec", "deployment/app", "--", "sh", "-c", command]).trim(), expected, "{command}");
    }
}
