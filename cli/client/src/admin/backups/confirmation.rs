//! Asks before backups are deleted, volumes are overwritten or a schedule is resumed. Scripts are not asked, but get the
//! same list.

use std::io::{self, IsTerminal};

use crate::{error::CliResult, output::counted, streams::terminal};

/// Lists the backups that are about to be deleted from `place`, and returns whether to continue.
pub fn confirm_deletion(place: &str, ids: &[String], yes: bool) -> CliResult<bool> {
    let heading = format!("{} will be deleted from {place}", counted::<usize>(ids.len(), "backup"));
    confirm_on_terminal(&heading, ids, yes)
}

/// Prints a list under a heading, unless it is empty, and returns whether to continue.
pub fn confirm_on_terminal(heading: &str, items: &[String], yes: bool) -> CliResult<bool> {
    if items.is_empty() {
        return Ok(true);
    }

    eprintln!("{heading}:\n  {}", items.join("\n  "));
    ask("Continue?", yes)
}

/// Returns whether an update should also resume this suspended schedule.
pub(super) fn confirm_resumption(name: &str, yes: bool) -> CliResult<bool> {
    ask(&format!("backupschedule/{name} is suspended. Resume it?"), yes)
}

fn ask(question: &str, yes: bool) -> CliResult<bool> {
    let is_interactive = io::stdin().is_terminal() && io::stderr().is_terminal();
    Ok(yes || !is_interactive || terminal::ask_yes_or_no(question)?)
}
