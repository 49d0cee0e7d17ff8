//! Takes the pages of agents and the reports of servers to alerts, and to what clients see.

use copepod_alerts::AlertSeverity;
use copepod_api::{EncodedObject, Object, Resource, Revision, persistent_volumes};
use copepod_base::disk::{DiskFloor, DiskPolicy};

use super::{server_disk::ServerDiskReport, *};

const GIB: u64 = 1 << 30;

fn object(plural: &'static str, namespace: &str, name: &str, mut value: Value) -> Object {
    value["metadata"] = json!({"namespace": namespace, "name": name, "uid": name});
    let key = Key::new(Resource::known("", plural), namespace, name);
    Object::store(key, &EncodedObject::encode(&value), Revision(1)).unwrap()
}

/// The node `n1` has the volume `pv-1` of the PVC `orders`.
fn cluster() -> View {
    let volume = json!({"spec": {
        "csi": {"driver": persistent_volumes::LOCAL_PROVISIONER, "volumeHandle": "pv-1"},
        "nodeAffinity": persistent_volumes::affinity_to("n1"),
        "claimRef": {"namespace": "shop", "name": "orders", "uid": "orders"},
    }});
    let claim = json!({"spec": {"volumeName": "pv-1"}, "status": {"phase": "Bound"}});
    let objects = [
        object("nodes", "", "n1", json!({"status": {"nodeInfo": {"bootID": "boot-1", "machineID": "machine-1"}}})),
        object("persistentvolumes", "", "pv-1", volume),
        object("persistentvolumeclaims", "shop", "orders", claim),
    ];
    View::restore(Revision(1), Timestamp::UNIX_EPOCH, objects)
}

/// All sizes are in GiB. Each directory is its labels and its size.
fn page(size: u64, free: u64, policy: DiskPolicy, directories: &[(&str, f64)]) -> String {
    let marks = policy.marks(size * GIB);
    let mut page =
        "copepod_node_filesystem_info{path=\"/a\",id=\"7\"} 1\ncopepod_node_directories_outdated 0\n".to_owned();

    let space = [("size", size * GIB), ("avail", free * GIB)];
    for (name, bytes) in
        space.into_iter().chain([("warn", marks.warn), ("refuse", marks.refuse), ("floor", marks.floor)])
    {
        page += &format!("copepod_node_filesystem_{name}_bytes{{path=\"/a\"}} {bytes}\n");
    }
    for (labels, size) in directories {
        page += &format!("copepod_node_directory_bytes{{path=\"/a\",{labels}}} {}\n", size * GIB as f64);
    }
    page
}

fn records_of(page: &str) -> DiskRecords {
    let mut records = DiskRecords::default();
    records.insert(DiskSource::Node("n1".to_owned()), MachineReading::of_node(page), Timestamp::UNIX_EPOCH);
    records
}

fn add_server(records: &mut DiskRecords, boot_id: &str, file_system_id: u64, free: u64) {
    let report = ServerDiskReport {
        boot_id: boot_id.to_owned(),
        path: "/s".to_owned(),
        file_system_id,
        capacity: 100 * GIB,
        available: free * GIB,
        data_bytes: 2 * GIB,
        ..ServerDiskReport::default()
    };
    records.insert(DiskSource::Server("s1".to_owned()), report.into(), Timestamp::UNIX_EPOCH);
}

fn alerts_of(records: &DiskRecords, firing: &[Alert], now: Timestamp) -> Vec<Alert> {
    let mut ledger = AlertLedger::default();
    ledger.observe(&cluster(), &symptoms::of_machines(&cluster(), records, firing, now), now);
    ledger.alerts
}

fn alerts(records: &DiskRecords) -> Vec<Alert> {
    alerts_of(records, &[], Timestamp::UNIX_EPOCH)
}

const VOLUME: &str = r#"kind="volume",id="a1",volume="pv-1""#;
const OLD_COPY: &str = r#"kind="old-copy",id="b2",volume="pv-0",namespace="blog",name="media""#;

#[test]
fn the_marks_of_the_node_decide() {
    use AlertSeverity::{Critical, Warning};

    let default = DiskPolicy::default();
    let strict = DiskPolicy { bytes: DiskFloor { has_default: false, share: 3000, amount: 0 }, ..default };
    let cases = [
        (page(100, 20, default, &[]), None),
        (page(100, 19, default, &[]), Some(Warning)),
        (page(100, 3, default, &[]), Some(Critical)),
        (page(1000, 20, default, &[]), None),
        (page(1000, 19, default, &[]), Some(Warning)),
        (page(1000, 3, default, &[]), Some(Critical)),
        (page(100, 45, strict, &[]), Some(Warning)),
        (page(100, 31, strict, &[]), Some(Critical)),
    ];

    for (page, severity) in cases {
        assert_eq!(alerts(&records_of(&page)).first().map(|alert| alert.severity), severity, "{page}");
    }
}

