//! A pass that is cut off at any record leaves the copy as it was, or is completed by applying it again.

use std::{
    fs,
    io::{Cursor, Seek},
    os::unix::fs::symlink,
    path::PathBuf,
    process::Command,
};

use super::*;
use crate::{
    MirrorProgress, TreeMirror, TreeSnapshot,
    copy::punch_hole,
    receive_pass,
    tests::{listing, noise, scene},
};

/// What a mirror sends of a snapshot of its tree.
fn pass_of(mirror: &mut TreeMirror, root: &Path) -> Vec<u8> {
    let copies = crate::tests::staging_at(root.with_file_name("copies"));
    let mut snapshot = TreeSnapshot::new(root, vec![copies], mirror.known_files().unwrap()).unwrap();
    snapshot.plan(&|| Ok(())).unwrap();
    snapshot.approach(&|| Ok(())).unwrap();
    assert_eq!(snapshot.capture(true, &|| Ok(())).unwrap(), None);
    let wire = root.with_file_name("wire");
    let mut link = VolumeLink::new(io::empty(), File::create(&wire).unwrap());
    mirror.send_snapshot(snapshot, &mut link, &mut MirrorProgress::default()).unwrap();
    fs::read(wire).unwrap()
}

fn link_from(bytes: &[u8]) -> (VolumeLink, ArchiveRecord) {
    let mut link = VolumeLink::new(Cursor::new(bytes.to_vec()), io::sink());
    let first = link.reader.read().unwrap();
    (link, first)
}

fn spool(bytes: &[u8], root: &Path) -> Result<PathBuf, SpoolError> {
    let path = root.with_file_name("spool");
    let _ = fs::remove_file(&path);
    let (mut link, first) = link_from(bytes);
    spool_pass(&mut link, first, root, &path, &crate::CopyDisk::dedicated(root).claim()).map(|()| path)
}

/// The offsets at which the records of a tree end, but for its last one.
fn cuts(bytes: &[u8]) -> Vec<usize> {
    let mut records = RecordReader::new(Cursor::new(bytes), 0);
    let mut checker = TreeChecker::default();
    let mut ends = Vec::new();
    loop {
        let record = records.read().unwrap();
        if matches!(record, ArchiveRecord::Entry(_) | ArchiveRecord::Up) {
            checker.check(&record).unwrap();
            if checker.check(&ArchiveRecord::End).is_ok() {
                return ends;
            }
        }
        ends.push(records.get_mut().stream_position().unwrap() as usize);
    }
}

/// Fills `from`, copies it to `to`, and changes it in every way. Returns the pass of those changes.
fn changes(from: &Path, to: &Path) -> Vec<u8> {
    let at = |name: &str| from.join(name);
    ["kept", "renamed", "becomes-file"].iter().for_each(|name| fs::create_dir(at(name)).unwrap());
    for name in ["grows", "kept/same", "patched", "punched", "removed", "renamed/inner", "shrinks", "becomes-link"] {
        fs::write(at(name), noise(150_000)).unwrap();
    }
    fs::hard_link(at("patched"), at("patched-too")).unwrap();
    let mut mirror = TreeMirror::new(from, from.parent().unwrap()).unwrap();
    let (mut link, first) = link_from(&pass_of(&mut mirror, from));
    receive_pass(&mut link, first, to, &crate::CopyDisk::dedicated(to).claim()).unwrap();
    assert_eq!(listing(to), listing(from));

    let open = |name: &str| File::options().write(true).open(at(name)).unwrap();
    open("grows").write_all_at(b"tail", 400_000).unwrap();
    open("patched").write_all_at(b"row", 140_000).unwrap();
    open("shrinks").set_len(20_000).unwrap();
    punch_hole(&open("punched"), 16_384..65_536).unwrap();
    xattr::set(at("shrinks"), "trusted.note", b"1").unwrap();
    fs::rename(at("renamed"), at("arrived")).unwrap();
    fs::remove_dir(at("becomes-file")).unwrap();
    fs::rename(at("removed"), at("becomes-file")).unwrap();
    fs::remove_file(at("becomes-link")).unwrap();
    symlink("grows", at("becomes-link")).unwrap();
    fs::hard_link(at("grows"), at("kept/grows-too")).unwrap();
    pass_of(&mut mirror, from)
}

#[test]
#[ignore = "needs root"]
fn a_pass_that_is_cut_off_while_it_arrives_changes_nothing() {
    let (_directory, from, to) = scene();
    let pass = changes(&from, &to);
    let before = listing(&to);
    for cut in cuts(&pass).into_iter().flat_map(|end| [end, end + 5]) {
        assert!(matches!(spool(&pass[..cut], &to), Err(SpoolError::Io(_))), "{cut}");
        assert_eq!(listing(&to), before, "{cut}");
    }
    apply_spool(&spool(&pass, &to).unwrap(), &to).unwrap();
    assert_eq!(listing(&to), listing(&from));
}

#[test]
#[ignore = "needs root"]
fn a_pass_that_is_cut_off_while_it_is_applied_is_completed_by_applying_it_again() {
    let (directory, from, to) = scene();
    let path = spool(&changes(&from, &to), &to).unwrap();
    let (spooled, wanted) = (fs::read(&path).unwrap(), listing(&from));
    let cuts = cuts(&spooled);
    assert!(cuts.len() > 20);
    for (index, cut) in cuts.iter().enumerate() {
        let copy = directory.path().join(format!("copy-{index}"));
        assert!(Command::new("cp").arg("-a").args([&to, &copy]).status().unwrap().success());
        // The second attempt is cut off too, somewhere else.
        for cut in [*cut, cuts[index * 7 % cuts.len()]] {
            assert!(apply_records(RecordReader::new(&spooled[..cut], 0), &copy).is_err());
        }
        apply_spool(&path, &copy).unwrap();
        assert_eq!(listing(&copy), wanted, "{cut}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_copy_that_is_not_what_the_sender_assumes_is_found_before_it_is_changed() {
    let damages: [fn(&Path); 3] = [
        |root| fs::remove_file(root.join("punched")).unwrap(),
        |root| File::options().write(true).open(root.join("patched")).unwrap().write_all_at(b"rot", 7).unwrap(),
        |root| File::options().write(true).open(root.join("grows")).unwrap().set_len(9).unwrap(),
    ];
    for damage in damages {
        let (_directory, from, to) = scene();
        let pass = changes(&from, &to);
        damage(&to);
        let before = listing(&to);
        assert!(matches!(spool(&pass, &to), Err(SpoolError::Damaged(_))));
        assert_eq!(listing(&to), before);
    }
}
