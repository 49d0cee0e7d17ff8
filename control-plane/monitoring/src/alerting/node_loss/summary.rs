//! Summarizes the rehearsal of all nodes in one clause of `copepod status`.

use copepod_problems::LossReport;

/// Returns `None` before the first rehearsal. Only a current report of all nodes says that any of them may fail.
pub fn of(report: &LossReport, n_ready: usize, n_nodes: usize) -> Option<String> {
    report.rehearsed_at?;
    let n_rehearsed = report.nodes.len();

    let harmful: Vec<_> = report.nodes.iter().filter(|loss| loss.summary() != "ok").collect();
    let summary = match harmful.iter().min_by_key(|loss| !loss.is_at_risk()) {
        None if n_ready == 0 => "no node is ready".to_owned(),
        Some(loss) if loss.is_only_node && n_ready == 1 => format!("{} is the only ready node", loss.node),
        Some(loss) => format!(
            "not safe to lose: {} of {n_rehearsed} nodes{}; see `copepod plan --lose {}`",
            harmful.len(),
            if report.is_current { "" } else { " (before recent changes)" },
            loss.node
        ),
        None if !report.is_current => "recent changes are not rehearsed yet".to_owned(),
        None if n_rehearsed < n_ready => format!("only {n_rehearsed} of {n_ready} nodes are rehearsed"),
        None if n_ready < n_nodes => format!("already down: {} of {n_nodes} nodes", n_nodes - n_ready),
        None => "any one node may fail".to_owned(),
    };

    if report.nodes.iter().any(|loss| !loss.is_only_node && !loss.checks.addresses.is_empty()) {
        return Some(format!("{summary}; requests to a node's address fail with it"));
    }
    Some(summary)
}

#[cfg(test)]
mod tests {
    use copepod_api::Timestamp;
    use copepod_problems::{LossOutcome, NodeLoss, WorkloadLoss};

    use super::*;

    #[test]
    fn only_a_current_and_complete_report_says_that_any_node_may_fail() {
        assert_eq!(of(&LossReport::default(), 2, 2), None);

        for (outcome, is_current, n_ready, expected) in [
            (LossOutcome::Restarts, true, 2, "any one node may fail"),
            (LossOutcome::Restarts, false, 2, "recent changes are not rehearsed yet"),
            (LossOutcome::Restarts, true, 3, "only 2 of 3 nodes are rehearsed"),
            (LossOutcome::NoRoom, true, 2, "not safe to lose: 1 of 2 nodes; see `copepod plan --lose n2`"),
            (LossOutcome::Unknown, true, 2, "not safe to lose: 1 of 2 nodes; see `copepod plan --lose n2`"),
        ] {
            let workloads = vec![WorkloadLoss { lost: 1, outcome, ..WorkloadLoss::default() }];
            let nodes = vec![NodeLoss::default(), NodeLoss { node: "n2".to_owned(), workloads, ..NodeLoss::default() }];
            let report = LossReport { rehearsed_at: Some(Timestamp::UNIX_EPOCH), is_current, nodes };

            assert_eq!(of(&report, n_ready, n_ready).as_deref(), Some(expected));
        }
    }

    #[test]
    fn a_node_that_is_down_and_a_published_address_qualify_the_summary() {
        let nodes = vec![NodeLoss::default(); 2];
        let mut report = LossReport { rehearsed_at: Some(Timestamp::UNIX_EPOCH), is_current: true, nodes };
        assert_eq!(of(&report, 2, 3).unwrap(), "already down: 1 of 3 nodes");

        report.nodes[1].checks.addresses.push("192.0.2.2".to_owned());
        assert_eq!(of(&report, 2, 2).unwrap(), "any one node may fail; requests to a node's address fail with it");
    }
}
