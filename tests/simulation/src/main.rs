//! `copepod-sim`: simulates clusters from consecutive seeds, and reports failures.

use std::{
    collections::BTreeMap,
    process::ExitCode,
    time::{Duration, Instant},
};

use copepod_simulation::{Mutation, SECOND, SimPlan, SimReport, VolumeMutation, run, simulate_volumes};
use mimalloc::MiMalloc;

/// The allocator of the servers. A run takes a tenth less time than with glibc's.
#[global_allocator]
static HEAP: MiMalloc = MiMalloc;

const USAGE: &str =
    "usage: copepod-sim [--from SEED] [--seeds N] [--hours N] [--calm MINUTES] [--mutation NAME] [--trace] [--brief]
       copepod-sim --volumes [--from SEED] [--seeds N] [--mutation NAME] [--trace]
  --from      the first seed (0)
  --seeds     how many seeds to try (100)
  --hours     go on until so many hours are simulated
  --calm      minutes without faults at the end of each run (0)
  --mutation  a mistake to make: SkipSync, LocalReads ... (none)
  --trace     print what happened in each run
  --brief     do not look for the smallest plan that fails
  --volumes   simulate operations on local volumes; their mutations are SkipLastPass, RetireAll ...";

#[derive(Default)]
struct Options {
    from: u64,
    seeds: u64,
    hours: Option<f64>,
    calm: u64,
    mutation: Option<Mutation>,
    traces: bool,
    is_brief: bool,
    has_volumes: bool,
    volume_mutation: Option<VolumeMutation>,
}

fn options() -> Option<Options> {
    let has_volumes = std::env::args().any(|word| word == "--volumes");
    let mut options = Options { seeds: 100, has_volumes, ..Options::default() };
    let mut words = std::env::args().skip(1).filter(|word| word != "--volumes");
    while let Some(word) = words.next() {
        if word == "--trace" || word == "--brief" {
            *(if word == "--trace" { &mut options.traces } else { &mut options.is_brief }) = true;
            continue;
        }
        let value = words.next()?;
        match word.as_str() {
            "--from" => options.from = value.parse().ok()?,
            "--seeds" => options.seeds = value.parse().ok()?,
            "--hours" | "--calm" if has_volumes => return None,
            "--hours" => options.hours = Some(value.parse().ok()?),
            "--calm" => options.calm = value.parse().ok()?,
            "--mutation" if has_volumes => {
                let (mutation, _) = VolumeMutation::ALL.into_iter().find(|(it, _)| format!("{it:?}") == value)?;
                options.volume_mutation = Some(mutation);
            }
            "--mutation" => {
                options.mutation = Some(Mutation::ALL.into_iter().find(|it| format!("{it:?}") == value)?);
            }
            _ => return None,
        }
    }
    Some(options)
}

/// Pause between two progress reports.
const TELL_EVERY: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    let Some(options) = options() else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    if options.has_volumes {
        return run_volumes(&options);
    }

    let started = Instant::now();
    let mut told = Instant::now();
    let mut sum = Sum::default();
    loop {
        let is_over = match options.hours {
            Some(hours) => sum.hours >= hours,
            None => sum.n_seeds >= options.seeds,
        };
        if is_over {
            break;
        }
        let plan = SimPlan::of(options.from + sum.n_seeds, options.calm * 60 * SECOND, options.mutation);
        let report = run(&plan);
        sum.add(&report);
        if options.traces {
            println!("{}", report.trace.join("\n"));
        }
        if let Some(failure) = report.failure {
            sum.n_failures += 1;
            println!("seed {} failed: {failure}", plan.seed);
            if !options.is_brief {
                tell_failure(&plan);
            }
        }
        if told.elapsed() >= TELL_EVERY {
            told = Instant::now();
            println!("{}", sum.told(started.elapsed()));
        }
    }
    println!("{}", sum.told(started.elapsed()));
    if sum.n_failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the volume simulation, and prints in how many seeds each outcome occurred.
fn run_volumes(options: &Options) -> ExitCode {
    let started = Instant::now();
    let mut outcomes = BTreeMap::<String, u64>::new();
    let mut n_events = 0;
    let mut n_failures = 0;
    for seed in options.from..options.from.saturating_add(options.seeds) {
        let report = simulate_volumes(seed, options.volume_mutation, options.traces);
        report.trace.iter().for_each(|line| println!("{line}"));
        report.outcomes.into_iter().for_each(|outcome| *outcomes.entry(outcome).or_default() += 1);
        n_events += report.n_events;
        if let Some(violation) = report.violation {
            n_failures += 1;
            println!("seed {seed} failed: {violation}");
        }
    }

    for (outcome, n_seeds) in outcomes {
        println!("{n_seeds:>7} {outcome}");
    }
    let rate = options.seeds as f64 * 60.0 / started.elapsed().as_secs_f64();
    println!("{} seeds ({rate:.0} a minute), {n_events} events, {n_failures} failures", options.seeds);
    if n_failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[derive(Default)]
struct Sum {
    n_seeds: u64,
    n_calls: u64,
    n_bound: u64,
    n_given_up: u64,
    n_failures: u64,
    /// Simulated time.
    hours: f64,
}

impl Sum {
    fn add(&mut self, report: &SimReport) {
        self.n_seeds += 1;
        self.n_calls += report.n_calls;
        self.n_bound += report.n_bound;
        self.n_given_up += report.n_given_up;
        self.hours += report.simulated as f64 / SECOND as f64 / 3600.0;
    }

    fn told(&self, elapsed: Duration) -> String {
        let Sum { n_seeds, n_calls, n_bound, n_given_up, n_failures, hours } = self;
        let rate = hours / (elapsed.as_secs_f64() / 3600.0);
        format!(
            "{n_seeds} seeds, {n_calls} calls, {n_bound} pods bound, {hours:.1} simulated hours ({rate:.0} an hour), \
             {n_given_up} histories undecided, {n_failures} failures"
        )
    }
}

/// Reduces a failing plan to the smallest one that still fails, and prints it.
fn tell_failure(plan: &SimPlan) {
    let less = plan.minimised(&mut |plan| run(plan).failure.is_some());
    let report = run(&less);
    println!("{} of {} faults are enough, with {} clients:", less.faults.len(), plan.faults.len(), less.n_clients);
    for (at, fault) in &less.faults {
        println!("  {:>8.3} {fault:?}", *at as f64 / SECOND as f64);
    }
    println!("{}\n{}", report.trace.join("\n"), report.failure.unwrap_or_default());
}
