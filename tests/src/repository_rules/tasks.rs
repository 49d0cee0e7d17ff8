//! Tasks and threads of the daemons are started by `copepod_base::task` only, and have names that tests can find.

use std::collections::BTreeMap;

use super::{
    hold,
    rust_text::product,
    workspace::{shown, sources},
};

/// The sources that run in a server, an agent, a gateway or the mesh. The other commands end with their work, and
/// somebody watches them.
const DAEMONS: &[&str] = &[
    "control-plane/",
    "node-agent/",
    "proto/",
    "cli/client/src/os.rs",
    "cli/src/agent",
    "cli/src/main.rs",
    "cli/src/logging.rs",
    "cli/src/os/sd_notify.rs",
    "cli/src/server.rs",
];

/// The calls that start something unsupervised. `Command::spawn()` has no argument, and is left alone.
const UNSUPERVISED: &[&str] = &["spawn(", "spawn_blocking", "spawn_local", "spawn_on(", "spawn_scoped(", "::spawn;"];

/// The files of the daemons, without their tests.
fn daemon_sources() -> Vec<(String, String)> {
    let all = sources().into_iter().map(|(file, text)| (shown(&file), without_tests(&text).to_owned()));
    let is_test = |file: &str| file.contains("/tests/") || file.ends_with("tests.rs");
    let is_daemon = |file: &str| DAEMONS.iter().any(|place| file.starts_with(place)) && !is_test(file);
    all.filter(|(file, _)| is_daemon(file) && !file.starts_with("proto/base/src/task")).collect()
}

fn without_tests(text: &str) -> &str {
    product(text).split("#[cfg(test)]\npub mod tests {").next().unwrap_or_default()
}

/// The names of all tasks and threads whose panic ends their process, each with the file that starts it.
pub(crate) fn essential_tasks() -> BTreeMap<String, String> {
    let mut tasks = BTreeMap::new();
    for (file, text) in daemon_sources().into_iter().filter(|(file, _)| !file.starts_with("proto/base/")) {
        for call in ["task::essential", "task::exit_on_", "DiskFreeThread::start"]
            .iter()
            .flat_map(|form| text.split(form).skip(1))
        {
            let arguments = call.split_once('(').map_or("", |(_, arguments)| arguments.trim_start());
            let name = arguments.strip_prefix('"').and_then(|rest| rest.split('"').next());
            let name = name.unwrap_or_else(|| panic!("{file}: the name of an essential task must be a literal"));
            tasks.insert(name.to_owned(), file.clone());
        }
    }
    tasks
}

fn starts_unsupervised(line: &str) -> bool {
    let code = line.split("//").next().unwrap_or_default();
    // A scope passes the panics of its threads on.
    let code = code.replace("spawn()", "").replace("scope.spawn(", "");
    UNSUPERVISED.iter().any(|call| code.contains(call))
}

#[test]
fn daemons_start_tasks_and_threads_in_one_way() {
    let mut faults = Vec::new();
    for (file, text) in daemon_sources() {
        let lines = (1..).zip(text.lines()).filter(|(_, line)| starts_unsupervised(line));
        faults.extend(lines.map(|(number, line)| format!("{file}:{number}: {}", line.trim())));
    }
    hold(
        "servers, agents, gateways and the mesh start tasks and threads through `copepod_base::task`, so that none \
         dies in silence",
        "choose a form in proto/base/src/task.rs: `essential` for a loop that others need, `isolated` or `blocking` \
         for work that may fail alone",
        faults,
    );
}

#[test]
fn the_rule_knows_every_way_to_start_a_task() {
    for line in ["tokio::spawn(", "set.spawn(work);", "use tokio::task::spawn_blocking;", "builder.spawn(move || {"] {
        assert!(starts_unsupervised(line), "{line}");
    }
    for line in ["command.spawn()?;", "scope.spawn(work)", "// tokio::spawn(work)"] {
        assert!(!starts_unsupervised(line), "{line}");
    }
}
