//! The reference model: which image, variables and scale each service must have. It uses no code of the product.
//!
//! `web` has env files, automatic rollback, and no number of replicas in the file. Its image is built if the first apply
//! builds it, and otherwise has the pull policy `always`. `worker` takes its tag from the shell, and its number of
//! replicas from a variable.

use std::collections::{BTreeMap, BTreeSet};

use super::steps::{Edit, Fault, ModelVariables, OVERRIDE, PRODUCTION, TeamCheckout, TeamStep, WEB, WORKER};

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
    /// Without the values that stored ones hide.
    checkout: TeamCheckout,
    stored: ModelVariables,
    images: [String; 2],
}

impl Released {
    /// Stored values win over every local source.
    fn with_checkout(self, checkout: TeamCheckout) -> Released {
        let unless_stored = |name, value: Option<&'static str>| value.filter(|_| !self.stored.contains_key(name));
        let checkout = TeamCheckout {
            tracked: unless_stored("MODE", checkout.tracked),
            untracked: unless_stored("TOKEN", checkout.untracked),
            shell: unless_stored("REGION", checkout.shell),
            ..checkout
        };
        Released { checkout, ..self }
    }

    fn processes(&self) -> [Process; 2] {
        let Released { checkout, stored, images } = self;
        let region = stored.get("REGION").map(String::as_str).or(checkout.shell).unwrap_or("default");

        let mut web = variables(&[("MODE", checkout.tracked), ("TOKEN", checkout.untracked)]);
        web.extend(stored.clone());
        let worker = variables(&[
            ("QUEUE", Some(&stored["QUEUE"])),
            ("LOG", Some(checkout.log)),
            ("REGION", Some(region)),
            ("TRACE", checkout.has_override.then_some("1")),
        ]);
        [(WEB, web), (WORKER, worker)].map(|(service, variables)| Process { image: images[service].clone(), variables })
    }

    /// Returns the inputs that only the deployer's machine had.
    fn local_inputs(&self) -> BTreeSet<&'static str> {
        let TeamCheckout { tag, shell, untracked, has_override, .. } = self.checkout;
        let all = [tag.and(Some("TAG")), shell.and(Some("REGION")), untracked.and(Some("TOKEN"))];
        all.into_iter().flatten().chain(has_override.then_some(OVERRIDE)).collect()
    }

    fn n_workers(&self) -> usize {
        self.stored["WORKERS"].parse().unwrap()
    }
}

#[derive(Clone, Default)]
pub(super) struct Model {
    tags: Tags,
    is_built: bool,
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

    /// Returns what the pushed tag of `web` must mean. Nobody pushes it directly, so that is always the live image.
    pub fn pushed_tag(&self) -> Option<&str> {
        self.is_built.then_some(&self.live.images[WEB])
    }

    /// An apply fails if it is overtaken, or would lose a value of the shell or an untracked file. A line of a tracked
    /// file may be removed. Nothing else fails, whatever was edited.
    pub fn refuses(&self, step: &TeamStep) -> bool {
        let TeamStep::Apply { checkout, fault, .. } = *step else { return false };

        let next = self.live.clone().with_checkout(checkout).local_inputs();
        fault == Some(Fault::Overtaken) || self.live.local_inputs().difference(&next).any(|name| *name != OVERRIDE)
    }

    /// Returns the shell variables and the override file that an apply must announce, because they are new.
    pub fn announces(&self, step: &TeamStep) -> BTreeSet<&'static str> {
        let TeamStep::Apply { checkout, .. } = *step else { return BTreeSet::new() };

        let mut new = &self.live.clone().with_checkout(checkout).local_inputs() - &self.live.local_inputs();
        // The Compose file lists the env file that has this variable.
        new.remove("TOKEN");
        new
    }

    pub fn take(&mut self, step: &TeamStep) {
        let mut next = self.live.clone();
        match *step {
            _ if self.refuses(step) => (),
            TeamStep::Apply { fault: Some(Fault::Migration), .. } => (),
            // The result does not depend on who applies, because a local `.env` has no effect.
            TeamStep::Apply { checkout, pull, build, fault, .. } => {
                if let Some(version) = build {
                    self.is_built = true;
                    next.images[WEB] = self.tags.resolve(&format!("v{version}"));
                } else if !self.is_built {
                    next.images[WEB] = self.tags.resolve("web:latest");
                }
                if pull || checkout.tag != next.checkout.tag || self.past.is_empty() {
                    next.images[WORKER] = self.tags.resolve(&format!("worker:{}", checkout.tag.unwrap_or("latest")));
                }
                self.replicas[WORKER] = next.n_workers();
                self.release(next.with_checkout(checkout), fault.is_some());
            }
            TeamStep::EnvSet { name, value, fault } => {
                next.stored.insert(name.into(), value.to_string());
                if next.n_workers() != self.live.n_workers() {
                    self.replicas[WORKER] = next.n_workers();
                }
                self.release(next.with_checkout(self.live.checkout), fault.is_some());
            }
            TeamStep::Rollback { to_step, .. } => {
                self.live = self.past[to_step].clone();
                self.running = self.live.processes();
            }
            TeamStep::RollbackCode { to_step } => {
                let Released { checkout: old, images, .. } = self.past[to_step].clone();
                let checkout = TeamCheckout { untracked: next.checkout.untracked, shell: next.checkout.shell, ..old };
                self.live = Released { images, ..next }.with_checkout(checkout);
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

        for ((running, old), new) in self.running.iter_mut().zip(self.live.processes()).zip(next.processes()) {
            running.image = new.image;
            running.variables.retain(|name, _| !old.variables.contains_key(name));
            running.variables.extend(new.variables);
        }
        self.live = next;
    }
}

/// Returns the variables that have a value.
fn variables(all: &[(&str, Option<&str>)]) -> ModelVariables {
    all.iter().filter_map(|&(name, value)| Some((name.to_owned(), value?.to_owned()))).collect()
}
