//! Bad files, bad orders and interrupted trials. Switches that succeed need processes: see the cluster tests.

use std::{fs, io::Cursor, path::Path, process::Command, sync::Arc};

use copepod_api::{ClusterLevel, Timestamp};
use copepod_upgrades::{BinaryChunk, MachineOrder, MachineReport, ReleaseBinary, encode_message};

use crate::{
    state::{BinaryDirectory, BinarySelection, BinaryTrial},
    *,
};

const KEY: &str = "RWQjNMYwqSd1YHw0JQ9SUlYZdPfaS0Rl2Vxa9XmqOs3RkAayn91CDbF9";
const OTHER_KEY: &str = "RWQjNxShOpHjsuZ/YWTCcmwYqfpXz/GfbH4SZ8IsLY14XqdULXX7Z3fY";

/// What minisign 0.11 wrote for the text `a binary`, with `KEY`.
const SIGNATURE: &str = "untrusted comment: test
RUQjNMYwqSd1YIZSnCd7N9lscEBIFNdATvx4Qq2M7kDp6GF6NC8dNTy4GU1XqGZrfujovqyCxCmeWSrT4H5koMcSxcqPtgLX+AU=
trusted comment: test
+0mORE+amjTN90mOJrgof5D2Rg6IB/UmcGgtaNx60clk1COu3DFgic4hIyTWIrHCz6c4yAgaeU7uiAQGxw/lBQ==
";

/// A C program with a stamp and this body of `main`.
fn program(architecture: &str, body: &str) -> (ReleaseBinary, Vec<u8>) {
    let directory = tempfile::tempdir().unwrap();
    let stamp = format!("copepod 9.0.0 test {architecture} 1-2");
    let source = format!(
        "#include <stdio.h>\n__attribute__((section(\".copepod_build\"), used)) const char stamp[] = \"{stamp}\";\n\
         int main(void) {{ {body} }}"
    );
    fs::write(directory.path().join("a.c"), source).unwrap();
    assert!(Command::new("cc").arg("a.c").current_dir(&directory).status().unwrap().success());
    let bytes = fs::read(directory.path().join("a.out")).unwrap();
    let (build, sha256) = (stamp.parse().unwrap(), sha256(&bytes[..]).unwrap());
    (ReleaseBinary { build, sha256, size: bytes.len() as u64, signature: None }, bytes)
}

fn open(data_dir: &Path, allows_remote_upgrades: bool, keys: &[&str]) -> Arc<BinaryStore> {
    let keys = keys.iter().map(|key| (*key).to_owned()).collect();
    BinaryStore::open(data_dir, UpgradePolicy { allows_remote_upgrades, keys }, Vec::new())
}

async fn order(store: &Arc<BinaryStore>, order: MachineOrder, bytes: &[u8]) -> Result<MachineReport, String> {
    store.obey(encode_message(&order, bytes)).await.map_err(|status| status.message().to_owned())
}

fn chunk(binary: &ReleaseBinary, offset: u64) -> MachineOrder {
    MachineOrder::Store(BinaryChunk { sha256: binary.sha256.clone(), size: binary.size, offset, keep: Vec::new() })
}

#[test]
fn a_file_that_is_cut_or_foreign_has_no_build() {
    assert_eq!(running_build().newest_level, ClusterLevel::NEWEST);
    let (binary, bytes) = program("amd64", "return 0;");
    assert_eq!(read_build(&mut Cursor::new(&bytes)), Ok(binary.build));
    for length in 64..bytes.len() {
        assert_eq!(read_build(&mut Cursor::new(&bytes[..length])), Err("is truncated"), "{length}");
    }
    for place in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[place] = 0xff;
        let build = read_build(&mut Cursor::new(damaged));
        assert!(place >= 6 || build.is_err(), "{place}");
    }
    assert_eq!(read_build(&mut Cursor::new(b"#!/bin/sh")), Err("is not a 64-bit Linux executable"));
    assert_eq!(read_build(&mut fs::File::open("/bin/true").unwrap()), Err("is not Copepod 0.2.0 or later"));
}

#[test]
fn only_a_signature_of_these_bytes_by_a_listed_key_counts() {
    let keys = [OTHER_KEY.to_owned(), KEY.to_owned()];
    assert_eq!(verify_signature(&keys, SIGNATURE, &b"a binary"[..]), Ok(()));
    assert!(verify_signature(&keys, SIGNATURE, &b"a binarz"[..]).unwrap_err().contains("does not match"));
    assert!(verify_signature(&keys[..1], SIGNATURE, &b"a binary"[..]).unwrap_err().contains("not from a key"));
    assert!(verify_signature(&keys, "", &b"a binary"[..]).unwrap_err().contains("not a minisign signature"));
    assert!(parse_key("minisign.pub").is_err() && parse_key(KEY).is_ok());
}

