//! Files that were sent ahead need no copy, and none of them is taken for unchanged when it is not.

use std::{collections::BTreeMap, sync::atomic::AtomicUsize};

use super::*;
use crate::{ChunkContent, RecordReader, TreeEntry, TreeEntryKind, chunks::content_id, tests::noise};

/// What `send` puts on a link, up to the first `End`.
fn sent(send: impl FnOnce(&mut VolumeLink)) -> Vec<ArchiveRecord> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut link = VolumeLink::new(io::empty(), file.reopen().unwrap());
    send(&mut link);
    link.send(&ArchiveRecord::End).unwrap();
    let mut reader = RecordReader::new(io::BufReader::new(file), 0);
    std::iter::repeat_with(|| reader.read().unwrap()).take_while(|record| *record != ArchiveRecord::End).collect()
}

/// A snapshot that trusts times as on ext4. It has no place for copies without `has_room`.
fn unplanned(scene: &Scene, has_room: bool) -> TreeSnapshot {
    let place = has_room.then(|| crate::tests::staging_at(scene.directory.path().join("copies")));
    let snapshot = TreeSnapshot::new(&scene.volume, place.into_iter().collect(), KnownIds::default()).unwrap();
    TreeSnapshot { settling: snapshot.settling.map(|_| SETTLING_SECONDS), ..snapshot }
}

#[test]
#[ignore = "needs root"]
fn a_file_that_changes_after_it_was_sent_ahead_is_captured_anew_and_no_other() {
    let names = ["attribute", "linked", "mapped", "replaced", "same times", "stays", "directory/stays too"];
    let scene = Scene::new(&names.map(|name| (name, 9000)));
    let path = |name: &str| scene.volume.join(name);
    let byte = mapped(&scene.file("mapped"));
    byte.store(1, Ordering::SeqCst);
    settle();
    let mut snapshot = unplanned(&scene, true);
    let can_settle = snapshot.settling.is_some();
    let ahead = sent(|link| assert_eq!(snapshot.send_ahead(link, GO_ON).unwrap(), can_settle));
    let n_known = ahead.iter().filter(|record| matches!(record, ArchiveRecord::Known(ids) if ids.len() == 1)).count();
    assert_eq!(n_known, if can_settle { names.len() } else { 0 });
    snapshot.plan(GO_ON).unwrap();
    snapshot.approach(GO_ON).unwrap();
    assert_eq!(snapshot.n_copies == 0, can_settle);

    byte.store(2, Ordering::SeqCst);
    let file = scene.file("same times");
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"!", 5000).and_then(|()| file.set_modified(modified)).unwrap();
    fs::remove_file(path("replaced")).and_then(|()| fs::write(path("replaced"), [7; 9000])).unwrap();
    xattr::set(path("attribute"), "trusted.tag", b"new").unwrap();
    fs::hard_link(path("linked"), path("other name")).unwrap();
    assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);
    let captured = ["mapped", "replaced", "same times"].map(|name| (name, content_id(&fs::read(path(name)).unwrap())));
    byte.store(3, Ordering::SeqCst);

    let tree = sent(|link| assert_eq!(snapshot.send(link, true).unwrap(), None));
    let mut unchanged = Vec::new();
    let mut chunks = BTreeMap::new();
    for pair in tree.windows(2) {
        let ArchiveRecord::Entry(TreeEntry { name, kind, attributes, .. }) = &pair[0] else { continue };
        let name = std::str::from_utf8(name).unwrap();
        assert_eq!(attributes.extended.iter().any(|(_, value)| value == b"new"), name == "attribute");
        assert_eq!(*kind == TreeEntryKind::HardLink, name == "other name");
        match &pair[1] {
            ArchiveRecord::Unchanged => unchanged.push(name),
            ArchiveRecord::Chunk(chunk) => _ = chunks.insert(name, chunk.id),
            _ => (),
        }
    }
    assert_eq!(unchanged, if can_settle { vec!["stays too", "stays"] } else { Vec::new() });
    assert_eq!(captured, captured.map(|(name, _)| (name, chunks[name])));
}

