//! A repository is written as its backups, the oldest first and numbered from 0, such as `a b | a! b~ c?`.
//!
//! A letter is a good copy of that claim, and a digit after it makes it a later claim of that name. `!` was not saved,
//! `~` is not consistent, `_` is empty, `#` is damaged, `?` is Pending. `=TEXT` is a selector other than `all`,
//! `@ID` a restore of the cluster.

use copepod_api::Timestamp;
use copepod_archive::{ConsistencyLevel, VolumeConsistency};

use super::{super::StoredStream, *};

fn catalog(text: &str) -> BackupCatalog {
    let backups: Vec<_> = text.split('|').enumerate().map(|(id, words)| manifest(id, words)).collect();
    BackupCatalog { manifests: backups.into_iter().rev().collect(), damaged: Vec::new() }
}

fn manifest(id: usize, words: &str) -> BackupManifest {
    let mut manifest = BackupManifest {
        id: id.to_string(),
        cluster: String::new(),
        lineage: ClusterLineage::default(),
        taken: Timestamp::UNIX_EPOCH,
        schedule: String::new(),
        selector: "all".to_owned(),
        state: StoredStream::default(),
        volumes: Vec::new(),
        pending: Vec::new(),
        images: Vec::new(),
        is_trimmed: false,
        verification_budget: 0,
        damaged_packs: BTreeSet::new(),
    };
    for word in words.split_whitespace() {
        match word.split_at(1) {
            ("=", selector) => manifest.selector = selector.to_owned(),
            ("@", restore) => manifest.lineage.restores.push(restore.to_owned()),
            (name, "?") => manifest.pending.push(format!("/{name}")),
            (name, rest) => {
                let uid = word.trim_end_matches(['!', '~', '_', '#']).to_owned();
                let failure = rest.ends_with('!').then(|| "its node is unreachable".to_owned());
                let mut claim = SavedVolume { name: name.to_owned(), uid, failure, ..SavedVolume::default() };
                let level = if rest.ends_with('~') { ConsistencyLevel::Inconsistent } else { ConsistencyLevel::Crash };
                claim.totals.n_entries = u64::from(!rest.ends_with('_'));
                claim.totals.verdict = Some(VolumeConsistency::new(level, ""));
                let packs = BTreeSet::from_iter(rest.ends_with('#').then_some([0; 16]));
                manifest.damaged_packs.extend(&packs);
                manifest.volumes.push(StoredVolume { claim, tree: StoredStream::default(), packs });
            }
        }
    }
    manifest
}

#[test]
fn retention_keeps_the_last_good_copy_of_every_claim_and_names_it() {
    for (backups, n_kept, expired, named) in [
        ("a | a | a | a", 2, "0 1", ""),
        // Deleted or no longer selected, Pending again, and replaced by another claim of its name.
        ("a b | a b | b | b", 2, "0", "1:/a"),
        ("a | a | a? | a?", 2, "0", "1:/a"),
        ("a | a | a2 | a2 | a2", 2, "0 2", "1:/a"),
        // Emptied, and always empty.
        ("a | a | a_ | a_", 1, "0 2", "1:/a"),
        ("a_ | a_", 1, "0", ""),
        // Each claim keeps as many good copies as there are backups to keep, however long it or another one fails.
        ("a | a | a! | a~ | a", 2, "0 2", ""),
        ("a b | a b | a b | a! b | a! b | a! b | a! b", 2, "0 3 4", ""),
        ("=x a | =x a | =x | =x a", 2, "0", ""),
        ("a! | a~ | a | a", 2, "0 1", ""),
        // A copy that is not consistent replaces no good one, and is better than none.
        ("a | a~ | b", 1, "1", "0:/a"),
        ("a~ | a~ | a! | b", 1, "0 2", "1:/a"),
        // Damaged backups do not count, and replace no intact copy.
        ("a | a | a# | a", 2, "0", ""),
        ("a | a | a# | b", 1, "0", "1:/a 2:/a"),
        // Another series is left alone, and may have taken a claim over.
        ("a b | = | =x a | b", 1, "0", ""),
        // A rehearsal and its original neither delete nor replace each other's backups.
        ("a | a | @r a | @r a", 1, "2", ""),
        ("a b | @r a b | b", 1, "", "0:/a"),
    ] {
        let catalog = catalog(backups);
        let plan = catalog.retention(&catalog.manifests[0], BackupRetention::last(n_kept));
        let kept = plan.last_copies.iter().flat_map(|(id, claims)| claims.iter().map(move |it| format!("{id}:{it}")));
        assert_eq!([plan.expired.join(" "), kept.collect::<Vec<_>>().join(" ")], [expired, named], "{backups}");
    }
    let overtaken = catalog("a | a | a | a");
    assert_eq!(overtaken.retention(overtaken.find("1").unwrap(), BackupRetention::last(1)).expired, ["0"]);
}

