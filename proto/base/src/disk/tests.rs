//! Tests of the marks and of what each of them allows.

use super::*;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

fn disk(capacity: u64, available: u64) -> DiskReading {
    DiskReading { capacity, available, ..DiskReading::default() }
}

fn with_floor(share: u32, amount: u64) -> DiskPolicy {
    DiskPolicy { bytes: DiskFloor { has_default: false, share, amount }, ..DiskPolicy::default() }
}

#[test]
fn a_small_disk_passes_the_marks_in_order() {
    let cases = [
        (21, DiskLevel::Enough),
        (19, DiskLevel::Warn),
        (11, DiskLevel::Warn),
        (9, DiskLevel::Reclaim),
        (5, DiskLevel::Reclaim),
        (3, DiskLevel::Refuse),
        (1, DiskLevel::Floor),
    ];
    for (percent_free, level) in cases {
        assert_eq!(
            DiskPolicy::default().level(disk(20 * GIB, 20 * GIB * percent_free / 100)),
            level,
            "{percent_free} %"
        );
    }
}

#[test]
fn a_large_disk_is_not_full_with_150_gb_free() {
    let marks = DiskPolicy::default().marks(1000 * GIB);

    assert_eq!(marks, DiskMarks { warn: 20 * GIB, reclaim: 10 * GIB, refuse: 4 * GIB, floor: 2 * GIB });
    assert_eq!(DiskPolicy::default().level(disk(1000 * GIB, 150 * GIB)), DiskLevel::Enough);
}

#[test]
fn a_threshold_of_the_user_is_the_floor_and_the_other_marks_stay_above_it() {
    assert_eq!(with_floor(1500, 0).marks(1000 * GIB).floor, 150 * GIB);
    assert_eq!(with_floor(0, 100 * MIB).marks(1000 * GIB).floor, 100 * MIB);
    assert_eq!(with_floor(0, 0).marks(1000 * GIB).floor, 0);

    for capacity in [MIB, 400 * MIB, 20 * GIB, 110 * GIB, 4000 * GIB] {
        for policy in [DiskPolicy::default(), with_floor(0, 0), with_floor(9900, 0), with_floor(100, 30 * GIB)] {
            let DiskMarks { warn, reclaim, refuse, floor } = policy.marks(capacity);
            assert!(warn > reclaim && reclaim > refuse && refuse > floor, "{policy} on {capacity} bytes");
        }
    }
}

#[test]
fn a_lasting_write_stops_at_the_refuse_mark() {
    let reading = disk(100 * GIB, 10 * GIB);
    assert_eq!(DiskPolicy::default().check(reading, 6 * GIB), Ok(()));

    let refusal = DiskPolicy::default().check(reading, 6 * GIB + GIB / 2).unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "it needs 6.5 GiB, but the disk has 10.0 GiB free, and 4.0 GiB must stay free for running applications"
    );
}

#[test]
fn temporary_files_get_a_bounded_allowance_below_the_refuse_mark() {
    let policy = DiskPolicy::default();
    let mut held = 0;
    while policy.temporary_room(disk(100 * GIB, 3 * GIB - held), held) >= MIB {
        held += MIB;
    }

    assert_eq!(held, 256 * MIB);
    assert_eq!(policy.temporary_room(disk(100 * GIB, 100 * MIB), 0), MIB);
    assert_eq!(policy.temporary_room(disk(100 * GIB, 50 * GIB), GIB), 46 * GIB);
    assert_eq!(policy.upload_room(disk(100 * GIB, 50 * GIB), GIB), 40 * GIB);
    assert_eq!(policy.upload_room(disk(100 * GIB, 6 * GIB), 0), 512 * MIB);
}

#[test]
fn large_uploads_stop_at_the_reclaim_mark() {
    let policy = DiskPolicy::default();
    for free in [10 * GIB + 512 * MIB, 11 * GIB, 12 * GIB, 13 * GIB] {
        let mut held = 0;
        while policy.upload_room(disk(100 * GIB, free - held), held) >= MIB {
            held += MIB;
        }
        assert_eq!(free - held, 10 * GIB);
    }

    assert!(policy.upload_room(disk(100 * GIB, 10 * GIB), 0) >= MIB, "a small upload fits at the mark too");
}

#[test]
fn inodes_are_limited_only_where_the_file_system_counts_them() {
    let counted = DiskReading { inodes: 1000, free_inodes: 300, ..DiskReading::default() };

    assert_eq!(DiskPolicy::default().inode_room(counted), 250);
    assert_eq!(DiskPolicy::default().inode_room(DiskReading::default()), u64::MAX);
}

#[test]
fn a_shortage_begins_at_the_reclaim_mark_and_before_the_inodes_run_out() {
    let policy = DiskPolicy::default();
    assert_eq!(policy.shortage(disk(100 * GIB, 10 * GIB)), 0);
    assert_eq!(policy.shortage(disk(100 * GIB, 9 * GIB)), 3 * GIB);

    let with_free_inodes = |free_inodes| DiskReading { inodes: 1000, free_inodes, ..disk(100 * GIB, 50 * GIB) };
    assert_eq!(policy.shortage(with_free_inodes(70)), 0);
    assert_eq!(policy.shortage(with_free_inodes(69)), u64::MAX);
}

#[test]
fn the_image_of_a_pod_leaves_the_floor_or_half_of_the_free_space() {
    assert_eq!(image_floor(disk(100 * GIB, 30 * GIB)), 2 * GIB);
    assert_eq!(image_floor(disk(100 * GIB, 200 * MIB)), 100 * MIB);
}

#[test]
fn a_policy_survives_its_text_form() {
    let policy = with_floor(1500, 7);

    assert_eq!(policy.to_string().parse::<DiskPolicy>().unwrap(), policy);
    for text in ["", "1,2,3", "1,2,3,4,5,x", "1,2,3,4,5,6,7"] {
        assert!(text.parse::<DiskPolicy>().is_err(), "{text:?}");
    }
}
