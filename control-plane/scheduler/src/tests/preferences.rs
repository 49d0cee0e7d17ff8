//! What a manifest prefers outranks the built-in scores.

use super::World;

fn spread(fixture: &str) -> Vec<usize> {
    World::read(fixture).spread()
}

#[test]
fn a_node_affinity_of_any_weight_outranks_load_and_the_default_spread() {
    for weight in [1, 50, 100] {
        let busy = "node a | node b disk=ssd | pods db 1 cpu=3500m memory=7Gi on=b";
        assert_eq!(spread(&format!("{busy} | pods web 1 prefers=ssd:{weight}")), [0, 1]);

        let nodes = "node a | node b | node c disk=ssd | node d disk=ssd";
        assert_eq!(spread(&format!("{nodes} | pods web 4 prefers=ssd:{weight}")), [0, 0, 2, 2]);
    }
}

#[test]
fn the_heavier_term_wins_and_the_lighter_one_is_the_fallback() {
    let nodes = "node a cpu=64 | node b disk=hdd | node c disk=ssd cpu=2";

    assert_eq!(spread(&format!("{nodes} | pods web 4 cpu=1 prefers=ssd:100 prefers=hdd:1")), [0, 2, 2]);
}

#[test]
fn a_soft_taint_is_avoided_whatever_the_other_nodes_run() {
    for rules in ["", "avoids=web:100", "wish=kubernetes.io/hostname", "prefers=ssd:100"] {
        let nodes = "node a disk=ssd taint=old:PreferNoSchedule | node b | node c";
        assert_eq!(spread(&format!("{nodes} | pods web 80 {rules}")), [0, 40, 40], "{rules}");
    }
}

#[test]
fn pod_preferences_of_any_weight_count_in_both_directions() {
    for weight in [1, 100] {
        let nodes = "node a | node b | pods other 1 cpu=3 memory=6Gi on=a";

        assert_eq!(spread(&format!("{nodes} | pods db 1 on=b | pods web 2 avoids=db:{weight}")), [2, 0]);
        assert_eq!(spread(&format!("{nodes} | pods db 1 on=b avoids=web:{weight} | pods web 2")), [2, 0]);
        assert_eq!(spread(&format!("{nodes} | pods db 1 on=a | pods web 2 likes=db:{weight}")), [2, 0]);
        assert_eq!(spread(&format!("{nodes} | pods db 1 on=a likes=web:{weight} | pods web 2")), [2, 0]);
    }
}

#[test]
fn pod_preferences_are_weighed_against_each_other() {
    let world = "node a | node b | pods db 1 on=a | pods cache 1 on=b";

    assert_eq!(spread(&format!("{world} | pods web 1 avoids=db:2 avoids=cache:3")), [1, 0]);
    assert_eq!(spread(&format!("{world} | pods web 1 avoids=db:3 avoids=cache:2")), [0, 1]);
}

#[test]
fn a_soft_spread_over_absent_zones_changes_nothing() {
    let zones = "wish=topology.kubernetes.io/zone";
    let nodes = "node a cpu=64 memory=256Gi image=shop | node b | node c";
    assert_eq!(spread(&format!("{nodes} | pods web 3 image=shop {zones}")), [1, 1, 1]);

    // The constraint over nodes counts the pods of another owner, which the default spread does not.
    let others = "pods old 2 app=web on=a";
    assert_eq!(spread(&format!("{nodes} | {others} | pods web 4 {zones} wish=kubernetes.io/hostname")), [0, 2, 2]);
}

#[test]
fn replicas_that_are_spread_over_zones_also_use_the_nodes_of_each() {
    let nodes = "node a zone=x cpu=64 memory=256Gi | node b zone=x | node c zone=y cpu=64 memory=256Gi | node d zone=y";

    for rule in ["wish", "skew"] {
        assert_eq!(spread(&format!("{nodes} | pods web 4 {rule}=topology.kubernetes.io/zone")), [1, 1, 1, 1]);
    }
}
