//! The form of sources and scripts: their names, their length and how they begin.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use super::{
    hold,
    rust_text::{functions, module, product, public_type},
    workspace::{files, shown, sources},
};

/// Module names that say nothing, and so collect everything.
const EMPTY_NAMES: &[&str] = &["util", "utils", "helper", "helpers", "common", "misc"];

/// Maximum number of lines of a function: what a reader sees at once, or nearly.
const FUNCTION_LINES_MAX: usize = 90;

/// Functions that may be longer.
const LONG_FUNCTIONS: &[(&str, &str)] = &[
    // The nftables rules that never change, in the order in which packets meet them.
    ("node-agent/network/src/netfilter/base_chains.rs", "chains"),
    // The words of fixtures, a case for each kind.
    ("control-plane/controllers/src/fixture.rs", "read_object"),
];

/// Macros that stand for unfinished work.
const UNDONE: &[&str] = &[concat!("todo", "!("), concat!("unimplemented", "!("), concat!("dbg", "!(")];

/// What other projects have named.
const GENERATED_OR_FOREIGN: &[&str] = &[
    "proto/src/",
    "cri/proto.rs",
    "devices/src/proto.rs",
    "pod_resources/proto.rs",
    "csi/src/proto.rs",
    "csi/src/registration.rs",
    "stand-ins/",
];

#[test]
fn no_module_is_called_for_what_does_not_fit_elsewhere() {
    let mut faults = Vec::new();
    for file in files() {
        let stem = file.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default().to_lowercase();
        let parent = file.parent().and_then(Path::file_name).and_then(|name| name.to_str()).unwrap_or_default();
        if EMPTY_NAMES.contains(&stem.as_str()) || EMPTY_NAMES.contains(&parent) {
            faults.push(shown(&file));
        }
    }
    for (file, text) in sources() {
        let inline = text.lines().filter_map(module).filter(|name| EMPTY_NAMES.contains(&name.as_str()));
        faults.extend(inline.map(|name| format!("{}: mod {name}", shown(&file))));
    }
    hold(
        "files and modules are called for what they are about",
        "find the noun that the code is about and name the file for it; what has none belongs beside its one caller",
        faults,
    );
}

#[test]
fn functions_are_short() {
    let mut faults = Vec::new();
    for (file, text) in sources() {
        let file = shown(&file);
        let is_test = file.starts_with("tests/") || file.contains("/tests/") || file.ends_with("/tests.rs");
        if is_test || GENERATED_OR_FOREIGN.iter().any(|place| file.contains(place)) {
            continue;
        }
        let long = functions(product(&text)).into_iter().filter(|(name, _, n_lines)| {
            *n_lines > FUNCTION_LINES_MAX && !LONG_FUNCTIONS.contains(&(file.as_str(), *name))
        });
        faults.extend(long.map(|(name, line, n_lines)| format!("{file}:{line}: {name} has {n_lines} lines")));
    }
    hold(
        &format!("no function has more than {FUNCTION_LINES_MAX} lines"),
        "cut it where a new job begins, and name the parts for their jobs: a long `match` calls a function for each long \
         case. Add a plain table to `LONG_FUNCTIONS`, with the reason",
        faults,
    );
}

#[test]
fn every_source_begins_with_what_it_is_about() {
    let faults = sources().into_iter().filter(|(_, text)| !text.starts_with("//! ")).map(|(file, _)| shown(&file));
    hold(
        "every .rs file begins with a `//!` document",
        "say in one sentence what the file is about, and why it is there if that is not plain",
        faults.collect(),
    );
}

#[test]
fn no_source_lies_outside_the_program() {
    let sources = sources();
    let named: BTreeSet<PathBuf> = sources
        .iter()
        .flat_map(|(file, text)| {
            let children = children_of(file);
            text.lines().filter_map(module).map(move |name| children.join(name)).collect::<Vec<_>>()
        })
        .collect();
    let faults = sources.iter().map(|(file, _)| file).filter(|file| {
        let name = file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let module = if name == "mod.rs" { file.parent().map(Path::to_owned) } else { Some(file.with_extension("")) };
        !is_root(file) && module.is_none_or(|module| !named.contains(&module))
    });
    hold(
        "every .rs file is a module of its crate",
        "write the `mod` line that is missing, or delete the file: what is not compiled is not true for long",
        faults.map(|file| shown(file)).collect(),
    );
}

#[test]
fn nothing_undone_is_called_done() {
    let mut faults = Vec::new();
    for (file, text) in sources() {
        for (number, line) in (1..).zip(text.lines()) {
            faults.extend(
                UNDONE
                    .iter()
                    .filter(|call| line.contains(*call))
                    .map(|call| format!("{}:{number}: {call}", shown(&file))),
            );
        }
    }
    hold(
        "no source stands in for work that is not done, and none prints what only its author wants to know",
        "do it; or refuse the case with an error that says what is not supported, and what to do instead",
        faults,
    );
}

