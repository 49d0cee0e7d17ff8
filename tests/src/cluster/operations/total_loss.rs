//! An application is destroyed with all its machines, and two commands bring it back on a machine with another name.

use std::{fs, path::Path, process::Command};

use k8s_openapi::ByteString;

use super::{consistent_backups::postgres_programs, directory, endpoint};
use crate::cluster::harness::{LabCluster, beside_program, busybox_root, offline_program, run, string, text};

const PROJECT: &str = "
name: shop
services:
  web:
    build: .
    command: [busybox, httpd, -f, -p, '8080', -h, /site]
    expose: [8080]
    depends_on: [db]
    stop_grace_period: 0s
    volumes: ['uploads:/site/uploads']
    x-copepod: {host: shop.test}
  db:
    image: shop-web
    pull_policy: never
    command: [sh, /database]
    user: '999:999'
    expose: [5432]
    stop_grace_period: 0s
    volumes: ['rows:/data']
volumes:
  uploads:
  rows:
";

/// Like the official image, it makes a new database wherever it finds none.
const DATABASE: &str = "test -s /data/pg/PG_VERSION || {
    initdb -D /data/pg -A trust -N --no-locale --wal-segsize=1 && echo 'host all all all trust' >> /data/pg/pg_hba.conf
}
exec postgres -D /data/pg -k /data -c jit=off -c shared_buffers=1MB -c listen_addresses='*'
";

const ORDERS: &str = "#!/bin/sh
echo; psql -h db -U postgres -XAtc 'select count(*), sum(n) from orders'
";

/// A build context with busybox, this machine's PostgreSQL, and a page that counts the rows.
fn write_project(project: &Path) {
    let (root, programs) = (project.join("root"), postgres_programs());
    let share = programs.replace("/lib/", "/share/").replace("/bin", "");
    fs::create_dir_all(project).expect("made");
    run("cp", &["-a", &busybox_root().display().to_string(), &root.display().to_string()]);
    let copy = format!(
        "set -- {programs}/postgres {programs}/initdb {programs}/psql; cd '{}' && mkdir -p etc ../empty site/cgi-bin &&
         cp -rL --parents \"$@\" $(ldd \"$@\" | grep -o '/[^ :]* (' | tr -d ' (' | sort -u) {programs}/../lib/plpgsql.so \
         {programs}/../lib/dict_snowball.so {share}/*.* {share}/timezonesets {share}/tsearch_data \
         {share}/extension/plpgsql* /usr/share/zoneinfo/UTC .",
        root.display()
    );
    run("sh", &["-c", &copy]);
    let dockerfile = format!("FROM scratch\nCOPY root /\nCOPY --chown=999:999 empty /data\nENV PATH=/bin:{programs}\n");
    for (name, content) in [
        ("compose.yaml", PROJECT),
        ("Dockerfile", &dockerfile),
        ("root/etc/passwd", "root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n"),
        ("root/database", DATABASE),
        ("root/site/cgi-bin/orders", ORDERS),
    ] {
        fs::write(project.join(name), content).expect("written");
    }
    run("chmod", &["755", &root.join("site/cgi-bin/orders").display().to_string()]);
}

fn until_it_serves(cluster: &LabCluster, node: &str, authority: &str) {
    let address = format!("shop.test:443:{}", cluster.node_address(node));
    for (path, expected) in [("cgi-bin/orders", "500|125250"), ("uploads/logo", "picture")] {
        cluster.until(&format!("{path} is served over HTTPS"), || {
            let flags = ["-sS", "--noproxy", "*", "--max-time", "10", "--cacert", authority, "--resolve", &address];
            let page = Command::new("curl").args(flags).arg(format!("https://shop.test/{path}")).output();
            text(&page.expect("curl runs")).trim() == expected
        });
    }
}