#[test]
fn an_alert_does_not_flap_at_a_mark() {
    let mut firing = Vec::new();
    let mut severities = String::new();

    for free in [20, 19, 20, 19, 3, 4, 3, 5, 20, 21, 20] {
        firing = alerts_of(&records_of(&page(100, free, DiskPolicy::default(), &[])), &firing, Timestamp::UNIX_EPOCH);
        severities.extend(firing.first().map_or("-".to_owned(), |it| format!("{:?}", it.severity)).chars().next());
    }
    assert_eq!(severities, "-WWWCCCWW--");
}

#[test]
fn the_alert_lists_the_three_largest_users_with_advice_for_each() {
    let directories = [
        (r#"kind="logs",id="current""#, 3.0),
        (r#"kind="pod",id="u1",namespace="shop",name="web-1""#, 9.0),
        (r#"kind="pod",id="u2",namespace="shop",name="web-2""#, 1.0),
        (OLD_COPY, 20.0),
        (VOLUME, 50.0),
    ];
    let alert = alerts(&records_of(&page(100, 14, DiskPolicy::default(), &directories))).remove(0);

    assert_eq!(
        alert.message,
        "the disk of /a is 86 % full, with 14.0 GiB of 100.0 GiB free; the largest users are PVC orders in shop \
         (50.0 GiB), old copy b2 of PVC media in blog (20.0 GiB), containers' own files, mostly of pod web-1 in shop \
         (10.0 GiB)"
    );
    for advice in ["in PVC orders", "`copepod volume delete b2`", "`copepod delete pod web-1 -n shop`"] {
        assert!(alert.cure.contains(advice), "{}", alert.cure);
    }

    let for_team = without_consumers(alert);
    assert_eq!(for_team.message, "the disk of /a is 86 % full, with 14.0 GiB of 100.0 GiB free");
    assert!(!for_team.cure.contains("b2"));
}

#[test]
fn steady_growth_is_an_alert_days_ahead_also_for_the_next_leader() {
    let mut records = DiskRecords::default();
    let mut now = Timestamp::UNIX_EPOCH;
    for day in 0..6 {
        now = Timestamp::from_second(day * 86_400).unwrap();
        let page = page(200, 152 - 20 * day as u64, DiskPolicy::default(), &[]);
        records.insert(DiskSource::Node("n1".to_owned()), MachineReading::of_node(&page), now);
    }
    records.trends = serde_json::from_str(&json!(records.trends).to_string()).unwrap();

    let message = alerts_of(&records, &[], now).remove(0).message;
    assert!(
        message.contains("74 % full") && message.contains("at 20.0 GiB a day it will be full in 2 days"),
        "{message}"
    );
}

#[test]
fn a_machine_has_one_alert_whatever_its_roles() {
    let subjects = |node_free, boot_id, file_system_id| {
        let mut records = records_of(&page(100, node_free, DiskPolicy::default(), &[]));
        add_server(&mut records, boot_id, file_system_id, 10);
        let described = |alert: &Alert| format!("{} {}", alert.object, alert.message.split(' ').nth(3).unwrap());
        alerts(&records).iter().map(described).collect::<Vec<_>>()
    };

    assert_eq!(subjects(10, "boot-1", 7), ["node/n1 /a"], "they share a disk");
    assert_eq!(subjects(50, "boot-1", 8), ["node/n1 /s"], "the server has a disk of its own");
    assert_eq!(subjects(15, "boot-1", 8), ["node/n1 /s"], "both disks are short of space");
    assert_eq!(subjects(10, "boot-2", 7), ["node/n1 /a", "server/s1 /s"], "the machines are clones");
}

#[test]
fn what_is_not_measured_is_unknown_and_what_is_not_readable_has_no_name() {
    let sources = BTreeSet::from([DiskSource::Node("n1".to_owned())]);
    let listed = |records: &DiskRecords| {
        let machine = records.report(&cluster(), &sources, Timestamp::UNIX_EPOCH).remove(0);
        let mut consumers: Vec<_> = machine.disks.into_iter().flat_map(|disk| disk.consumers).collect();
        machines::hide_unreadable(&mut consumers, &|key| key.namespace() == "shop");
        consumers.iter().map(|it| format!("{it}: {:?}", it.bytes.map(|bytes| bytes / GIB))).collect::<Vec<_>>()
    };

    let mut records = records_of(&page(100, 40, DiskPolicy::default(), &[(VOLUME, 30.0), (OLD_COPY, 20.0)]));
    add_server(&mut records, "boot-1", 7, 40);
    assert_eq!(
        listed(&records),
        [
            "PVC orders in shop: Some(30)",
            "old copy b2 of a volume: Some(20)",
            "other files: Some(8)",
            "the server's data: Some(2)"
        ]
    );

    let mut records = records_of(&page(100, 40, DiskPolicy::default(), &[(VOLUME, f64::NAN)]));
    assert_eq!(listed(&records), ["PVC orders in shop: None", "other files: None"]);

    records.mark_silent(&DiskSource::Node("n1".to_owned()));
    assert!(listed(&records).is_empty());
}
