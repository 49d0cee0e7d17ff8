//! The life of copies on one node.

use copepod_api::{
    Timestamp,
    volume_copies::{CopySuccessor, StoredCopy},
};
use copepod_archive::RestoreOptions;
use copepod_base::disk::DiskReading;

use super::{old_copies::OLD_COPY_SECONDS, *};

struct Disk {
    volumes: LocalVolumes,
    _data: tempfile::TempDir,
}

impl Disk {
    fn new() -> Disk {
        let data = tempfile::tempdir().unwrap();
        Disk { volumes: LocalVolumes::new(data.path(), DiskPolicy::default()), _data: data }
    }

    fn receive(&self, text: &str) -> io::Result<()> {
        self.volumes.receive(&["v"], &|| Ok(()), &mut |roots| {
            fs::write(roots[0].join("file"), text)?;
            if text == "cut" { Err(io::Error::other("the link broke")) } else { Ok(()) }
        })
    }

    fn restore(&self, text: &str, generation: u64, in_use: bool) {
        let options = RestoreOptions { generation, in_use, ..RestoreOptions::default() };
        self.volumes.restore_into("v", &options, |root| fs::write(root.join("file"), text)).unwrap();
    }

    fn read(&self, path: &str) -> Option<String> {
        fs::read_to_string(self.volumes.dir().join(path).join("file")).ok()
    }

    fn copies(&self) -> Vec<StoredCopy> {
        let mut copies = self.volumes.list("n1", "").unwrap();
        copies.sort_by_key(|copy| copy.marker.generation);
        copies
    }

    /// Reclaims copies as if this percentage of a disk of 100 MiB were free.
    fn reclaim_with(&self, percent: u64) {
        let reading = DiskReading { capacity: 100 << 20, available: percent << 20, ..DiskReading::default() };
        self.volumes.reclaim(DiskPolicy::default(), &|| Ok(reading)).unwrap();
    }

    fn summary(&self) -> String {
        let words = |copy: &StoredCopy| format!("{:?}:{}", copy.marker.role, copy.marker.generation.unwrap_or(0));
        self.copies().iter().map(words).collect::<Vec<_>>().join(" ")
    }
}

fn on_n2(generation: u64) -> CopySuccessor {
    CopySuccessor { node: "n2".into(), generation }
}

#[test]
fn a_volume_appears_whole_and_its_old_copy_stays_for_a_day() {
    let disk = Disk::new();
    assert!(disk.receive("cut").is_err());
    assert_eq!(fs::read_dir(disk.volumes.dir()).unwrap().count(), 0);
    disk.receive("first").unwrap();
    assert_eq!(disk.summary(), "Arriving:0");
    assert_eq!(disk.volumes.stamp("v", 5, None).unwrap(), 5);
    assert!(disk.volumes.check_absent("v").is_err());
    assert!(disk.volumes.retire("v", on_n2(4), &|| Ok(())).is_err(), "nothing newer is retired");
    disk.volumes.retire("v", on_n2(6), &|| Ok(())).unwrap();
    disk.volumes.retire("v", on_n2(6), &|| Ok(())).unwrap();
    assert_eq!([disk.read("v"), disk.read(".old/v")], [None, Some("first".to_owned())]);
    disk.receive("second").unwrap();
    let now = Timestamp::now().as_second();
    disk.volumes.expire_old_copies(Some(now + OLD_COPY_SECONDS - 600)).unwrap();
    assert_eq!(disk.summary(), "Arriving:0 Moved:5");
    disk.volumes.expire_old_copies(Some(now + OLD_COPY_SECONDS + 600)).unwrap();
    assert_eq!([disk.read(".old/v"), disk.read("v")], [None, Some("second".to_owned())]);
}

#[test]
fn every_restore_raises_the_generation_and_keeps_what_it_replaces() {
    for in_use in [false, true] {
        let disk = Disk::new();
        disk.restore("precious", 5, in_use);
        let inode = fs::metadata(disk.volumes.dir().join("v")).map(|it| std::os::unix::fs::MetadataExt::ino(&it));
        disk.restore("wrong", 3, in_use);
        disk.restore("wrong again", 9, in_use);
        assert_eq!(disk.summary(), "Replaced:5 Replaced:6 Live:9");
        let now = fs::metadata(disk.volumes.dir().join("v")).map(|it| std::os::unix::fs::MetadataExt::ino(&it));
        assert_eq!(inode.unwrap() == now.unwrap(), in_use, "a pod may have it mounted");
        let first = disk.copies().remove(0);
        assert_eq!(disk.volumes.adopt(("n1", &first.id), "v", 1, CopyClaim::default(), &|| Ok(())).unwrap(), 10);
        assert_eq!(disk.read("v").as_deref(), Some("precious"));
        assert_eq!(disk.summary(), "Replaced:6 Replaced:9 Live:10");
        assert_eq!(disk.copies()[2].id, first.id);
    }
}

