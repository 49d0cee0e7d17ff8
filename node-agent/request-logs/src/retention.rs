//! Decides which files are removed.
//!
//! Each site has a limit of its own. When all sites together are too large, the largest site of the largest namespace
//! loses its oldest file. So a busy site pushes out only its own lines, and a namespace gains nothing by having many.

use std::{
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    io,
};

use copepod_api::{Timestamp, time::SignedDuration};
use copepod_base::disk::{self, DiskPolicy, DiskReading};

use crate::{
    directory::{ListedLogFile, RequestLogDirectory},
    names::{LogFileName, LogFileRole, SiteName, name_part},
};

/// The same limits as for the logs of deleted pods.
const AGE_MAX: SignedDuration = SignedDuration::from_hours(7 * 24);
const SITE_BYTES_MAX: u64 = 64 << 20;
const BYTES_MAX: u64 = 1 << 30;

/// On a small disk, request logs take at most this part.
const DISK_PARTS: u64 = 20;

/// The least that a file counts towards the limits, which bounds the number of files.
pub(crate) const FILE_BYTES_MIN: u64 = 8 << 10;

/// How long a search can learn that lines were removed.
const REMOVAL_AGE_MAX: SignedDuration = SignedDuration::from_hours(30 * 24);

/// A file that was written this recently may belong to a namespace that the caller does not know yet.
const OWNER_GRACE: SignedDuration = SignedDuration::from_mins(1);

/// Removes the files beyond the limits. `namespaces` has the UIDs of all namespaces, if the caller knows them.
pub fn enforce_limits(
    directory: &RequestLogDirectory,
    policy: DiskPolicy,
    namespaces: Option<&BTreeSet<String>>,
) -> io::Result<()> {
    let files = directory.list(None)?;
    let bytes_max = bytes_max(&files, policy, DiskReading::of_file(directory.as_file())?);
    let plan = plan(&files, Timestamp::now(), bytes_max, namespaces);

    plan.removed.iter().try_for_each(|name| directory.remove(name))?;
    for record in &plan.records {
        // The agent and the gateway may both have come to this plan.
        match directory.create_file(record) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => (),
        }
    }
    Ok(())
}

#[derive(Default)]
struct RemovalPlan {
    removed: Vec<LogFileName>,
    /// The new files that record removals.
    records: Vec<LogFileName>,
}

/// The files with lines of one site, the newest first.
#[derive(Default)]
struct SiteFiles<'a> {
    files: Vec<&'a ListedLogFile>,
    n_bytes: u64,
    removed: Vec<&'a ListedLogFile>,
}

impl SiteFiles<'_> {
    /// Returns the bytes that this frees.
    fn remove_oldest(&mut self) -> u64 {
        let Some(file) = self.files.pop() else { return 0 };
        self.removed.push(file);
        self.n_bytes -= size(file);
        size(file)
    }
}

fn size(file: &ListedLogFile) -> u64 {
    file.n_bytes.max(FILE_BYTES_MIN)
}

/// Returns the limit for all sites. On a disk that is short of space, they give up what is missing.
fn bytes_max(files: &[ListedLogFile], policy: DiskPolicy, disk: DiskReading) -> u64 {
    let usual = BYTES_MAX.min(disk.capacity / DISK_PARTS);
    let n_used: u64 = files.iter().map(size).sum();
    usual.min(n_used.saturating_sub(policy.shortage(disk)).max(disk::negligible(disk)))
}

fn plan(files: &[ListedLogFile], now: Timestamp, bytes_max: u64, namespaces: Option<&BTreeSet<String>>) -> RemovalPlan {
    let owners: Option<BTreeSet<String>> = namespaces.map(|uids| uids.iter().map(|uid| name_part(uid)).collect());
    let mut plan = RemovalPlan::default();
    let mut sites: BTreeMap<&SiteName, SiteFiles<'_>> = BTreeMap::new();
    let mut records = Vec::new();
    for file in files {
        let age = now.duration_since(file.modified);
        if age > OWNER_GRACE && owners.as_ref().is_some_and(|owners| !owners.contains(&file.name.site.owner)) {
            plan.removed.push(file.name.clone());
        } else if file.name.role == LogFileRole::Removal {
            records.push(&file.name);
        } else {
            let site = sites.entry(&file.name.site).or_default();
            site.files.push(file);
            site.n_bytes += size(file);
        }
    }

    for site in sites.values_mut() {
        site.files.sort_by_key(|file| std::cmp::Reverse((file.modified, file.name.time)));
        while site.n_bytes > SITE_BYTES_MAX
            || site.files.last().is_some_and(|it| now.duration_since(it.modified) > AGE_MAX)
        {
            site.remove_oldest();
        }
    }
    share_fairly(&mut sites, bytes_max);

    let mut removed_until = BTreeMap::new();
    for (name, site) in &sites {
        plan.removed.extend(site.removed.iter().map(|file| file.name.clone()));
        if let Some(newest) = site.removed.last() {
            removed_until.insert(*name, newest.modified);
            plan.records.push(LogFileName { site: (*name).clone(), role: LogFileRole::Removal, time: newest.modified });
        }
    }

    let is_outdated = |record: &&LogFileName| {
        removed_until.get(&record.site).is_some_and(|time| *time > record.time)
            || now.duration_since(record.time) > REMOVAL_AGE_MAX
    };
    plan.removed.extend(records.into_iter().filter(is_outdated).cloned());
    plan
}

