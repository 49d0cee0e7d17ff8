//! Rollouts on clusters that are written as words: `s1*` is the leading server, `n1` a node, and what follows a colon
//! says what is special about the machine. All run the binary `old` unless they are `new`.

use copepod_api::{ClusterLevel, Timestamp, time::SignedDuration};

use crate::*;

const START: Timestamp = Timestamp::UNIX_EPOCH;

fn binary(sha256: &str, build: &str) -> ReleaseBinary {
    let build = format!("copepod {build}").parse().unwrap();
    ReleaseBinary { build, sha256: sha256.to_owned(), size: 50 << 20, signature: None }
}

fn old() -> ReleaseBinary {
    binary("old", "0.2.0 aaaa amd64 1-2")
}

fn new() -> ReleaseBinary {
    binary("new", "0.3.0 bbbb amd64 2-3")
}

fn cluster(words: &str) -> Vec<UpgradeMachine> {
    let machine = |word: &str| {
        let (name, special) = word.split_once(':').unwrap_or((word, ""));
        let mut report = MachineReport {
            running: if special == "new" { new() } else { old() },
            previous: (special == "new").then(old),
            stored: Vec::new(),
            is_on_trial: special == "trial",
            failure: (special == "failed").then(|| TrialFailure { rollout: 7, message: "it exited".to_owned() }),
            allows_remote_upgrades: special != "manual",
            requires_signature: special == "key",
            room_bytes: if special == "full" { 10 << 20 } else { 1 << 30 },
        };
        if special == "arm" {
            report.running.build.architecture = "arm64".to_owned();
        }
        let build = Some(report.running.build.clone());
        let (build, contact) = match special {
            "silent" => (None, MachineContact::Silent),
            "absent" => (build, MachineContact::Absent),
            "refused" => (Some(BuildInfo::named(None)), MachineContact::Absent),
            _ => (build, MachineContact::Reported(Box::new(report))),
        };
        let role = if name.starts_with('s') { MachineRole::Server } else { MachineRole::Node };
        let id = MachineId { role, name: name.trim_end_matches('*').to_owned() };
        UpgradeMachine { id, build, is_leader: name.ends_with('*'), contact, is_refused: special == "refused" }
    };
    words.split(' ').map(machine).collect()
}

fn rollout(is_rollback: bool) -> UpgradeRollout {
    UpgradeRollout {
        id: 7,
        binaries: vec![new()],
        is_rollback,
        timeout_seconds: 60,
        phase: UpgradePhase::Running,
        batch: Vec::new(),
        since: START,
        message: String::new(),
        backup: None,
    }
}

/// Plays a rollout until it ends or waits. Machines switch at once, and the first other server takes over as leader.
fn play(mut rollout: UpgradeRollout, words: &str) -> String {
    let (mut machines, mut story) = (cluster(words), Vec::new());
    while rollout.phase == UpgradePhase::Running {
        match rollout.next(&machines, START) {
            UpgradeStep::Record(next) => rollout = next,
            UpgradeStep::Switch(batch) => {
                for (id, binary) in &batch {
                    assert!(rollout.batch.contains(id), "{id} switches before that is stored");
                    let machine = machines.iter_mut().find(|machine| machine.id == *id).unwrap();
                    let MachineContact::Reported(report) = &mut machine.contact else { panic!("{id}") };
                    report.previous = Some(std::mem::replace(&mut report.running, binary.clone()));
                }
                story.push(batch.iter().map(|(id, _)| id.name.as_str()).collect::<Vec<_>>().join("+"));
            }
            UpgradeStep::HandOver => {
                let next = machines.iter().position(|machine| !machine.is_leader).unwrap();
                machines.iter_mut().enumerate().for_each(|(place, machine)| machine.is_leader = place == next);
                story.push("hand-over".to_owned());
            }
            UpgradeStep::Wait => return format!("{} wait", story.join(" ")),
        }
    }
    format!("{} {:?}: {}", story.join(" "), rollout.phase, rollout.message)
}

#[test]
fn servers_go_first_and_the_leader_hands_over_and_a_rollback_goes_the_other_way() {
    let done = "Complete: all servers and nodes run it";
    assert_eq!(play(rollout(false), "s1* s2 s3 n1 n2"), format!("s2 s3 hand-over s1 n1 n2 {done}"));
    assert_eq!(play(rollout(false), "s1* n1:new n2"), format!("s1 n2 {done}"));
    let done = "Complete: no server or node runs it any more";
    assert_eq!(play(rollout(true), "s1*:new s2:new s3 n1:new n2"), format!("n1 s2 hand-over s1 {done}"));
    let packaged =
        UpgradeRollout { binaries: vec![ReleaseBinary { sha256: "static".to_owned(), ..new() }], ..rollout(true) };
    assert_eq!(play(packaged, "s1*:new"), format!("s1 {done}"), "the same build in another file");
}

