//! Finds out whether a volume has anything that did not come from an apply.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::compose::{
    file_transfer::{FileReply, FileRequest},
    tracked_files::{FileVersion, FileVersions},
};
use copepod_compose::ComposeSeed;

use super::{
    receiver::ReceiverPod,
    record::{SentRecord, path_key},
};
use crate::error::{CliError, CliResult};

/// Returns whether a container has added, changed or deleted a file. Only a volume without other files is read.
pub async fn was_written(
    pod: &ReceiverPod<'_>,
    seed: &ComposeSeed,
    record: &SentRecord,
    known: &FileVersions,
) -> CliResult<bool> {
    let released: BTreeMap<u64, &[FileVersion]> =
        known.changed.iter().map(|(path, versions)| (path_key(path.as_bytes()), &versions[..])).collect();

    let n_max = record.n_entries() + released.len() + seed.mount_points.len() + 1;
    let mut replies = Vec::new();
    pod.exchange(&seed.claim, vec![(FileRequest::List(n_max), None)], &mut replies).await?;
    let Some(FileReply::Listed(mut paths)) = replies.pop() else {
        return Err(CliError::new("the node did not list the volume"));
    };

    // The runtime creates a file where a container mounts one.
    let mount_points: BTreeSet<u64> = seed.mount_points.iter().map(|path| path_key(path.as_bytes())).collect();
    paths.retain(|path| !mount_points.contains(&path_key(path)));
    let keys: BTreeSet<u64> = paths.iter().map(|path| path_key(path)).collect();

    let has_added = keys.iter().any(|key| record.get(*key).is_none() && !released.contains_key(key));
    let has_deleted =
        record.files().any(|key| !keys.contains(&key) && !released.contains_key(&key) && !mount_points.contains(&key));
    if has_added || has_deleted {
        return Ok(true);
    }

    let requests = paths.iter().map(|path| (FileRequest::Inspect(path.clone()), None)).collect();
    pod.exchange(&seed.claim, requests, &mut replies).await?;
    Ok(paths.iter().zip(replies).any(|(path, reply)| {
        let FileReply::Found { digest, .. } = reply else { return true };
        let key = path_key(path);
        record.get(key).is_none_or(|sent| sent.digest != digest)
            && released.get(&key).is_none_or(|versions| !versions.contains(&digest.into()))
    }))
}
