//! Chooses the backup that a restore reads. PVCs that are restored together come from the same backup.

use copepod_api::{
    Timestamp,
    backups::{ClaimBackup, VolumeBackupList},
    time::rfc3339,
};

use crate::error::{CliError, CliResult};

const LIST_HINT: &str = "`copepod backup list` shows the backups; select one with --id";

pub(super) struct ChosenCopies<'a> {
    pub copies: Vec<&'a ClaimBackup>,
    /// Facts that may change the user's choice.
    pub notes: Vec<String>,
}

/// Accepts any backup that has data of all these PVCs.
pub(super) fn by_id<'a>(list: &'a VolumeBackupList, claims: &[String], id: &str) -> CliResult<ChosenCopies<'a>> {
    let copies = copies_in(list, claims, id).filter(|copies| copies.iter().all(|copy| copy.has_data));
    let copies = copies.ok_or_else(|| {
        let mut missing = claims.to_vec();
        missing.retain(|claim| !list.items.iter().any(|copy| copy.id == id && copy.claim == *claim && copy.has_data));
        CliError::new(format!("backup {id} does not exist, or has no data of {}", missing.join(" and ")))
            .hint(LIST_HINT)
    })?;

    let notes = copies.iter().filter_map(|copy| objection(copy)).map(|why| format!("backup {id}: {why}")).collect();
    Ok(ChosenCopies { copies, notes })
}

/// Takes the newest good backup that was taken at or before `at`. If that one is damaged, or might be one that could not
/// be listed, the user decides whether older data will do.
pub(super) fn by_time<'a>(
    list: &'a VolumeBackupList,
    claims: &[String],
    at: Option<Timestamp>,
) -> CliResult<ChosenCopies<'a>> {
    let mut notes = Vec::new();
    for first in list.items.iter().filter(|copy| claims.first() == Some(&copy.claim)) {
        let id = &first.id;
        let Some(copies) = copies_in(list, claims, id) else { continue };
        if at.is_some_and(|at| copies.iter().any(|copy| is_after(copy.taken, at))) {
            continue;
        }

        if let Some(why) = copies.iter().find_map(|copy| objection(copy)) {
            if notes.is_empty() {
                notes.push(format!("skipped backup {id}: {why}"));
            }
            continue;
        }
        if copies.iter().any(|copy| copy.is_damaged) {
            return Err(CliError::new(format!("backup {id} is damaged")).hint(LIST_HINT));
        }

        check_complete_since(list, id)?;
        notes.extend(copies.iter().filter_map(|copy| predecessor_note(list, copy)));
        return Ok(ChosenCopies { copies, notes });
    }

    check_complete_since(list, "")?;
    let mut missing = claims.to_vec();
    missing.retain(|claim| list.items.iter().all(|copy| copy.claim != *claim));
    if !missing.is_empty() {
        return Err(CliError::new(format!("there is no backup of PVC {}", missing.join(" or "))).hint(LIST_HINT));
    }

    let time = at.map(|at| format!(" at or before {}", rfc3339(at))).unwrap_or_default();
    notes.insert(0, format!("no good backup of {} was taken{time}", claims.join(" together with ")));
    Err(CliError::new(notes.join("; ")).hint(LIST_HINT))
}

/// Fails unless every repository was read, and every damaged backup is older than `id`. IDs sort by time.
fn check_complete_since(list: &VolumeBackupList, id: &str) -> CliResult {
    if list.warnings.is_empty() && list.damaged.iter().all(|other| other.as_str() < id) {
        return Ok(());
    }
    Err(CliError::new("some backups cannot be read, so the right one may be missing").hint(LIST_HINT))
}

fn copies_in<'a>(list: &'a VolumeBackupList, claims: &[String], id: &str) -> Option<Vec<&'a ClaimBackup>> {
    claims.iter().map(|claim| list.items.iter().find(|copy| copy.id == id && copy.claim == *claim)).collect()
}

/// Returns why only `--id` selects this copy.
fn objection(copy: &ClaimBackup) -> Option<String> {
    if !copy.is_complete {
        Some(format!("{} is {}", copy.claim, copy.state))
    } else if copy.is_of_other_cluster {
        Some("another copy of this cluster wrote it".to_owned())
    } else if copy.is_of_deleted_namespace {
        Some(format!("{} belonged to a namespace that was deleted", copy.claim))
    } else {
        None
    }
}

