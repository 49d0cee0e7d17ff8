//! Rules against three habits that the compiler accepts: deciding by the words of a message, taking a failed parse for
//! an empty value, and indexing JSON in a way that can panic.
//!
//! They read the text of the sources, so they find the usual spellings and no others.

use std::sync::LazyLock;

use regex::Regex;

use super::{
    hold,
    rust_text::product,
    workspace::{shown, sources},
};

/// The files that may search a message, and whose words they read.
const READERS_OF_MESSAGES: &[(&str, &str)] = &[
    ("api/src/kubernetes_messages.rs", "Kubernetes and container runtimes"),
    ("cli/client/src/error/foreign_messages.rs", "Kubernetes and container runtimes"),
    ("node-agent/backends/src/cri/pull_failure.rs", "containerd and CRI-O"),
    ("node-agent/backends/src/node_credentials.rs", "Docker's credential helpers"),
    ("api/src/rollouts/workloads.rs", "the scheduler's sentences, for which a pod's status has no other field"),
    ("api/src/port_claims.rs", "a released list of ports, for which a condition has no other field"),
    (
        "control-plane/diagnosis/src/evictions.rs",
        "the kubelet's sentences, for which a pod's status has no other field",
    ),
    ("api/src/pod/obstacles.rs", "only shortens a message for people"),
    ("api/primitives/src/error_chain.rs", "only leaves out repeated text"),
    ("cli/client/src/verbs/logs/reader.rs", "only leaves out repeated text"),
    ("control-plane/diagnosis/src/containers.rs", "only leaves out repeated text"),
    ("control-plane/diagnosis/src/inquiry.rs", "only leaves out repeated text"),
];

/// The files in which an empty value is the right result of a failed parse, and why.
const MAY_DEFAULT: &[(&str, &str)] = &[
    ("api/src/apply/managed_fields.rs", "as in Kubernetes, a record that cannot be read owns no field"),
    ("api/src/node/ports.rs", "an empty report confirms no port"),
];

/// Builds new objects from a Compose file that it has checked.
const MAY_INDEX: &str = "cli/compose/src/convert";

