//! Checks that a command in one checkout changes its own application, and no other one.
//!
//! One namespace has applications of every form, some of them with a renamed clone. After each step of a random
//! sequence, the objects are compared with a reference that knows which application each checkout is.
//! `COPEPOD_IDENTITY_SEED` replays one sequence.

mod applications;
mod checkouts;
mod names;
mod product;
mod rules;

use std::env;

use applications::{APPLICATIONS, Application, CheckoutCommand, CheckoutStep, Form, Place};
use product::{IdentityBug, IdentityProduct};
use rules::IdentityModel;

use super::dice::SeededDice;

const SEQUENCES: u64 = 40;
const LONG_SEQUENCES: u64 = 5_000;

/// With the two releases of the start, a project has no more than are kept.
const STEPS: usize = 8;

/// The model and the product after the same steps.
#[derive(Clone)]
struct IdentityPair {
    model: IdentityModel,
    product: IdentityProduct,
}

#[derive(Debug)]
enum Violation {
    /// A command has changed something of an application that it does not mean.
    OtherApplication(String),
    WrongResult(String),
}

/// Sequences start in turn in an empty namespace, where checkouts often match nothing, and in one with all applications.
struct Starts([IdentityPair; 2]);

impl IdentityPair {
    fn compare(&mut self, step: &CheckoutStep) -> Result<(), Violation> {
        let expected = self.model.take(step);
        let result = self.product.take(step);
        self.product.check_others(expected.meant).map_err(Violation::OtherApplication)?;

        if result.is_err() != expected.is_refused {
            return Err(Violation::WrongResult(format!("the command unexpectedly returned {result:?}")));
        }
        for application in &APPLICATIONS {
            let [expected, found] = [self.model.objects(application), self.product.objects(application)];
            if expected != found {
                return Err(Violation::WrongResult(format!("{application:?} has {found:?} instead of {expected:?}")));
            }
        }
        Ok(())
    }
}

impl Starts {
    fn new(bug: Option<IdentityBug>) -> Starts {
        let empty = IdentityPair { model: IdentityModel::default(), product: IdentityProduct::new(bug) };

        let mut full = empty.clone();
        for application in APPLICATIONS.iter().chain(&APPLICATIONS) {
            let command = CheckoutCommand::Apply { has_worker: true, prunes: false };
            let step = CheckoutStep { application, top: application.top, place: Place::Top, command };
            full.compare(&step).unwrap_or_else(|violation| panic!("{step:?}: {violation:?}"));
        }
        Starts([empty, full])
    }

    /// Runs a sequence. Returns its first violation, and the steps that have led to it.
    fn first_violation(&self, seed: u64) -> Option<(Violation, Vec<CheckoutStep>)> {
        let mut pair = self.0[seed as usize % 2].clone();
        let steps = sequence(seed);
        let mut results = steps.iter().enumerate().map(|(index, step)| (index, pair.compare(step)));
        results.find_map(|(index, result)| Some((result.err()?, steps[..=index].to_vec())))
    }
}

/// Returns steps in the checkouts of a few applications, so that each of them gets several.
fn sequence(seed: u64) -> Vec<CheckoutStep> {
    let mut dice = SeededDice::new(seed);
    let active = [(); 3].map(|()| &APPLICATIONS[dice.below(APPLICATIONS.len())]);

    let mut steps = Vec::new();
    for index in 0..STEPS {
        let application = dice.pick(&active);
        let top = dice.pick(&[application.top, application.clone.unwrap_or(application.top)]);
        let place = dice.pick(&[Place::Top, Place::Folder, Place::Elsewhere]);
        steps.push(CheckoutStep { application, top, place, command: command(&mut dice, application, index) });
    }
    steps
}

fn command(dice: &mut SeededDice, application: &Application, index: usize) -> CheckoutCommand {
    // The first steps are applies, or most commands in the empty namespace would find nothing.
    match dice.below(if index < 2 { 5 } else { 14 }) {
        0..3 => CheckoutCommand::Apply { has_worker: dice.below(3) > 0, prunes: false },
        3..5 => CheckoutCommand::Apply { has_worker: dice.below(3) == 0, prunes: application.file.is_none() },
        5..8 => CheckoutCommand::Rollback,
        8 => CheckoutCommand::RollbackByName,
        9..12 => CheckoutCommand::EnvSet,
        // A pipe has no path that could tell two applications apart.
        12 if application.form != Form::PipedSecret => CheckoutCommand::DeleteNamesakes,
        _ => CheckoutCommand::Delete,
    }
}

#[test]
fn a_command_changes_only_the_application_of_its_checkout() {
    let replayed = env::var("COPEPOD_IDENTITY_SEED").ok().map(|it| it.parse::<u64>().expect("the seed is a number"));
    let n_sequences = if env::var_os("COPEPOD_LONG").is_some() { LONG_SEQUENCES } else { SEQUENCES };
    let starts = Starts::new(None);

    let mut failed = Vec::new();
    for seed in replayed.map_or(0..n_sequences, |seed| seed..seed + 1) {
        let Some((violation, steps)) = starts.first_violation(seed) else { continue };

        println!("COPEPOD_IDENTITY_SEED={seed} replays this sequence:");
        for (index, step) in steps.iter().enumerate() {
            println!("{index:4} {step:?}");
        }
        let (Violation::OtherApplication(difference) | Violation::WrongResult(difference)) = violation;
        println!("{difference}\n");
        failed.push(seed);
    }
    assert!(failed.is_empty(), "the product differs from the model for the seeds {failed:?}");
}

#[test]
fn the_model_finds_a_rollback_that_ignores_its_directory() {
    let planted = Starts::new(Some(IdentityBug::OnlyComposeFilesSelect));
    let is_found = |seed: &u64| match planted.first_violation(*seed) {
        Some((_, steps)) => steps.last().unwrap().command == CheckoutCommand::Rollback,
        None => false,
    };

    let seed = (0..LONG_SEQUENCES).find(is_found).expect("the bug is found");
    assert!(Starts::new(None).first_violation(seed).is_none(), "seed {seed} also fails without the bug");
}
