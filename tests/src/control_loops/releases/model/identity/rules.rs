//! The reference: which application a command means, and the versions that each application has had.
//!
//! It knows the application of every checkout, so it compares no paths, commits or names of objects.

use std::collections::BTreeMap;

use super::applications::{APPLICATIONS, Application, CheckoutCommand, CheckoutStep, Deployed, Form, Place, is_in_git};

#[derive(Clone, Default)]
pub(super) struct IdentityModel {
    n_steps: usize,
    /// By the name of each application that is deployed.
    projects: BTreeMap<&'static str, ModelProject>,
    /// By `variables_key`. They survive the deletion of their project.
    variables: BTreeMap<&'static str, usize>,
}

pub(super) struct Expectation {
    /// The only application whose objects may change.
    pub meant: Option<&'static Application>,
    pub is_refused: bool,
}

#[derive(Clone)]
struct ModelProject {
    /// The checkout of the first apply.
    founder: &'static str,
    /// The last one is live, and a rollback removes it.
    releases: Vec<ModelRelease>,
}

#[derive(Clone, Copy)]
struct ModelRelease {
    web: Deployed,
    /// With the checkout from which it was applied.
    worker: Option<(Deployed, &'static str)>,
    /// A worker that has left the files stays as it is until it is pruned.
    is_worker_in_files: bool,
}

impl IdentityModel {
    pub fn objects(&self, application: &Application) -> [Option<Deployed>; 2] {
        let live = self.live(application);
        [live.map(|live| live.web), live.and_then(|live| Some(live.worker?.0))]
    }

    pub fn take(&mut self, step: &CheckoutStep) -> Expectation {
        self.n_steps += 1;
        let meant = match step.command {
            CheckoutCommand::Rollback | CheckoutCommand::EnvSet if !self.matches(step) => self.choice_without_match(),
            CheckoutCommand::DeleteNamesakes => {
                return Expectation { meant: None, is_refused: self.live(step.application).is_some() };
            }
            _ => Some(step.application),
        };
        let Some(application) = meant else { return Expectation { meant, is_refused: true } };

        let mut is_refused = false;
        match step.command {
            CheckoutCommand::Apply { has_worker, prunes } => self.apply(step, has_worker, prunes),
            CheckoutCommand::Rollback | CheckoutCommand::RollbackByName => {
                is_refused = !self.roll_back(application, step.top);
            }
            CheckoutCommand::EnvSet => self.set_variable(application, step.top),
            CheckoutCommand::Delete => _ = self.projects.remove(application.name),
            CheckoutCommand::DeleteNamesakes => unreachable!("it means no application"),
        }
        Expectation { meant, is_refused }
    }

    /// Returns whether the working directory selects its own application.
    fn matches(&self, step: &CheckoutStep) -> bool {
        let CheckoutStep { application, top, .. } = *step;
        if application.is_compose() && step.is_in_folder() {
            return true;
        }

        // Only deployed objects record a path, and a pipe has none. Outside Git, nothing relates two siblings.
        let has_path = self.live(application).is_some() && application.form != Form::PipedSecret;
        has_path && (is_in_git(top) || step.place != Place::Elsewhere)
    }

    /// The exception to the rule: a command in a directory that matches nothing means the namespace's only project,
    /// even though that is another checkout's. Scripts for namespaces with one project rely on it.
    fn choice_without_match(&self) -> Option<&'static Application> {
        let deployed: Vec<_> = APPLICATIONS.iter().filter(|application| self.live(application).is_some()).collect();
        if let [only] = deployed[..] { Some(only) } else { None }
    }

    fn apply(&mut self, step: &CheckoutStep, has_worker: bool, prunes: bool) {
        let CheckoutStep { application, top, .. } = *step;
        let variable = self.variables.get(self.variables_key(application, top)).copied().unwrap_or(0);
        let web = Deployed { version: self.n_steps, variable };

        let is_worker_in_files = has_worker && application.form != Form::PipedSecret;
        let mut worker = self.live(application).and_then(|live| live.worker);
        if is_worker_in_files {
            worker = Some((web, top));
        } else if prunes {
            // Unlike a directory of manifests, a Compose project prunes only what this checkout has applied last.
            worker.take_if(|(_, applied_from)| !application.is_compose() || *applied_from == top);
        }

        let project = self.projects.entry(application.name).or_insert(ModelProject { founder: top, releases: vec![] });
        project.releases.push(ModelRelease { web, worker, is_worker_in_files });
    }

    /// Returns whether there was an earlier release.
    fn roll_back(&mut self, application: &Application, top: &'static str) -> bool {
        let key = self.variables_key(application, top);
        let Some(project) = self.projects.get_mut(application.name).filter(|it| it.releases.len() > 1) else {
            return false;
        };

        project.releases.pop();
        self.variables.insert(key, project.releases.last().unwrap().web.variable);
        true
    }

    fn set_variable(&mut self, application: &Application, top: &'static str) {
        // Manifests have no variables.
        if !application.is_compose() {
            return;
        }

        let value = self.n_steps;
        self.variables.insert(self.variables_key(application, top), value);
        let Some(mut release) = self.live(application) else { return };

        release.web.variable = value;
        if let Some((worker, _)) = release.worker.as_mut().filter(|_| release.is_worker_in_files) {
            worker.variable = value;
        }
        self.projects.get_mut(application.name).unwrap().releases.push(release);
    }

    /// Without `name:`, a clone is a Compose project of its own until one of the checkouts has been applied.
    fn variables_key(&self, application: &Application, top: &'static str) -> &'static str {
        if application.form != Form::Compose {
            return application.name;
        }
        self.projects.get(application.name).map_or(top, |project| project.founder)
    }

    fn live(&self, application: &Application) -> Option<ModelRelease> {
        self.projects.get(application.name)?.releases.last().copied()
    }
}