#[test]
fn staged_files_change_nothing_until_their_own_operation_installs_them() {
    let disk = Disk::new();
    let stage = |operation: &str| {
        disk.volumes.stage("v", operation, &|| Ok(()), |root| fs::write(root.join("file"), operation))
    };
    let install =
        |operation: &str, generation: u64| disk.volumes.install_staged("v", operation, generation, &|| Ok(()));
    disk.restore("present", 5, false);

    stage("first").unwrap();
    stage("second").unwrap();
    assert_eq!((disk.summary().as_str(), disk.read("v").as_deref()), ("Live:5", Some("present")));
    assert!(install("first", 7).is_err());
    disk.volumes.drop_staged("v", "first").unwrap();

    for _ in 0..2 {
        assert_eq!(install("second", 7).unwrap(), 7);
        assert_eq!((disk.summary().as_str(), disk.read("v").as_deref()), ("Replaced:5 Live:7", Some("second")));
    }
    assert_eq!(disk.copies()[0].marker.replaced_by, Some(7));
    assert!(stage("../v").is_err());
}

#[test]
fn staged_files_are_deleted_on_request_or_after_a_day() {
    let disk = Disk::new();
    let now = Timestamp::now().as_second();
    for is_dropped in [true, false] {
        disk.volumes.stage("v", "op", &|| Ok(()), |root| fs::write(root.join("file"), "staged")).unwrap();
        disk.volumes.expire_old_copies(Some(now + OLD_COPY_SECONDS - 600)).unwrap();
        assert_eq!(disk.read(".staged/v/op").as_deref(), Some("staged"));

        if is_dropped {
            disk.volumes.drop_staged("v", "op").unwrap();
        } else {
            disk.volumes.expire_old_copies(Some(now + OLD_COPY_SECONDS + 600)).unwrap();
        }
        assert_eq!(disk.read(".staged/v/op"), None);
    }
}

#[test]
fn a_restore_leaves_the_copy_that_a_move_has_left_on_its_node() {
    let disk = Disk::new();
    disk.restore("newer than the backup", 5, false);
    disk.volumes.retire("v", on_n2(6), &|| Ok(())).unwrap();
    let named = disk.copies().remove(0).id;
    disk.restore("of the backup", 7, false);
    assert_eq!(disk.summary(), "Moved:5 Live:7");
    disk.volumes.adopt(("n1", &named), "v", 8, CopyClaim::default(), &|| Ok(())).unwrap();
    assert_eq!(disk.read("v").as_deref(), Some("newer than the backup"));
}

#[test]
fn a_superseded_copy_is_refused_and_outlasts_time_and_a_full_disk() {
    let disk = Disk::new();
    disk.restore(&"rows that the backup lacked".repeat(10_000), 5, false);
    assert!(disk.volumes.stamp("v", 6, None).is_err(), "the disk is that of yesterday");
    disk.volumes.supersede("v", on_n2(6)).unwrap();
    assert!(disk.volumes.stamp("v", 5, None).is_err(), "the state is that of yesterday");
    disk.volumes.check_absent("v").unwrap();
    disk.receive("moved back").unwrap();
    disk.volumes.stamp("v", 7, None).unwrap();
    disk.volumes.retire("v", on_n2(8), &|| Ok(())).unwrap();
    assert_eq!(disk.summary(), "Abandoned:5 Moved:7");
    disk.reclaim_with(0);
    disk.volumes.expire_old_copies(Some(i64::MAX)).unwrap();
    assert_eq!(disk.summary(), "Abandoned:5");
    disk.volumes.delete_copy("n1", &disk.copies()[0].id, &|| Ok(())).unwrap();
    assert_eq!(disk.summary(), "");
}

#[test]
fn a_marker_is_void_for_a_directory_that_another_version_has_put_there() {
    let disk = Disk::new();
    disk.restore("old", 5, false);
    let storage = disk.volumes.dir();
    let copied = storage.parent().unwrap().join("other-disk");
    fs::create_dir(&copied).unwrap();
    assert!(std::process::Command::new("cp").arg("-a").arg(storage).arg(&copied).status().unwrap().success());
    assert_eq!(LocalVolumes::new(&copied, DiskPolicy::default()).marker("v").unwrap().unwrap().generation, Some(5));

    fs::rename(storage.join("v"), storage.join("elsewhere")).unwrap();
    fs::create_dir(storage.join("v")).unwrap();
    assert_eq!(disk.volumes.stamp("v", 8, None).unwrap(), 8);
}

