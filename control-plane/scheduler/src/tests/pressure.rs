//! A node under pressure takes the pods that fit nowhere else.

use super::World;

fn spread(fixture: &str) -> Vec<usize> {
    World::read(fixture).spread()
}

#[test]
fn a_node_under_pressure_is_the_last_resort() {
    for resource in ["memory", "disk", "pid"] {
        let key = format!("node.kubernetes.io/{resource}-pressure");
        let short = format!("disk=ssd taint={key}:NoSchedule");

        assert_eq!(spread(&format!("node a {short} | pods web 2")), [2]);
        assert_eq!(spread(&format!("node a {short} | node b {short} | pods web 8")), [4, 4]);
        assert_eq!(spread(&format!("node a {short} | node b | pods web 8 prefers=ssd:100")), [0, 8]);
        assert_eq!(spread(&format!("node a {short} | node b taint=old:PreferNoSchedule | pods web 2")), [0, 2]);
        assert_eq!(spread(&format!("node a {short} | node b cpu=2 | pods web 3 cpu=1")), [1, 2]);
        assert_eq!(spread(&format!("node a {short} | node b | pods web 2 tolerates={key}")), [1, 1]);
    }
}
