//! Checks that the command lines of versions 0.3.0 and 0.4.0 are still accepted, because scripts depend on them.

use std::ffi::OsString;

use clap::{Command, CommandFactory};
use copepod_client::{machines::remote_install::RemoteInstall, verbs::kubectl};

use crate::command_line::Cli;

const EXAMPLES: [&str; 2] =
    [include_str!("released_commands/examples-0.3.0.txt"), include_str!("released_commands/examples-0.4.0.txt")];
const FLAGS: [&str; 2] =
    [include_str!("released_commands/flags-0.3.0.txt"), include_str!("released_commands/flags-0.4.0.txt")];

fn command_lines(files: [&str; 2]) -> Vec<&str> {
    files.into_iter().flat_map(str::lines).filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
}

/// Splits a line at its spaces. Text between single quotes is one word.
fn split_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut is_quoted = false;
    for part in line.split('\'') {
        if is_quoted {
            words.push(part.to_owned());
        } else {
            words.extend(part.split_whitespace().map(str::to_owned));
        }
        is_quoted = !is_quoted;
    }
    words
}

/// Returns the reason why Copepod would not run a line itself. The examples include none for kubectl.
fn refusal(root: &mut Command, line: &str) -> Option<String> {
    let words = split_words(line);
    let arguments: Vec<OsString> = words.iter().map(OsString::from).collect();
    if let Some(parsed) = RemoteInstall::parse_if_meant(&arguments) {
        return parsed.err().map(|error| format!("`{line}`: {error}"));
    }

    if let Err(error) = root.try_get_matches_from_mut(&words) {
        return Some(format!("`{line}`: {error}"));
    }
    kubectl::route(&words[1..], None).map(|_| format!("`{line}` is passed to kubectl"))
}

/// Returns all spellings of a command's flags.
fn flags_of(command: &Command) -> Vec<String> {
    let mut flags = Vec::new();
    for argument in command.get_arguments() {
        let longs = argument.get_all_aliases().into_iter().flatten().chain(argument.get_long());
        flags.extend(longs.map(|name| format!("--{name}")));

        let shorts = argument.get_all_short_aliases().into_iter().flatten().chain(argument.get_short());
        flags.extend(shorts.map(|letter| format!("-{letter}")));
    }
    flags
}

#[test]
fn the_examples_of_earlier_releases_still_parse() {
    let mut root = Cli::command();
    let examples = command_lines(EXAMPLES);
    assert!(examples.len() > 450, "{}", examples.len());

    let refusals: Vec<String> = examples.into_iter().filter_map(|line| refusal(&mut root, line)).collect();
    assert!(refusals.is_empty(), "{}", refusals.join("\n"));

    for line in ["copepod get pods --wide", "copepod diff -f pod.yaml", "copepod install --ssh"] {
        assert!(refusal(&mut root, line).is_some(), "{line}");
    }
}

#[test]
fn the_commands_and_flags_of_earlier_releases_still_exist() {
    let mut root = Cli::command();
    root.build();

    let mut missing = Vec::new();
    for line in command_lines(FLAGS) {
        let (flags, path): (Vec<&str>, Vec<&str>) = line.split(' ').partition(|word| word.starts_with('-'));
        let Some(command) = path[1..].iter().try_fold(&root, |command, name| command.find_subcommand(*name)) else {
            missing.push(path.join(" "));
            continue;
        };

        let known = flags_of(command);
        for flag in flags {
            if !known.iter().any(|spelling| spelling == flag) {
                missing.push(format!("{} {flag}", path.join(" ")));
            }
        }
    }
    assert!(missing.is_empty(), "{}", missing.join("\n"));
}
