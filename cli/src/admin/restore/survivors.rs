//! A lost volume may have left a copy that is newer than its backup: a standby, or what a move has left behind.
//!
//! Once its pods run on the backup, each of the two has writes that the other lacks. So the choice comes first.

use copepod_api::{
    Timestamp,
    time::rfc3339,
    volume_copies::{CopyReport, CopyState, ListedCopy, VolumeStanding},
};

/// The newest copy from after `taken`, if the volume of the PVC with this label is not where its PV says.
pub(super) fn newer_survivor<'a>(
    report: &'a CopyReport,
    label: &str,
    volume: &str,
    taken: Timestamp,
) -> Option<&'a ListedCopy> {
    match report.volumes.get(volume)? {
        VolumeStanding::Intact => return None,
        VolumeStanding::Elsewhere { id, .. } => return report.copies.iter().find(|copy| copy.id == *id),
        VolumeStanding::Lost | VolumeStanding::Awaited { .. } => (),
    }
    let is_usable = |copy: &&ListedCopy| {
        matches!(copy.state, CopyState::Moved | CopyState::Standby | CopyState::Unused)
            && !copy.is_empty
            && !copy.id.is_empty()
    };
    // A state that has gone back does not know a volume that the PVC has got since.
    let is_of_claim = |copy: &&ListedCopy| {
        copy.handle == volume || copy.state == CopyState::Unused && copy.claim.as_deref() == Some(label)
    };
    let copies = report.copies.iter().filter(is_of_claim).filter(is_usable);
    // A copy is dated to the second.
    let newer = copies.filter(|copy| copy.since.is_some_and(|since| since.as_second() >= taken.as_second()));
    newer.max_by_key(|copy| (copy.generation, copy.state != CopyState::Standby, copy.since))
}

pub(super) fn refusal(copy: &ListedCopy) -> String {
    let ListedCopy { node, id, .. } = copy;
    let since = copy.since.map(|since| format!(" of {}", rfc3339(since))).unwrap_or_default();
    format!(
        "not restored, because node {node} has a newer copy{since}; use it with `copepod volume adopt {id}`, or \
         add --overwrite to restore the backup nevertheless"
    )
}

#[cfg(test)]
mod tests {

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn copy(id: &str, state: CopyState, second: i64) -> ListedCopy {
        ListedCopy {
            id: id.to_owned(),
            node: "n1".to_owned(),
            handle: "pv".to_owned(),
            claim: None,
            generation: 1,
            state,
            since: Some(at(second)),
            expires: None,
            n_bytes: None,
            earlier_size: None,
            is_empty: false,
        }
    }

    #[test]
    fn only_a_missing_volume_with_a_whole_copy_from_after_the_backup_has_a_survivor() {
        let survivor = |standing: VolumeStanding, taken: i64| {
            let copies = vec![
                copy("standby", CopyState::Standby, 100),
                copy("moved", CopyState::Moved, 200),
                copy("partial", CopyState::Arriving, 300),
                copy("given-up", CopyState::Replaced, 300),
                ListedCopy { handle: "other".to_owned(), ..copy("other", CopyState::Moved, 300) },
            ];
            let report = CopyReport { copies, volumes: [("pv".to_owned(), standing)].into(), ..CopyReport::default() };
            newer_survivor(&report, "shop/data", "pv", at(taken)).map(|copy| copy.id.clone())
        };
        assert_eq!(survivor(VolumeStanding::Lost, 50).as_deref(), Some("moved"));
        assert_eq!(survivor(VolumeStanding::Lost, 250), None);
        assert_eq!(survivor(VolumeStanding::Intact, 50), None);
        let elsewhere = VolumeStanding::Elsewhere { node: "n1".to_owned(), id: "moved".to_owned() };
        assert_eq!(survivor(elsewhere, 250).as_deref(), Some("moved"), "the leader has judged it");
        assert_eq!(survivor(VolumeStanding::Awaited { nodes: Vec::new() }, 50).as_deref(), Some("moved"));
    }
}