#[tokio::test]
async fn a_binary_is_stored_only_whole_and_with_its_checksum() {
    let directory = tempfile::tempdir().unwrap();
    let (store, (binary, bytes)) = (open(directory.path(), true, &[]), program("amd64", "return 0;"));
    assert!(order(&store, chunk(&binary, 0), &bytes[..100]).await.unwrap().stored.is_empty());
    assert!(order(&store, chunk(&binary, 200), &bytes[200..]).await.unwrap_err().contains("interrupted"));
    let wrong = vec![0; bytes.len() - 100];
    assert!(order(&store, chunk(&binary, 100), &wrong).await.unwrap_err().contains("does not match its checksum"));
    for bad in
        [ReleaseBinary { sha256: "../x".to_owned(), ..binary.clone() }, ReleaseBinary { size: 1, ..binary.clone() }]
    {
        assert!(order(&store, chunk(&bad, 0), &bytes).await.unwrap_err().starts_with("invalid"));
    }
    assert_eq!(order(&store, chunk(&binary, 0), &bytes).await.unwrap().stored, [binary.sha256.as_str()]);
    let (other, bytes) = program("amd64", "return 1;");
    let first = fs::File::open(store.path(&binary.sha256).parent().unwrap()).unwrap();
    first.set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
    assert_eq!(order(&store, chunk(&other, 0), &bytes).await.unwrap().stored, [other.sha256], "the first is pruned");
}

#[tokio::test]
async fn uploads_that_overlap_all_arrive() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), true, &[]);
    let (one, other) = (program("amd64", "return 0;"), program("amd64", "return 1;"));
    for (binary, bytes) in [&one, &other, &one] {
        order(&store, chunk(binary, 0), &bytes[..100]).await.unwrap();
        order(&store, chunk(binary, 100), &bytes[100..200]).await.unwrap();
    }
    for (binary, bytes) in [&one, &other, &one] {
        assert!(order(&store, chunk(binary, 200), &bytes[200..]).await.unwrap().stored.contains(&binary.sha256));
    }
}

#[tokio::test]
async fn a_binary_that_fails_a_check_is_never_switched_to() {
    let own = running_build().architecture.as_str();
    let passes = format!("puts(\"{CHECK_PASSED}\");");
    let cases: [(&str, &str, bool, &[&str], &str); 5] = [
        (own, &passes, false, &[], "remoteUpgrades is set to false"),
        (own, &passes, true, &[KEY], "requires a signed binary"),
        ("riscv64", &passes, true, &[], "cannot replace"),
        (own, "fputs(\"unknown setting\", stderr); return 1;", true, &[], "(exit status: 1): unknown setting"),
        (own, "return 0;", true, &[], "does not start"),
    ];
    for (architecture, body, allows, keys, expected) in cases {
        let directory = tempfile::tempdir().unwrap();
        let (store, (binary, bytes)) = (open(directory.path(), allows, keys), program(architecture, body));
        order(&store, chunk(&binary, 0), &bytes).await.unwrap();
        let refusal = order(&store, MachineOrder::Switch { binary, rollout: 1, timeout_seconds: 1 }, &[]).await;
        assert!(refusal.as_ref().is_err_and(|refusal| refusal.contains(expected)), "{expected}: {refusal:?}");
        assert!(!store.is_restarting() && !order(&store, MachineOrder::Report, &[]).await.unwrap().is_on_trial);
    }
}

#[tokio::test]
async fn a_trial_that_a_power_cut_interrupted_is_over_and_reported() {
    let data_dir = tempfile::tempdir().unwrap();
    let directory = BinaryDirectory::of(data_dir.path());
    let (binary, boot_id) = (program("amd64", "return 0;").0, "before".to_owned());
    let started = Timestamp::now();
    let trial = BinaryTrial { binary, rollout: 7, started, timeout_seconds: 60, boot_id, pid: 0, log_offset: u64::MAX };
    fs::create_dir(&directory.0).unwrap();
    directory.write(&BinarySelection { trial: Some(trial), ..BinarySelection::default() }).unwrap();
    let report = order(&open(data_dir.path(), true, &[]), MachineOrder::Report, &[]).await.unwrap();
    let failure = report.failure.unwrap();
    assert!(failure.rollout == 7 && failure.message.contains("restart of the machine"), "{failure:?}");
    assert!(!report.is_on_trial && directory.read().unwrap().trial.is_none());
}
