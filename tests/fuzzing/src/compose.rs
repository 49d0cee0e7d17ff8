//! Converts a Compose file of which some parts are changed.

use std::{hint::black_box, path::Path, sync::LazyLock};

use copepod_api::decode::{self, DecodeLimits};
use copepod_compose::{ComposeHost, ComposeProject, ProjectFile};
use serde_json::Value;

use crate::{FuzzInput, FuzzTarget, mutation::mutate_freely};

pub const TARGET: FuzzTarget = FuzzTarget { name: "compose", run, examples: &[] };

const PROJECT: &str = include_str!("scenes/compose.yaml");

/// A machine on which every path is the same small file.
struct Host;

impl ComposeHost for Host {
    fn variable(&self, name: &str) -> Option<String> {
        (name == "TAG").then(|| "1".to_owned())
    }

    fn text(&self, _: &Path) -> Result<Option<String>, String> {
        Ok(Some("A=b\n".to_owned()))
    }

    fn is_file(&self, _: &Path) -> bool {
        true
    }

    fn files(&self, _: &Path) -> Result<Option<Vec<ProjectFile>>, String> {
        Ok(Some(vec![ProjectFile { path: String::new(), content: b"A=b\n".to_vec(), mode: 0o644 }]))
    }
}

fn run(input: &mut FuzzInput<'_>) {
    black_box(convert(input));
}

/// Returns whether the file was converted.
pub fn convert(input: &mut FuzzInput<'_>) -> bool {
    static PARSED: LazyLock<Value> =
        LazyLock::new(|| decode::yaml(PROJECT.as_bytes(), &DecodeLimits::default()).expect("YAML").0);
    let mut changed = PARSED.clone();
    for _ in 0..=input.below(3) {
        mutate_freely(&mut changed, input);
    }
    let text = changed.to_string();
    input.note(format_args!("{text}"));
    let mut files = vec![("compose.yaml", text.as_str())];
    if input.one_in(4) {
        files.insert(0, ("base.yaml", PROJECT));
    }
    let project = ComposeProject { files, directory: "/shop".into(), ..ComposeProject::default() };
    copepod_compose::convert(&project, &Host).is_ok()
}
