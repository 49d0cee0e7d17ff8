//! Takes steps with the product: the client's decisions, the Compose conversion, the registry and all controllers.
//!
//! This file replaces the requests between them, and plants bugs by changing what one part passes to the next.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    ClusterLevel, Patch, Request, RequestAction,
    compose::PROJECT_LABEL,
    json::text_at,
    k8s_openapi::api::{
        apps::v1::Deployment,
        core::v1::{Pod, Secret, Service},
    },
    pulled_images::{DigestQuery, TagRefresh},
    releases::{ReleaseOrder, ReleasePhase, VARIABLES_PREFIX},
    request::{TxnPurpose, managers::CLI_MANAGER},
    resource,
};
use copepod_history::changed_fields;
use copepod_project::compose::{
    ConversionSettings, ProjectInput,
    recording::ProjectRecording,
    stored::StoredProject,
    variables::{edit::VariableEdit, stored::StoredVariables},
};
use copepod_registry::{TxnEnv, transact};
use copepod_releases::{ReleaseDraft, tags};
use serde_json::{Value, json};

use super::{
    node::{self, FAULT, SimulatedNode},
    rules::Process,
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
        let (input, _) = ProjectInput::edited(product.stored(), &edit, None).unwrap();
        product.cluster.submit(&Vec::from_iter(input.stored.variables.to_secrets("shop").iter().map(apply)));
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
                let input = ProjectInput::of_recording(machine(by, checkout, fault), self.stored());
                self.release(&input, if pull { TagRefresh::All } else { TagRefresh::ByPolicy }, "")?;
            }
            TeamStep::EnvSet { name, value, fault } => {
                let mut edit = VariableEdit::default();
                edit.variables.insert(name.into(), Some(value.to_string()));
                edit.variables.extend(fault.map(|fault| (FAULT.into(), Some(format!("{fault:?}")))));
                let (input, _) = ProjectInput::edited(self.stored(), &edit, None).map_err(|it| it.to_string())?;

                match self.bug {
                    Some(PlantedBug::EnvSetResolvesTags) => self.release(&input, TagRefresh::ByPolicy, "set")?,
                    Some(PlantedBug::EnvSetResetsScale) => self.release(&input, TagRefresh::Nothing, "")?,
                    _ => self.release(&input, TagRefresh::Nothing, "set")?,
                }
            }
            TeamStep::Rollback { to_step, passes_to: true } => self.roll_back(self.past[to_step]),
            TeamStep::Rollback { passes_to: false, .. } => {
                self.roll_back(self.cluster.history().rollback_target().ok_or("there is no target")?.spec.number);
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

    /// Returns what the client reads about the project.
    fn stored(&self) -> StoredProject {
        let view = &self.cluster.view;
        let secrets = view.objects(&resource::SECRETS, None).filter(|it| it.key.name().starts_with(VARIABLES_PREFIX));
        let secrets: Vec<Value> = secrets.map(|secret| secret.to_value()).collect();

        let mut stored = StoredProject {
            namespace: "default".into(),
            name: "shop".into(),
            history: Some(self.cluster.history()),
            variables: StoredVariables::from_objects("shop", &secrets).unwrap(),
            level: view.level(),
            ..StoredProject::default()
        };
        if let Some(content) = stored.live().map(|live| copepod_releases::content(view, live).unwrap()) {
            stored.set_released(&content).unwrap();
        }
        stored
    }

    fn release(&mut self, input: &ProjectInput, refresh: TagRefresh, note: &str) -> Result<(), String> {
        let view = &self.cluster.view;
        let mut live = Vec::new();
        for resource in [resource::SECRETS, resource::SERVICES, resource::DEPLOYMENTS] {
            let own = view.objects(&resource, None).filter(|it| it.meta.labels.contains_key(PROJECT_LABEL));
            live.extend(own.map(|object| object.to_value()));
        }

        let salt = format!("salt-{}", self.past.len());
        let settings = ConversionSettings {
            builds: false,
            pruned_set: None,
            live: &live,
            image_volumes: &Default::default(),
            salt: Some(&salt),
            is_lenient: false,
        };
        let (converted, recording, _) = input.convert(&settings).map_err(|errors| errors[0].to_string())?;
        let mut objects = input.stored.variables.to_secrets("shop");
        objects.extend(converted.objects.into_iter().map(|it| it.object));

        let mut requests: Vec<Request> = objects.iter().map(apply).collect();
        requests.iter_mut().for_each(|request| request.options.changes_variables = !note.is_empty());
        let query = DigestQuery { namespace: "default".into(), project: "shop".into(), refresh, objects };
        let order = ReleaseOrder {
            digests: self.resolve_tags(&query),
            namespace: query.namespace,
            project: query.project,
            note: note.into(),
            source: json!(recording),
            ..ReleaseOrder::default()
        };
        self.commit(ReleaseDraft::of_apply(view, order, requests).unwrap());
        Ok(())
    }

    fn resolve_tags(&self, query: &DigestQuery) -> BTreeMap<String, String> {
        let mut digests = BTreeMap::new();
        for need in tags::needs(&self.cluster.view, query) {
            let digest = self.node.digest(need.image.rsplit('/').next().unwrap());
            let choice = need.choose(&[], need.asks_registry(&[]).then_some(Ok(digest)));
            digests.extend(choice.resolved.map(|digest| (choice.image, digest)));
        }
        digests
    }

    fn roll_back(&mut self, number: u64) {
        self.commit(ReleaseDraft::of_rollback(&self.cluster.view, &self.cluster.history(), number, &ada()).unwrap());
    }

    /// Tries a draft and starts it, as the API server does.
    fn commit(&mut self, draft: ReleaseDraft) {
        let Cluster { view, now, .. } = &self.cluster;
        let trial = transact(view, &draft.trial(view), &mut TxnEnv { now: *now, dice: &mut || 7 }).unwrap();

        let mut changed = BTreeSet::new();
        for event in &trial.events {
            let [before, after] =
                [view, &trial.view].map(|view| view.object(&event.object.key).map(|it| it.to_value()));
            if !changed_fields(before, after).is_empty() {
                changed.insert(event.object.key.clone());
            }
        }

        let mut start = draft.start(view, &changed, *now).unwrap();
        if self.bug == Some(PlantedBug::RollbackMerges) {
            for write in &mut start.writes {
                write.options.purpose = Some(TxnPurpose::Apply("shop".into()));
            }
        }
        self.cluster.submit(&[start.writes, start.records].concat());
    }
}

/// Returns the files and the shell of the machine that applies.
fn machine(deployer: Deployer, checkout: TeamCheckout, fault: Option<Fault>) -> ProjectRecording {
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

    ProjectRecording {
        name: "shop".into(),
        directory: format!("/{deployer:?}"),
        files: vec![("compose.yaml".into(), file.to_string())],
        environment: BTreeMap::from_iter(checkout.tag.map(|tag| ("TAG".into(), tag.into()))),
        env_files: BTreeMap::from_iter(dot_env.map(|text| (".env".into(), text))),
        ..ProjectRecording::default()
    }
}

fn apply(manifest: &Value) -> Request {
    let of = match text_at(manifest, "kind") {
        "Secret" => Request::of::<Secret>,
        "Service" => Request::of::<Service>,
        "Deployment" => Request::of::<Deployment>,
        kind => panic!("the project has an unexpected {kind}"),
    };

    let action = RequestAction::Patch { patch: Patch::Apply(manifest.clone()) };
    let mut request = of(&ada(), "default", text_at(manifest, "metadata.name"), "", action);
    request.options.field_manager = CLI_MANAGER.to_owned();
    request.options.purpose = Some(TxnPurpose::Apply("shop".into()));
    request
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
