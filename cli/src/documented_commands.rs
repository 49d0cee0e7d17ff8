//! The manual shows only commands that the program knows: their verbs and flags are looked up here.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::{Command, CommandFactory};

use crate::{command_line::Cli, dispatch::is_for_kubectl};

/// Everything that a page shows as a command: lines of blocks, and pieces between backticks.
fn commands(page: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut is_block = false;
    for line in page.lines() {
        if line.starts_with("```") {
            is_block = !is_block;
        } else if is_block {
            found.push(line.trim().to_owned());
        } else {
            found.extend(line.split('`').skip(1).step_by(2).map(str::to_owned));
        }
    }
    // What follows is for the shell, or for people.
    let is_end = |word: &&str| !["#", "|", ">", "&&", "&", "…", "..."].contains(word);
    let own = found.iter().filter(|command| command.starts_with("copepod "));
    own.map(|command| command.split_whitespace().take_while(is_end).collect::<Vec<_>>().join(" ")).collect()
}

/// What is wrong with a command; nothing if the program knows it.
fn fault(command: &str) -> Option<String> {
    let mut at: Command = Cli::command();
    at.build();
    if is_for_kubectl(&mut at, command) {
        return None;
    }

    let mut is_verb = true;
    let mut words = command.split(' ').skip(1);
    while let Some(word) = words.next() {
        let word = word.trim_end_matches([',', ')', ']']);
        if word == "-n" {
            words.next();
        } else if let Some(flag) = word.strip_prefix("--").filter(|flag| !flag.is_empty()) {
            // The next word may be its value.
            is_verb = false;
            let name = flag.split('=').next().unwrap_or_default();
            let is_known = |argument: &clap::Arg| {
                let aliases = argument.get_all_aliases().unwrap_or_default();
                argument.get_long() == Some(name) || aliases.contains(&name)
            };
            if !["help", "version"].contains(&name) && !at.get_arguments().any(is_known) {
                return Some(format!("`{command}`: {} has no --{name}", at.get_name()));
            }
        } else if is_verb && !word.starts_with('-') {
            match at.find_subcommand(word) {
                Some(verb) => at = verb.clone(),
                None if at.get_subcommands().next().is_some() && at.get_positionals().next().is_none() => {
                    // A word in capitals stands for one of many.
                    let is_known = word.chars().all(|letter| letter.is_uppercase());
                    return (!is_known).then(|| format!("`{command}`: {} has no verb {word}", at.get_name()));
                }
                None => is_verb = false,
            }
        }
    }
    None
}

/// The Markdown files in a directory and its subdirectories.
fn pages_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| if path.is_dir() { pages_below(&path) } else { vec![path] });
    files.filter(|file| file.extension().is_some_and(|extension| extension == "md")).collect()
}

#[test]
fn the_manual_shows_commands_that_there_are() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    // The command reference is generated from the program.
    let pages = pages_below(&root.join("docs")).into_iter().filter(|page| !page.ends_with("reference/commands.md"));
    let pages = pages.chain(["README.md", "CONTRIBUTING.md", "ARCHITECTURE.md"].map(|page| root.join(page)));
    let mut n_commands = 0;
    let mut faults = Vec::new();
    for page in pages {
        let commands = commands(&fs::read_to_string(&page).unwrap());
        n_commands += commands.len();
        faults.extend(
            commands.iter().filter_map(|command| fault(command)).map(|fault| format!("{}: {fault}", page.display())),
        );
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(n_commands > 100, "{n_commands}");
    assert!(fault("copepod get pods --wide").is_some() && fault("copepod fly").is_some());
}
