//! Finds data that a first copy transfers correctly, but that the service may be unable to use.

use std::path::Path;

use copepod_api::hazards::{Hazard, HazardKind};

use super::local::LocalEntry;

/// Looks for the files that PostgreSQL, MySQL, MariaDB, MongoDB and SQLite remove or empty when they shut down.
pub fn open_database(entries: &[LocalEntry], claim: &str) -> Option<Hazard> {
    let marker = entries.iter().find(|entry| {
        let name = file_name(&entry.source);
        entry.size > 0 && (["postmaster.pid", "ibtmp1", "mongod.lock"].contains(&name) || name.ends_with("-shm"))
    })?;

    let effect = format!(
        "copy a database that is running or was not shut down cleanly, as {} shows; the copy can be corrupt",
        marker.source.display()
    );
    Some(Hazard::new(HazardKind::InconsistentData, claim, effect).with_fix("stop the local database, and apply again"))
}

/// Checks that RabbitMQ will find its directory `NODE@HOST`. Docker's default host name is the container's ID.
/// `host_name` is that of the service, if it is stable.
pub fn other_host_name(entries: &[LocalEntry], host_name: Option<&str>) -> Option<String> {
    // Each earlier container has left a directory too.
    let stores = entries.iter().filter(|entry| file_name(&entry.source) == "msg_stores");
    let directory = stores.max_by_key(|entry| entry.modified)?.source.parent()?;
    let (_, stored) = file_name(directory).split_once('@')?;

    let is_own = host_name.is_some_and(|name| name.split('.').next() == stored.split('.').next());
    if is_own || stored == "localhost" {
        return None;
    }

    Some(format!(
        "RabbitMQ ignores {} under another host name, and starts without its users and queues; add \
         `hostname: \"{stored}\"` to the service, unless it sets RABBITMQ_NODENAME",
        directory.display()
    ))
}

fn file_name(path: &Path) -> &str {
    path.file_name().unwrap_or_default().to_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn entry(path: &str) -> LocalEntry {
        LocalEntry::directory(Path::new(path), path.as_bytes())
    }

    #[test]
    fn a_database_that_was_not_shut_down_is_reported() {
        for (path, size, expected) in
            [("pg/postmaster.pid", 90, 1), ("pg/postmaster.opts", 30, 0), ("mongod.lock", 2, 1), ("mongod.lock", 0, 0)]
        {
            let found = open_database(&[LocalEntry { size, ..entry(path) }], "shop/db");
            assert_eq!(found.iter().len(), expected, "{path} {size}");
        }
    }

    #[test]
    fn rabbitmq_needs_the_host_name_of_its_newest_directory() {
        let newest = LocalEntry { modified: Duration::from_secs(1), ..entry("mnesia/rabbit@3f2a/msg_stores") };
        let entries = [newest, entry("mnesia/rabbit@old/msg_stores")];

        for host_name in [None, Some("mq"), Some("old")] {
            assert!(other_host_name(&entries, host_name).unwrap().contains("`hostname: \"3f2a\"`"));
        }
        assert!(other_host_name(&entries, Some("3f2a")).is_none());
        assert!(other_host_name(&[entry("mnesia/rabbit@localhost/msg_stores")], None).is_none());
    }
}