#[test]
#[ignore = "needs root, cluster, buildah, postgresql"]
fn a_compose_application_serves_again_after_two_commands_on_new_machines() {
    let cluster = LabCluster::up_with(1, 2, &["--separate-images"]);
    // The new cluster will have only a node n1.
    cluster.ok(&["lab", "stop", "n1"]);
    cluster.ok(&["delete", "node", "n1"]);
    let outside = beside_program("total-loss");
    let _ = fs::remove_dir_all(&outside);
    let path = |name: &str| outside.join(name).display().to_string();
    let (repository, password, authority) = (path("backups/"), path("password"), path("ca.crt"));
    write_project(&outside.join("shop"));
    fs::write(&password, "only this and the repository are left\n").expect("written");
    let storage =
        format!("[storage]\ndriver = 'vfs'\ngraphroot = '{}'\nrunroot = '{}'\n", path("shop.graph"), path("shop.run"));
    fs::write(path("storage.conf"), storage).expect("written");
    let mut apply = cluster.command(&["apply", "-f", &path("shop"), "--build", "--builder", "buildah", "--wait"]);
    let applied = apply.env("CONTAINERS_STORAGE_CONF", path("storage.conf")).output().expect("runs");
    assert!(applied.status.success(), "{}", text(&applied));
    let in_web = |script: &str| cluster.try_run(&["exec", "deployment/web", "--", "sh", "-c", script]).status.success();
    let insert = "psql -h db -U postgres -c 'create table if not exists orders as select generate_series(1, 500) n'";
    cluster.until("the database takes rows", || in_web(insert));
    assert!(in_web("echo picture > /site/uploads/logo"));
    cluster.until("the certificate is issued", || {
        let certificate = cluster.items(&["secrets"]).into_iter().find(|it| it["data"]["ca.crt"].is_string());
        let issuer = certificate.and_then(|it| serde_json::from_value(it["data"]["ca.crt"].clone()).ok());
        issuer.is_some_and(|ByteString(pem)| fs::write(&authority, pem).is_ok())
    });
    until_it_serves(&cluster, "n2", &authority);
    let opened = [repository.as_str(), "--password-file", &password];
    cluster.ok(&[&["backup", "schedule", "nightly"][..], &opened].concat());
    let condition = || cluster.get(&["backupschedule", "nightly"])["status"]["conditions"][0].clone();
    cluster.until("the schedule has taken a backup", || condition()["status"] == "True");
    assert!(string(&condition()["message"]).contains("2 volumes"), "{}", condition());

    let (data_dir, address) = (directory(&cluster, "s1"), endpoint(&cluster, "s1"));
    cluster.ok(&["down", "--yes"]);
    for built in ["shop", "shop.graph"] {
        fs::remove_dir_all(path(built)).expect("removed");
    }
    let restore = |flags: &[&str]| cluster.try_run(&[&["restore"][..], &opened, flags].concat());
    let succeeds = |flags: &[&str]| {
        let output = restore(flags);
        assert!(output.status.success(), "{}\n{}", text(&output), cluster.logs());
        text(&output)
    };
    assert!(succeeds(&["--check"]).contains("it can be restored"));
    let founder = ["--data-dir", &data_dir, "--name", "s1", "--advertise", &address];
    let said = text(&offline_program().arg("restore").args(opened).args(founder).output().expect("runs"));
    assert!(said.contains(&format!("copepod restore {} --volumes all", opened.join(" "))), "{said}");
    cluster.ok(&["up", "--servers", "1", "--nodes", "1", "--separate-images"]);
    assert!(cluster.ok(&["get", "node", "n2"]).contains("NotReady"));
    let unconfirmed = restore(&["--volumes", "all"]);
    let refusal = text(&unconfirmed);
    assert!(!unconfirmed.status.success() && refusal.contains("--accept loses-writes:"), "{refusal}");
    assert!(!cluster.get(&["node", "n2"]).is_null(), "no node is given up unasked");

    let said = succeeds(&["--volumes", "all", "--yes"]);
    assert!(said.contains("node/n2 deleted") && said.contains("copepod backup resume nightly"), "{said}");
    until_it_serves(&cluster, "n1", &authority);
    let again = succeeds(&["--volumes", "all"]);
    assert_eq!((again.matches("skipped").count(), again.matches("restored").count()), (3, 0), "{again}");
    fs::remove_dir_all(&outside).expect("removed");
}