#[test]
fn one_node_goes_first_and_then_a_tenth_at_a_time() {
    let nodes: Vec<String> = (1..=30).map(|number| format!("n{number}")).collect();
    let story = play(rollout(false), &format!("s1* {}", nodes.join(" ")));
    assert!(story.starts_with("s1 n1 n2+n3+n4 n5+n6+n7 ") && story.contains(" n29+n30 Complete"), "{story}");
}

#[test]
fn nothing_restarts_while_a_machine_is_silent_or_on_trial_and_not_for_ever() {
    for words in ["s1* s2 s3:silent", "s1* s2:trial s3", "s1*:new n1:trial n2", "s1*:new n1:silent n2"] {
        assert_eq!(play(rollout(false), words), " wait", "{words}");
        let late = rollout(false).next(&cluster(words), START + SignedDuration::from_secs(121));
        assert!(matches!(late, UpgradeStep::Record(it) if it.phase == UpgradePhase::Failed), "{words}");
    }
    assert_eq!(play(rollout(true), "s1*:new s2:new s3:silent n1:new"), "n1 wait", "a second server would cost quorum");
}

#[test]
fn a_node_of_the_batch_that_does_not_come_back_is_not_skipped() {
    let machines = cluster("s1*:new n1:absent n2");
    let rollout = UpgradeRollout { batch: vec![machines[1].id.clone()], ..rollout(false) };
    assert_eq!(rollout.next(&machines, START), UpgradeStep::Wait);
}

#[test]
fn a_failed_trial_stops_its_own_rollout_only() {
    assert_eq!(play(rollout(false), "s1* s2:failed s3"), " Failed: server s2: it exited");
    assert!(play(UpgradeRollout { id: 8, ..rollout(false) }, "s1* s2:failed s3").contains("Complete"));
}

#[test]
fn skipped_nodes_are_named() {
    assert_eq!(
        play(rollout(false), "s1* n1:absent n2:manual n3:refused n4"),
        "s1 n4 Incomplete: some machines were skipped: node n1 is not Ready, node n2 has remoteUpgrades set to false, \
         node n3 is refused for its version, and must be upgraded by hand"
    );
}

#[test]
fn preflight_says_what_is_in_the_way() {
    let cases = [
        (false, "s1* s2:silent s3", 2, "server s2 does not respond"),
        (false, "s1* s2:manual", 2, "server s2 has remoteUpgrades set to false; replace"),
        (false, "s1* n1:arm", 2, "node n1 needs a binary for arm64"),
        (false, "s1* n1:key", 2, "node n1 requires a signature"),
        (false, "s1* n1:full", 2, "node n1 needs 40 MiB more disk space"),
        (false, "s1*", 1, "supports only level 2-3; upgrade to an earlier version first"),
        (false, "s1*", 4, "the level cannot be lowered"),
        (true, "s1*:new", 3, "server s1 cannot be rolled back, because the upgrade was finalized"),
    ];
    for (is_rollback, words, level, expected) in cases {
        let refusal = preflight(&rollout(is_rollback), &cluster(words), ClusterLevel(level)).unwrap_err();
        assert!(refusal.contains(expected), "{words}: {refusal}");
    }
    let (machines, mut rollout) = (cluster("s1* n1:manual n2:absent n3"), rollout(false));
    assert_eq!(preflight(&rollout, &machines, ClusterLevel(2)).unwrap().len(), 2);
    rollout.binaries.push(binary("other", "0.3.0 cccc arm64 2-3"));
    assert!(preflight(&rollout, &machines, ClusterLevel(2)).unwrap_err().contains("different builds"));
}

#[test]
fn the_level_rises_only_when_all_servers_and_living_nodes_support_it() {
    let next = |words| next_level(ClusterLevel(2), &cluster(words)).map(|level| level.0);
    assert_eq!((next("s1* n1"), next("s1*:new n1:new n2:absent")), (Ok(2), Ok(3)));
    assert_eq!(next("s1*:new s2:silent n1"), Err("server s2 does not respond, node n1 runs 0.2.0 (aaaa)".to_owned()));
    assert_eq!(next_level(ClusterLevel(1), &cluster("s1*:new n1")), Ok(ClusterLevel(2)));
}

