//! Answers `copepod reboot`. The API server has authorized the user, and has brought the command to the leader.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use copepod_api::{
    Gate, Key, Object, Status, StatusResult, Timestamp,
    reboots::{RebootAbility, RebootCommand, RebootOrder, RebootPlan, RebootRequest, RollingReboot},
    resource::NODES,
};
use copepod_base::task;
use copepod_controllers::nodes::reboot::{self, RebootSurvey};
use copepod_forecast::{KnownServer, plan_reboot};
use copepod_problems::CheckedRebootPlan;
use copepod_store::View;
use serde_json::{Value, json};

use crate::{
    ClusterUpgrades, StoredUpgrade,
    commands::{refusal, require_idle, require_no_reboot},
};

/// How long the drains of a plan are simulated.
const FORECAST_TIMEOUT: Duration = Duration::from_secs(10);

impl ClusterUpgrades {
    pub(crate) async fn obey_reboot_command(&self, message: &[u8], user: &str) -> StatusResult<Value> {
        let command: RebootCommand = serde_json::from_slice(message)
            .map_err(|error| Status::bad_request(format!("invalid reboot request: {error}")))?;
        let view = self.store.linearizable_view().await?;

        match command {
            RebootCommand::Plan(request) => {
                let is_checked = Gate::ImpliedCapabilities.is_needed();
                self.plan(view, request).await.map(|plan| json!(CheckedRebootPlan { plan, is_checked }))
            }
            RebootCommand::Start(request) => {
                self.start_reboot(&view, request, user).await.map(|started| json!(started))
            }
            RebootCommand::Cancel => {
                let Some(mut current) = reboot::stored(&view).filter(|it| it.is_active() || it.has_stopped()) else {
                    return Ok(Value::Null);
                };
                current.cancel();
                self.store_reboot(&view, &current, Some(user)).await?;
                Ok(json!(current))
            }
        }
    }

    async fn plan(&self, view: View, mut request: RebootRequest) -> StatusResult<RebootPlan> {
        let is_for_all = request.nodes.is_empty();
        if is_for_all {
            request.nodes = view.objects(&NODES, None).map(|node| node.key.name().to_owned()).collect();
        }

        let survey = self.survey_for_reboot().await;
        let mut warnings = self.check_reboot(&view, &request, survey.clone()).await?;

        // With the leader last, the leadership changes only once.
        let mut nodes = find_nodes(&view, &request)?;
        if is_for_all {
            nodes.sort_by_key(|node| survey.servers.iter().any(|server| server.is_leader && server.runs_on(node)));
            request.nodes = nodes.iter().map(|node| node.key.name().to_owned()).collect();

            for server in survey.servers.iter().filter(|server| !nodes.iter().any(|node| server.runs_on(node))) {
                warnings.push(format!("server {} is not rebooted, because its machine is not a node", server.name));
            }
        }

        // The checks above have passed, so every server votes.
        let servers =
            survey.servers.into_iter().map(|it| KnownServer { name: it.name, address: it.address, is_voter: true });
        let servers: Vec<KnownServer> = servers.collect();

        let memory = (self.measured_memory)();
        let forecast = task::blocking("reboot plan", move || {
            let began = Instant::now();
            let goes_on = || began.elapsed() < FORECAST_TIMEOUT;
            plan_reboot(&view, request, &memory, &servers, Timestamp::now(), &mut rand::random::<u64>, &goes_on)
        });

        let mut plan = forecast.await.map_err(Status::internal)??;
        plan.warnings.extend(warnings);
        Ok(plan)
    }

    async fn start_reboot(&self, view: &View, request: RebootRequest, user: &str) -> StatusResult<RollingReboot> {
        // The client repeats a command whose answer was lost.
        if let Some(started) = reboot::stored(view).filter(|stored| stored.request.id == request.id) {
            return Ok(started);
        }
        if request.skips_drain && view.count(&NODES) > 1 {
            return Err(refusal("a node has joined since the plan was made; run the command again"));
        }

        let survey = self.survey_for_reboot().await;
        let servers = survey.server_names();
        self.check_reboot(view, &request, survey).await?;

        let started = RollingReboot::new(request, servers, Timestamp::now());
        self.store_reboot(view, &started, Some(user)).await?;
        Ok(started)
    }

    /// Fails unless every machine of the request could be rebooted now. Returns warnings.
    async fn check_reboot(
        &self,
        view: &View,
        request: &RebootRequest,
        mut survey: RebootSurvey,
    ) -> StatusResult<Vec<String>> {
        require_idle(&StoredUpgrade::read(view).state)?;
        require_no_reboot(view)?;
        if request.id.is_empty() || request.timeout_seconds == 0 {
            return Err(Status::bad_request("a reboot needs an id and a timeout"));
        }

        let mut warnings = Vec::new();
        for node in find_nodes(view, request)? {
            let name = node.key.name();
            survey.report = self.order_agent(name, RebootOrder::ReportBoot).await.ok();
            if let Err(why) = survey.clearance(node) {
                return Err(refusal(format!("node/{name} cannot be rebooted: {why}")));
            }
            if survey.report.as_ref().is_some_and(|report| report.ability == RebootAbility::Simulated) {
                warnings.push(format!("{name} belongs to a local cluster, so only its agent restarts"));
            }
        }
        Ok(warnings)
    }
}

fn find_nodes<'v>(view: &'v View, request: &RebootRequest) -> StatusResult<Vec<&'v Object>> {
    if request.nodes.is_empty() {
        return Err(refusal("there is no node to reboot"));
    }

    let mut seen = BTreeSet::new();
    let mut nodes: Vec<&Object> = Vec::new();
    for name in &request.nodes {
        if !seen.insert(name) {
            return Err(Status::bad_request(format!("node/{name} is listed twice")));
        }
        match view.object(&Key::new(NODES, "", name.as_str())) {
            Some(node) => nodes.push(node),
            None => return Err(refusal(format!("there is no node {name}; `copepod get nodes` lists the nodes"))),
        }
    }
    Ok(nodes)
}
