//! Compares the pods of a Compose project with a reference model, after each step of random sequences.
//!
//! A step runs complete rollouts in unoptimised code. So each group of sequences has its first steps in common, and
//! continues from copies of one cluster. With `COPEPOD_LONG`, each sequence has many more steps of its own.
//! `COPEPOD_MODEL_SEED` replays one sequence.

mod generator;
mod node;
mod product;
mod rules;
mod steps;

use std::{
    env,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
};

use generator::StepGenerator;
use product::{PlantedBug, Product};
use rules::Model;
use steps::Step;

const SEQUENCES: u64 = 500;
const SEQUENCES_PER_GROUP: u64 = 20;
const COMMON_STEPS: usize = 9;
const STEPS: usize = 12;
const LONG_STEPS: usize = 30;

fn sequence(seed: u64) -> Vec<Step> {
    let mut generator = StepGenerator::new();
    generator.extend_to(COMMON_STEPS, seed / SEQUENCES_PER_GROUP);
    generator.extend_to(if env::var_os("COPEPOD_LONG").is_some() { LONG_STEPS } else { STEPS }, seed);
    generator.steps
}

/// The model and the product after the same steps.
#[derive(Clone)]
struct Pair {
    model: Model,
    product: Product,
    steps: Vec<Step>,
}

struct Mismatch {
    seed: u64,
    /// The last of these steps has shown it.
    steps: Vec<Step>,
    difference: String,
}

impl Pair {
    fn new(bug: Option<PlantedBug>) -> Pair {
        Pair { model: Model::new(), product: Product::new(bug), steps: Vec::new() }
    }

    fn run(&mut self, seed: u64, steps: &[Step]) -> Result<(), Mismatch> {
        for step in steps {
            self.steps.push(*step);
            let compared = catch_unwind(AssertUnwindSafe(|| self.compare(step)));
            if let Err(difference) = compared.unwrap_or_else(|_| Err("the step panicked".to_owned())) {
                return Err(Mismatch { seed, steps: self.steps.clone(), difference });
            }
        }
        Ok(())
    }

    fn compare(&mut self, step: &Step) -> Result<(), String> {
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

/// Runs sequences, and yields the first mismatch of each.
fn mismatches(seeds: Range<u64>) -> impl Iterator<Item = Mismatch> {
    let mut common: Option<Pair> = None;
    seeds.filter_map(move |seed| {
        let steps = sequence(seed);
        let (shared, own) = steps.split_at(COMMON_STEPS);
        if common.as_ref().is_none_or(|pair| pair.steps != shared) {
            let mut pair = Pair::new(None);
            if let Err(mismatch) = pair.run(seed, shared) {
                return Some(mismatch);
            }
            common = Some(pair);
        }
        common.clone().unwrap().run(seed, own).err()
    })
}

/// Returns the step at which a bug first shows, in a sequence that passes without the bug.
fn step_that_finds(bug: PlantedBug) -> Step {
    let mut seeds = (0..SEQUENCES_PER_GROUP).flat_map(|first| (first..SEQUENCES).step_by(SEQUENCES_PER_GROUP as usize));
    let found = seeds.find_map(|seed| Pair::new(Some(bug)).run(seed, &sequence(seed)).err()).expect("the bug is found");

    assert!(Pair::new(None).run(found.seed, &found.steps).is_ok(), "seed {} also fails without the bug", found.seed);
    println!("seed {} finds {bug:?}:\n{}", found.seed, found.difference);
    *found.steps.last().unwrap()
}

#[test]
fn the_product_runs_what_the_model_says() {
    let replayed = env::var("COPEPOD_MODEL_SEED").ok().map(|seed| seed.parse::<u64>().expect("the seed is a number"));

    let mut failed = Vec::new();
    for Mismatch { seed, steps, difference } in mismatches(replayed.map_or(0..SEQUENCES, |seed| seed..seed + 1)) {
        if failed.contains(&steps) {
            continue;
        }

        println!("COPEPOD_MODEL_SEED={seed} replays this sequence:");
        for (index, step) in steps.iter().enumerate() {
            println!("{index:4} {step:?}");
        }
        println!("{difference}\n");
        failed.push(steps);
    }
    assert!(failed.is_empty(), "the product differs from the model in {} sequences", failed.len());
}

#[test]
fn the_model_finds_images_that_move_without_an_apply() {
    step_that_finds(PlantedBug::NodePullsTag);
    assert!(matches!(step_that_finds(PlantedBug::EnvSetResolvesTags), Step::EnvSet { .. }));
}

#[test]
fn the_model_finds_a_variable_that_resets_the_scale() {
    assert!(matches!(step_that_finds(PlantedBug::EnvSetResetsScale), Step::EnvSet { .. }));
}

#[test]
fn the_model_finds_a_rollback_that_keeps_an_edit() {
    assert!(matches!(step_that_finds(PlantedBug::RollbackMerges), Step::Rollback { .. }));
}

#[test]
fn the_model_finds_an_automatic_rollback_that_reverts_too_much() {
    let step = step_that_finds(PlantedBug::AutomaticRollbackRestoresEverything);
    assert!(matches!(step, Step::Apply { fault: Some(_), .. } | Step::EnvSet { fault: Some(_), .. }));
}