#[test]
fn a_file_that_changes_while_it_is_sent_ahead_is_given_up() {
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(&noise(3 << 20), 0).unwrap();
    let known = KnownIds::new(HashSet::new());
    let ahead = sent(|link| {
        let mut sender = crate::sender::TreeSender::new(link, known.clone(), true).unwrap();
        assert!(!sender.send_ahead(&file, 3 << 20, [1; 32], &|| false).unwrap());
        assert!(sender.send_ahead(&file, 3 << 20, [2; 32], &|| true).unwrap());
        sender.finish().unwrap();
    });
    assert!(!known.contains(&[1; 32]) && known.contains(&[2; 32]));
    let [ArchiveRecord::Chunk(first), given_up, ArchiveRecord::Chunk(again), .., whole] = &ahead[..] else { panic!() };
    assert_eq!([given_up, whole], [&ArchiveRecord::Known(Vec::new()), &ArchiveRecord::Known(vec![[2; 32]])]);
    assert!(first.id == again.id && first.content != ChunkContent::Known && again.content == ChunkContent::Known);
}

#[test]
fn files_that_were_sent_ahead_need_no_room_and_may_go_after_the_capture() {
    let scene = Scene::new(&[("f", 8192)]);
    settle();
    let mut snapshot = unplanned(&scene, false);
    let can_settle = snapshot.settling.is_some();
    sent(|link| assert_eq!(snapshot.send_ahead(link, GO_ON).unwrap(), can_settle));
    snapshot.plan(GO_ON).unwrap();
    assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);
    assert_eq!(snapshot.shortage().is_none(), can_settle);
    fs::remove_file(scene.volume.join("f")).unwrap();
    sent(|link| assert_eq!(snapshot.send(link, true).unwrap().is_none(), can_settle));
}

#[test]
fn a_tree_that_the_receiver_has_is_captured_without_a_pass_before_and_with_a_late_change() {
    let scene = Scene::new(&[("f", 8192)]);
    settle();
    let known = KnownIds::new(HashSet::from([fingerprint(&scene.file("f").metadata().unwrap())]));
    let mut snapshot = TreeSnapshot { known, ..unplanned(&scene, true) };
    let can_settle = snapshot.settling.is_some();
    assert_eq!(sent(|link| assert_eq!(snapshot.send_ahead(link, GO_ON).unwrap(), can_settle)), []);
    scene.file("f").write_all_at(b"late", 100).unwrap();
    assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);
    let expected = listing(&scene.volume);
    scene.file("f").write_all_at(b"too late", 100).unwrap();
    let (restored, change) = scene.restored(snapshot);
    assert_eq!((listing(&restored), change), (expected, None));
}

#[test]
#[ignore = "needs root"]
fn only_a_tree_that_is_still_as_the_receiver_has_it_is_captured_in_one_walk() {
    let names = ["a", "b", "directory/c"];
    let scenes = [false, true].map(|is_changed| (Scene::new(&names.map(|name| (name, 8192))), is_changed));
    for (scene, _) in &scenes {
        xattr::set(scene.volume.join("b"), "trusted.tag", b"kept").unwrap();
    }
    settle();
    for (scene, is_changed) in scenes {
        let known = names.map(|name| fingerprint(&scene.file(name).metadata().unwrap()));
        let mut snapshot = TreeSnapshot { known: KnownIds::new(HashSet::from(known)), ..unplanned(&scene, true) };
        let can_settle = snapshot.settling.is_some();
        sent(|link| assert_eq!(snapshot.send_ahead(link, GO_ON).unwrap(), can_settle));
        if is_changed {
            fs::remove_file(scene.volume.join("a")).unwrap();
        }
        let n_visits = AtomicUsize::new(0);
        let count = || {
            n_visits.fetch_add(1, Ordering::SeqCst);
            Ok(())
        };
        assert_eq!(snapshot.capture(true, &count).unwrap(), None);
        if can_settle {
            let n_walks = if is_changed { 2 } else { 1 };
            assert_eq!(n_visits.load(Ordering::SeqCst), n_walks * snapshot.records().count());
            assert_eq!(snapshot.version(), Some(crate::tree_version(&scene.volume, GO_ON).unwrap()));
        }
    }
}

