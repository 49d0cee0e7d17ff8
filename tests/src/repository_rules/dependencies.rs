//! What crates may depend on: each other, third-party crates and the operating system.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use super::{
    crates::CRATES,
    hold,
    rust_text::product,
    workspace::{array, cargo, dependencies, directory_of, packages, read, root, shown, sources},
};

/// Third-party crates that pure crates may use: values and encodings, nothing with side effects.
const PURE_MAY_USE: &[&str] = &[
    "pem",
    "x509-parser",
    "aho-corasick",
    "base64",
    "bytes",
    "encoding_rs",
    "form_urlencoded",
    "hex",
    "imbl",
    "ipnet",
    "jiff",
    "json-patch",
    "k8s-openapi",
    "kube-core",
    "memchr",
    "percent-encoding",
    "regex",
    "saphyr-parser",
    "semver",
    "serde",
    "serde_json",
    "sha2",
    "strsim",
    "thiserror",
    "zstd",
];

/// Maximum number of third-party crates: everybody who builds Copepod has to compile them.
const CRATES_MAX: usize = 390;

/// Crates that exist in several versions, because other crates need each of them.
const IN_SEVERAL_VERSIONS: &[&str] = &[
    "base64",
    "chacha20",
    "cpufeatures",
    "getrandom",
    "hashbrown",
    "nom",
    "rand",
    "rand_chacha",
    "rand_core",
    "syn",
    "thiserror",
    "thiserror-impl",
    // gix-index needs later versions of these than our other crates do.
    "block-buffer",
    "crypto-common",
    "digest",
    "gix-fs",
    "jiff",
    "jiff-core",
    "lock_api",
    "parking_lot",
    "parking_lot_core",
    "sha2",
];

/// What the clippy.toml of a pure crate has to forbid at least.
const PURE_FORBIDS: &[&str] = &[
    "std::time::SystemTime::now",
    "std::time::Instant::now",
    "jiff::Timestamp::now",
    "std::thread::sleep",
    "std::thread::spawn",
    "std::fs::read",
    "std::fs::write",
    "std::fs::File",
    "std::env::var",
    "std::process::Command::new",
    "std::net::TcpStream",
    "std::net::UdpSocket",
    "std::collections::HashMap",
    "std::collections::HashSet",
];

#[test]
fn crates_use_only_the_crates_below_them() {
    let mut faults = Vec::new();
    for (name, package) in packages() {
        let Some(rule) = CRATES.iter().find(|rule| rule.name == name) else {
            faults.push(format!("{name} is a crate of the workspace and not in the table"));
            continue;
        };
        for used in dependencies(&package).filter_map(|used| used.strip_prefix("copepod-").map(str::to_owned)) {
            if !rule.uses.contains(&used.as_str()) {
                faults.push(format!("{name} uses {used}"));
            }
        }
    }
    hold(
        "a crate uses only the crates that the table `CRATES` allows it",
        "move what is shared down (mostly into api), pass it as a trait or a value, or, where the map itself is wrong, \
         change the table",
        faults,
    );
}

#[test]
fn control_plane_and_node_agent_do_not_use_each_other() {
    let packages = packages();
    let side = |name: &str| {
        let manifest = Path::new(packages[name]["manifest_path"].as_str().expect("a path"));
        ["control-plane", "node-agent"].into_iter().find(|side| manifest.starts_with(root().join(side)))
    };
    let uses = CRATES.iter().flat_map(|rule| rule.uses.iter().map(|used| (rule.name, *used)));
    let across = uses.filter(|(name, used)| side(name).zip(side(used)).is_some_and(|(one, other)| one != other));
    hold(
        "no crate in control-plane/ uses one in node-agent/, nor the other way round",
        "what both need belongs in api/ or proto/",
        across.map(|(name, used)| format!("{name} uses {used}")).collect(),
    );
}

#[test]
fn the_client_uses_nothing_that_runs_a_server_or_a_node() {
    // `copepod console` serves the console's files, and `copepod convert` compiles Ingresses from a view in memory.
    const PORTABLE: [&str; 3] = ["console", "gateways", "store"];
    let packages = packages();
    let mut used = vec!["client"];
    let mut faults = BTreeSet::new();
    while let Some(name) = used.pop() {
        let directory = shown(&directory_of(&packages[name]));
        if !["api", "proto", "cli"].iter().any(|top| directory.starts_with(top)) && !PORTABLE.contains(&name) {
            faults.insert(directory);
        }
        used.extend(CRATES.iter().filter(|rule| rule.name == name).flat_map(|rule| rule.uses));
    }
    hold(
        "the client uses only crates in api/, proto/ and cli/, also through others",
        "move the wire types into api/ or proto/; a command that serves the machine itself belongs in cli/src",
        faults.into_iter().collect(),
    );
}

#[test]
fn the_client_calls_the_operating_system_in_one_module() {
    let marks =
        ["nix::", "libc::", "os::unix", "os::fd", "signal::unix", "os::windows", "windows_sys", "signal::windows"];
    // These compile everywhere, and go wrong on Windows.
    let habits = [".canonicalize()", "fs::canonicalize", "var(\"HOME\")", "var_os(\"HOME\")"];
    let mut faults = Vec::new();
    for (file, text) in sources() {
        let file = shown(&file);
        let is_client = file.starts_with("cli/client/") || file.starts_with("cli/compose/");
        if !is_client || file.starts_with("cli/client/src/os") {
            continue;
        }
        let found = marks.iter().chain(&habits).filter(|mark| product(&text).contains(*mark));
        faults.extend(found.map(|mark| format!("{file} has `{mark}`")));
    }
    hold(
        "the client is the same on Linux, macOS and Windows, except for its module `os`",
        "use or add a function of cli/client/src/os.rs, for Unix and for Windows; `.ci/cross windows_amd64 check` compiles it",
        faults,
    );
}

