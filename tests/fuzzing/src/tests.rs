//! Property tests: no target panics on seeded inputs.
//!
//! `COPEPOD_FUZZ_SEED` chooses other inputs, and with `COPEPOD_LONG` there are a hundred times as many.

use std::{collections::BTreeSet, env};

use crate::{
    FuzzInput, FuzzTarget, TARGETS, cel, compose, controllers,
    input::random_inputs,
    panics::DistinctPanics,
    scenes::{self, SCENES},
    transact,
};

fn inputs(n: usize) -> impl Iterator<Item = Vec<u8>> {
    random_inputs(env::var("COPEPOD_FUZZ_SEED").map_or(1, |seed| seed.parse().expect("the seed is a number"))).take(n)
}

/// An example of the target with a few bytes changed, removed or copied.
fn damaged_example(target: &FuzzTarget, input: &mut FuzzInput<'_>) -> Vec<u8> {
    let mut bytes = input.pick(target.examples).to_vec();
    for _ in 0..input.below(4) {
        let at = input.below(bytes.len());
        match input.below(3) {
            0 => bytes[at] = input.byte(),
            1 => drop(bytes.remove(at)),
            _ => bytes.insert(at, *input.pick(&bytes)),
        }
    }
    bytes
}

fn assert_never_panics(target: &FuzzTarget, n_inputs: usize) {
    let n_inputs = if env::var_os("COPEPOD_LONG").is_some() { n_inputs * 100 } else { n_inputs };
    let mut panics = DistinctPanics::default();
    let run = |bytes: Vec<u8>| match target.examples {
        [] => panics.run(target, &bytes),
        _ => panics.run(target, &damaged_example(target, &mut FuzzInput::new(&bytes))),
    };
    let reports: Vec<String> = inputs(n_inputs).filter_map(run).collect();
    assert!(reports.is_empty(), "{}:\n{}", target.name, reports.join("\n"));
}

#[test]
fn cel_never_panics() {
    assert_never_panics(&cel::TARGET, 8_000);
}

#[test]
fn the_registry_never_panics() {
    assert_never_panics(&transact::TARGET, 1_000);
}

#[test]
fn controllers_and_scheduler_never_panic() {
    assert_never_panics(&controllers::TARGET, 300);
}

#[test]
fn the_conversion_of_compose_files_never_panics() {
    assert_never_panics(&compose::TARGET, 500);
}

#[test]
fn readers_never_panic() {
    TARGETS.iter().filter(|target| !target.examples.is_empty()).for_each(|target| assert_never_panics(target, 2_000));
}

/// A generator whose output is always refused would find nothing.
#[test]
fn many_generated_inputs_are_accepted() {
    let n_accepted =
        |run: fn(&mut FuzzInput<'_>) -> bool| inputs(100).filter(|it| run(&mut FuzzInput::new(it))).count();
    let accepted = [
        n_accepted(cel::evaluate),
        n_accepted(compose::convert),
        n_accepted(|input| transact::write(input) > 0),
        n_accepted(|input| controllers::disturb(input) > 0),
    ];
    assert!(accepted.iter().all(|n| *n >= 15), "of 100 inputs each: {accepted:?}");
}

#[test]
fn the_scenes_have_every_kind_that_is_stored() {
    let last_stages = SCENES.iter().filter_map(|scene| scene.stages().last());
    let present: BTreeSet<_> = last_stages.flat_map(scenes::keys).map(|key| key.resource).collect();
    let stored = copepod_registry::entries().iter().filter(|entry| entry.verbs.contains(&"watch"));
    let missing: Vec<_> = stored.map(|entry| entry.resource()).filter(|it| !present.contains(it)).collect();
    assert!(missing.is_empty(), "add an object to a file in tests/fuzzing/src/scenes/: {missing:?}");
}

#[test]
fn each_distinct_panic_is_reported_once_with_its_input() {
    let run = |input: &mut FuzzInput<'_>| {
        let byte = input.byte();
        input.note(format_args!("the byte is {byte}"));
        assert!(byte != 1, "one");
        assert!(byte != 2, "two");
    };
    let target = FuzzTarget { name: "faulty", run, examples: &[] };
    let mut panics = DistinctPanics::default();
    let reports = [0, 1, 1, 2].map(|byte| panics.run(&target, &[byte]));
    assert_eq!(reports.each_ref().map(Option::is_some), [false, true, false, true]);
    assert!(reports[3].as_ref().is_some_and(|it| it.contains("two") && it.contains("the byte is 2")), "{reports:?}");
}