#[test]
fn a_first_backup_is_at_rest_unless_a_file_is_written_after_it_was_sent() {
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum WriteTime {
        Never,
        DuringSending,
        AfterSending,
    }

    let times = [WriteTime::Never, WriteTime::DuringSending, WriteTime::AfterSending];
    let scenes = times.map(|time| (Scene::new(&[("f", 8192), ("g", 8192)]), time));
    settle();

    for (scene, time) in scenes {
        let mut snapshot = unplanned(&scene, true);
        let can_settle = snapshot.settling.is_some();
        let write = || scene.file("f").write_all_at(b"late", 100);

        // The third visit follows those of the root and of `f`.
        let n_visits = AtomicUsize::new(0);
        let on_visit = || match n_visits.fetch_add(1, Ordering::SeqCst) {
            2 if time == WriteTime::DuringSending => write(),
            _ => Ok(()),
        };
        let mut has_all = false;
        sent(|link| has_all = snapshot.send_ahead(link, &on_visit).unwrap());
        if !snapshot.has_reflinks {
            assert_eq!(has_all, can_settle && time != WriteTime::DuringSending, "{time:?}");
        }

        if time == WriteTime::AfterSending {
            write().unwrap();
        }
        assert_eq!(snapshot.capture_at_rest(GO_ON).unwrap(), can_settle && time == WriteTime::Never, "{time:?}");
    }
}

#[test]
fn a_directory_that_takes_the_place_of_the_volume_is_not_captured() {
    let scene = Scene::new(&[("f", 8192)]);
    let mut snapshot = unplanned(&scene, true);
    sent(|link| _ = snapshot.send_ahead(link, GO_ON).unwrap());
    fs::rename(&scene.volume, scene.directory.path().join("unmounted")).unwrap();
    fs::create_dir(&scene.volume).unwrap();
    let error = snapshot.capture(true, GO_ON).unwrap_err();
    assert!(error.to_string().contains("was unmounted or replaced"), "{error}");
}

#[test]
fn a_tree_is_at_rest_only_without_a_write_since_the_first_walk_and_is_otherwise_captured_in_a_pause() {
    let scenes = [false, true].map(|is_written| (Scene::new(&[("f", 8192), ("g", 8192)]), is_written));
    let bytes = scenes.each_ref().map(|(scene, _)| mapped(&scene.file("f")));
    bytes.iter().for_each(|byte| byte.store(1, Ordering::SeqCst));
    settle();

    for ((scene, is_written), byte) in scenes.iter().zip(bytes) {
        let mut first = unplanned(scene, true);
        sent(|link| _ = first.send_ahead(link, GO_ON).unwrap());
        let known = first.known.clone();
        drop(first);

        let mut snapshot = TreeSnapshot { known, ..unplanned(scene, true) };
        let can_settle = snapshot.settling.is_some();
        sent(|link| assert_eq!(snapshot.send_ahead(link, GO_ON).unwrap(), can_settle));
        if *is_written {
            byte.store(2, Ordering::SeqCst);
        }
        let is_at_rest = snapshot.capture_at_rest(GO_ON).unwrap();
        assert_eq!(is_at_rest, can_settle && !is_written);
        if is_at_rest {
            continue;
        }

        snapshot.approach(GO_ON).unwrap();
        byte.store(3, Ordering::SeqCst);
        assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);
        let expected = content_id(&fs::read(scene.volume.join("f")).unwrap());
        byte.store(4, Ordering::SeqCst);
        let tree = sent(|link| assert_eq!(snapshot.send(link, true).unwrap(), None));
        assert!(tree.iter().any(|record| matches!(record, ArchiveRecord::Chunk(chunk) if chunk.id == expected)));
    }
}
