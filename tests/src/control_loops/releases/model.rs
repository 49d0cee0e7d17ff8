//! Compares the pods of a Compose project with a reference model, after each step of random sequences.
//!
//! A step runs complete rollouts in unoptimised code, so sequences are short unless `COPEPOD_LONG` is set.
//! `COPEPOD_MODEL_SEED` replays one sequence.

mod builds;
mod client;
mod dice;
mod generator;
mod identity;
mod kept_variables;
mod node;
mod product;
mod rules;
mod server;
mod steps;

use std::{
    env,
    panic::{AssertUnwindSafe, catch_unwind},
};

use product::{PlantedBug, Product};
use rules::Model;
use steps::TeamStep;

const SEQUENCES: u64 = 500;

/// The number of random steps after the first apply.
const STEPS: usize = 6;
const LONG_STEPS: usize = 30;

/// The model and the product after the same steps.
#[derive(Clone)]
struct Pair {
    model: Model,
    product: Product,
}

struct Mismatch {
    seed: u64,
    /// The last of these steps has shown it.
    steps: Vec<TeamStep>,
    difference: String,
}

impl Pair {
    fn after_first_apply(bug: Option<PlantedBug>) -> Pair {
        let mut pair = Pair { model: Model::new(), product: Product::new(bug) };
        pair.compare(&generator::FIRST_APPLY).unwrap();
        pair
    }

    /// Runs a sequence on a copy of this pair.
    fn first_mismatch(&self, seed: u64) -> Option<Mismatch> {
        let steps = generator::sequence(seed, if env::var_os("COPEPOD_LONG").is_some() { LONG_STEPS } else { STEPS });

        let mut pair = self.clone();
        for (index, step) in steps.iter().enumerate().skip(1) {
            let compared = catch_unwind(AssertUnwindSafe(|| pair.compare(step)));
            if let Err(difference) = compared.unwrap_or_else(|_| Err("the step panicked".to_owned())) {
                return Some(Mismatch { seed, steps: steps[..=index].to_vec(), difference });
            }
        }
        None
    }

    fn compare(&mut self, step: &TeamStep) -> Result<(), String> {
        let result = self.product.take(step);
        if result.is_err() != self.model.refuses(step) {
            return Err(format!("the command unexpectedly returned {result:?}"));
        }

        self.model.take(step);
        for (expected, found) in self.model.pods().iter().zip(&self.product.pods()) {
            if expected != found {
                return Err(format!("model:   {expected:?}\nproduct: {found:?}"));
            }
        }
        Ok(())
    }
}

/// Asserts that a bug shows at a step of the expected kind, in a sequence that passes without the bug.
fn assert_found(bug: PlantedBug, is_expected: fn(&TeamStep) -> bool) {
    let planted = Pair::after_first_apply(Some(bug));
    let mut mismatches = (0..SEQUENCES).filter_map(|seed| planted.first_mismatch(seed));
    let found = mismatches.find(|found| found.steps.last().is_some_and(is_expected)).expect("the bug is found");

    let without_bug = Pair::after_first_apply(None).first_mismatch(found.seed);
    assert!(without_bug.is_none(), "seed {} also fails without the bug", found.seed);
    println!("seed {} finds {bug:?}:\n{}", found.seed, found.difference);
}

#[test]
fn the_product_runs_what_the_model_says() {
    let replayed = env::var("COPEPOD_MODEL_SEED").ok().map(|seed| seed.parse::<u64>().expect("the seed is a number"));
    let start = Pair::after_first_apply(None);

    let mut failed = Vec::new();
    for seed in replayed.map_or(0..SEQUENCES, |seed| seed..seed + 1) {
        let Some(Mismatch { steps, difference, .. }) = start.first_mismatch(seed) else { continue };

        println!("COPEPOD_MODEL_SEED={seed} replays this sequence:");
        for (index, step) in steps.iter().enumerate() {
            println!("{index:4} {step:?}");
        }
        println!("{difference}\n");
        failed.push(seed);
    }
    assert!(failed.is_empty(), "the product differs from the model for the seeds {failed:?}");
}

#[test]
fn the_model_finds_images_that_move_without_an_apply() {
    assert_found(PlantedBug::NodePullsTag, |_| true);
    assert_found(PlantedBug::EnvSetResolvesTags, |step| matches!(step, TeamStep::EnvSet { .. }));
}

#[test]
fn the_model_finds_a_variable_that_resets_the_scale() {
    assert_found(PlantedBug::EnvSetResetsScale, |step| matches!(step, TeamStep::EnvSet { .. }));
}

#[test]
fn the_model_finds_a_rollback_that_keeps_an_edit() {
    assert_found(PlantedBug::RollbackMerges, |step| matches!(step, TeamStep::Rollback { .. }));
}

#[test]
fn the_model_finds_an_automatic_rollback_that_reverts_too_much() {
    assert_found(PlantedBug::AutomaticRollbackRestoresEverything, |step| {
        matches!(step, TeamStep::Apply { fault: Some(_), .. } | TeamStep::EnvSet { fault: Some(_), .. })
    });
}
