//! Draws sequences of steps from seeds.

use super::{
    rules::Model,
    steps::{Deployer, Edit, Fault, TeamCheckout, TeamStep, WEB, WORKER},
};

/// A rollback goes back at most this many steps, so that its release is still kept.
const ROLLBACK_STEPS_MAX: usize = 8;

pub(super) const FIRST_APPLY: TeamStep =
    TeamStep::Apply { by: Deployer::Ada, checkout: TeamCheckout { tag: None, log: "info" }, pull: false, fault: None };

/// Returns `FIRST_APPLY`, followed by random steps.
pub(super) fn sequence(seed: u64, n_steps: usize) -> Vec<TeamStep> {
    let mut model = Model::new();
    model.take(&FIRST_APPLY);

    let random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut generator =
        StepGenerator { steps: vec![FIRST_APPLY], random, model, is_target: vec![true], default_target: None };
    while generator.steps.len() <= n_steps {
        if let Some(step) = generator.draw() {
            generator.push(step);
        }
    }
    generator.steps
}

struct StepGenerator {
    steps: Vec<TeamStep>,
    random: u64,
    model: Model,
    /// For each step: whether the release that was live after it can be a target. The rules do not say which manual
    /// edits the record of an automatic rollback has, so such a record is not used.
    is_target: Vec<bool>,
    /// The step to which `rollback` without `--to` must return, where the last change alone decides that.
    default_target: Option<usize>,
}

impl StepGenerator {
    fn below(&mut self, limit: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % limit
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    fn draw(&mut self) -> Option<TeamStep> {
        let index = self.steps.len();
        let service = self.below(2);
        let fault = [Fault::AtStart, Fault::OnceLive].get(self.below(8)).copied();

        Some(match self.below(22) {
            0..4 => {
                let by = self.pick(&[Deployer::Ada, Deployer::Bob, Deployer::Ci]);
                let tag = self.pick(&[None, None, Some("1"), Some("1"), Some("1"), Some("2")]);
                let checkout = TeamCheckout { tag, log: self.pick(&["info", "info", "debug"]) };
                TeamStep::Apply { by, checkout, pull: self.below(4) == 0, fault }
            }
            4..7 => TeamStep::EnvSet {
                name: self.pick(&["GREETING", "QUEUE", "WORKERS", "NEW"]),
                value: self.below(3),
                fault,
            },
            7..9 => {
                TeamStep::Rollback { to_step: self.default_target.filter(|it| self.is_target[*it])?, passes_to: false }
            }
            9..11 => {
                let to_step = index - 1 - self.below(index.min(ROLLBACK_STEPS_MAX));
                self.is_target[to_step].then_some(TeamStep::Rollback { to_step, passes_to: true })?
            }
            11..14 => {
                let of_file = if service == WEB { Edit::Secret("GREETING") } else { Edit::Variable("LOG") };
                let edit = self.pick(&[Edit::Image, of_file, Edit::Variable("QUEUE"), Edit::Variable("EXTRA")]);
                TeamStep::Kubectl { service, edit, value: index }
            }
            14..18 => TeamStep::MoveTag(self.pick(&["web:latest", "worker:latest", "worker:1"])),
            // Without a pod of `web`, no release could fail.
            18..20 => {
                TeamStep::Scale { service, replicas: if service == WORKER { self.below(3) } else { 1 + self.below(2) } }
            }
            20 => TeamStep::LosePods(service),
            _ => TeamStep::ExitsAndOneCrash,
        })
    }

    fn push(&mut self, step: TeamStep) {
        let index = self.steps.len();
        let is_refused = self.model.refuses(&step);
        self.model.take(&step);

        let mut is_target = self.is_target[index - 1];
        match step {
            _ if is_refused => (),
            TeamStep::Apply { fault: Some(_), .. } | TeamStep::EnvSet { fault: Some(_), .. } => {
                is_target = !self.model.is_edited();
                self.default_target = Some(index);
            }
            TeamStep::Apply { .. } | TeamStep::EnvSet { .. } => {
                is_target = true;
                self.default_target = self.model.has_just_released().then_some(index - 1);
            }
            TeamStep::Rollback { .. } => {
                is_target = true;
                self.default_target = None;
            }
            // Only the edit of a workload changes the target. The edit of a Secret does not.
            TeamStep::Kubectl { edit: Edit::Image | Edit::Variable(_), .. } => self.default_target = Some(index),
            _ => (),
        }

        self.is_target.push(is_target);
        self.steps.push(step);
    }
}
