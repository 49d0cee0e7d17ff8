//! Asks before backups are deleted, or a backup gets a doubtful name.

use std::path::Path;

use crate::{
    connection::streams::terminal::{ask_yes_or_no, confirm_on_terminal, is_interactive, require_consent},
    error::{CliError, CliResult},
    output::counted,
};

/// Lists the backups that the user has chosen to delete from `place`, and returns whether to continue.
pub fn confirm_deletion(place: &str, ids: &[String], yes: bool) -> CliResult<bool> {
    confirm_on_terminal(&deletion_heading(place, ids), ids, yes)
}

/// Lists the backups that would be deleted although the user has not chosen that, and fails without consent.
pub(super) fn require_consent_to_deletion(place: &str, ids: &[String], yes: bool) -> CliResult {
    require_consent(&deletion_heading(place, ids), ids, yes)
}

fn deletion_heading(place: &str, ids: &[String]) -> String {
    format!("{} will be deleted from {place}", counted::<usize>(ids.len(), "backup"))
}

/// Fails if the destination of a backup file is a bare word, and the user does not confirm that it is meant as a file.
pub fn confirm_file_name(file: &Path, yes: bool) -> CliResult {
    let Some(word) = bare_word(file) else { return Ok(()) };

    eprintln!(
        "warning: `{word}` is taken as the file ./{word}, which will contain the cluster's CA key; \
         to run a schedule, use `copepod backup run SCHEDULE`"
    );
    if yes || is_interactive() && ask_yes_or_no(&format!("Write a backup to ./{word}?"))? {
        return Ok(());
    }
    Err(CliError::new("no backup was written")
        .hint(format!("for a file, write ./{word}; `copepod backup --help` lists the subcommands")))
}

/// Returns a name that has neither a directory nor an extension, and so could be a subcommand or a schedule.
fn bare_word(file: &Path) -> Option<&str> {
    file.to_str().filter(|name| *name != "-" && !name.contains(['/', '.']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_without_a_directory_or_an_extension_is_doubtful() {
        for word in ["nightly", "ls", "before-upgrade"] {
            assert_eq!(bare_word(Path::new(word)), Some(word));
        }
        for file in ["./nightly", "cluster.backup", "/var/backups/nightly", "saved/", "-"] {
            assert_eq!(bare_word(Path::new(file)), None, "{file}");
        }
    }
}
