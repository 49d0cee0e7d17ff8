//! The leader's task for `copepod reboot`: surveys the machines, and executes the steps of `nodes::reboot::step`.

mod commands;

use std::{sync::Arc, time::Duration};

use copepod_api::{
    ClusterLevel, Key, Status, StatusResult, Timestamp,
    reboots::{BootReport, REFUSED, RebootOrder, RebootPhase, RollingReboot},
    resource::CONFIG_MAPS,
};
use copepod_controllers::nodes::reboot::{self, RebootAction, RebootSurvey, SurveyedServer};
use copepod_store::View;
use copepod_upgrades::encode_message;
use futures::future::{BoxFuture, join, join_all};
use tokio::time::{Instant, sleep, timeout};

use crate::{ClusterUpgrades, commands::require_no_transfer};

const STEP_INTERVAL: Duration = Duration::from_millis(500);

/// How long an agent may take to answer an order.
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long agents get to find a new leader, which may have booted together with them.
const NEW_LEADER_GRACE: Duration = Duration::from_secs(60);

/// Runs while this server leads.
pub fn run_reboots(upgrades: Arc<ClusterUpgrades>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let elected = Instant::now();
        loop {
            if let Err(status) = upgrades.advance_reboot(elected).await {
                tracing::warn!(%status, "a step of the reboot failed; retrying");
            }
            sleep(STEP_INTERVAL).await;
        }
    })
}

impl ClusterUpgrades {
    /// Takes one step, or waits for a command if no reboot is active.
    async fn advance_reboot(&self, elected: Instant) -> StatusResult<()> {
        let view = self.store.view();
        let Some(mut current) = reboot::stored(&view).filter(RollingReboot::is_active) else {
            self.await_reboot(view).await;
            return Ok(());
        };

        let mut survey = RebootSurvey::default();
        if !matches!(current.phase, RebootPhase::Draining | RebootPhase::Ending) {
            let report = self.order_agent(current.node(), RebootOrder::ReportBoot);
            let (cluster, report) = join(self.survey_for_reboot(), report).await;
            survey =
                RebootSurvey { report: report.ok(), is_new_leader: elected.elapsed() < NEW_LEADER_GRACE, ..cluster };
        }

        // During the survey, the reboot may have been cancelled, or another server may have become the leader.
        let view = self.store.linearizable_view().await?;
        if reboot::stored(&view).as_ref() != Some(&current) {
            return Ok(());
        }

        let step = reboot::step(&view, &survey, Timestamp::now());
        if !step.requests.is_empty() {
            tracing::debug!(node = current.node(), phase = ?current.phase, "storing a step of the reboot");
            self.store.submit(step.requests).await?;
        }

        match step.action {
            Some(RebootAction::TransferLeadership { to }) => self.replica.transfer_leadership(Some(to)).await,
            Some(RebootAction::Reboot { boot_id }) => {
                tracing::info!(node = current.node(), %boot_id, "ordering a reboot");
                let answer = self.order_agent(current.node(), RebootOrder::Reboot { boot_id }).await;

                // Any other error may mean that the machine is already shutting down.
                if let Some(refusal) = answer.err().filter(|status| status.reason() == REFUSED) {
                    current.stop(refusal.message());
                    self.store_reboot(&view, &current, None).await?;
                }
            }
            None => {}
        }
        Ok(())
    }

    /// Returns when the ConfigMap with the reboot may have changed since this view.
    async fn await_reboot(&self, view: View) {
        let mut changes = self.store.watch_keys(stores_reboot, view.revision());

        // A view that is kept would keep its objects in memory.
        drop(view);
        while let Ok(events) = changes.next().await {
            if events.iter().any(|event| stores_reboot(&event.object.key)) {
                return;
            }
        }
    }

    /// Surveys everything except the agent.
    async fn survey_for_reboot(&self) -> RebootSurvey {
        let servers = self.replica.members().into_iter().map(|member| async move {
            let is_healthy = !member.learner && self.is_server_healthy(&member.name).await;
            let is_leader = member.name == self.name;
            SurveyedServer { id: member.id, name: member.name, address: member.address, is_leader, is_healthy }
        });
        let servers = join_all(servers).await;

        let transfer = require_no_transfer(&self.store.view()).err().map(|status| status.message().to_owned());
        RebootSurvey { servers, transfer, ..RebootSurvey::default() }
    }

    async fn order_agent(&self, node: &str, order: RebootOrder) -> StatusResult<BootReport> {
        let answer = timeout(ORDER_TIMEOUT, self.tunnels.upgrade(node, encode_message(&order, &[]))).await;
        let answer = answer.map_err(|_| Status::timeout("no response"))??;
        serde_json::from_slice(&answer).map_err(Status::internal)
    }

    async fn store_reboot(&self, view: &View, next: &RollingReboot, user: Option<&str>) -> StatusResult<()> {
        let requests = reboot::store_with_event(view, next, user, Timestamp::now())
            .ok_or_else(|| Status::internal("the cluster has no level"))?;
        match self.store.submit(requests).await {
            // On a code of 500 or more, the client repeats its command.
            Err(status) if status.code() == 409 => Err(Status::unavailable("the state of the reboot has just changed")),
            result => result.map(drop),
        }
    }
}

fn stores_reboot(key: &Key) -> bool {
    key.resource == CONFIG_MAPS && key.name() == ClusterLevel::CONFIG_MAP
}
