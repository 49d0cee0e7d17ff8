//! Asks before backups are deleted, volumes are overwritten, a schedule is resumed or a backup gets a doubtful name.
//! Scripts are not asked, but get the same list or warning.

use std::path::Path;

use crate::{
    connection::streams::terminal::{ask_on_terminal, confirm_on_terminal},
    error::{CliError, CliResult},
    output::counted,
};

/// Lists the backups that are about to be deleted from `place`, and returns whether to continue.
pub fn confirm_deletion(place: &str, ids: &[String], yes: bool) -> CliResult<bool> {
    let heading = format!("{} will be deleted from {place}", counted::<usize>(ids.len(), "backup"));
    confirm_on_terminal(&heading, ids, yes)
}

/// Fails if the destination of a backup file is a bare word, and the user does not confirm that it is meant as a file.
pub fn confirm_file_name(file: &Path, yes: bool) -> CliResult {
    let Some(word) = bare_word(file) else { return Ok(()) };

    eprintln!(
        "warning: `{word}` is taken as the file ./{word}, which will contain the cluster's CA key; \
         to run a schedule, use `copepod backup run SCHEDULE`"
    );
    if ask_on_terminal(&format!("Write a backup to ./{word}?"), yes)? {
        return Ok(());
    }
    Err(CliError::new("no backup was written").hint("`copepod backup --help` lists the subcommands"))
}

/// Returns a name that has neither a directory nor an extension, and so could be a subcommand or a schedule.
fn bare_word(file: &Path) -> Option<&str> {
    file.to_str().filter(|name| *name != "-" && !name.contains(['/', '.']))
}

/// Returns whether an update should also resume this suspended schedule.
pub(super) fn confirm_resumption(name: &str, yes: bool) -> CliResult<bool> {
    ask_on_terminal(&format!("backupschedule/{name} is suspended. Resume it?"), yes)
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