#[test]
fn each_claim_is_restored_from_the_newest_backup_that_has_it_whole() {
    let original = ClusterLineage::default();
    for (backups, cluster, expected) in [
        ("a b | a b | a! b | =", None, "1 2"),
        ("a b~ | a~ b~ | a! b!", None, "0 1"),
        ("a | a? c!", None, "0 1"),
        ("a | @r a b", None, "1 1"),
        ("a | @r a b", Some(&original), "0 1"),
    ] {
        let catalog = catalog(backups);
        let chosen: Vec<&str> = catalog.claims(cluster).values().map(|copies| &*copies[0].backup.id).collect();
        assert_eq!(chosen.join(" "), expected, "{backups}");
    }
}

#[test]
fn a_deletion_names_the_claims_that_it_would_cost() {
    let catalog = catalog("a b c | a b~ d~ | a c2");
    let lost = |ids: &[&str]| Vec::from_iter(catalog.lost_without(&Vec::from_iter(ids.iter().map(|&id| id.into()))));
    assert_eq!(lost(&["0"]), ["/b", "/c"]);
    assert_eq!(lost(&["1"]), ["/d"]);
    assert_eq!(lost(&["0", "1", "2"]), ["/a", "/b", "/c", "/d"]);
}

#[test]
fn a_damaged_copy_is_no_reason_to_let_an_intact_one_go() {
    let catalog = catalog("a | a#");
    assert_eq!(Vec::from_iter(catalog.lost_without(&["0".to_owned()])), ["/a"]);
    assert!(catalog.lost_without(&["1".to_owned()]).is_empty());
}

#[test]
fn a_tier_keeps_an_intact_state_beside_a_damaged_one() {
    // The first three backups are from the day before the last one, and the third has lost its state.
    let mut catalog = catalog("= | = | = | =");
    catalog.manifests[0].taken = Timestamp::from_second(86_400).unwrap();
    catalog.manifests[1].state = StoredStream(vec![([0; 16], 0, 1)]);
    catalog.manifests[1].damaged_packs.insert([0; 16]);

    assert_eq!(catalog.expired_by("3", BackupRetention { daily: 2, ..BackupRetention::last(1) }), ["0"]);
}

#[test]
fn a_preview_lists_what_the_next_complete_backup_deletes_or_trims() {
    for (backups, n_kept, expected) in [
        ("a | a | a", 2, "0 1"),
        ("a | a | a", 4, ""),
        ("a | a | a", 0, ""),
        ("a | a!", 1, "0 1"),
        ("a | b c | c", 1, "1 2"),
        ("=x a | @r a | a", 1, "2"),
    ] {
        let catalog = catalog(backups);
        let retention = BackupRetention::last(n_kept);
        let expiring = catalog.would_expire("", "all", &ClusterLineage::default(), retention, Timestamp::UNIX_EPOCH);
        assert_eq!(expiring.iter().map(|backup| &*backup.id).collect::<Vec<_>>().join(" "), expected, "{backups}");
    }
}

/// Takes a backup every so many minutes and prunes after each. Returns the ages in minutes of those that are left, and
/// of those with a good copy of `a`.
fn after_many(n_backups: usize, minutes: i64, words: impl Fn(usize) -> &'static str) -> [Vec<i64>; 2] {
    let retention = BackupRetention { hourly: 3, daily: 3, weekly: 3, ..BackupRetention::last(2) };
    let mut catalog = BackupCatalog::default();
    for n in 0..n_backups {
        // From a Monday at midnight.
        let taken = Timestamp::from_second(4 * 86_400 + n as i64 * minutes * 60).unwrap();
        catalog.manifests.insert(0, BackupManifest { id: format!("{n:06}"), taken, ..manifest(n, words(n)) });
        let expired = catalog.retention(&catalog.manifests[0], retention).expired;
        catalog.manifests.retain(|manifest| !expired.contains(&manifest.id));
    }
    let age = |backup: &BackupManifest| catalog.manifests[0].taken.duration_since(backup.taken).as_mins();
    let good = catalog.claims(None).remove("/a").unwrap().into_iter().filter(ClaimCopy::is_good);
    [catalog.manifests.iter().map(age).collect(), good.map(|copy| age(copy.backup)).collect()]
}

#[test]
fn frequent_backups_reach_far_back_and_a_claim_that_fails_keeps_its_own_tiers() {
    const DAY: i64 = 24 * 60;
    let four_weeks = 28 * 24 * 6;
    let tiers = vec![0, 10, 60, 120, DAY, 2 * DAY, 7 * DAY, 14 * DAY];
    assert_eq!(after_many(four_weeks, 10, |_| "a b"), [tiers.clone(), tiers.clone()]);

    let [all, of_failing] = after_many(2 * four_weeks, 10, |n| if n < four_weeks { "a b" } else { "a! b" });
    assert_eq!(of_failing, tiers.iter().map(|age| age + 28 * DAY).collect::<Vec<_>>());
    assert_eq!(all, [tiers, of_failing].concat());
}
