//! A busy file that is larger than the room for copies is captured at one moment, or the snapshot says that it is not.

use std::{collections::HashMap, io::Cursor};

use copepod_base::disk::DiskPolicy;

use super::*;
use crate::{
    ChunkContent, CopyDisk, MirrorProgress, RecordReader, TreeMirror, apply_spool, receive_pass,
    room::tests::SmallDisk, spool_pass, tests::noise,
};

/// It is three times as large as the disk for copies, and its last block is short.
const TABLE_BYTES: u64 = (12 << 20) + 777;

fn scene_with_table() -> (Scene, SmallDisk) {
    let scene = Scene::new(&[("small", 100)]);
    fs::write(scene.volume.join("table"), noise(TABLE_BYTES as usize)).unwrap();
    (scene, SmallDisk::new(4))
}

/// Changes a row in every `step` bytes of a file.
fn update_rows(file: &File, step: usize, row: &[u8]) {
    for offset in (5000..TABLE_BYTES - 100).step_by(step) {
        file.write_all_at(row, offset).unwrap();
    }
}

/// Returns what `send` puts on a link.
pub(super) fn bytes_sent(send: impl FnOnce(&mut VolumeLink)) -> Vec<u8> {
    let wire = tempfile::NamedTempFile::new().unwrap();
    send(&mut VolumeLink::new(io::empty(), wire.reopen().unwrap()));
    fs::read(wire.path()).unwrap()
}

/// Plays a repository: keeps the chunks that came ahead, and restores the tree that refers to them.
pub(super) fn restore(ahead: &[u8], tree: &[u8], to: &Path) {
    let mut stored = HashMap::new();
    let mut records = RecordReader::new(ahead, 0);
    while let Ok(record) = records.read() {
        if let ArchiveRecord::Chunk(chunk) = record {
            stored.entry(chunk.id).or_insert(chunk.content);
        }
    }

    let mut extractor = TreeExtractor::begin(to).unwrap();
    let mut records = RecordReader::new(tree, 0);
    while let Ok(mut record) = records.read() {
        if let ArchiveRecord::Chunk(chunk) = &mut record {
            chunk.content = stored.entry(chunk.id).or_insert(chunk.content.clone()).clone();
            assert!(chunk.content != ChunkContent::Known, "the chunk at {} was never sent", chunk.offset);
        }
        extractor.write(&record).unwrap();
    }
    extractor.commit().unwrap();
}

/// Returns a snapshot that has sent its files ahead, and what it has sent.
fn sent_ahead(scene: &Scene, small: &SmallDisk) -> (TreeSnapshot, Vec<u8>) {
    let places = vec![small.staging(DiskPolicy::default())];
    let mut snapshot = TreeSnapshot::new(&scene.volume, places, KnownIds::default()).unwrap();

    // No file settles, however slowly the test runs.
    snapshot.settling = None;
    let ahead = bytes_sent(|link| assert!(!snapshot.send_ahead(link, GO_ON).unwrap()));
    snapshot.plan(GO_ON).unwrap();
    (snapshot, ahead)
}

#[test]
#[ignore = "needs root"]
fn a_backup_stages_only_the_blocks_that_changed_after_they_were_sent() {
    let (scene, small) = scene_with_table();
    let table = scene.file("table");
    let (mut snapshot, ahead) = sent_ahead(&scene, &small);

    update_rows(&table, 300_000, b"before a pass");
    snapshot.approach(GO_ON).unwrap();
    update_rows(&table, 500_000, b"before the pause");
    table.write_all_at(b"beyond a hole", TABLE_BYTES + (1 << 20)).unwrap();
    crate::copy::punch_hole(&table, 1 << 20..2 << 20).unwrap();
    fs::rename(scene.volume.join("table"), scene.volume.join("directory/table")).unwrap();
    assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);
    assert_eq!(snapshot.shortage(), None);
    let expected = listing(&scene.volume);

    update_rows(&table, 8192, b"too late");
    let tree = bytes_sent(|link| assert_eq!(snapshot.send(link, true).unwrap(), None));
    assert!(tree.len() < 2 << 20, "{}", tree.len());
    let restored = tempfile::tempdir().unwrap();
    restore(&ahead, &tree, restored.path());
    assert_eq!(listing(restored.path()), expected);
}

