//! Decides which steps remain to retire a machine. The plan lists them all, and the command takes the first.
//!
//! The node leaves before the server, so its volumes move while the cluster still has all of its votes.

use std::time::Duration;

use super::{addresses, data::DataOnMachine};
use crate::{
    cluster::quorum::{self, VoterState},
    error::{CliError, CliResult},
};

/// What the cluster still has of a machine.
#[derive(Debug, Default)]
pub struct RetirementState {
    pub node: Option<RetiringNode>,
    pub server: Option<RetiringServer>,
    pub n_other_nodes: usize,
    /// The other nodes that are ready, if all of them are cordoned.
    pub cordoned_targets: Vec<String>,
    /// The names of the other servers, including learners.
    pub other_servers: Vec<String>,
    pub other_voters: Vec<VoterState>,
    pub data: DataOnMachine,
}

#[derive(Debug)]
pub struct RetiringNode {
    pub name: String,
    pub is_ready: bool,
    pub drain: EvacuationPhase,
    /// How long the withdrawal of its address will take, unless it is over or needless.
    pub withdrawal: Option<Duration>,
    /// Whether it has pods of DaemonSets that a taint would stop.
    pub has_daemon_pods: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvacuationPhase {
    Needed,
    Running,
    Done,
}

#[derive(Debug)]
pub struct RetiringServer {
    pub name: String,
    pub is_leader: bool,
    /// `None` for a learner.
    pub vote: Option<VoterState>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum RetirementStep {
    Drain,
    AwaitCopies(Vec<String>),
    WithdrawAddress,
    StopDaemonPods,
    DeleteNode,
    /// A leader hands over to another server before it is removed.
    RemoveServer(String),
    Uninstall,
}

/// Returns the remaining steps, of which `Uninstall` is always the last. Fails if any of them would be unsafe.
pub fn remaining(state: &RetirementState, keeps_data: bool) -> CliResult<Vec<RetirementStep>> {
    if state.is_last_machine() {
        if keeps_data {
            return Ok(vec![RetirementStep::Uninstall]);
        }
        return Err(CliError::new("this is the cluster's last machine, so its state and volumes have nowhere to go")
            .hint(
                "add a machine with `copepod install both --ssh USER@HOST --join`, or pass --keep-data; to delete the \
                 cluster with its data, run `copepod uninstall` on the machine",
            ));
    }

    check_quorum(state)?;
    check_node(state)?;
    if !keeps_data {
        check_data(state)?;
    }

    let mut steps = Vec::new();
    if let Some(node) = &state.node {
        if node.drain != EvacuationPhase::Done {
            steps.push(RetirementStep::Drain);
        }

        let standbys = state.data.awaited_standbys.iter().filter(|_| !keeps_data);
        let copies: Vec<String> = state.data.awaited_images.iter().chain(standbys).cloned().collect();
        if !copies.is_empty() {
            steps.push(RetirementStep::AwaitCopies(copies));
        }

        if node.withdrawal.is_some() {
            steps.push(RetirementStep::WithdrawAddress);
        }
        if node.has_daemon_pods {
            steps.push(RetirementStep::StopDaemonPods);
        }
        steps.push(RetirementStep::DeleteNode);
    }
    if let Some(server) = &state.server {
        steps.push(RetirementStep::RemoveServer(server.name.clone()));
    }
    steps.push(RetirementStep::Uninstall);
    Ok(steps)
}

impl RetirementState {
    pub fn is_last_machine(&self) -> bool {
        self.server.is_some() && self.other_servers.is_empty() && self.n_other_nodes == 0
    }

    pub fn withdrawal(&self) -> Duration {
        self.node.as_ref().and_then(|node| node.withdrawal).unwrap_or_default()
    }