#[test]
fn scripts_run_and_stop_at_the_first_failure() {
    let mut faults = Vec::new();
    for file in files() {
        let Ok(text) = fs::read_to_string(&file) else { continue };
        let is_shell =
            text.lines().next().is_some_and(|line| line.starts_with("#!") && line.trim_end().ends_with("sh"));
        if !is_shell && file.extension().is_none_or(|end| end != "sh") {
            continue;
        }
        let mode = fs::metadata(&file).map(|metadata| metadata.permissions().mode()).unwrap_or_default();
        if mode & 0o111 == 0 {
            faults.push(format!("{} is not executable", shown(&file)));
        }
        let first = text.lines().find(|line| !line.is_empty() && !line.starts_with('#')).unwrap_or_default();
        if !first.starts_with("set -eu") {
            faults.push(format!("{} begins with {first:?}", shown(&file)));
        }
    }
    hold(
        "shell scripts are executable, and their first command is `set -eu`",
        "chmod +x, and write `set -eu` below the comment on top",
        faults,
    );
}

#[test]
fn public_types_have_names_of_their_own() {
    let mut places: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (file, text) in sources() {
        let file = shown(&file);
        // The types for Windows have the names of those that they replace.
        if GENERATED_OR_FOREIGN.iter().any(|place| file.contains(place)) || file.ends_with("/os/windows.rs") {
            continue;
        }
        // Fixtures of a crate's own tests are seen by nobody else.
        for name in product(&text).lines().filter_map(public_type) {
            places.entry(name.to_owned()).or_default().push(file.clone());
        }
    }
    let several = places.iter().filter(|(_, files)| files.len() > 1);
    hold(
        "a public type's name means one thing in the whole workspace",
        "say what it is of: `ImageStoreConfig` and not `Config`",
        several.map(|(name, files)| format!("{name}: {}", files.join(", "))).collect(),
    );
}

#[test]
fn shared_mechanisms_have_one_home() {
    // A text that marks a mechanism, and the files that may contain it.
    const HOMES: &[(&str, &[&str])] = &[
        ("load_native_certs", &["proto/transport/src/tls.rs"]),
        ("impl ServerCertVerifier", &["proto/transport/src/tls.rs", "proto/identity/src/tls.rs"]),
        ("Matcher::from_env", &["proto/transport/src/pool.rs"]),
        ("facts.commits.get", &["cli/project/src/identity/evidence.rs"]),
        ("# HELP", &["api/primitives/src/metrics_page.rs"]),
    ];
    let mut faults = Vec::new();
    for (file, text) in sources() {
        let (file, text) = (shown(&file), product(&text));
        if file.contains("tests") {
            continue;
        }
        let strays = HOMES.iter().filter(|(mark, homes)| text.contains(mark) && !homes.contains(&file.as_str()));
        faults.extend(strays.map(|(mark, homes)| format!("{file} has `{mark}`, which belongs in {}", homes[0])));
        // Directories and logs are renamed for other reasons, so clippy cannot forbid the call itself.
        for (name, first, n_lines) in functions(text) {
            let body: String = text.lines().skip(first).take(n_lines - 1).collect();
            let paths = |call: &'static str| {
                body.split(call).skip(1).filter_map(|rest| rest.trim_start_matches('&').split(',').next())
            };
            if paths("fs::write(").any(|written| paths("fs::rename(").any(|renamed| renamed == written)) {
                faults
                    .push(format!("{file}: {name} writes a file and renames it, as `copepod_base::replace_file` does"));
            }
        }
    }
    hold(
        "trusted CAs, proxies, metrics text and atomic files are written once",
        "use or extend the shared one",
        faults,
    );
}

#[test]
fn modules_have_one_form() {
    let faults = files().into_iter().filter(|file| file.ends_with("mod.rs")).map(|file| shown(&file));
    hold("a module is a file beside the folder of its name", "move x/mod.rs to x.rs", faults.collect());
}

/// The directory of a file's child modules: its own directory for a crate root or a `mod.rs`, otherwise one with its
/// name.
fn children_of(file: &Path) -> PathBuf {
    let is_mod = file.file_name().is_some_and(|name| name == "mod.rs");
    let directory =
        if is_mod || is_root(file) { file.parent().map(Path::to_owned) } else { Some(file.with_extension("")) };
    directory.unwrap_or_default()
}

/// Whether a file is the root of a crate or a build script.
fn is_root(file: &Path) -> bool {
    let file = shown(file);
    let in_directory = |name: &str| file.rsplit_once('/').is_some_and(|(directory, _)| directory.ends_with(name));
    ["/lib.rs", "/main.rs", "build.rs"].iter().any(|name| file.ends_with(name))
        || in_directory("src/bin")
        || in_directory("/tests") && !file.contains("/src/")
        || in_directory("/benches")
        || file.starts_with("manifests/")
}