#[test]
fn the_table_of_crates_is_true() {
    let packages = packages();
    let mut faults = Vec::new();
    for (place, rule) in CRATES.iter().enumerate() {
        let below: BTreeSet<&str> = CRATES[..place].iter().map(|rule| rule.name).collect();
        faults.extend(
            rule.uses
                .iter()
                .filter(|used| !below.contains(*used))
                .map(|used| format!("{} may use {used}, which is not above it in the table", rule.name)),
        );
        let Some(package) = packages.get(rule.name) else {
            faults.push(format!("{} is in the table and not in the workspace", rule.name));
            continue;
        };
        let used: BTreeSet<String> = dependencies(package).collect();
        faults.extend(
            rule.uses
                .iter()
                .filter(|allowed| !used.contains(&format!("copepod-{allowed}")))
                .map(|allowed| format!("{} may use {allowed} and does not", rule.name)),
        );
    }
    hold(
        "the table `CRATES` says what is, from the bottom to the top",
        "take out what nobody uses any more, so that it does not come back unnoticed; put a new crate where it belongs",
        faults,
    );
}

#[test]
fn pure_crates_are_made_of_values() {
    let packages = packages();
    let mut faults = Vec::new();
    for rule in CRATES.iter().filter(|rule| rule.is_pure) {
        let Some(package) = packages.get(rule.name) else { continue };
        for used in dependencies(package) {
            if !used.starts_with("copepod-") && !PURE_MAY_USE.contains(&used.as_str()) {
                faults.push(format!("{} depends on {used}", rule.name));
            }
        }
    }
    hold(
        "pure crates know no clock, random numbers, file, socket or async runtime",
        "do it in the crate that carries decisions out, and hand what came of it over as an argument; if the crate is one \
         of values only, add it to `PURE_MAY_USE`",
        faults,
    );
}

#[test]
fn copepod_is_built_of_few_crates_and_one_version_of_each() {
    let tree = cargo(&["tree", "--package", "copepod-cli", "--edges", "normal,build", "--prefix", "none"]);
    let words = tree.lines().map(|line| line.split_whitespace().take(2).collect::<Vec<_>>());
    let crates: BTreeSet<Vec<&str>> =
        words.filter(|words| words.len() == 2 && !words[0].starts_with("copepod")).collect();
    let mut versions: BTreeMap<&str, usize> = BTreeMap::new();
    for words in &crates {
        *versions.entry(words[0]).or_default() += 1;
    }
    let several = versions.iter().filter(|(name, count)| **count > 1 && !IN_SEVERAL_VERSIONS.contains(name));
    let mut faults: Vec<String> = several.map(|(name, count)| format!("{name} is there in {count} versions")).collect();
    if crates.len() > CRATES_MAX {
        faults.push(format!("there are {} crates, and may be {CRATES_MAX}", crates.len()));
    }
    hold(
        "whoever builds Copepod compiles as few crates as can be, and none of them twice",
        "ask for the version that is there already, turn off features, or write the few lines yourself; `cargo tree -i CRATE` \
         says who brings it. Where it is worth its time, raise `CRATES_MAX` or add to `IN_SEVERAL_VERSIONS`",
        faults,
    );
}

#[test]
fn pure_crates_say_what_they_may_not_do() {
    let packages = packages();
    let mut faults = Vec::new();
    for rule in CRATES.iter().filter(|rule| rule.is_pure) {
        let Some(package) = packages.get(rule.name) else { continue };
        let file = directory_of(package).join("clippy.toml");
        let text = fs::read_to_string(&file).unwrap_or_default();
        faults.extend(
            PURE_FORBIDS
                .iter()
                .filter(|path| !text.contains(&format!("\"{path}\"")))
                .map(|path| format!("{} does not forbid {path}", shown(&file))),
        );
    }
    hold(
        "every pure crate has a clippy.toml that forbids clocks, random numbers, files, sockets and unordered maps, with reasons",
        "copy the one of a neighbour and fit the reasons: they are what the next author reads",
        faults,
    );
}

#[test]
fn crates_share_the_lints_and_leave_doctests_out() {
    let mut faults = Vec::new();
    for package in packages().values() {
        let file = PathBuf::from(package["manifest_path"].as_str().unwrap_or_default());
        let text = read(&file);
        if !text.contains("[lints]\nworkspace = true") {
            faults.push(format!("{} has no `[lints]` with `workspace = true`", shown(&file)));
        }
        let is_library = array(&package["targets"]).any(|target| target["kind"][0] == "lib");
        if is_library && !text.contains("doctest = false") {
            faults.push(format!("{} has no `doctest = false` in its `[lib]`", shown(&file)));
        }
    }
    hold(
        "all crates have the workspace's lints, and examples are tests like others",
        "add the lines to the crate's Cargo.toml",
        faults,
    );
}
