//! Takes steps with the product: the client's decisions, the Compose conversion, the registry and all controllers.
//!
//! `client` and `server` replace the requests between them. This file plants bugs by changing what one part passes to
//! the next.

use std::{collections::BTreeMap, rc::Rc};

use copepod_api::{
    ClusterLevel, Patch, Request, RequestAction,
    json::text_at,
    k8s_openapi::api::{
        apps::v1::Deployment,
        core::v1::{Pod, Secret},
    },
    pulled_images::TagRefresh,
    releases::ReleasePhase,
    request::TxnPurpose,
    transactions::{ApplyCause, ApplyRequest},
};
use copepod_project::{
    checkout::ProjectCheckout,
    compose::{ComposeOrigin, ProjectInput, recording::ProjectRecording, variables::edit::VariableEdit},
    paths::{SourcePath, SourcePaths},
    plan::{DeployIntent, plan, rollback::keeping_variables, variables::plan_variables},
};
use serde_json::{Value, json};

use super::{
    client::{SimulatedClient, SimulatedDisk},
    node::{self, FAULT, SimulatedNode},
    rules::Process,
    server,
    steps::{Deployer, Edit, Fault, PRODUCTION, SERVICES, TeamCheckout, TeamStep},
};
use crate::control_loops::{
    Cluster,
    releases::{ada, cluster_at},
};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum PlantedBug {
    NodePullsTag,
    EnvSetResolvesTags,
    EnvSetResetsScale,
    RollbackMerges,
    AutomaticRollbackRestoresEverything,
}

#[derive(Clone)]
pub(super) struct Product {
    cluster: Cluster,
    node: SimulatedNode,
    bug: Option<PlantedBug>,
    /// The number of the release that was live after each step.
    past: Vec<u64>,
}

impl Product {
    pub fn new(bug: Option<PlantedBug>) -> Product {
        let mut node = SimulatedNode::default();
        node.ignores_pins = bug == Some(PlantedBug::NodePullsTag);
        let mut product = Product { cluster: cluster_at(ClusterLevel::NEWEST), node, bug, past: Vec::new() };

        let values = PRODUCTION.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let edit = VariableEdit { files: vec![("/Ada/.env".into(), values)], ..VariableEdit::default() };
        product.change_variables(&edit).unwrap();
        product
    }

    pub fn pods(&self) -> [Vec<Process>; 2] {
        SERVICES.map(|service| self.node.pods(&self.cluster.view, service).into_values().collect())
    }

    /// Takes a step, and waits for all its effects. Returns the error of the client, if it refuses.
    pub fn take(&mut self, step: &TeamStep) -> Result<(), String> {
        let result = self.begin(step);
        self.settle();

        let pod = self.node.pods(&self.cluster.view, "web").pop_first();
        if pod.is_some_and(|(_, process)| node::has_fault(&process, Fault::OnceLive)) {
            self.web_exits([1, 1, 1], false);
        }
        if self.bug == Some(PlantedBug::AutomaticRollbackRestoresEverything)
            && self.cluster.history().problem().is_some()
        {
            self.roll_back(*self.past.last().unwrap());
            self.settle();
        }

        let history = self.cluster.history();
        let live = history.live().unwrap_or_else(|| panic!("no release is live: {result:?}"));
        assert_eq!(live.status.phase, ReleasePhase::Succeeded, "{}", live.status.message);
        self.past.push(live.spec.number);
        result
    }

    fn begin(&mut self, step: &TeamStep) -> Result<(), String> {
        match *step {
            TeamStep::Apply { by, checkout, pull, fault } => {
                let checkout = compose_file(by, checkout, fault);
                let refresh = if pull { TagRefresh::All } else { TagRefresh::ByPolicy };
                let intent = DeployIntent { namespace: "default".into(), refresh, ..DeployIntent::default() };
                let plan = self.client().decide(|facts| plan(&intent, &checkout, facts))?;
                self.send(server::received(&plan));
            }
            TeamStep::EnvSet { name, value, fault } => {
                let mut edit = VariableEdit::default();
                edit.variables.insert(name.into(), Some(value.to_string()));
                edit.variables.extend(fault.map(|fault| (FAULT.into(), Some(format!("{fault:?}")))));
                self.change_variables(&edit)?;
            }
            TeamStep::Rollback { to_step, passes_to: true } => self.roll_back(self.past[to_step]),
            TeamStep::Rollback { passes_to: false, .. } => {
                self.roll_back(self.cluster.history().rollback_target().ok_or("there is no target")?.spec.number);
            }
            TeamStep::RollbackCode { to_step } => {
                let history = self.cluster.history();
                let target = history.get(self.past[to_step]).unwrap();
                let plan = self.client().decide(|facts| keeping_variables(target, facts))?;
                self.send(server::received(&plan));
            }
            TeamStep::Kubectl { service, edit, value } => {
                self.cluster.submit(&[kubectl(SERVICES[service], edit, value)])
            }
            TeamStep::MoveTag(tag) => *self.node.tags.0.entry(tag.into()).or_default() += 1,
            TeamStep::Scale { service, replicas } => {
                let action = RequestAction::Patch { patch: Patch::Merge(json!({"spec": {"replicas": replicas}})) };
                let mut request = Request::of::<Deployment>(&ada(), "default", SERVICES[service], "scale", action);
                request.options.field_manager = "kubectl".to_owned();
                self.cluster.submit(&[request]);
            }
            TeamStep::LosePods(service) => {
                for pod in self.node.pods(&self.cluster.view, SERVICES[service]).keys() {
                    self.cluster.submit(&[Request::delete::<Pod>(&ada(), "default", pod, Default::default())]);
                }
            }
            TeamStep::ExitsAndOneCrash => self.web_exits([0, 0, 1], true),
        }
        Ok(())
    }

