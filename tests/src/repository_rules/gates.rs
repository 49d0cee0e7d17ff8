//! Code that depends on the cluster level names a gate, and is deleted when that gate has expired.

use copepod_api::{ClusterLevel, Gate};
use regex::Regex;

use super::{
    hold,
    rust_text::product,
    workspace::{shown, sources},
};

/// The files that may contain the number of a level: the table of gates, and readers of stored data.
const MAY_NUMBER_LEVELS: &[&str] =
    &["api/src/cluster_level.rs", "control-plane/conversion/", "node-agent/src/startup.rs"];

fn expired(oldest: ClusterLevel) -> Vec<String> {
    let gates = Gate::ALL.iter().filter(|gate| gate.level() <= oldest);
    gates.map(|gate| format!("Gate::{gate:?} is open from level {}", gate.level())).collect()
}

#[test]
fn every_gate_is_still_needed() {
    hold(
        "a gate's level is above ClusterLevel::OLDEST",
        "delete the gate, and the code that it keeps for the lower level",
        expired(ClusterLevel::OLDEST),
    );
}

#[test]
fn all_gates_expire_with_the_next_release() {
    assert_eq!(expired(ClusterLevel::NEWEST).len(), Gate::ALL.len());
}

#[test]
fn no_code_bypasses_the_gates() {
    let number = Regex::new(r"ClusterLevel\(\d").expect("a valid pattern");
    let mut faults = Vec::new();
    for (file, text) in sources() {
        let path = shown(&file);
        let is_test = path.contains("tests/") || path.ends_with("tests.rs");
        let is_exempt = is_test || MAY_NUMBER_LEVELS.iter().any(|exempt| path.starts_with(exempt));
        if !is_exempt && number.is_match(product(&text)) {
            faults.push(path);
        }
    }
    hold("only gates and the conversion contain the number of a level", "add a variant to `Gate`", faults);
}