    fn node_name(&self) -> &str {
        self.node.as_ref().map_or("", |node| &node.name)
    }
}

impl RetirementStep {
    pub fn describe(&self, state: &RetirementState, keeps_data: bool) -> String {
        let node = state.node_name();
        match self {
            Self::Drain => format!("drain node/{node}, and move its local volumes"),
            Self::AwaitCopies(copies) => format!("wait until other nodes have {}", copies.join(", ")),
            Self::WithdrawAddress => {
                let wait = addresses::describe_wait(state.withdrawal());
                format!("withdraw the address of node/{node} from Ingresses, Gateways and Services{wait}")
            }
            Self::StopDaemonPods => format!("stop the pods of DaemonSets on node/{node}"),
            Self::DeleteNode => format!("delete node/{node}"),
            Self::RemoveServer(name) => {
                let is_leader = state.server.as_ref().is_some_and(|server| server.is_leader);
                let handover = if is_leader { "hand over the leadership, and " } else { "" };
                let quorum = quorum::describe(&state.other_voters);
                format!("{handover}remove server/{name} from the cluster and your kubeconfig; afterwards, {quorum}")
            }
            Self::Uninstall if keeps_data => "uninstall Copepod from the machine, and keep its data".to_owned(),
            Self::Uninstall => "uninstall Copepod from the machine, and delete its data".to_owned(),
        }
    }

    /// Returns the error for a step that was taken and has not had its effect.
    pub fn timeout(&self, state: &RetirementState) -> CliError {
        let hint = match self {
            Self::Drain => "`copepod volume list` shows which volumes are still on the node".to_owned(),
            Self::AwaitCopies(_) => "check that the other nodes have room; --keep-data waits for no standby".to_owned(),
            Self::WithdrawAddress | Self::StopDaemonPods | Self::DeleteNode => {
                format!("see `copepod describe node {}`", state.node_name())
            }
            Self::RemoveServer(_) | Self::Uninstall => "see `copepod server list`".to_owned(),
        };
        CliError::new(format!("this step has not finished in time: {}", self.describe(state, false))).hint(hint)
    }
}

fn check_quorum(state: &RetirementState) -> CliResult {
    let Some(RetiringServer { name, vote, .. }) = &state.server else { return Ok(()) };
    if state.other_voters.is_empty() {
        return Err(CliError::new(format!("{name} is the only voting server, and other machines depend on it"))
            .hint("add a server with `copepod install both --ssh USER@HOST --join`, or retire the others first"));
    }

    let current: Vec<VoterState> = state.other_voters.iter().copied().chain(*vote).collect();
    for (voters, when) in [(&current, "now"), (&state.other_voters, "without it")] {
        if voters.iter().filter(|voter| **voter == VoterState::Ready).count() <= voters.len() / 2 {
            return Err(CliError::new(format!(
                "server/{name} cannot be removed: {when}, {}",
                quorum::describe(voters)
            ))
            .hint("first repair the servers that are down; `copepod server list` shows them"));
        }
    }
    Ok(())
}

fn check_node(state: &RetirementState) -> CliResult {
    let Some(RetiringNode { name, is_ready: false, .. }) = &state.node else { return Ok(()) };

    Err(CliError::new(format!("node/{name} is not Ready, so its pods and volumes cannot be moved")).hint(format!(
        "`copepod why node/{name}` shows the cause; if it cannot be repaired, run `copepod delete node {name}` first"
    )))
}

fn check_data(state: &RetirementState) -> CliResult {
    let unique = match state.node.as_ref().map(|node| node.drain) {
        // The roles of copies change during a move. The check applies again when the drain has ended.
        Some(EvacuationPhase::Running) => return Ok(()),
        Some(EvacuationPhase::Done) if state.data.unique.is_empty() => &state.data.current,
        _ => &state.data.unique,
    };
    if unique.is_empty() {
        return Ok(());
    }

    let message = format!("this data may exist only on the machine: {}", unique.join("; "));
    if let Some(node) = state.cordoned_targets.first() {
        return Err(CliError::new(format!("every other ready node is cordoned, and {message}"))
            .hint(format!("run `copepod uncordon {node}`, so that pods, volumes and images can move there")));
    }

    Err(CliError::new(message).hint(
        "save or delete it first (see `copepod volume list` and `copepod get pushedimages -A`), or pass \
         --keep-data to leave it on the disk",
    ))
}

#[cfg(test)]
mod tests {
    use super::{RetirementStep::*, VoterState::*, *};

    /// Returns a machine with a node and the leader, beside one machine for each other voter.
    fn machine(others: &[VoterState]) -> RetirementState {
        let drain = EvacuationPhase::Needed;
        RetirementState {
            node: Some(RetiringNode {
                name: "m1".into(),
                is_ready: true,
                drain,
                withdrawal: None,
                has_daemon_pods: false,
            }),
            server: Some(RetiringServer { name: "m1".into(), is_leader: true, vote: Some(Ready) }),
            n_other_nodes: others.len(),
            cordoned_targets: Vec::new(),
            other_servers: vec!["other".to_owned(); others.len()],
            other_voters: others.to_vec(),
            data: DataOnMachine::default(),
        }
    }