    /// The second round is for controllers that wait briefly.
    fn settle(&mut self) {
        for seconds in [0, 3] {
            self.cluster.advance_clock(seconds);
            self.cluster.settle_with(&mut |cluster| self.node.play(cluster));
        }
    }

    fn web_exits(&mut self, codes: [i32; 3], is_ready: bool) {
        for (code, n_restarts) in codes.into_iter().zip(1..) {
            let (pod, _) = self.node.pods(&self.cluster.view, "web").pop_first().unwrap();
            self.cluster.submit(&[node::restart(&pod, n_restarts, code, is_ready)]);
            self.settle();
        }
    }

    fn client(&self) -> SimulatedClient<'_> {
        static DISK: SimulatedDisk = SimulatedDisk { files: Vec::new(), repositories: Vec::new() };
        SimulatedClient { view: &self.cluster.view, node: &self.node, disk: &DISK, refresh: None }
    }

    fn change_variables(&mut self, edit: &VariableEdit) -> Result<(), String> {
        let refresh = (self.bug == Some(PlantedBug::EnvSetResolvesTags)).then_some(TagRefresh::ByPolicy);
        let client = SimulatedClient { refresh, ..self.client() };
        let plan = client.decide(|facts| plan_variables("default", "shop", edit, None, facts))?;

        let mut request = server::received(&plan);
        if self.bug == Some(PlantedBug::EnvSetResetsScale) {
            request.cause = Some(ApplyCause::Files);
        }
        self.send(request);
        Ok(())
    }

    fn roll_back(&mut self, number: u64) {
        self.send(server::rollback_request("shop", number));
    }

    fn send(&mut self, request: ApplyRequest) {
        let mut start = server::prepare(&self.cluster, request).unwrap();
        if self.bug == Some(PlantedBug::RollbackMerges) {
            for write in &mut start.writes {
                write.options.purpose = Some(TxnPurpose::Apply("shop".into()));
            }
        }
        server::commit(&mut self.cluster, start);
    }
}

/// Returns what `apply -f compose.yaml` reads on a deployer's machine.
fn compose_file(deployer: Deployer, checkout: TeamCheckout, fault: Option<Fault>) -> ProjectCheckout {
    let faults = BTreeMap::from_iter(fault.map(|fault| (FAULT, format!("{fault:?}"))));
    let file = json!({"services": {
        "web": {
            "image": "web:latest", "pull_policy": "always", "env_file": ".env", "environment": faults,
            "deploy": {"update_config": {"failure_action": "rollback"}},
        },
        "worker": {
            "image": "worker:${TAG:-latest}", "environment": {"QUEUE": "${QUEUE}", "LOG": checkout.log},
            "deploy": {"replicas": "${WORKERS}"},
        },
    }});
    let dot_env = match deployer {
        Deployer::Ada => Some(PRODUCTION.map(|(name, value)| format!("{name}={value}\n")).concat()),
        Deployer::Bob => Some("QUEUE=test\nWORKERS=3\nDEBUG=1\nNEW=local\n".to_owned()),
        Deployer::Ci => None,
    };

    let command = ProjectRecording {
        name: "shop".into(),
        directory: format!("/{deployer:?}"),
        files: vec![("compose.yaml".into(), file.to_string())],
        ..ProjectRecording::default()
    };
    let machine = ProjectRecording {
        environment: BTreeMap::from_iter(checkout.tag.map(|tag| ("TAG".into(), tag.into()))),
        env_files: BTreeMap::from_iter(dot_env.map(|text| (".env".into(), text))),
        ..command.clone()
    };

    let path = SourcePath::File(format!("{}/compose.yaml", command.directory));
    let paths = SourcePaths { paths: vec![path], ..SourcePaths::default() };
    let project = ProjectInput::of_files(command, Rc::new(machine), ComposeOrigin::File);
    ProjectCheckout { paths, ..ProjectCheckout::of_compose(project) }
}

fn kubectl(service: &str, edit: Edit, value: usize) -> Request {
    let text = format!("fix-{value}");
    let mut request = match edit {
        Edit::Image => patch_container(&json!({"name": service, "image": format!("fix:{value}")})),
        Edit::Variable(name) => patch_container(&json!({"name": service, "env": [{"name": name, "value": text}]})),
        Edit::Secret(name) => Request::merge::<Secret>(
            &ada(),
            "default",
            &format!("shop-{service}-env"),
            json!({"stringData": {name: text}}),
        ),
    };
    request.options.field_manager = "kubectl-patch".to_owned();
    request
}

fn patch_container(container: &Value) -> Request {
    let patch = Patch::Strategic(json!({"spec": {"template": {"spec": {"containers": [container]}}}}));
    Request::of::<Deployment>(&ada(), "default", text_at(container, "name"), "", RequestAction::Patch { patch })
}
