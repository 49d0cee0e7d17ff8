//! One file obtains consent, and the manual lists everything that needs it.

use std::collections::BTreeSet;

use regex::Regex;

use super::{
    hold,
    rust_text::product,
    workspace::{read, root, shown, sources},
};

/// The files that may ask a yes-or-no question: about hazards, and about the terms of a service.
const MAY_ASK: [&str; 2] = ["cli/client/src/consent.rs", "cli/client/src/verbs/admin/letsencrypt/questions.rs"];

#[test]
fn only_hazards_and_terms_of_service_are_asked_about() {
    let question = Regex::new(r"ask_yes_or_no|(?i)[\[(]y(es)?/no?[\])]").expect("a valid pattern");
    let mut faults = Vec::new();
    for (file, text) in sources() {
        let path = shown(&file);
        let is_test = path.contains("tests/") || path.ends_with("tests.rs");
        if !is_test && !MAY_ASK.contains(&path.as_str()) && question.is_match(product(&text)) {
            faults.push(path);
        }
    }
    hold("no command asks a yes-or-no question of its own", "pass a `Hazard` to `Consent::obtain`", faults);
}

#[test]
fn the_manual_has_a_row_for_each_kind_of_hazard() {
    let source = read(&root().join("api/src/hazards.rs"));
    let (_, rest) = source.split_once("pub enum HazardKind {").expect("the enum");
    let (variants, _) = rest.split_once("\n}").expect("its end");
    let kinds = names(r"(?m)^    (\w+),$", variants);
    assert!(kinds.contains("deletesdata"), "{kinds:?}");

    let rows = names(r"(?m)^\| `([a-z-]+):", &read(&root().join("docs/reference/hazards.md")));
    hold(
        "docs/reference/hazards.md has a row for each `HazardKind`, and for nothing else",
        "add or remove the row",
        kinds.symmetric_difference(&rows).cloned().collect(),
    );
}

/// Returns what a pattern captures, in a spelling that a variant and its kind have in common.
fn names(pattern: &str, text: &str) -> BTreeSet<String> {
    let pattern = Regex::new(pattern).expect("a valid pattern");
    pattern.captures_iter(text).map(|found| found[1].replace('-', "").to_lowercase()).collect()
}