fn predecessor_note(list: &VolumeBackupList, chosen: &ClaimBackup) -> Option<String> {
    let mut older = list.items.iter().filter(|copy| copy.claim == chosen.claim && copy.id < chosen.id);
    let predecessor = older.find(|copy| copy.is_complete && copy.claim_uid != chosen.claim_uid)?;
    Some(format!("an earlier PVC had the name {}; for its data use --id {}", chosen.claim, predecessor.id))
}

/// Lists print whole seconds, and a printed time must select its backup. A time with a fraction, as in a database's log, is
/// exact, because a backup from later in that second may contain the mistake.
fn is_after(taken: Timestamp, at: Timestamp) -> bool {
    if at.subsec_nanosecond() == 0 { taken.as_second() > at.as_second() } else { taken > at }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_with_a_fraction_selects_no_later_backup_of_its_second() {
        for (nanoseconds, expected) in [(0, "5"), (499, "3"), (500, "5")] {
            let list = list("a5 a3");
            let chosen = by_time(&list, &["a".to_owned()], Timestamp::new(5, nanoseconds).ok());
            assert_eq!(chosen.ok().map(|chosen| chosen.copies[0].id.as_str()), Some(expected), "{nanoseconds}");
        }
    }

    /// Each word is a PVC, the second in which its backup was taken, and perhaps a flaw.
    fn list(words: &str) -> VolumeBackupList {
        let items = words.split(' ').map(|word| ClaimBackup {
            claim: word[..1].to_owned(),
            id: word[1..2].to_owned(),
            taken: Timestamp::new(word[1..2].parse().unwrap(), 500).unwrap(),
            has_data: !word.ends_with("failed"),
            is_complete: !word.ends_with("failed") && !word.ends_with("partial"),
            is_damaged: word.ends_with("damaged"),
            is_of_other_cluster: word.ends_with("foreign"),
            is_of_deleted_namespace: word.ends_with("deleted"),
            ..ClaimBackup::default()
        });
        VolumeBackupList { items: items.collect(), ..VolumeBackupList::default() }
    }

    #[test]
    fn an_error_lists_only_the_pvcs_without_a_backup() {
        let list = list("a5 b5");
        let claims = ["a", "b", "c"].map(String::from);

        assert_eq!(by_time(&list, &claims, None).err().unwrap().message, "there is no backup of PVC c");
        assert!(by_id(&list, &claims, "5").err().unwrap().message.ends_with("has no data of c"));
    }

    #[test]
    fn a_time_selects_the_last_good_backup_that_has_all_pvcs() {
        for (backups, claims, at, expected) in [
            ("a5 a3", "a", None, Some("5")),
            ("a5 a3", "a", Some(5), Some("5")),
            ("a5 a3", "a", Some(4), Some("3")),
            ("a5 a3", "a", Some(2), None),
            ("a5 b4 a3 b3", "a b", None, Some("3")),
            ("a5 b5-partial a3 b3", "a b", None, Some("3")),
            ("a6-failed a5-foreign a3", "a", None, Some("3")),
            ("a5 a3-deleted", "a", Some(4), None),
            ("a5-damaged a3", "a", None, None),
            ("a5-damaged a3", "a", Some(4), Some("3")),
        ] {
            let list = list(backups);
            let claims = Vec::from_iter(claims.split(' ').map(String::from));
            let chosen = by_time(&list, &claims, at.map(|second| Timestamp::from_second(second).unwrap()));
            assert_eq!(chosen.ok().map(|chosen| chosen.copies[0].id.as_str()), expected, "{backups} at {at:?}");
        }
    }

    #[test]
    fn a_damaged_manifest_only_matters_if_it_is_newer_than_the_choice() {
        for (damaged, at, is_chosen) in [(2, 9, true), (4, 9, true), (4, 4, false), (6, 9, false)] {
            let mut list = list("a5 a3");
            list.damaged.push(damaged.to_string());
            let chosen = by_time(&list, &["a".to_owned()], Timestamp::from_second(at).ok());
            assert_eq!(chosen.is_ok(), is_chosen, "{damaged} at {at}");
        }
    }

    #[test]
    fn only_an_id_selects_a_flawed_backup_or_one_from_an_incomplete_list() {
        let mut list = list("a6-failed a5-partial a3");
        list.warnings.push("a repository is unreachable".to_owned());
        let claims = ["a".to_owned()];

        assert!(by_time(&list, &claims, None).is_err());
        let n_notes = ["6", "5", "4", "3"].map(|id| by_id(&list, &claims, id).ok().map(|chosen| chosen.notes.len()));
        assert_eq!(n_notes, [None, Some(1), None, Some(0)]);
    }
}
