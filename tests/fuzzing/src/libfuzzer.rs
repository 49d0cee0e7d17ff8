//! The part of the program in `fuzz/` that does not need libFuzzer. It is here so that every build compiles it.

use std::{env, fs, path::Path, process};

use crate::{FuzzTarget, TARGETS, input::random_inputs, panics::DistinctPanics};

/// By itself libFuzzer starts with inputs of a few bytes, after which a generator has no choices left.
const N_RANDOM_EXAMPLES: usize = 500;

/// A run of one target, in a working directory that has the folders `corpus` and `findings`.
pub struct FuzzSession {
    target: &'static FuzzTarget,
    panics: DistinctPanics,
    n_findings: usize,
}

impl FuzzSession {
    /// Starts the target that `COPEPOD_FUZZ_TARGET` names. Without the variable, lists the targets and exits.
    pub fn start() -> FuzzSession {
        let Ok(name) = env::var("COPEPOD_FUZZ_TARGET") else {
            TARGETS.iter().for_each(|target| println!("{}", target.name));
            process::exit(0);
        };
        let Some(target) = TARGETS.iter().find(|target| target.name == name) else {
            let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
            eprintln!("error: there is no fuzz target {name:?}; choose one of {}", names.join(", "));
            process::exit(2);
        };
        let examples: Vec<Vec<u8>> = match target.examples {
            [] => random_inputs(0).take(N_RANDOM_EXAMPLES).collect(),
            examples => examples.iter().map(|example| example.to_vec()).collect(),
        };
        for (number, example) in examples.iter().enumerate() {
            save(&format!("corpus/example-{number}"), example);
        }
        FuzzSession { target, panics: DistinctPanics::default(), n_findings: 0 }
    }

    /// Runs one input. A new panic is saved with its report, and the run goes on.
    pub fn run(&mut self, bytes: &[u8]) {
        if let Some(report) = self.panics.run(self.target, bytes) {
            self.n_findings += 1;
            save(&format!("findings/panic-{}", self.n_findings), bytes);
            save(&format!("findings/panic-{}.txt", self.n_findings), report.as_bytes());
        }
    }
}

fn save(file: &str, content: &[u8]) {
    fs::write(Path::new(file), content).unwrap_or_else(|error| panic!("cannot write {file}: {error}"));
}
