//! Completes the overview of a cluster with what only servers know: their quorum, and the gaps in their checks.

use copepod_alerts::{PlannedWork, StatusOverview, StatusQuestion, StatusVerdict};
use copepod_api::ClusterLevel;
use copepod_conversion::is_below_oldest_level;
use copepod_replica::Replica;
use copepod_store::LogStall;

use super::{observations::Survey, servers};

/// Builds the overview from a survey that has only the alerts that the user may see.
pub(super) fn build(question: &StatusQuestion<'_>, survey: Survey, replica: &Replica) -> StatusOverview {
    let stall = replica.progress().stall();
    let sees_machines = question.sees_machines();
    let has_spare_server = stall.is_none() && survey.has_spare_server();
    let has_no_leader = matches!(stall, Some(LogStall::NoLeader));

    let mut unchecked = Vec::new();
    if has_no_leader {
        unchecked
            .push("this server has no quorum, so this is the last known state, and nothing can be changed".to_owned());
    } else if let Some(stall) = stall {
        unchecked.push(format!("this may be out of date, because this server is not ready: {stall}"));
    } else {
        unchecked.extend(survey.gap.map(str::to_owned));
    }
    if is_below_oldest_level(question.view) {
        unchecked.push(format!(
            "the cluster's data of level {} is not converted yet, so no controller runs and no node is admitted. That \
             needs a quorum of servers with Copepod {} or later, and a backup that the leader writes first; see the \
             servers' logs",
            question.view.level(),
            ClusterLevel::PREVIOUS_RELEASE
        ));
    }
    if sees_machines && !survey.unchecked_servers.is_empty() {
        unchecked.push(format!("no report from {}; see `copepod server list`", survey.unchecked_servers.join(", ")));
    }

    let mut overview = question.answer(survey.alerts, unchecked);
    if has_no_leader && !PlannedWork::of(question.view, &servers::known(replica), question.now).costs_quorum() {
        overview.verdict = StatusVerdict::Critical;
    }
    if sees_machines {
        overview.servers = Some(survey.servers);
        let nodes = survey.machine_loss.as_deref().unwrap_or("the loss of nodes is not rehearsed yet");
        let servers = if has_spare_server { "any one server may fail" } else { "no server may fail" };
        overview.machine_loss = Some(format!("{servers}; {nodes}"));
    }
    overview
}
