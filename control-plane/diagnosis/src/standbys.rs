//! Standbys that have fallen behind, and volumes that lack what their standby has.

use copepod_api::{
    Object, Timestamp,
    standby::{StandbyReason, StandbyStatus},
    time::rfc3339,
};

use crate::{Cause, Finding, inquiry::Inquiry};

/// The message and the cure, if the standby of a claim needs attention.
pub fn standby_problem(claim: &Object, now: Timestamp) -> Option<(String, &'static str)> {
    let standby = StandbyStatus::of(claim).filter(|standby| standby.is_behind(now) && !claim.meta.is_terminating())?;
    let state = match standby.node.as_ref().zip(standby.taken.map(rfc3339)) {
        Some((node, taken)) if standby.reason.doubts_source() => {
            format!("its volume may have lost data that its standby of {taken} on {node} still has")
        }
        Some((node, taken)) => format!("its standby on {node} is missing the writes since {taken}"),
        None => "it has no standby".to_owned(),
    };
    let cure = match standby.reason {
        StandbyReason::NoNode => "add or uncordon a node on which its pods could run",
        StandbyReason::NoRoom => "free disk space on another node; `copepod volume list` shows old copies",
        StandbyReason::InvalidRequest => "correct the request; the volume works meanwhile",
        StandbyReason::StandbyUnreachable => "start that node; after ten minutes another gets the standby, if one can",
        StandbyReason::SourceLost | StandbyReason::SourceOlder => {
            "choose between the two copies soon; until then, no write reaches the standby"
        }
        _ => "until it has caught up, the loss of the volume's node loses more writes than planned",
    };
    let message = if standby.reason.is_up_to_date() { state } else { format!("{state}: {}", standby.message) };
    Some((message, cure))
}

/// Whether pods may be running on less data than they had. A standby that is only late does not affect them.
pub fn doubts_volume(claim: &Object) -> bool {
    StandbyStatus::of(claim).is_some_and(|standby| standby.reason.doubts_source())
}

pub fn explain(inquiry: &mut Inquiry<'_>, claim: &Object) {
    let Some((message, cure)) = standby_problem(claim, inquiry.now) else { return };
    let finding = Finding::new(Cause::Condition, claim, message).cure(cure);
    if !inquiry.findings.iter().any(|it| it.object == finding.object && it.message == finding.message) {
        inquiry.findings.push(finding);
    }
}