    fn refusal(state: &RetirementState) -> String {
        remaining(state, false).unwrap_err().message
    }

    #[test]
    fn a_run_continues_after_any_step() {
        let mut state = machine(&[Ready, Ready]);
        state.data.awaited_images.push("web".into());
        state.node.as_mut().unwrap().has_daemon_pods = true;
        state.node.as_mut().unwrap().withdrawal = Some(Duration::ZERO);
        let copies = AwaitCopies(vec!["web".into()]);
        let all = [Drain, copies, WithdrawAddress, StopDaemonPods, DeleteNode, RemoveServer("m1".into()), Uninstall];

        for (index, step) in all.iter().enumerate() {
            assert_eq!(remaining(&state, false).unwrap(), &all[index..]);
            match step {
                Drain => state.node.as_mut().unwrap().drain = EvacuationPhase::Done,
                AwaitCopies(_) => state.data.awaited_images.clear(),
                WithdrawAddress => state.node.as_mut().unwrap().withdrawal = None,
                StopDaemonPods => state.node.as_mut().unwrap().has_daemon_pods = false,
                DeleteNode => state.node = None,
                RemoveServer(_) | Uninstall => state.server = None,
            }
        }
    }

    #[test]
    fn an_agent_needs_no_spare_server_but_must_be_ready() {
        let mut state = RetirementState { server: None, ..machine(&[Ready]) };
        assert_eq!(remaining(&state, false).unwrap(), [Drain, DeleteNode, Uninstall]);

        state.node.as_mut().unwrap().is_ready = false;
        assert!(refusal(&state).contains("not Ready"));
    }

    #[test]
    fn a_server_leaves_only_with_a_quorum_before_and_after() {
        let cases: [(VoterState, &[VoterState], bool); 6] = [
            (Ready, &[Ready], true),
            (Unreachable, &[Ready], false),
            (Ready, &[Ready, Unreachable], false),
            (Ready, &[Ready, Stalled], false),
            (Unreachable, &[Ready, Ready], true),
            (Ready, &[Ready, Ready, Unreachable], true),
        ];
        for (own, others, is_allowed) in cases {
            let mut state = machine(others);
            state.server.as_mut().unwrap().vote = Some(own);
            assert_eq!(remaining(&state, true).is_ok(), is_allowed, "{own:?} and {others:?}");
        }
    }

    #[test]
    fn the_only_server_goes_last_and_keeps_its_data() {
        assert!(refusal(&machine(&[])).contains("last machine"));
        assert_eq!(remaining(&machine(&[]), true).unwrap(), [Uninstall]);

        let with_agent = RetirementState { n_other_nodes: 1, ..machine(&[]) };
        assert!(remaining(&with_agent, true).unwrap_err().message.contains("only voting server"));
    }

    #[test]
    fn a_volume_that_the_drain_has_left_is_not_deleted() {
        let mut state = machine(&[Ready, Ready]);
        state.data.current.push("PV unbound".into());
        assert_eq!(remaining(&state, false).unwrap()[0], Drain);

        state.node.as_mut().unwrap().drain = EvacuationPhase::Done;
        assert!(refusal(&state).contains("PV unbound"));
    }

    #[test]
    fn unique_data_is_not_deleted_even_after_the_node_has_left() {
        let mut state = machine(&[Ready, Ready]);
        state.data.unique.push("the retained PV old".into());
        assert!(refusal(&state).contains("the retained PV old"));

        state.node = None;
        state.server = None;
        assert!(refusal(&state).contains("the retained PV old"));
        assert_eq!(remaining(&state, true).unwrap(), [Uninstall]);
    }

    #[test]
    fn a_cordon_is_reported_if_it_leaves_data_without_a_target() {
        let mut state = RetirementState { cordoned_targets: vec!["m2".into()], ..machine(&[Ready]) };
        assert!(remaining(&state, false).is_ok());

        state.data.unique.push("the pushed image web".into());
        assert!(remaining(&state, false).unwrap_err().hint.unwrap().contains("copepod uncordon m2"));
    }
}