fn share_fairly(sites: &mut BTreeMap<&SiteName, SiteFiles<'_>>, bytes_max: u64) {
    let mut n_bytes: u64 = sites.values().map(|site| site.n_bytes).sum();
    let mut by_owner: BTreeMap<&str, BinaryHeap<(u64, &SiteName)>> = BTreeMap::new();
    for (name, site) in sites.iter() {
        by_owner.entry(&name.owner).or_default().push((site.n_bytes, name));
    }
    let total = |sites: &BinaryHeap<(u64, &SiteName)>| sites.iter().map(|(n_bytes, _)| n_bytes).sum::<u64>();
    let mut owners: BinaryHeap<(u64, &str)> = by_owner.iter().map(|(owner, sites)| (total(sites), *owner)).collect();

    while n_bytes > bytes_max
        && let Some((of_owner, owner)) = owners.pop()
        && let Some(own) = by_owner.get_mut(owner)
        && let Some((_, name)) = own.pop()
        && let Some(site) = sites.get_mut(name)
    {
        let n_freed = site.remove_oldest();
        n_bytes -= n_freed;
        own.push((site.n_bytes, name));
        owners.push((of_owner - n_freed, owner));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3600;

    /// Parses `OWNER/SITE@HOUR:MEBIBYTES`. A file without a size records a removal.
    fn files(text: &str) -> Vec<ListedLogFile> {
        let file = |word: &str| {
            let [owner, site, hour, size] = word.split(['/', '@', ':']).collect::<Vec<_>>()[..] else {
                panic!("{word}")
            };
            let time = Timestamp::from_second(hour.parse::<i64>().unwrap() * HOUR).unwrap();
            let role = if size.is_empty() { LogFileRole::Removal } else { LogFileRole::Lines };
            let name = LogFileName { site: SiteName::new(owner, site), role, time };
            ListedLogFile { name, n_bytes: size.parse().unwrap_or(0) << 20, modified: time }
        };
        text.split_whitespace().map(file).collect()
    }

    #[test]
    fn a_site_or_namespace_pushes_out_only_its_own_lines() {
        let namespaces = BTreeSet::from(["a", "b"].map(str::to_owned));
        for (before, hour, mebibytes_max, after) in [
            (
                "a/quiet@1:1 a/busy@2:30 a/busy@3:30 a/busy@4:30",
                5,
                1024,
                "a/quiet@1:1 a/busy@3:30 a/busy@4:30 a/busy@2:",
            ),
            ("a/quiet@1:1 a/busy@2:4 a/busy@3:4", 5, 6, "a/quiet@1:1 a/busy@3:4 a/busy@2:"),
            ("a/one@1:3 b/x@2:2 b/y@2:1 b/z@2:1", 5, 6, "a/one@1:3 b/y@2:1 b/z@2:1 b/x@2:"),
            ("a/web@1: a/web@2:1 a/web@9:1", 171, 1024, "a/web@9:1 a/web@2:"),
            ("a/web@1: a/old@2:", 722, 1024, "a/old@2:"),
            ("a/web@1:1 deleted/web@1:1 deleted/web@0: new/web@5:1", 5, 1024, "a/web@1:1 new/web@5:1"),
        ] {
            let before = files(before);
            let plan =
                plan(&before, Timestamp::from_second(hour * HOUR).unwrap(), mebibytes_max << 20, Some(&namespaces));

            let mut left: Vec<LogFileName> = before.into_iter().map(|file| file.name).collect();
            left.retain(|name| !plan.removed.contains(name));
            left.extend(plan.records);
            assert_eq!(left, files(after).into_iter().map(|file| file.name).collect::<Vec<_>>(), "{after}");
        }
    }

    #[test]
    fn the_limit_follows_the_size_and_the_free_space_of_the_disk() {
        let limit = |capacity: u64, available: u64| {
            let disk = DiskReading { capacity: capacity << 20, available: available << 20, ..DiskReading::default() };
            bytes_max(&files("a/web@1:2000"), DiskPolicy::default(), disk) >> 20
        };
        assert_eq!([limit(100_000, 50_000), limit(10_000, 5_000), limit(100_000, 5_000)], [1024, 500, 50]);
    }
}
