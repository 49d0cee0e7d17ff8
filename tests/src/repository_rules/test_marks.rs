//! Tests declare what they need, so that a machine without it skips them and says so (`tests/README.md`).

use super::{
    hold,
    workspace::{shown, sources},
};

/// Files among the cluster tests whose tests need nothing.
const SELF_CONTAINED: &[&str] = &["tests/src/cluster/faults/linearizability/checker.rs"];

/// Directories whose tests run real clusters, containers or networks.
const PRIVILEGED: &[&str] = &["tests/src/cluster", "node-agent/network/tests/", "node-agent/runtime/tests/"];

#[test]
fn tests_of_real_clusters_say_what_they_need() {
    let mut faults = Vec::new();
    for (file, text) in sources() {
        let file = shown(&file);
        if PRIVILEGED.iter().any(|place| file.starts_with(place)) && !SELF_CONTAINED.contains(&file.as_str()) {
            faults.extend(unmarked_tests(&text).into_iter().map(|line| format!("{file}:{line}")));
        }
    }

    hold(
        "a test that runs a cluster, a container or a network is marked with what it needs",
        "write `#[ignore = \"needs root, cluster\"]` below `#[test]`, and add the programs that it runs; see tests/README.md",
        faults,
    );
}

#[test]
fn every_ignored_test_has_a_mark_that_the_runner_understands() {
    let mut faults = Vec::new();
    for (file, text) in sources() {
        for (number, line) in (1..).zip(text.lines()) {
            if line.trim_start().starts_with("#[ignore") && !is_valid_mark(line.trim()) {
                faults.push(format!("{}:{number}: {}", shown(&file), line.trim()));
            }
        }
    }

    hold(
        "a test is ignored only as `needs A, B`, as `long: WHY`, or as `long: WHY; needs A, B`, with `root` first",
        "use one of these forms, because no command would run the test otherwise",
        faults,
    );
}

#[test]
fn missing_and_malformed_marks_are_found() {
    let source = "#[test]\nfn a() {}\n#[tokio::test]\n#[ignore = \"long: slow\"]\nasync fn b() {}\n\
        #[test]\n#[ignore = \"long: slow; needs root\"]\nfn c() {}\n";
    assert_eq!(unmarked_tests(source), [1, 3]);

    for reason in ["needs root", "needs root, mkfs.ext4", "long: slow", "long: slow; needs root, cluster"] {
        assert!(is_valid_mark(&format!("#[ignore = \"{reason}\"]")), "{reason}");
    }
    for reason in ["flaky", "needs a cluster", "needs nginx, root", "long: slow, needs root"] {
        assert!(!is_valid_mark(&format!("#[ignore = \"{reason}\"]")), "{reason}");
    }
}

/// Returns the line numbers of the tests whose attributes mention no needs.
fn unmarked_tests(source: &str) -> Vec<usize> {
    let lines: Vec<&str> = source.lines().map(str::trim).collect();

    let mut unmarked = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        if !line.starts_with("#[test]") && !line.starts_with("#[tokio::test") {
            continue;
        }

        let mut attributes = lines[index..].iter().take_while(|line| line.starts_with("#["));
        if !attributes.any(|attribute| attribute.contains("needs")) {
            unmarked.push(index + 1);
        }
    }
    unmarked
}

fn is_valid_mark(attribute: &str) -> bool {
    let Some(reason) = attribute.strip_prefix("#[ignore = \"").and_then(|rest| rest.strip_suffix("\"]")) else {
        return false;
    };
    let Some((before, needs)) = reason.split_once("needs ") else {
        return reason.starts_with("long: ");
    };

    let is_placed = before.is_empty() || (before.starts_with("long: ") && before.ends_with("; "));
    let are_words = needs.split(", ").all(|need| !need.is_empty() && !need.contains([' ', ',']));
    let is_root_first = needs.split(", ").skip(1).all(|need| need != "root");
    is_placed && are_words && is_root_first
}
