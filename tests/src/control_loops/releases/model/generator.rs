//! Draws sequences of steps from seeds.

use super::{
    dice::SeededDice,
    rules::Model,
    steps::{Edit, Fault, TeamCheckout, TeamMember, TeamStep, WEB, WORKER},
};

/// A rollback goes back at most this many steps, so that its release is still kept.
const ROLLBACK_STEPS_MAX: usize = 8;

/// Sequences with an odd seed build the image of `web`, and the others pull it.
pub(super) fn first_apply(seed: u64) -> TeamStep {
    let checkout = TeamCheckout { log: "info", tracked: Some("a"), ..TeamCheckout::default() };
    TeamStep::Apply { by: TeamMember::Ada, checkout, pull: false, build: (seed % 2 == 1).then_some(0), fault: None }
}

/// Returns the first apply, followed by random steps.
pub(super) fn sequence(seed: u64, n_steps: usize) -> Vec<TeamStep> {
    let first = first_apply(seed);
    let mut model = Model::new();
    model.take(&first);

    let dice = SeededDice::new(seed);
    let mut generator = StepGenerator { steps: vec![first], dice, model, is_target: vec![true], default_target: None };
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

        Some(match self.dice.below(26) {
            0..4 | 22.. => self.draw_apply()?,
            4..7 => TeamStep::EnvSet {
                name: self.dice.pick(&["GREETING", "QUEUE", "WORKERS", "NEW", "MODE", "TOKEN", "REGION"]),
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

    fn draw_apply(&mut self) -> Option<TeamStep> {
        let dice = &mut self.dice;
        let by = dice.pick(&[TeamMember::Ada, TeamMember::Bob, TeamMember::Ci]);
        let checkout = TeamCheckout {
            tag: dice.pick(&[None, None, Some("1"), Some("1"), Some("1"), Some("2")]),
            log: dice.pick(&["info", "info", "debug"]),
            has_override: dice.below(4) == 0,
            tracked: dice.pick(&[None, Some("a"), Some("a"), Some("b")]),
            untracked: dice.pick(&[None, None, Some("a"), Some("b")]),
            shell: dice.pick(&[None, None, Some("a"), Some("b")]),
        };
        let build = (self.model.pushed_tag().is_some() && dice.below(3) > 0).then_some(self.steps.len());
        let faults = [Fault::AtStart, Fault::OnceLive, Fault::Migration, Fault::Overtaken];
        let fault = faults.get(dice.below(12)).copied();
        let step = TeamStep::Apply { by, checkout, pull: dice.below(4) == 0, build, fault };

        // Otherwise, most later applies would be refused for a lost value.
        (!self.model.refuses(&step) || dice.below(2) == 0).then_some(step)
    }

    fn push(&mut self, step: TeamStep) {
        let index = self.steps.len();
        let is_refused = self.model.refuses(&step);
        self.model.take(&step);

        let mut is_target = self.is_target[index - 1];
        match step {
            _ if is_refused => (),
            TeamStep::Apply { fault: Some(Fault::Migration), .. } => self.default_target = None,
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