/// The sources of the program, without tests and comments.
fn program() -> impl Iterator<Item = (String, String)> {
    let comment = Regex::new(r"(?m)^\s*//.*$").unwrap();
    let all = sources().into_iter().map(|(file, text)| (shown(&file), text));
    all.filter(|(file, _)| !["test", "fixture", "stand-ins", "fuzz"].iter().any(|part| file.contains(part))).map(
        move |(file, text)| {
            // Line numbers stay as they are.
            let code = comment
                .replace_all(product(&text), |found: &regex::Captures<'_>| found[0].replace(|it| it != '\n', ""));
            (file, code.into_owned())
        },
    )
}

fn place(file: &str, text: &str, offset: usize) -> String {
    format!("{file}:{}", text[..offset].matches('\n').count() + 1)
}

fn matches_outside(allowed: &[(&str, &str)], pattern: &Regex) -> Vec<String> {
    let checked = program().filter(|(file, _)| allowed.iter().all(|(path, _)| path != file));
    let places = |(file, text): (String, String)| -> Vec<String> {
        pattern.find_iter(&text).map(|found| place(&file, &text, found.start())).collect()
    };
    checked.flat_map(places).collect()
}

fn message_search() -> Regex {
    let names = "message|why|error|err|cause|refusal|failure|complaint|stderr";
    let text = format!(r#"(\b({names})(\(\)|\.to_string\(\)|\.to_lowercase\(\))*|\["message"\]\))"#);
    let search = "contains|starts_with|ends_with|strip_prefix|strip_suffix|split_once|rsplit_once";
    // A search for one character is no search for words.
    Regex::new(&format!(r"{text}\s*\.({search})\(\s*[^'\s\[]")).unwrap()
}

fn defaulted_parse() -> Regex {
    let parse = r"(::from_(slice|str|value|json|reader)|::deserialize|\.decoded|\.typed|\.part)(::<[^(]*>)?";
    let arguments = r"\(([^()]|\(([^()]|\([^()]*\))*\))*\)";
    Regex::new(&format!(r"{parse}{arguments}\s*(\.ok\(\)\s*)?\.(unwrap_or_default\(|unwrap_or\(Value::Null)")).unwrap()
}

/// The offsets at which JSON is changed through an index. That is safe for one key of an object that the same function
/// has written as a literal.
fn panicking_indexes(code: &str) -> Vec<usize> {
    static PATTERN: LazyLock<Regex> = LazyLock::new(|| {
        let indexes = r#"(?<indexes>(\[("[^"]*"|[^\[\]"]*)\])+)"#;
        let change = r"(?<change>\s*=\s+(?<json>json!|Value::)?|\s*\.(take\(\)|as_\w+_mut\(|get_mut\(|pointer_mut\())?";
        Regex::new(&format!(r"(?<borrow>&mut )?\b(?<name>[a-z_][\w.]*){indexes}{change}")).unwrap()
    });
    let is_unsafe = |found: &regex::Captures<'_>| {
        let is_changed = found.name("borrow").is_some() || found.name("change").is_some();
        let is_json = found["indexes"].contains("[\"") || found.name("json").is_some();
        let before = &code[..found.get(0).map_or(0, |all| all.start())];
        let is_literal = || {
            let function: String = before[before.rfind("fn ").unwrap_or(0)..].split_whitespace().collect();
            found["indexes"].matches('[').count() == 1
                && function.contains(&format!("letmut{}=json!({{", &found["name"]))
        };
        is_changed && is_json && !is_literal()
    };
    PATTERN.captures_iter(code).filter(is_unsafe).map(|found| found.get(0).map_or(0, |all| all.start())).collect()
}

#[test]
fn no_decision_is_read_from_a_message() {
    hold(
        "messages are for people; code decides by a type, a reason or a cause of a Status",
        "keep the error's type, or give it a reason; the texts of other programs have their own files",
        matches_outside(READERS_OF_MESSAGES, &message_search()),
    );
}

#[test]
fn a_failed_parse_is_not_taken_for_an_empty_value() {
    hold(
        "a failed parse is not taken for an empty value",
        "return or report the error; `Object::to_value` and `stored_value` cannot fail",
        matches_outside(MAY_DEFAULT, &defaulted_parse()),
    );
}

#[test]
fn json_is_not_changed_through_an_index() {
    let places = |(file, code): (String, String)| -> Vec<String> {
        panicking_indexes(&code).into_iter().map(|offset| place(&file, &code, offset)).collect()
    };
    hold(
        "JSON is not changed through an index, which panics if a parent is a list or a text",
        "call `set_field`, `find_mut` or `take` of `copepod_api::json`",
        program().filter(|(file, _)| !file.starts_with(MAY_INDEX)).flat_map(places).collect(),
    );
}

#[test]
fn these_rules_find_what_they_forbid() {
    let search = message_search();
    assert!(search.is_match(r#"status.message().contains("denied")"#) && search.is_match("why.starts_with(FOREIGN)"));
    assert!(!search.is_match(r"message.contains('\n')") && !search.is_match(r#"path.starts_with("/api")"#));

    let parse = defaulted_parse();
    assert!(parse.is_match("serde_json::from_slice::<Value>(&pod.bytes())\n    .unwrap_or_default()"));
    assert!(!parse.is_match("serde_json::from_slice(&text)?.spec.unwrap_or_default()"));

    let count =
        |body: &str| panicking_indexes(&format!(r#"fn f() {{ let mut own = json!({{"a": 1}}); {body} }}"#)).len();
    for wrong in [r#"pod["a"] = b;"#, r#"own["a"]["b"] = c;"#, r#"pod["a"].take();"#, r#"f(&mut pod["a"]);"#] {
        assert_eq!(count(wrong), 1, "{wrong}");
    }
    assert_eq!(count(r#"own["b"] = json!(2); if pod["a"] == 1 {} rows[0] = 1;"#), 0);
}
