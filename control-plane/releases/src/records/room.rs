//! Limits the size of the records in a namespace, which no ResourceQuota counts. The oldest releases make room.

use std::collections::BTreeSet;

use copepod_api::{Key, releases::Release, resource::SECRETS};
use copepod_store::View;

/// Every server keeps the records in memory. This is as much as controllers may create of any other kind.
pub const BYTES_MAX: usize = 128 << 20;

/// Returns the releases to delete, so that the others and the `needed` parts take at most `bytes_max`. Returns `None` if
/// that would delete a live release, or the one that a rollback would return to.
pub fn displaced(view: &View, namespace: &str, needed: &[String], bytes_max: usize) -> Option<Vec<Release>> {
    let histories = crate::histories(view, Some(namespace));

    let mut kept = Vec::new();
    let mut dispensable = Vec::new();
    for history in &histories {
        let oldest_kept = history.previous().or(history.live()).or(history.newest());
        for release in history.all() {
            let has_run = release.status.rolled_out_at.is_some() || history.newest() == Some(release);
            if has_run && oldest_kept.is_some_and(|oldest| release.spec.number >= oldest.spec.number) {
                kept.push(release);
            } else {
                dispensable.push(release);
            }
        }
    }
    dispensable.sort_by_key(|release| (release.metadata.creation_timestamp, release.spec.number));

    let mut usage = Usage { view, namespace, counted: BTreeSet::new(), n_bytes: 0 };
    usage.add(needed);
    for release in kept {
        usage.add(&release.spec.content);
    }
    if usage.n_bytes > bytes_max {
        return None;
    }

    // A release stays if it fits beside the newer ones that stay.
    let mut displaced = Vec::new();
    for release in dispensable.into_iter().rev() {
        if usage.n_bytes + usage.cost(&release.spec.content) <= bytes_max {
            usage.add(&release.spec.content);
        } else {
            displaced.push(release.clone());
        }
    }
    Some(displaced)
}

/// The size of stored parts, of which each counts once.
struct Usage<'a> {
    view: &'a View,
    namespace: &'a str,
    counted: BTreeSet<&'a String>,
    n_bytes: usize,
}

impl<'a> Usage<'a> {
    fn cost(&self, parts: &[String]) -> usize {
        let added: BTreeSet<&String> = parts.iter().filter(|name| !self.counted.contains(name)).collect();
        let keys = added.iter().map(|name| Key::new(SECRETS, self.namespace, name.as_str()));
        keys.filter_map(|key| self.view.object(&key)).map(|secret| secret.size()).sum()
    }

    fn add(&mut self, parts: &'a [String]) {
        self.n_bytes += self.cost(parts);
        self.counted.extend(parts);
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Op, Precondition, Timestamp, Txn, releases::RELEASES};
    use serde_json::json;

    use super::*;

    #[test]
    fn the_oldest_releases_make_room_but_not_the_last_two() {
        let mut objects = Vec::new();
        for name in ["a", "b", "c", "d"] {
            objects.push((
                Key::new(SECRETS, "d", name),
                json!({"metadata": {"name": name}, "data": {"v1": "x".repeat(9000)}}),
            ));
        }
        for (part, number) in ["d", "a", "b", "c", "d"].into_iter().zip(1..) {
            let name = format!("shop-{number}");
            let release = json!({
                "metadata": {"name": name, "namespace": "d"},
                "spec": {"project": "shop", "number": number, "content": [part]},
                "status": {"phase": "Succeeded", "rolledOutAt": Timestamp::UNIX_EPOCH},
            });
            objects.push((Key::new(RELEASES, "d", name), release));
        }
        let ops = objects.into_iter().map(|(key, it)| Op::Put {
            key,
            body: EncodedObject::encode(&it),
            expect: Precondition::Any,
        });
        let (view, _) = View::default().apply(&Txn { ops: ops.collect() }, Timestamp::UNIX_EPOCH).unwrap();

        for (bytes_max, expected) in
            [(40_000, Some(vec![])), (30_000, Some(vec![2])), (20_000, Some(vec![3, 2])), (10_000, None)]
        {
            let numbers =
                displaced(&view, "d", &[], bytes_max).map(|all| all.iter().map(|it| it.spec.number).collect());
            assert_eq!(numbers, expected, "{bytes_max}");
        }
    }
}
