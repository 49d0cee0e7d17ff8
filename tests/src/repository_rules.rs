//! Rules of the repository, as tests. Each message names the rule and says how to comply.
//!
//! These are conventions that the compiler cannot enforce: dependencies between crates, what a pure crate may use, how
//! files begin. A rule may be changed for a reason: say which in the commit.

mod crates;
mod dependencies;
mod documents;
mod gates;
mod hazards;
mod imports;
mod rust_text;
mod source_files;
pub(crate) mod tasks;
mod test_marks;
mod untyped;
mod workspace;

/// Fails if there are faults.
fn hold(rule: &str, way_out: &str, faults: Vec<String>) {
    assert!(faults.is_empty(), "\nrule: {rule}\nway out: {way_out}\n\n  {}\n", faults.join("\n  "));
}
