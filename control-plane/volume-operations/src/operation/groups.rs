//! Keeps the volumes that pods mount together at one moment: finds the copies that belong together, and names the
//! volumes that an operation leaves out.

use std::collections::BTreeSet;

use copepod_api::{
    hazards::{Hazard, HazardKind},
    volume_copies::{CopyRole, CopyState, StoredCopy},
};
use copepod_forecast::{CompanionClaim, companions};

use super::step::OperationStep;
use crate::inventory::CopyUsers;

/// Reports a hazard for each volume that is mounted with one of the `switched` claims and is not among the `covered` ones. Each of
/// the former comes with the node that its data goes to. `advice` says how to get matching files.
pub fn warn_of_rest(step: &mut OperationStep<'_, '_>, switched: &[(String, String)], covered: &[String], advice: &str) {
    let mut seen = BTreeSet::from_iter(covered.iter().cloned());
    for (claim, node) in switched {
        for CompanionClaim { name, node: own_node } in companions(step.view, step.namespace, claim, covered) {
            if !seen.insert(name.clone()) {
                continue;
            }

            let namespace = step.namespace;
            let mut effect =
                format!("replace the files of PVC {claim}, while PVC {name} of the same pod keeps its current files");
            if own_node != *node {
                effect.push_str(&format!(
                    ". It is on {own_node}, so their pods cannot start until you run `copepod volume move {name} -n \
                     {namespace} --to {node}`"
                ));
            }

            // Only a dry run reports the hazard. The stored operation keeps it as a note.
            step.warn(format!("warning: this operation will {effect}; {advice}"));
            let hazard = Hazard::new(HazardKind::InconsistentData, format!("{namespace}/{name}"), effect);
            step.hazards.push(hazard.with_fix(advice));
        }
    }
}

/// Lists the `copies` that other deleted claims of the chosen copy's namespace have left. This is no hazard, because
/// the adoption replaces no files, and only the user knows which of them belong together.
pub fn warn_of_kept(step: &mut OperationStep<'_, '_>, chosen: &StoredCopy, copies: &[StoredCopy]) {
    let Some(own) = &chosen.marker.claim else { return };
    let users = CopyUsers::of(step.view);

    let mut kept = Vec::new();
    for copy in copies.iter().filter(|copy| matches!(users.state_of(copy), CopyState::Deleted | CopyState::Unused)) {
        if let Some(claim) = &copy.marker.claim
            && (&claim.namespace, &claim.namespace_uid) == (&own.namespace, &own.namespace_uid)
            && claim.name != own.name
            && step.claim(&claim.name).is_none()
        {
            kept.push(format!("copy {} of PVC {}", copy.id, claim.name));
        }
    }

    if !kept.is_empty() {
        step.warn(format!(
            "warning: node {} also keeps {}; before you start a pod, adopt each copy that it mounts with `copepod \
             volume adopt ID -n {}`",
            chosen.node,
            kept.join(", "),
            step.namespace
        ));
    }
}

/// Returns the one of `candidates` that has the files from the same moment as `chosen`. `rivals` are all copies of the
/// chosen copy's claim on its node. If the markers leave any doubt, there is no sibling.
pub fn sibling<'a>(
    chosen: &StoredCopy,
    rivals: &[&StoredCopy],
    candidates: &[&'a StoredCopy],
) -> Option<&'a StoredCopy> {
    let mut matching = candidates.iter().filter(|candidate| is_same_moment(chosen, candidate));
    let found = *matching.next()?;
    let has_rival = rivals.iter().any(|rival| rival.id != chosen.id && is_same_moment(rival, found));
    (matching.next().is_none() && !has_rival).then_some(found)
}

/// Two copies are from one moment if one round has written them, or if one operation has ended their use. Where that is
/// not recorded, one operation must have begun their use.
fn is_same_moment(one: &StoredCopy, other: &StoredCopy) -> bool {
    let ended_by = |copy: &StoredCopy| {
        copy.marker.successor.as_ref().map(|successor| successor.generation).or(copy.marker.replaced_by)
    };
    let taken = |copy: &StoredCopy| copy.marker.standby.as_ref().map(|standby| standby.taken);
    // A move sets its sources aside one after the other.
    let role = |copy: &StoredCopy| if copy.marker.role == CopyRole::Moved { CopyRole::Live } else { copy.marker.role };

    if role(one) != role(other) || taken(one) != taken(other) {
        return false;
    }
    match ended_by(one).zip(ended_by(other)) {
        Some((one, other)) => one == other,
        None => one.marker.generation.unwrap_or(0) == other.marker.generation.unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        Timestamp,
        volume_copies::{CopyMarker, CopySuccessor, StandbyMarker},
    };

    use super::*;

    /// Parses `ROLE:GENERATION`, and optionally `:N`, which is the time of a standby or else the ending generation.
    fn copy((index, text): (usize, &str)) -> StoredCopy {
        let parts = Vec::from_iter(text.split(':'));
        let role = serde_json::from_value(parts[0].into()).unwrap();
        let mut marker = CopyMarker { role, generation: parts[1].parse().ok(), ..CopyMarker::default() };
        match (role, parts.get(2).map(|number| number.parse::<u64>().unwrap())) {
            (_, None) => (),
            (CopyRole::Replaced, generation) => marker.replaced_by = generation,
            (CopyRole::Standby, Some(second)) => {
                let taken = Timestamp::from_second(second as i64).unwrap();
                marker.standby = Some(StandbyMarker { taken, ..StandbyMarker::default() });
            }
            (_, Some(generation)) => marker.successor = Some(CopySuccessor { node: "n2".to_owned(), generation }),
        }
        StoredCopy { id: index.to_string(), marker, ..StoredCopy::default() }
    }

    #[test]
    fn a_sibling_is_the_only_copy_from_the_same_moment() {
        // The first copy of the first list is the chosen one.
        for (own, other, expected) in [
            ("Live:0:7", "Moved:0:3 Live:0:7", Some("1")),
            ("Live:0:7", "Live:0", Some("0")),
            ("Moved:5:7", "Live:0:7", Some("0")),
            ("Replaced:5:9 Replaced:0:5 Live:9", "Live:9 Replaced:0:9", Some("1")),
            ("Replaced:0:5 Replaced:5:9 Live:9", "Live:9 Replaced:0:9", None),
            ("Replaced:0:5 Live:5", "Live:0", None),
            ("Replaced:3 Replaced:5", "Replaced:5 Replaced:3", Some("1")),
            ("Standby:5:100", "Live:5 Standby:5:100", Some("1")),
            ("Standby:5:100", "Standby:5:90", None),
            ("Deleted:0", "Deleted:0 Deleted:0", None),
            ("Deleted:0 Deleted:0", "Deleted:0", None),
        ] {
            let [rivals, candidates] = [own, other].map(|list| Vec::from_iter(list.split(' ').enumerate().map(copy)));
            let found = sibling(&rivals[0], &Vec::from_iter(&rivals), &Vec::from_iter(&candidates));
            assert_eq!(found.map(|copy| copy.id.as_str()), expected, "{own} with {other}");
        }
    }
}
