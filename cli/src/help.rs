//! The top-level help, which groups the commands by task.

use std::fmt::Write;

use clap::Command;

pub const ABOUT: &str = "A container orchestrator in a single binary, compatible with the Kubernetes API";

/// The commands with which the help opens. Each is also in its group.
const COMMON: [&str; 10] = ["up", "install", "apply", "status", "ps", "logs", "exec", "why", "rollback", "backup"];

/// The headings of the help and of the command reference, each with its commands.
pub const GROUPS: [(&str, &[&str]); 9] = [
    (
        "Deploy applications",
        &[
            "apply", "plan", "releases", "rollback", "env", "create", "edit", "label", "annotate", "patch", "delete",
            "scale", "stop", "start", "restart", "rollout", "image", "convert",
        ],
    ),
    (
        "Inspect and troubleshoot",
        &[
            "status",
            "ps",
            "get",
            "describe",
            "why",
            "alerts",
            "logs",
            "events",
            "top",
            "console",
            "report",
            "log-level",
        ],
    ),
    ("Access containers", &["run", "exec", "attach", "port-forward", "cp"]),
    ("History and backup", &["history", "diff", "undo", "audit", "backup", "restore"]),
    ("Set up a cluster", &["check", "install", "uninstall", "server", "agent", "token", "letsencrypt", "config"]),
    (
        "Maintain a cluster",
        &["cordon", "uncordon", "drain", "taint", "reboot", "volume", "keys", "ca", "encryption", "upgrade", "version"],
    ),
    ("Control access", &["login", "user", "revoke"]),
    ("Run a local cluster", &["up", "down", "kubeconfig", "lab", "bench"]),
    ("Shell", &["completion"]),
];

/// Replaces the root command's flat list of commands with the groups.
pub fn grouped(root: Command) -> Command {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let mut template = "{about}\n\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in [("Common commands", &COMMON[..])].into_iter().chain(GROUPS) {
        if !names.iter().any(|name| root.find_subcommand(name).is_some()) {
            continue;
        }
        let _ = writeln!(template, "{header}{heading}:{header:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let _ = writeln!(template, "  {literal}{:<14}{literal:#}{}", command.get_name(), about(command));
        }
        template.push('\n');
    }
    let _ = write!(template, "{header}Options:{header:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}

/// The one-line description of a command.
pub fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

/// Returns the paragraphs of a command's full description, each ending with a period.
#[cfg(target_os = "linux")]
pub fn paragraphs(command: &Command) -> Vec<String> {
    let text = command.get_long_about().map_or_else(|| about(command), ToString::to_string);
    text.split("\n\n").map(|paragraph| format!("{}.", paragraph.trim_end_matches('.'))).collect()
}

/// The subcommands that users see.
#[cfg(target_os = "linux")]
pub fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

/// The lines under `Examples:` in a command's help, without their indentation.
#[cfg(target_os = "linux")]
pub fn examples(command: &Command) -> Vec<String> {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let lines = text.lines().skip_while(|line| *line != "Examples:").skip(1);
    lines.map_while(|line| line.strip_prefix("  ")).map(str::to_owned).collect()
}

/// The help of an argument with its possible values and its default, escaped for a table cell.
#[cfg(target_os = "linux")]
pub fn description(arg: &clap::Arg) -> String {
    let mut text = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values: Vec<_> = values.iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name()).collect();
        if !values.is_empty() {
            text.push_str(&format!(" [possible values: {}]", values.join(", ")));
        }
        let default: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
        let default = default.join(" ");
        if !default.is_empty() && !arg.is_hide_default_value_set() {
            text.push_str(&format!(" [default: {default}]"));
        }
    }
    text.trim().replace('\n', " ").replace('|', "\\|").replace('<', "&lt;")
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::command_line::Cli;

    #[test]
    fn every_command_is_in_one_group_with_a_short_line() {
        let root = Cli::command();
        let mut listed: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        let mut all: Vec<&str> = subcommands(&root).map(Command::get_name).collect();
        listed.sort_unstable();
        all.sort_unstable();
        assert_eq!(listed, all);
        let help = grouped(root.clone()).term_width(80).render_help().to_string();
        for command in subcommands(&root) {
            let line = format!("  {:<14}{}", command.get_name(), about(command));
            assert!(line.len() <= 80 && help.lines().any(|shown| shown == line), "{line}\n{help}");
        }
    }

    #[test]
    fn the_first_screen_has_the_common_commands_and_a_commands_own_flags() {
        let help = |line: &str| {
            let root = grouped(Cli::command()).term_width(80);
            root.try_get_matches_from(line.split(' ')).unwrap_err().to_string()
        };
        let first_screen = |line: &str| Vec::from_iter(help(line).lines().take(24)).join("\n");

        for name in COMMON {
            assert!(first_screen("copepod --help").contains(&format!("\n  {name} ")), "{name}");
        }
        for role in ["server", "agent", "both"] {
            assert!(first_screen(&format!("copepod install {role} --help")).contains("--ssh <"), "{role}");
        }
        for command in subcommands(&Cli::command()) {
            let help = help(&format!("copepod {} --help", command.get_name()));
            let headings = help.lines().filter(|line| line.ends_with(':') && !line.starts_with(' '));
            let last = headings.take_while(|line| *line != "Examples:").last();
            assert_eq!(last, Some("Global options:"), "{help}");
        }
    }

    /// The arguments of the last `copepod` call in a line of shell.
    fn arguments(line: &str) -> Option<Vec<String>> {
        let line = line.split('#').next()?;
        let call = line[line.rfind("copepod ")?..].split(['|', '<', '>', ')']).next()?;
        let mut is_quoted = false;
        let words = call.split(|letter| {
            is_quoted ^= letter == '\'' || letter == '"';
            letter == ' ' && !is_quoted
        });
        Some(words.filter(|word| !word.is_empty()).map(|word| word.replace(['\'', '"'], "")).collect())
    }

    fn check_examples(command: &Command, path: &[&str], faults: &mut Vec<String>) {
        let mut is_shown = false;
        for arguments in examples(command).iter().filter_map(|line| arguments(line)) {
            match Cli::command().try_get_matches_from(&arguments) {
                Ok(matches) => {
                    let called = std::iter::successors(matches.subcommand(), |(_, below)| below.subcommand());
                    is_shown |= called.map(|(name, _)| name).collect::<Vec<_>>().starts_with(path);
                }
                Err(error) => faults.push(format!("`{}`: {error}", arguments.join(" "))),
            }
        }
        if !is_shown {
            faults.push(format!("`copepod {}` has no example", path.join(" ")));
        }
        for below in subcommands(command) {
            check_examples(below, &[path, &[below.get_name()]].concat(), faults);
        }
    }

    #[test]
    fn every_command_has_an_example_that_parses() {
        let mut faults = Vec::new();
        check_examples(&Cli::command(), &[], &mut faults);
        assert!(faults.is_empty(), "{}", faults.join("\n"));
    }
}
