//! Draws sequences of steps from seeds.

use super::{
    dice::SeededDice,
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

    let dice = SeededDice::new(seed);
    let mut generator =
        StepGenerator { steps: vec![FIRST_APPLY], dice, model, is_target: vec![true], default_target: None };
    while generator.steps.len() <= n_steps {
        if let Some(step) = generator.draw() {
            generator.push(step);
        }
    }
    generator.steps
}

struct StepGenerator {
    steps: Vec<TeamStep>,
    dice: SeededDice,
    model: Model,
    /// For each step: whether the release that was live after it can be a target. The rules do not say which manual
    /// edits the record of an automatic rollback has, so such a record is not used.
    is_target: Vec<bool>,
    /// The step to which `rollback` without `--to` must return, where the last change alone decides that.
    default_target: Option<usize>,
}

impl StepGenerator {
    fn draw(&mut self) -> Option<TeamStep> {
        let index = self.steps.len();
        let service = self.dice.below(2);
        let fault = [Fault::AtStart, Fault::OnceLive].get(self.dice.below(8)).copied();

        Some(match self.dice.below(22) {
            0..4 => {
                let by = self.dice.pick(&[Deployer::Ada, Deployer::Bob, Deployer::Ci]);
                let tag = self.dice.pick(&[None, None, Some("1"), Some("1"), Some("1"), Some("2")]);
                let checkout = TeamCheckout { tag, log: self.dice.pick(&["info", "info", "debug"]) };
                TeamStep::Apply { by, checkout, pull: self.dice.below(4) == 0, fault }
            }
            4..7 => TeamStep::EnvSet {
                name: self.dice.pick(&["GREETING", "QUEUE", "WORKERS", "NEW"]),
                value: self.dice.below(3),
                fault,
            },
            7..9 => {
                TeamStep::Rollback { to_step: self.default_target.filter(|it| self.is_target[*it])?, passes_to: false }
            }
            9..11 => {
                let to_step = index - 1 - self.dice.below(index.min(ROLLBACK_STEPS_MAX));
                let step = self
                    .dice
                    .pick(&[TeamStep::Rollback { to_step, passes_to: true }, TeamStep::RollbackCode { to_step }]);
                self.is_target[to_step].then_some(step)?
            }
            11..14 => {
                let of_file = if service == WEB { Edit::Secret("GREETING") } else { Edit::Variable("LOG") };
                let edit = self.dice.pick(&[Edit::Image, of_file, Edit::Variable("QUEUE"), Edit::Variable("EXTRA")]);
                TeamStep::Kubectl { service, edit, value: index }
            }
            14..18 => TeamStep::MoveTag(self.dice.pick(&["web:latest", "worker:latest", "worker:1"])),
            // Without a pod of `web`, no release could fail.
            18..20 => TeamStep::Scale {
                service,
                replicas: if service == WORKER { self.dice.below(3) } else { 1 + self.dice.below(2) },
            },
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
            TeamStep::Rollback { .. } | TeamStep::RollbackCode { .. } => {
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
