//! One short story of `tests/stories`, and the tests of its rules. `tests/qualify` runs many.

use std::process::Command;

use crate::cluster::harness::{LAB, beside_program, leftovers, program, text};

const TESTS: &str = env!("CARGO_MANIFEST_DIR");

#[test]
#[ignore = "needs root, cluster, postgresql, python3"]
fn a_short_story_breaks_no_rule() {
    let mut stories = Command::new(format!("{TESTS}/stories"));
    stories.arg(program()).arg("--replay").arg(format!("{TESTS}/qualification/stories/short.json"));
    // Other tests run beside it.
    stories.args(["--reduce", "0", "--recovery", "300", "--logs"]).arg(beside_program("stories"));
    let output = stories.env("COPEPOD_LAB", LAB).output().expect("python3 is installed");
    assert!(output.status.success() && text(&output).contains("1 passed"), "{}", text(&output));
    assert_eq!(leftovers(), [""; 0]);
}

#[test]
#[ignore = "needs python3"]
fn each_rule_of_the_stories_rejects_a_planted_fault() {
    let mut unittest = Command::new("python3");
    unittest.args(["-m", "unittest", "discover", "-s", "qualification/stories", "-t", "."]).current_dir(TESTS);
    let output = unittest.output().expect("python3 is installed");
    assert!(output.status.success(), "{}", text(&output));
}
