//! Runs the commands with the product, and notes which application each object and project belongs to.

use std::{collections::BTreeMap, rc::Rc};

use copepod_api::{
    Key, Revision,
    k8s_openapi::api::{apps::v1::Deployment, core::v1::Secret},
    pulled_images::without_pin,
    releases::RELEASES,
    request::TxnPurpose,
    resource::{CONFIG_MAPS, DEPLOYMENTS, SECRETS, SERVICES},
    transactions::{ApplyRequest, ObjectPlace, TxnAction, TxnObject},
};
use copepod_project::{
    checkout::ProjectCheckout,
    compose::variables::edit::VariableEdit,
    deletion::plan_deletion,
    identity::{ProjectClues, ProjectUse, identify},
    plan::{DeployIntent, plan, variables::plan_variables},
};

use super::{
    super::{
        client::{SimulatedClient, SimulatedDisk},
        node::SimulatedNode,
        server,
    },
    applications::{Application, CheckoutCommand, CheckoutStep, Deployed, Form, STRANGER},
    checkouts::{self, VARIABLE},
};
use crate::control_loops::{Cluster, releases::cluster};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum IdentityBug {
    /// A command ignores the working directory unless it has a Compose file.
    OnlyComposeFilesSelect,
}

#[derive(Clone)]
pub(super) struct IdentityProduct {
    cluster: Cluster,
    node: SimulatedNode,
    disk: Rc<SimulatedDisk>,
    bug: Option<IdentityBug>,
    n_steps: usize,
    /// The revision of each object after the last step, and the application whose command has created it.
    objects: BTreeMap<Key, (Revision, Option<&'static Application>)>,
    /// The application whose command has first written to each project.
    projects: BTreeMap<String, Option<&'static Application>>,
    /// The project that the last step has written to.
    written: Option<String>,
}

impl IdentityProduct {
    pub fn new(bug: Option<IdentityBug>) -> IdentityProduct {
        let mut product = IdentityProduct {
            cluster: cluster(),
            node: SimulatedNode::default(),
            disk: Rc::new(checkouts::disk()),
            bug,
            n_steps: 0,
            objects: BTreeMap::new(),
            projects: BTreeMap::new(),
            written: None,
        };
        product.check_others(None).unwrap();
        product
    }

    /// Takes a step, and waits for all its effects. Returns the error of the command, if it is refused.
    pub fn take(&mut self, step: &CheckoutStep) -> Result<(), String> {
        self.n_steps += 1;
        let CheckoutStep { application, top, .. } = *step;
        match step.command {
            CheckoutCommand::Apply { has_worker, prunes } => {
                self.apply(&checkouts::files(application, top, self.n_steps, has_worker), prunes)
            }
            CheckoutCommand::Rollback => self.roll_back(&self.project_here(step, ProjectUse::Releases)?),
            CheckoutCommand::RollbackByName => {
                let [web, _] = application.workloads();
                let name =
                    if application.form == Form::PipedSecret { format!("secret/{}", application.name) } else { web };
                self.roll_back(&self.project_named(&name, ProjectUse::Releases)?)
            }
            CheckoutCommand::EnvSet => self.set_variable(&self.project_here(step, ProjectUse::SetVariables)?),
            CheckoutCommand::Delete => self.delete(&checkouts::files(application, top, self.n_steps, true)),
            CheckoutCommand::DeleteNamesakes => {
                // The same `name:` would be the same project.
                let form = if application.is_compose() { Form::Compose } else { application.form };
                self.delete(&checkouts::files(&Application { form, ..*application }, STRANGER, self.n_steps, true))
            }
        }
    }

    /// Fails if the last step has written to an object or a project of another application than the one that it means.
    pub fn check_others(&mut self, meant: Option<&'static Application>) -> Result<(), String> {
        let mut objects = BTreeMap::new();
        for resource in [DEPLOYMENTS, SERVICES, SECRETS, CONFIG_MAPS, RELEASES] {
            for object in self.cluster.view.objects(&resource, Some("default")) {
                let owner = self.objects.get(&object.key).map_or(meant, |(_, owner)| *owner);
                objects.insert(object.key.clone(), (object.revision, owner));
            }
        }

        for (key, before @ (_, owner)) in &self.objects {
            if *owner != meant && objects.get(key) != Some(before) {
                return Err(format!("a command that means {meant:?} has changed {key} of {owner:?}"));
            }
        }
        self.objects = objects;

        let Some(project) = self.written.take() else { return Ok(()) };
        let owner = *self.projects.entry(project.clone()).or_insert(meant);
        if owner != meant {
            return Err(format!("a command that means {meant:?} has written to the project {project} of {owner:?}"));
        }
        Ok(())
    }

