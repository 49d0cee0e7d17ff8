//! The commands of the get-started pages, run in their order. `tests/readme` runs those of the README.

use std::{fs, os::unix::fs::symlink, path::Path, process::Command};

use crate::cluster::harness::{LAB, LabCluster, hello, text};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// The test does what the demo does, the console runs until somebody stops it, and the cluster ends with the test.
const LEFT_OUT: [&str; 4] = ["./manifests/demo", "export PATH=", "copepod console", "copepod down"];

/// The lines of a page's `sh` blocks, without the indentation of the list that a block is in.
pub(crate) fn commands(page: &str) -> Vec<&str> {
    let mut indentation = None;
    let mut lines = Vec::new();
    for line in page.lines() {
        match (line.trim_start(), indentation) {
            ("```sh", _) => indentation = line.find('`'),
            ("```", _) => indentation = None,
            (_, Some(indentation)) => lines.push(line.get(indentation..).unwrap_or_default()),
            _ => {}
        }
    }
    lines.retain(|line| !LEFT_OUT.iter().any(|left| line.starts_with(left)));
    lines
}

/// Runs a script as a reader does who has `copepod` in the PATH. Returns its output.
fn shell(cluster: &LabCluster, directory: &Path, script: &str) -> String {
    let script = format!("copepod() {{ '{}' \"$@\"; }}\n{script}", cluster.copepod.display());
    let mut command = Command::new("sh");
    command.args(["-exc", &script]).current_dir(directory).env("COPEPOD_LAB", LAB);
    command.env("KUBECONFIG", cluster.kubeconfig());
    let output = command.output().expect("a shell");
    assert!(output.status.success(), "{}", text(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_commands_of_the_get_started_pages_work() {
    let cluster = LabCluster::up(3, 3);
    cluster.ok(&["apply", "-f", &format!("{ROOT}/manifests/hello.yaml")]);
    cluster.until_ready("hello", 3);
    // A checkout after the demo.
    let checkout = tempfile::tempdir().unwrap();
    fs::create_dir(checkout.path().join("target")).unwrap();
    fs::copy(hello(), checkout.path().join("target/hello")).unwrap();
    symlink(format!("{ROOT}/manifests"), checkout.path().join("manifests")).unwrap();

    let pages = [("quick-start", "hello"), ("first-application", "hello from shop-"), ("compose", "notes-data")];
    for (page, expected) in pages {
        let text = fs::read_to_string(format!("{ROOT}/docs/get-started/{page}.md")).expect("the page");
        let printed = shell(&cluster, checkout.path(), &commands(&text).join("\n"));
        assert!(printed.contains(expected), "{page}: {printed}");
    }
}
