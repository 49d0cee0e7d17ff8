//! Agent, driver or server dies at a step of a volume's way, before the step has its effect or after it.
//!
//! `COPEPOD_CSI_ROUNDS` says how many seeds are played. Seeds choose among 36 such deaths, and 36 in a row choose all.

use std::{fs, sync::mpsc};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{claim, driver::TestDriver, pod};
use crate::cluster::harness::{LabCluster, PATIENCE, text};

const STEPS: [&str; 6] = ["attach", "stage", "publish", "unpublish", "unstage", "detach"];
const VICTIMS: [&str; 3] = ["agent", "driver", "server"];

/// A death before and one after each step.
const USUAL_ROUNDS: usize = 12;

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn no_death_loses_a_volume_doubles_it_or_leaves_it_mounted() {
    let n_rounds = std::env::var("COPEPOD_CSI_ROUNDS").map_or(USUAL_ROUNDS, |text| text.parse().expect("a number"));
    let cluster = LabCluster::up(1, 2);
    let mut driver = TestDriver::start(&cluster, &["n1", "n2"]);
    cluster.apply(&claim("db", |_| ()));
    let mut written = String::new();
    for seed in 0..n_rounds {
        let (step, is_done, victim) = (STEPS[seed % 6], seed / 6 % 2 == 1, VICTIMS[(seed + seed / 6) % 3]);
        let (name, node) = (format!("p{seed}"), if seed / 5 % 2 == 0 { "n1" } else { "n2" });
        println!("seed {seed}: the {victim} dies {} {step} on {node}", if is_done { "after" } else { "before" });
        let member = [("agent", node), ("server", "s1")].into_iter().find(|it| it.0 == victim).map(|it| it.1);
        let pid = member.map(|member| cluster.process(member));
        let (sprung, death) = mpsc::channel();
        let mut sprung = Some(sprung);
        driver.disks.lock().trap = Some(Box::new(move |now, done| {
            let Some(sprung) = sprung.take_if(|_| (now, done) == (step, is_done)) else { return true };
            pid.into_iter().for_each(|pid| kill(Pid::from_raw(pid), Signal::SIGKILL).expect("it runs"));
            sprung.send(()).expect("the test waits");
            pid.is_some()
        }));
        let revive = |driver: &mut TestDriver| {
            death.recv_timeout(PATIENCE).expect("the step is taken");
            let Some((member, pid)) = member.zip(pid) else { return driver.restart(node) };
            cluster.until_ended(pid);
            cluster.ok(&["lab", "heal", member]);
        };
        let is_on_the_way_in = STEPS[..3].contains(&step);
        // A server may die before it has answered, and so a request that leads to its death may fail.
        cluster.try_apply(&pod(&name, node, "db").to_string());
        if is_on_the_way_in {
            revive(&mut driver);
        }
        written += &format!("{name}\n");
        cluster.until("the pod has added to what the others wrote", || {
            fs::read_to_string(driver.disk("db").join("log")).is_ok_and(|log| log == written)
        });
        cluster.until_pod_runs(&name);
        let deleted = cluster.try_kubectl(&["delete", "pod", &name, "--wait=false"]);
        if is_on_the_way_in {
            assert!(deleted.status.success(), "{}", text(&deleted));
        } else {
            revive(&mut driver);
        }
        driver.until_idle(&cluster);
    }
}