#[test]
fn machines_that_hold_a_rollout_up_or_that_a_level_locks_out_are_named() {
    let machines = cluster("s1*:new s2:silent s3:silent n1:absent n2");
    let rollout = UpgradeRollout { batch: vec![machines[1].id.clone()], ..rollout(false) };
    assert_eq!(rollout.awaited(&machines).as_deref(), Some("no response from server s3"));
    assert_eq!(rollout.awaited(&machines[..2]), None);
    assert!(locked_out(ClusterLevel(3), &machines).unwrap().ends_with("there: node n1"));
    assert_eq!(locked_out(ClusterLevel(2), &machines), None);
}

#[test]
fn versions_are_compared_as_numbers() {
    let build = |version: &str| binary("", &format!("{version} a amd64 1-2")).build;
    for (one, other, is_older) in [
        ("0.9.0", "0.10.0", true),
        ("1.0.0", "0.10.0", false),
        ("0.2.0-rc.1", "0.2.0", true),
        ("0.2.0+a", "0.2.0+b", false),
    ] {
        assert_eq!(build(one).is_older_than(&build(other)), is_older, "{one} {other}");
    }
}

#[test]
fn a_refusal_names_the_version_to_install() {
    let server = binary("", "0.6.0 a amd64 5-6").build;
    let refusal = |build: &str, stored| binary("", build).build.refusal_by(&server, ClusterLevel(stored), "node n1");
    let install = "install Copepod 0.6.0 on node n1";

    for stored in [1, 4, 5] {
        assert_eq!(refusal("0.5.0 b amd64 1-5", stored), None);
        let expected = format!("Copepod 0.4.0 (b) cannot run beside Copepod 0.6.0; {install}");
        assert_eq!(refusal("0.4.0 b amd64 1-4", stored), Some(expected));
    }

    let finalized = format!("the cluster is at level 6, and Copepod 0.5.0 (b) supports only level 1-5; {install}");
    assert_eq!(refusal("0.5.0 b amd64 1-5", 6), Some(finalized));
    let too_new = refusal("0.7.0 b amd64 6-7", 5).unwrap();
    assert!(too_new.ends_with(&format!("6-7; {install}, or upgrade the cluster and finalize that upgrade first")));
}

#[test]
fn the_level_rises_after_a_day_unless_it_is_held_or_the_upgrade_failed() {
    let state = UpgradeState { ready_since: Some(START), ..UpgradeState::default() };
    assert_eq!(state.finalizes_at(), Some(START + SignedDuration::from_hours(24)));
    assert_eq!(UpgradeState { is_held: true, ..state.clone() }.finalizes_at(), None);
    let partly = Some(rollout(false).ended(UpgradePhase::Incomplete, String::new()));
    assert_eq!(UpgradeState { rollout: partly, ..state.clone() }.finalizes_at(), state.finalizes_at());
    let failed = rollout(false).ended(UpgradePhase::Failed, String::new());
    assert_eq!(UpgradeState { rollout: Some(failed), ..state }.finalizes_at(), None);
}

#[test]
fn the_day_begins_again_when_a_server_is_missed_or_the_leader_has_not_seen_all_of_it() {
    let hour = |hours: i64| START + SignedDuration::from_hours(hours);
    let watch = |words: &str, since: Option<i64>, started: i64, now: i64| {
        let state = UpgradeState { ready_since: since.map(hour), ..UpgradeState::default() };
        let (level, since) = watch_health(ClusterLevel(1), &state, cluster(words), hour(started), hour(now));
        (level.0, since)
    };
    assert_eq!(watch("s1* n1", None, 0, 1), (1, Some(hour(1))));
    assert_eq!(watch("s1* n1", Some(1), 0, 24), (1, Some(hour(1))));
    assert_eq!(watch("s1* n1", Some(1), 0, 25), (2, None));
    assert_eq!(watch("s1* n1", Some(1), 99, 100), (1, Some(hour(100))), "it was off for days");
    assert_eq!(watch("s1* n1:silent", Some(1), 0, 25), (1, Some(hour(1))));
    assert_eq!(watch("s1* s2:silent", Some(1), 0, 25), (1, None));
    assert_eq!(watch("s1* n1:refused", Some(1), 0, 25), (2, None));
}

#[test]
fn a_build_is_read_as_it_is_written_and_anything_else_counts_as_the_first_version() {
    assert_eq!(BuildInfo::named(Some(&format!("{} later", new().build))), new().build);
    for text in ["", "copepod 1 2 3", "copepod 0.3.0 \u{1b}[2J amd64 1-9", "copepod 0.3.0 a amd64 x-9"] {
        assert_eq!(BuildInfo::named(Some(text)).newest_level, ClusterLevel(1), "{text}");
    }
}
