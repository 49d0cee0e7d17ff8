//! A property test: whatever valid objects one team writes, another team is served and no process outgrows its cap.
//!
//! `COPEPOD_TENANT_SEED` chooses the objects, and `COPEPOD_TENANT_ROUNDS` how many there are. In each round team-a, which
//! has the role `edit`, creates and edits a few large objects; team-b is checked while they exist.

pub(super) mod generator;
mod kinds;
mod neighbour;
mod pods;
mod routes;
mod tenant;

use std::{collections::BTreeSet, fs, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

use self::{generator::Dice, kinds::KINDS, neighbour::Neighbour, tenant::Tenant};
use super::harness::{LAB, LabCluster, beside_program};

const SEED: u64 = 1;

/// The default number of rounds writes each kind once.
const OBJECTS_PER_ROUND: usize = 6;

/// The peak resident memory of each process in MiB, without its code, unoptimised.
const SERVER_MIB_MAX: u64 = 1024;
const AGENT_MIB_MAX: u64 = 512;
const GATEWAY_MIB_MAX: u64 = 256;

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn no_object_of_one_team_stops_another() {
    let seed = setting("COPEPOD_TENANT_SEED").unwrap_or(SEED);
    let n_rounds = setting("COPEPOD_TENANT_ROUNDS").unwrap_or(KINDS.len().div_ceil(OBJECTS_PER_ROUND));
    let cluster = LabCluster::up(1, 1);
    let neighbour = Neighbour::settle(&cluster);
    let mut tenant = Tenant::settle(&cluster);
    let known: BTreeSet<String> = KINDS.iter().map(|kind| kind.collection("")).collect();
    assert_eq!(known, tenant.creatable_collections(), "every kind that `edit` may create needs a generator");
    let processes = [
        ("server", cluster.process("s1"), SERVER_MIB_MAX),
        ("agent", cluster.process("n1"), AGENT_MIB_MAX),
        ("gateway", gateway_pid(), GATEWAY_MIB_MAX),
    ];
    processes.into_iter().for_each(|(name, pid, most)| kill_beyond(name, pid, 3 * most));

    let (mut dice, mut waiting) = (Dice::new(seed), Vec::new());
    for round in 0..n_rounds {
        let mut record = RoundRecord { seed, round, written: Vec::new() };
        let mut created = Vec::new();
        for _ in 0..OBJECTS_PER_ROUND {
            if waiting.is_empty() {
                waiting.extend(KINDS);
            }
            let kind = waiting.swap_remove(dice.below(waiting.len()));
            created.extend(tenant.create_and_edit(kind, dice.number(), &mut record.written));
        }
        neighbour.check(round);
        for (name, pid, most) in processes {
            let peak = peak_mib(pid).unwrap_or_else(|| panic!("the {name} has exited"));
            eprintln!("round {round}: the {name} has had {peak} MiB");
            assert!(peak <= most, "the {name} has had {peak} MiB; its cap is {most} MiB");
        }
        for log in ["s1", "n1"].map(|member| cluster.log(member)) {
            assert_eq!(log.lines().find(|line| line.contains("panicked")), None);
        }
        if round + 1 < n_rounds {
            created.iter().for_each(|path| tenant.delete(path));
        }
    }
    let (n_accepted, n_sent) = tenant.counts();
    eprintln!("{n_accepted} of {n_sent} writes were accepted");
    assert!(2 * n_accepted > n_sent, "seed {seed}: only {n_accepted} of {n_sent} writes were accepted");
}

fn setting<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Prints the objects of its round if the test fails.
struct RoundRecord {
    seed: u64,
    round: usize,
    written: Vec<Value>,
}

impl Drop for RoundRecord {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let (seed, round) = (self.seed, self.round);
            let file = beside_program(&format!("tenant-objects-{seed}-{round}.json"));
            let saved = fs::write(&file, Value::from(&self.written[..]).to_string());
            self.written.iter().for_each(|write| eprintln!("{:.1000}", write.to_string()));
            eprintln!("repeat with COPEPOD_TENANT_SEED={seed} COPEPOD_TENANT_ROUNDS={}", round + 1);
            saved.iter().for_each(|()| eprintln!("the whole objects of this round are in {}", file.display()));
        }
    }
}

fn gateway_pid() -> i32 {
    let pids = fs::read_dir("/proc").expect("mounted").flatten();
    let mut pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mark = format!("\0gateway\0/run/copepod/{LAB}/n1/");
    let is_gateway =
        |pid: &i32| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains(&mark));
    pids.find(is_gateway).expect("the gateway runs")
}

/// Kills a process that runs away, before it takes the machine down.
fn kill_beyond(name: &'static str, pid: i32, mib: u64) {
    std::thread::spawn(move || {
        while let Some(peak) = peak_mib(pid) {
            if peak > mib {
                eprintln!("killing the {name} at {peak} MiB: {:?}", kill(Pid::from_raw(pid), Signal::SIGKILL));
                return;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    });
}

/// Estimates the peak of a process's anonymous memory. The kernel records only a peak that includes mapped code.
fn peak_mib(pid: i32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    Some(status_kib(&status, "VmHWM:")?.saturating_sub(status_kib(&status, "RssFile:")?) >> 10)
}

fn status_kib(status: &str, label: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(label))?;
    line.trim().strip_suffix(" kB")?.parse().ok()
}