#[test]
fn a_deleted_volume_is_kept_unless_it_was_ephemeral() {
    for (is_ephemeral, left) in [(false, "Deleted:0"), (true, "")] {
        let disk = Disk::new();
        disk.receive("data").unwrap();
        disk.volumes.stamp("v", 0, Some(CopyClaim { is_ephemeral, ..CopyClaim::default() })).unwrap();
        disk.volumes.release("v", None).unwrap();
        assert_eq!((disk.summary().as_str(), disk.read("v")), (left, None));
    }
}

#[test]
fn a_deleted_volume_is_kept_for_a_week() {
    let disk = Disk::new();
    disk.restore("rows", 5, false);
    disk.volumes.release("v", None).unwrap();

    let end = Timestamp::now().as_second() + 7 * 24 * 3600;
    assert!((end - 600..=end).contains(&disk.copies()[0].expires.unwrap().as_second()));
    for (now, left) in [(end - 600, "Deleted:5"), (end + 600, "")] {
        disk.volumes.expire_old_copies(Some(now)).unwrap();
        assert_eq!(disk.summary(), left);
    }
}

#[test]
fn a_deleted_volume_makes_room_last_and_only_if_that_frees_something() {
    for (n_bytes, at_8_percent, at_3_percent) in
        [(7, "Replaced:5 Deleted:6", "Replaced:5 Deleted:6"), (1 << 20, "Deleted:6", "")]
    {
        let disk = Disk::new();
        let text = "x".repeat(n_bytes);
        disk.restore(&text, 5, false);
        disk.restore(&text, 6, false);
        disk.volumes.release("v", None).unwrap();

        for (percent, left) in [(11, "Replaced:5 Deleted:6"), (8, at_8_percent), (3, at_3_percent)] {
            disk.reclaim_with(percent);
            assert_eq!(disk.summary(), left, "{n_bytes} bytes, {percent} % free");
        }
    }
}

#[test]
fn small_copies_make_room_if_they_matter_together() {
    let disk = Disk::new();
    for generation in 1..=5 {
        disk.restore(&"x".repeat(40 << 10), generation, false);
        disk.volumes.release("v", None).unwrap();
    }

    disk.reclaim_with(3);
    assert_eq!(disk.copies().len(), 2, "two fit into 0.1 % of the disk");
}

#[test]
fn several_copies_appear_together_or_not_at_all() {
    let disk = Disk::new();
    for name in ["a", "b"] {
        disk.volumes.create_with(name, true, |root| fs::write(root.join("file"), name)).unwrap();
    }
    let pairs = [("a", "a2"), ("b", "b2")];
    let copies = || ["a2", "b2"].map(|name| disk.read(name));

    // The leader goes away once the second copy has begun.
    let second = disk.volumes.staging("b2").join("copies");
    let interrupted = || if second.exists() { Err(io::Error::other("the link broke")) } else { Ok(()) };
    disk.volumes.copy(&pairs, true, false, &Vec::new, &interrupted).unwrap_err();
    assert_eq!(copies(), [None, None]);
    assert!(!disk.volumes.staging("a2").exists() && !disk.volumes.staging("b2").exists());

    disk.volumes.copy(&pairs, true, false, &Vec::new, &|| Ok(())).unwrap();
    assert_eq!(copies(), [Some("a".to_owned()), Some("b".to_owned())]);

    // A repeated request keeps what the copies have gained.
    fs::write(disk.volumes.dir().join("a2/file"), "changed").unwrap();
    disk.volumes.copy(&pairs, true, false, &Vec::new, &|| Ok(())).unwrap();
    assert_eq!([disk.read("a"), disk.read("a2")], [Some("a".to_owned()), Some("changed".to_owned())]);
}

#[test]
fn only_the_failed_copy_of_a_preview_is_tried_again_at_once() {
    for is_for_preview in [false, true] {
        let disk = Disk::new();
        disk.volumes.create_with("a", true, |root| fs::write(root.join("file"), "rows")).unwrap();
        let copy =
            |users: &dyn Fn() -> Vec<String>| disk.volumes.copy(&[("a", "b")], true, is_for_preview, users, &|| Ok(()));

        // The staged files vanish after the copy has begun.
        let failing = || {
            let _ = fs::remove_dir_all(disk.volumes.staging("b"));
            Vec::new()
        };
        let error = copy(&failing).unwrap_err().to_string();
        assert_eq!(error.contains("the next try is in"), !is_for_preview, "{error}");

        assert_eq!(copy(&Vec::new).is_ok(), is_for_preview);
        assert_eq!(disk.read("b").as_deref(), is_for_preview.then_some("rows"));
    }
}
