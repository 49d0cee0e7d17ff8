//! Rules of the repository, as tests. Each message names the rule and says how to comply.
//!
//! These are conventions that the compiler cannot enforce: dependencies between crates, what a pure crate may use, how
//! files begin. A rule may be changed for a reason: say which in the commit.

mod imports;
pub(crate) mod tasks;
mod untyped;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use copepod_api::decode;
use serde_json::Value;

/// A crate, and which crates of the workspace it may use. Its tests may use more, so dev-dependencies are not checked.
struct CrateRule {
    name: &'static str,
    /// Whether it must not use clocks, random numbers, files, sockets or an async runtime.
    is_pure: bool,
    uses: &'static [&'static str],
}

const fn pure(name: &'static str, uses: &'static [&'static str]) -> CrateRule {
    CrateRule { name, is_pure: true, uses }
}

const fn impure(name: &'static str, uses: &'static [&'static str]) -> CrateRule {
    CrateRule { name, is_pure: false, uses }
}

/// From the bottom to the top: a crate uses only crates above it in this list.
const CRATES: &[CrateRule] = &[
    pure("kinds", &[]),
    pure("primitives", &[]),
    pure("api", &["kinds", "primitives"]),
    pure("routes", &[]),
    pure("problems", &["api"]),
    pure("upgrades", &["api"]),
    impure("base", &[]),
    impure("binaries", &["api", "upgrades", "base"]),
    impure("proto", &[]),
    impure("archive", &["api"]),
    impure("identity", &["api"]),
    impure("transport", &["primitives", "base"]),
    impure("notifications", &["api", "problems", "base", "transport"]),
    impure("oci", &["base"]),
    // Control plane.
    impure("audit", &["api", "base", "transport"]),
    impure("encryption", &[]),
    impure("backup", &["api", "base", "encryption", "archive", "transport"]),
    pure("store", &["api"]),
    pure("access", &["api", "store"]),
    pure("cel", &["api"]),
    pure("protobuf", &["api"]),
    pure("gateways", &["api", "routes", "store"]),
    pure("registry", &["api", "store", "access", "cel", "gateways"]),
    pure("scheduler", &["api", "store"]),
    pure("releases", &["api", "store", "access"]),
    pure("controllers", &["api", "store", "gateways", "releases"]),
    pure("forecast", &["api", "store", "registry", "scheduler", "controllers"]),
    pure("diagnosis", &["api", "problems", "store", "releases", "scheduler", "controllers"]),
    pure("alerts", &["api", "problems", "store", "controllers", "gateways", "diagnosis"]),
    impure("history", &["api", "problems", "encryption", "store"]),
    impure("replica", &["api", "encryption", "base", "store"]),
    impure("console", &[]),
    impure(
        "apiserver",
        &[
            "api",
            "audit",
            "store",
            "access",
            "cel",
            "registry",
            "releases",
            "protobuf",
            "history",
            "identity",
            "transport",
            "base",
        ],
    ),
    impure("nodes", &["access", "api", "base", "upgrades", "routes", "store", "gateways", "identity", "proto"]),
    impure(
        "bootstrap",
        &["api", "binaries", "identity", "store", "access", "registry", "controllers", "replica", "apiserver"],
    ),
    impure("certificates", &["api", "base", "identity", "transport", "store", "controllers", "apiserver", "nodes"]),
    impure("rpc", &["api", "proto", "archive", "identity", "transport", "store", "access", "apiserver", "nodes"]),
    impure(
        "loops",
        &[
            "api",
            "base",
            "store",
            "gateways",
            "registry",
            "scheduler",
            "controllers",
            "forecast",
            "diagnosis",
            "history",
            "replica",
            "apiserver",
            "nodes",
            "rpc",
        ],
    ),
    impure(
        "membership",
        &[
            "api",
            "upgrades",
            "base",
            "binaries",
            "proto",
            "identity",
            "transport",
            "encryption",
            "backup",
            "store",
            "history",
            "replica",
            "apiserver",
            "nodes",
            "rpc",
        ],
    ),
    impure(
        "monitoring",
        &[
            "api",
            "base",
            "binaries",
            "proto",
            "notifications",
            "audit",
            "store",
            "diagnosis",
            "alerts",
            "history",
            "replica",
            "apiserver",
            "nodes",
            "rpc",
            "membership",
        ],
    ),
    impure(
        "storage",
        &[
            "api",
            "upgrades",
            "base",
            "archive",
            "encryption",
            "backup",
            "store",
            "controllers",
            "forecast",
            "replica",
            "apiserver",
            "rpc",
            "membership",
        ],
    ),
    impure("upgrader", &["api", "upgrades", "base", "binaries", "store", "replica", "apiserver", "nodes", "rpc"]),
    impure("writes", &["api", "base", "store", "registry", "replica", "apiserver"]),
    impure(
        "control-plane",
        &[
            "api",
            "binaries",
            "base",
            "proto",
            "store",
            "controllers",
            "encryption",
            "history",
            "replica",
            "apiserver",
            "nodes",
            "audit",
            "bootstrap",
            "certificates",
            "rpc",
            "loops",
            "membership",
            "monitoring",
            "storage",
            "upgrader",
            "writes",
        ],
    ),
    // Node agent.
    pure("pods", &["api"]),
    impure("interfaces", &["api", "routes", "proto", "pods"]),
    impure("settings", &["api", "interfaces"]),
    impure("linux", &["interfaces"]),
    impure("images", &["api", "base", "transport", "interfaces", "settings", "oci"]),
    impure("daemons", &["base", "linux"]),
    impure("network", &["base", "daemons", "primitives", "interfaces"]),
    impure("runtime", &["api", "transport", "base", "interfaces", "linux"]),
    impure(
        "checks",
        &["api", "base", "identity", "images", "interfaces", "linux", "network", "runtime", "settings", "transport"],
    ),
    impure("volumes", &["api"]),
    impure("csi", &["api", "base", "volumes", "transport"]),
    impure("devices", &["base", "transport"]),
    impure("gateway", &["primitives", "base", "daemons", "routes", "transport"]),
    impure("host", &["api", "proto", "base", "pods", "interfaces", "settings"]),
    impure("assignments", &["api", "routes", "proto", "base", "pods", "volumes", "host", "interfaces", "oci"]),
    impure(
        "cluster-client",
        &["api", "proto", "base", "binaries", "identity", "transport", "volumes", "host", "interfaces", "linux"],
    ),
    impure("mesh", &["api", "base", "daemons", "proto", "binaries", "network", "cluster-client"]),
    impure(
        "backends",
        &[
            "api",
            "routes",
            "base",
            "runtime",
            "images",
            "network",
            "daemons",
            "gateway",
            "mesh",
            "host",
            "interfaces",
            "linux",
            "settings",
        ],
    ),
    impure(
        "volume-manager",
        &["api", "archive", "base", "volumes", "csi", "host", "interfaces", "assignments", "cluster-client", "linux"],
    ),
    impure(
        "image-manager",
        &["api", "base", "pods", "images", "volumes", "host", "interfaces", "assignments", "cluster-client"],
    ),
    impure(
        "pod-workers",
        &[
            "api",
            "base",
            "transport",
            "pods",
            "volumes",
            "devices",
            "host",
            "interfaces",
            "assignments",
            "cluster-client",
            "volume-manager",
            "image-manager",
            "linux",
            "oci",
        ],
    ),
    impure(
        "kubelet-api",
        &[
            "api",
            "proto",
            "archive",
            "base",
            "binaries",
            "identity",
            "transport",
            "pods",
            "images",
            "volumes",
            "csi",
            "devices",
            "host",
            "interfaces",
            "assignments",
            "cluster-client",
            "volume-manager",
            "image-manager",
            "pod-workers",
            "linux",
        ],
    ),
    impure(
        "node-agent",
        &[
            "checks",
            "api",
            "proto",
            "base",
            "binaries",
            "pods",
            "network",
            "volumes",
            "csi",
            "devices",
            "host",
            "interfaces",
            "assignments",
            "cluster-client",
            "backends",
            "volume-manager",
            "image-manager",
            "pod-workers",
            "kubelet-api",
            "linux",
            "settings",
        ],
    ),
    // Binary and tests.
    pure("compose", &["api"]),
    impure(
        "client",
        &[
            "api",
            "problems",
            "upgrades",
            "base",
            "binaries",
            "identity",
            "transport",
            "notifications",
            "oci",
            "gateways",
            "console",
            "compose",
        ],
    ),
    impure(
        "cli",
        &[
            "checks",
            "settings",
            "linux",
            "api",
            "binaries",
            "base",
            "identity",
            "console",
            "control-plane",
            "runtime",
            "images",
            "gateway",
            "mesh",
            "node-agent",
            "archive",
            "audit",
            "backup",
            "transport",
            "client",
        ],
    ),
    impure("tests", &["api", "binaries", "store", "registry", "releases", "scheduler", "controllers", "csi"]),
    impure(
        "fuzzing",
        &[
            "api",
            "store",
            "access",
            "cel",
            "protobuf",
            "gateways",
            "registry",
            "scheduler",
            "controllers",
            "diagnosis",
            "alerts",
            "pods",
            "compose",
        ],
    ),
    impure(
        "envtest",
        &[
            "api",
            "identity",
            "store",
            "registry",
            "controllers",
            "replica",
            "apiserver",
            "nodes",
            "rpc",
            "writes",
            "loops",
            "bootstrap",
        ],
    ),
    impure("bench", &["api", "store", "replica", "scheduler", "identity", "control-plane", "node-agent"]),
    impure(
        "simulation",
        &[
            "api",
            "upgrades",
            "proto",
            "store",
            "registry",
            "scheduler",
            "controllers",
            "encryption",
            "replica",
            "nodes",
            "pods",
        ],
    ),
];

/// Third-party crates that pure crates may use: values and encodings, nothing with side effects.
const PURE_MAY_USE: &[&str] = &[
    "pem",
    "x509-parser",
    "base64",
    "bytes",
    "form_urlencoded",
    "imbl",
    "ipnet",
    "jiff",
    "json-patch",
    "k8s-openapi",
    "kube-core",
    "memchr",
    "regex",
    "saphyr-parser",
    "serde",
    "serde_json",
    "sha2",
    "thiserror",
    "zstd",
];

/// Maximum number of third-party crates: everybody who builds Copepod has to compile them.
const CRATES_MAX: usize = 341;

/// Crates that exist in several versions, because other crates need each of them. For three, one version is a stand-in.
const IN_SEVERAL_VERSIONS: &[&str] = &[
    "base64",
    "chacha20",
    "cpufeatures",
    "getrandom",
    "hashbrown",
    "netlink-packet-core",
    "netlink-packet-route",
    "netlink-sys",
    "nix",
    "nom",
    "rand",
    "rand_chacha",
    "rand_core",
    "syn",
    "thiserror",
    "thiserror-impl",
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
fn the_architecture_is_a_short_map_of_all_crates() {
    let map = read(&root().join("ARCHITECTURE.md"));
    let names = CRATES.iter().map(|rule| format!("`{}`{}", rule.name, if rule.is_pure { "†" } else { "" }));
    let mut faults: Vec<String> =
        names.filter(|name| !map.contains(name)).map(|it| format!("{it} is missing")).collect();
    let (n_lines, n_bytes) = (map.lines().count(), map.len());
    if n_lines > 168 || n_bytes > 13_900 {
        faults.push(format!("it has {n_lines} lines and {n_bytes} bytes"));
    }
    hold(
        "ARCHITECTURE.md names every crate, marks pure ones with †, and has at most 168 lines and 13,900 bytes",
        "describe details in the `//!` of their module or on a reference page",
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
fn example_manifests_are_good() {
    let mut faults = Vec::new();
    for file in files() {
        // A cluster test applies the Compose project.
        let is_manifest = file.starts_with(root().join("manifests")) && !file.ends_with("django/compose.yaml");
        if !is_manifest || file.extension().is_none_or(|end| end != "yaml" && end != "yml") {
            continue;
        }
        let documents = match decode::yaml_documents(read(&file).as_bytes(), &decode::DecodeLimits::default()) {
            Ok(documents) => documents,
            Err(error) => {
                faults.push(format!("{}: {error}", shown(&file)));
                continue;
            }
        };
        if documents.is_empty() {
            faults.push(format!("{} is empty", shown(&file)));
        }
        for document in documents {
            let place = format!("{}:{}", shown(&file), document.line);
            faults.extend(document.duplicates.iter().map(|field| format!("{place}: {} is written twice", field.path)));
            let api_version = document.value["apiVersion"].as_str().unwrap_or_default();
            let kind = document.value["kind"].as_str().unwrap_or_default();
            let is_served = copepod_registry::entries()
                .iter()
                .any(|entry| entry.kind.api_version() == api_version && entry.kind.name == kind);
            if !is_served {
                faults.push(format!("{place}: no kind {kind:?} in {api_version:?} is served"));
            }
        }
    }
    hold(
        "everything under manifests/ parses and is of a kind that is served",
        "mend the manifest, or keep it back until its kind is there",
        faults,
    );
}

#[test]
fn pages_name_what_is_there() {
    let files = files();
    let shown_files: Vec<String> = files.iter().map(|file| format!("/{}", shown(file))).collect();
    let is_named = |word: &&str| {
        let is_source = [".rs", ".proto", ".toml", ".txt", ".tsv"].iter().any(|end| word.ends_with(end));
        is_source && word.contains('/') && !word.starts_with('/') && !word.contains([' ', '<', '*', ':'])
    };
    let mut faults = Vec::new();
    for page in files.iter().filter(|file| file.extension().is_some_and(|end| end == "md")) {
        let text = read(page);
        // What stands between backticks is every second piece.
        let missing = text.split('`').skip(1).step_by(2).filter(is_named).filter(|word| {
            let end = format!("/{word}");
            !shown_files.iter().any(|file| file.ends_with(&end))
        });
        faults.extend(missing.map(|word| format!("{}: {word}", shown(page))));
        let links = text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(target, _)| target);
        let directory = page.parent().unwrap_or(page);
        for target in links.filter(|target| !target.starts_with("http")) {
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let linked = if file.is_empty() { page.clone() } else { directory.join(file) };
            let has_heading = || heading.is_empty() || read(&linked).lines().any(|line| anchor(line) == heading);
            if !linked.exists() || !has_heading() {
                faults.push(format!("{}: ({target})", shown(page)));
            }
        }
    }
    hold(
        "pages name files that are there, and link to pages and headings that are there",
        "when a file moves, or an idea moves to another file, the pages move with it",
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

/// A source without its tests.
fn product(text: &str) -> &str {
    let starts = ["#[cfg(test)]\nmod tests {", "#[cfg(test)]\npub mod tests {"].map(|start| text.find(start));
    &text[..starts.into_iter().flatten().min().unwrap_or(text.len())]
}

/// The functions of a formatted source: name, first line and number of lines.
fn functions(text: &str) -> Vec<(&str, usize, usize)> {
    let lines: Vec<&str> = text.lines().collect();
    let mut functions = Vec::new();
    for (first, line) in lines.iter().enumerate() {
        let Some(name) = function(line).filter(|_| !line.ends_with(['}', ';'])) else { continue };
        let indent = &line[..line.len() - line.trim_start().len()];
        // The formatter puts the end below the beginning. A function without a body ends with a semicolon.
        let is_end = |line: &&str| {
            line.strip_prefix(indent).is_some_and(|rest| rest == "}" || !rest.starts_with(' ') && rest.ends_with(';'))
        };
        let n_lines = lines[first + 1..].iter().position(is_end).map_or(1, |place| place + 2);
        functions.push((name, first + 1, n_lines));
    }
    functions
}

/// The name of the function that begins in a line.
fn function(line: &str) -> Option<&str> {
    let (before, rest) = line.split_once("fn ")?;
    let is_modifier =
        |word: &str| ["pub", "const", "async", "unsafe", "extern", "\"C\""].contains(&word) || word.starts_with("pub(");
    let end = rest.find(|letter: char| !letter.is_alphanumeric() && letter != '_')?;
    before.split_whitespace().all(is_modifier).then_some(&rest[..end]).filter(|name| !name.is_empty())
}

/// The name that a line gives to a type which others may see.
fn public_type(line: &str) -> Option<&str> {
    let line = line.trim_start().strip_prefix("pub")?;
    let line = if line.starts_with('(') { line.split_once(')')?.1 } else { line };
    let (kind, rest) = line.strip_prefix(' ')?.split_once(' ')?;
    let is_type = ["struct", "enum", "trait", "type", "union"].contains(&kind);
    let end = rest.find(|letter: char| !letter.is_alphanumeric() && letter != '_').unwrap_or(rest.len());
    is_type.then_some(&rest[..end])
}

/// What a heading is linked by.
fn anchor(line: &str) -> String {
    let Some(heading) = line.strip_prefix('#') else { return String::new() };
    let heading = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    heading.chars().filter(|letter| letter.is_alphanumeric() || *letter == '-' || *letter == '_').collect()
}

fn hold(rule: &str, way_out: &str, faults: Vec<String>) {
    assert!(faults.is_empty(), "\nrule: {rule}\nway out: {way_out}\n\n  {}\n", faults.join("\n  "));
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().map(Path::to_owned).unwrap_or_default()
}

/// A path relative to the root of the repository.
fn shown(file: &Path) -> String {
    file.strip_prefix(root()).unwrap_or(file).display().to_string()
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", shown(file)))
}

/// The output of cargo, without network access.
fn cargo(args: &[&str]) -> String {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    // Features that only tests enable are not part of the product, whatever the machine's configuration says.
    let command = &mut Command::new(cargo);
    command.env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION").args(args).arg("--offline").current_dir(root());
    let output = command.output().expect("cargo can be run");
    assert!(output.status.success(), "cargo {}: {}", args[0], String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("cargo writes UTF-8")
}

/// The crates of the workspace, by their names without `copepod-`.
fn packages() -> BTreeMap<String, Value> {
    let metadata = cargo(&["metadata", "--no-deps", "--format-version", "1"]);
    let metadata: Value = serde_json::from_str(&metadata).expect("cargo metadata writes JSON");
    let packages = array(&metadata["packages"]).map(|package| {
        let name = package["name"].as_str().unwrap_or_default();
        (name.strip_prefix("copepod-").unwrap_or(name).to_owned(), package.clone())
    });
    packages.collect()
}

fn array(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The normal and build dependencies of a crate.
fn dependencies(package: &Value) -> impl Iterator<Item = String> {
    let own = array(&package["dependencies"]).filter(|dependency| dependency["kind"] != "dev");
    own.map(|dependency| dependency["name"].as_str().unwrap_or_default().to_owned())
}

fn directory_of(package: &Value) -> PathBuf {
    let manifest = Path::new(package["manifest_path"].as_str().unwrap_or_default());
    manifest.parent().map(Path::to_owned).unwrap_or_default()
}

/// All files of the repository, without `.git` and build directories.
fn files() -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut directories = vec![root()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).expect("a directory of the repository").flatten() {
            let path = entry.path();
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => {
                    let is_built = path.join("CACHEDIR.TAG").exists() || entry.file_name() == "target";
                    if entry.file_name() != ".git" && !is_built {
                        directories.push(path);
                    }
                }
                Ok(kind) if kind.is_file() && entry.file_name() != ".git" => files.push(path),
                _ => (),
            }
        }
    }
    files.sort();
    files
}

fn sources() -> Vec<(PathBuf, String)> {
    let sources = files().into_iter().filter(|file| file.extension().is_some_and(|end| end == "rs"));
    sources.map(|file| (file.clone(), read(&file))).collect()
}

/// The name in a module declaration.
fn module(line: &str) -> Option<String> {
    let line = line.trim_start();
    let line = line
        .strip_prefix("pub ")
        .or_else(|| line.split_once(") ").filter(|(scope, _)| scope.starts_with("pub(")).map(|(_, rest)| rest))
        .unwrap_or(line);
    let name = line.strip_prefix("mod ")?.trim_end_matches(['{', ';', ' ', '}']);
    name.chars().all(|letter| letter.is_alphanumeric() || letter == '_').then(|| name.to_owned())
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
