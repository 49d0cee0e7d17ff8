//! The reference model: which image, variables and scale each service must have. It uses no code of the product.
//!
//! `web` has an env file, the pull policy `always`, automatic rollback, and no number of replicas in the file. `worker`
//! takes its tag from the shell, and its number of replicas from a variable.

use std::collections::BTreeMap;

use super::steps::{Edit, ModelVariables, PRODUCTION, TeamCheckout, TeamStep, WEB, WORKER};

/// The builds that tags refer to. A tag that has never moved has build 0.
#[derive(Clone, Default)]
pub(super) struct Tags(pub BTreeMap<String, usize>);

impl Tags {
    pub fn resolve(&self, tag: &str) -> String {
        format!("{tag} build {}", self.0.get(tag).unwrap_or(&0))
    }
}

/// What one pod runs.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Process {
    pub image: String,
    pub variables: ModelVariables,
}

#[derive(Clone, Default, PartialEq)]
struct Released {
    checkout: TeamCheckout,
    stored: ModelVariables,
    images: [String; 2],
}

impl Released {
    fn processes(&self) -> [Process; 2] {
        let mut variables =
            [self.stored.clone(), ModelVariables::from([("QUEUE".into(), self.stored["QUEUE"].clone())])];
        variables[WORKER].insert("LOG".into(), self.checkout.log.into());
        [WEB, WORKER].map(|it| Process { image: self.images[it].clone(), variables: variables[it].clone() })
    }

    fn n_workers(&self) -> usize {
        self.stored["WORKERS"].parse().unwrap()
    }
}

#[derive(Clone, Default)]
pub(super) struct Model {
    tags: Tags,
    live: Released,
    running: [Process; 2],
    replicas: [usize; 2],
    /// The release that was live after each step.
    past: Vec<Released>,
}

impl Model {
    pub fn new() -> Model {
        let stored = PRODUCTION.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        Model { live: Released { stored, ..Released::default() }, replicas: [1, 1], ..Model::default() }
    }

    pub fn pods(&self) -> [Vec<Process>; 2] {
        [WEB, WORKER].map(|service| vec![self.running[service].clone(); self.replicas[service]])
    }

    /// An apply that would lose a supplied value fails. Nothing else does, whatever was edited.
    pub fn refuses(&self, step: &TeamStep) -> bool {
        matches!(step, TeamStep::Apply { checkout, .. } if checkout.tag.is_none() && self.live.checkout.tag.is_some())
    }

    pub fn take(&mut self, step: &TeamStep) {
        let mut next = self.live.clone();
        match *step {
            _ if self.refuses(step) => (),
            // The result does not depend on who applies, because a local `.env` has no effect.
            TeamStep::Apply { checkout, pull, fault, .. } => {
                next.images[WEB] = self.tags.resolve("web:latest");
                if pull || checkout.tag != next.checkout.tag || self.past.is_empty() {
                    next.images[WORKER] = self.tags.resolve(&format!("worker:{}", checkout.tag.unwrap_or("latest")));
                }
                self.replicas[WORKER] = next.n_workers();
                self.release(Released { checkout, ..next }, fault.is_some());
            }
            TeamStep::EnvSet { name, value, fault } => {
                next.stored.insert(name.into(), value.to_string());
                if next.n_workers() != self.live.n_workers() {
                    self.replicas[WORKER] = next.n_workers();
                }
                self.release(next, fault.is_some());
            }
            TeamStep::Rollback { to_step, .. } => {
                self.live = self.past[to_step].clone();
                self.running = self.live.processes();
            }
            TeamStep::RollbackCode { to_step } => {
                self.live = Released { stored: next.stored, ..self.past[to_step].clone() };
                self.running = self.live.processes();
            }
            TeamStep::Kubectl { service, edit: Edit::Image, value } => {
                self.running[service].image = self.tags.resolve(&format!("fix:{value}"));
            }
            TeamStep::Kubectl { service, edit: Edit::Variable(name) | Edit::Secret(name), value } => {
                self.running[service].variables.insert(name.into(), format!("fix-{value}"));
            }
            TeamStep::MoveTag(tag) => *self.tags.0.entry(tag.into()).or_default() += 1,
            TeamStep::Scale { service, replicas } => self.replicas[service] = replicas,
            TeamStep::LosePods(_) | TeamStep::ExitsAndOneCrash => (),
        }
        self.past.push(self.live.clone());
    }

    /// Returns whether the pods differ from those of the live release.
    pub fn is_edited(&self) -> bool {
        self.running != self.live.processes()
    }

    /// Returns whether the last step changed what is released.
    pub fn has_just_released(&self) -> bool {
        matches!(&self.past[..], [.., before, after] if before != after)
    }

    /// The file wins over edits of its fields, and other fields stay. After a failure, everything is as before.
    fn release(&mut self, next: Released, fails: bool) {
        if fails {
            return;
        }

        for (running, released) in self.running.iter_mut().zip(next.processes()) {
            running.image = released.image;
            running.variables.extend(released.variables);
        }
        self.live = next;
    }
}