#[test]
#[ignore = "needs root"]
fn a_file_whose_changes_do_not_fit_is_not_taken_for_consistent() {
    let (scene, small) = scene_with_table();
    let (mut snapshot, _) = sent_ahead(&scene, &small);

    update_rows(&scene.file("table"), 8192, b"every page");
    assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);
    assert!(snapshot.shortage().unwrap().starts_with("the files change faster than they can be sent"));

    update_rows(&scene.file("table"), 1 << 20, b"too late");
    bytes_sent(|link| assert!(snapshot.send(link, true).unwrap().unwrap().starts_with("\"/table\" changed")));
}

#[test]
#[ignore = "needs root"]
fn a_write_through_a_mapping_during_an_unpaused_capture_of_blocks_is_reported() {
    let (scene, small) = scene_with_table();
    let byte = mapped(&scene.file("table"));
    byte.store(0, Ordering::SeqCst);
    let (mut snapshot, _) = sent_ahead(&scene, &small);

    let through_mapping = || {
        byte.fetch_add(1, Ordering::SeqCst);
        Ok(())
    };
    assert!(snapshot.capture(false, &through_mapping).unwrap().unwrap().starts_with("\"/table\" changed"));
    assert_eq!(snapshot.capture(false, GO_ON).unwrap(), None);
}

#[test]
#[ignore = "needs root"]
fn a_round_stages_only_the_blocks_that_the_standby_is_missing() {
    let (scene, small) = scene_with_table();
    let table = scene.file("table");
    let standby = tempfile::tempdir().unwrap();
    let room = CopyDisk::dedicated(standby.path()).claim();
    let link_from = |bytes: Vec<u8>| {
        let mut link = VolumeLink::new(Cursor::new(bytes), io::sink());
        let first = link.reader.read().unwrap();
        (link, first)
    };

    let mut mirror = TreeMirror::new(&scene.volume, scene.directory.path()).unwrap();
    let mut progress = MirrorProgress::default();
    let (mut link, first) = link_from(bytes_sent(|link| mirror.send_pass(link, &mut progress, false).unwrap()));
    receive_pass(&mut link, first, standby.path(), &room).unwrap();

    for round in 0..3_u8 {
        update_rows(&table, 300_000 + 50_000 * usize::from(round), &[round; 20]);
        let places = vec![small.staging(DiskPolicy::default())];
        let mut snapshot = TreeSnapshot::new(&scene.volume, places, mirror.known_files().unwrap()).unwrap();
        mirror.plan_snapshot(&mut snapshot, GO_ON).unwrap();
        if round == 1 {
            table.write_all_at(b"beyond a hole", TABLE_BYTES + (1 << 20)).unwrap();
        }
        if round == 2 {
            fs::rename(scene.volume.join("table"), scene.volume.join("renamed")).unwrap();
        }
        assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);
        assert_eq!(snapshot.shortage(), None);
        let expected = listing(&scene.volume);

        // This block was staged. The standby has the others under the old name, so they are read again.
        table.write_all_at(b"too late", 5000).unwrap();
        let pass = bytes_sent(|link| mirror.send_snapshot(snapshot, link, &mut progress).unwrap());
        assert_eq!(pass.len() < 2 << 20, round < 2);
        let (mut link, first) = link_from(pass);
        let spool = scene.directory.path().join(format!("spool-{round}"));
        spool_pass(&mut link, first, standby.path(), &spool, &room).unwrap();
        apply_spool(&spool, standby.path()).unwrap();
        assert_eq!(listing(standby.path()), expected);
    }
}