    pub fn objects(&self, application: &Application) -> [Option<Deployed>; 2] {
        let view = &self.cluster.view;
        if application.form == Form::PipedSecret {
            let secret = view.get::<Secret>("default", application.name);
            let version = secret.map(|it| String::from_utf8(it.data.as_ref().unwrap()["version"].0.clone()).unwrap());
            return [version.map(|version| Deployed { version: version.parse().unwrap(), variable: 0 }), None];
        }

        application.workloads().map(|name| {
            let deployment = view.get::<Deployment>("default", &name)?;
            let container = &deployment.spec.as_ref().unwrap().template.spec.as_ref().unwrap().containers[0];
            let (_, version) = without_pin(container.image.as_ref().unwrap()).rsplit_once(':').unwrap();
            let variable = container.working_dir.as_ref().unwrap().trim_start_matches('/');
            Some(Deployed { version: version.parse().unwrap(), variable: variable.parse().unwrap() })
        })
    }

    pub fn apply(&mut self, checkout: &ProjectCheckout, prunes: bool) -> Result<(), String> {
        let intent = DeployIntent { namespace: "default".into(), prunes, ..DeployIntent::default() };
        let plan = self.client().decide(|facts| plan(&intent, checkout, facts))?;
        self.send(&plan.request.release.as_ref().unwrap().project, server::received(&plan))
    }

    pub fn project_named(&self, name: &str, usage: ProjectUse) -> Result<String, String> {
        self.project(&ProjectCheckout::default(), Some(name), usage)
    }

    pub fn project(&self, checkout: &ProjectCheckout, name: Option<&str>, usage: ProjectUse) -> Result<String, String> {
        let clues = ProjectClues { name, ..ProjectClues::new(usage, "default", checkout) };
        let identity = self.client().decide(|facts| identify(&clues, facts))?;
        Ok(identity.ok_or("this directory has no project")?.project)
    }

    fn project_here(&self, step: &CheckoutStep, usage: ProjectUse) -> Result<String, String> {
        let mut checkout = checkouts::working_directory(step);
        if self.bug == Some(IdentityBug::OnlyComposeFilesSelect) && checkout.compose.is_empty() {
            checkout = ProjectCheckout::default();
        }
        self.project(&checkout, None, usage)
    }

    fn roll_back(&mut self, project: &str) -> Result<(), String> {
        let history = copepod_releases::history(&self.cluster.view, "default", project);
        let target = history.rollback_target().ok_or_else(|| format!("{project} has no earlier release"))?;
        self.send(project, server::rollback_request(project, target.spec.number))
    }

    fn set_variable(&mut self, project: &str) -> Result<(), String> {
        let variables = [(VARIABLE.to_owned(), Some(self.n_steps.to_string()))].into();
        let edit = VariableEdit { variables, ..VariableEdit::default() };
        let plan = self.client().decide(|facts| plan_variables("default", project, &edit, None, facts))?;
        self.send(project, server::received(&plan))
    }

    /// Deletes as a script does, which cannot confirm a guess.
    fn delete(&mut self, checkout: &ProjectCheckout) -> Result<(), String> {
        let plan = self.client().decide(|facts| plan_deletion("default", None, checkout, facts))?;
        if plan.is_all_foreign || plan.guess.is_some_and(|guess| !guess.is_copy) {
            return Err("the objects belong to another project".to_owned());
        }

        let view = &self.cluster.view;
        let history = plan.release.map(|order| copepod_releases::history(view, "default", &order.project));
        let releases = history.iter().flat_map(|history| history.all().iter().rev());
        let releases = releases.map(|release| Key::new(RELEASES, "default", release.metadata.name.as_str()));
        let keys = releases.chain(plan.manifests.iter().rev().map(|manifest| manifest.key()));

        let deletion = |key: Key| TxnObject {
            place: ObjectPlace::of(&key),
            version: "v1".to_owned(),
            action: TxnAction::Delete { uid: None, grace_period: None },
        };
        let objects = keys.filter(|key| view.object(key).is_some()).map(deletion).collect();
        self.commit(ApplyRequest { objects, purpose: Some(TxnPurpose::DeleteInOrder), ..ApplyRequest::default() })
    }

    fn send(&mut self, project: &str, request: ApplyRequest) -> Result<(), String> {
        self.written = Some(project.to_owned());
        self.commit(request)
    }

    fn commit(&mut self, request: ApplyRequest) -> Result<(), String> {
        let start = server::prepare(&self.cluster, request).map_err(|refusal| refusal.to_string())?;
        server::commit(&mut self.cluster, start);

        // The second round is for controllers that wait briefly.
        self.cluster.settle();
        self.cluster.wait(3);
        Ok(())
    }

    fn client(&self) -> SimulatedClient<'_> {
        SimulatedClient { view: &self.cluster.view, node: &self.node, disk: &self.disk, refresh: None }
    }
}
