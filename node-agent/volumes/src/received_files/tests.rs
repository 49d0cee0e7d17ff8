//! Transfers into a temporary directory.

use super::*;

fn line(request: &FileRequest) -> String {
    serde_json::to_string(request).unwrap() + "\n"
}

fn file(path: &str, old: Option<&str>, new: &str) -> String {
    let write = FileWrite {
        path: path.into(),
        kind: SentKind::File,
        size: new.len() as u64,
        digest: SentDigest::of(SentKind::File, new.as_bytes()),
        replaces: old.map(|old| SentDigest::of(SentKind::File, old.as_bytes())),
        mode: 0o4750,
        owner: (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw()),
        modified: std::time::Duration::ZERO,
        in_place: path == "mounted",
        is_live: true,
    };
    line(&FileRequest::Write(write)) + new
}

fn replies(volume: &Path, input: &str) -> Vec<FileReply> {
    let mut output = Vec::new();
    let _ = receive_files(volume, &mut input.as_bytes(), &mut output, &|| false);
    serde_json::Deserializer::from_slice(&output).into_iter().map(Result::unwrap).collect()
}

#[test]
fn only_the_expected_version_is_replaced_and_only_by_a_complete_file() {
    let directory = tempfile::tempdir().unwrap();
    let volume = directory.path();
    let accepted = file("a", None, "one") + &file("a", Some("one"), "two");
    assert_eq!(replies(volume, &accepted), [FileReply::Done, FileReply::Done]);

    for outdated in [file("a", None, "x"), file("a", Some("one"), "x"), file("deleted", Some("one"), "x")] {
        assert_eq!(replies(volume, &outdated), [FileReply::Conflict]);
    }
    let complete = file("a", Some("two"), "three");
    assert!(matches!(replies(volume, &complete[..complete.len() - 1])[..], [FileReply::Failed(_)]));

    assert_eq!(fs::read_to_string(volume.join("a")).unwrap(), "two");
    assert_eq!(volume.join("a").metadata().unwrap().mode() & 0o7777, 0o750);
    assert_eq!(fs::read_dir(volume).unwrap().count(), 1);
}

#[test]
fn a_mounted_file_keeps_its_inode() {
    let volume = tempfile::tempdir().unwrap();
    fs::write(volume.path().join("mounted"), "longer").unwrap();
    let opened = File::open(volume.path().join("mounted")).unwrap();

    assert_eq!(replies(volume.path(), &file("mounted", Some("longer"), "new")), [FileReply::Done]);
    assert_eq!(io::read_to_string(opened).unwrap(), "new");
}

#[test]
fn nothing_outside_the_volume_is_read_written_or_pruned() {
    let top = tempfile::tempdir().unwrap();
    let volume = top.path().join("volume");
    fs::create_dir(&volume).unwrap();
    fs::write(top.path().join("outside"), "old").unwrap();
    symlink("..", volume.join("up")).unwrap();
    symlink("../outside", volume.join("mounted")).unwrap();

    assert_eq!(replies(&volume, &line(&FileRequest::Inspect("up/outside".into()))), [FileReply::Absent]);
    let through_links = file("up/outside", Some("old"), "new") + &file("mounted", Some("old"), "new");
    assert_eq!(replies(&volume, &through_links), [FileReply::Conflict, FileReply::Conflict]);
    assert!(matches!(replies(&volume, &file("../outside", Some("old"), "new"))[..], [FileReply::Failed(_)]));

    replies(&volume, &(line(&FileRequest::Keep("mounted".into(), SentKind::Link)) + &line(&FileRequest::Prune)));
    assert!(volume.join("mounted").is_symlink() && !volume.join("up").is_symlink());
    assert_eq!(fs::read_to_string(top.path().join("outside")).unwrap(), "old");
}
