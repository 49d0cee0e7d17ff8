//! Chooses the host paths of Compose services that a backup saves. Each then goes the way of a PVC.

use std::io;

use copepod_api::{
    ClusterLevel, Gate,
    backups::{ClaimSelector, host_data::HostData},
    join_first,
    resource::CONFIG_MAPS,
};
use copepod_archive::{HostPathFiles, HostPathState, VolumeOperation};

use super::BackupSource;
use crate::{ObjectSource, SavedVolume};

/// How many paths one line lists.
const PATHS_MAX: usize = 5;

/// Lists the host paths that the services of a cluster write to.
pub fn host_data_of(cluster: &dyn ObjectSource) -> io::Result<Vec<HostData>> {
    HostData::of_cluster(&|resource, namespace| cluster.objects(resource, namespace))
}

/// Lists the host paths of a saved state that these volumes do not include.
pub fn unsaved_host_data(state: &dyn ObjectSource, volumes: &[SavedVolume]) -> io::Result<Vec<HostData>> {
    let saved = Vec::from_iter(volumes.iter().filter(|it| it.failure.is_none()).filter_map(SavedVolume::host_data));
    let mut unsaved = host_data_of(state)?;
    unsaved.retain(|data| !data.node.is_empty() && !saved.iter().any(|own| own.contains(data)));
    Ok(unsaved)
}

/// Asks the node of a host path what is there.
pub fn inspect_host_path(source: &dyn BackupSource, data: &HostData) -> io::Result<HostPathState> {
    source.open(&SavedVolume::of_host_data(data), VolumeOperation::Inspect)?.reader.read_document()
}

/// Returns the volumes to save, and a line about those that are left out. One whose node does not answer has a failure.
pub(super) fn select(
    source: &dyn BackupSource,
    selector: &ClaimSelector,
    is_wanted: bool,
) -> io::Result<(Vec<SavedVolume>, Vec<String>)> {
    let all = host_data_of(source)?.into_iter().filter(|data| !data.node.is_empty());
    let (mut selected, others): (Vec<_>, Vec<_>) = all.partition(|data| data.is_selected_by(selector));
    let mut left_out = Vec::from_iter(listed(&others, "not selected"));

    let obstacle = if selected.is_empty() {
        None
    } else if is_wanted {
        let level = ClusterLevel::stored_in(&source.objects(&CONFIG_MAPS, Some(ClusterLevel::NAMESPACE))?);
        level.require(Gate::HostPathBackups, "saving them").err()
    } else {
        Some("a schedule saves them with --host-paths, and a manual backup without --no-host-paths".to_owned())
    };
    if let Some(why) = obstacle {
        left_out.extend(listed(&selected, &why));
        selected.clear();
    }

    let mut found = Vec::new();
    let mut failed = Vec::new();
    for data in selected {
        match inspect_host_path(source, &data) {
            Ok(HostPathState::Files(files)) => found.push((HostData { is_file: files.is_file, ..data }, files)),
            Ok(HostPathState::Missing) => (),
            Ok(HostPathState::System) => left_out.extend(listed(&[data], "a socket, a device or a system directory")),
            Err(error) => {
                failed.push(SavedVolume { failure: Some(error.to_string()), ..SavedVolume::of_host_data(&data) });
            }
        }
    }

    let volumes = outermost(found).iter().map(SavedVolume::of_host_data).chain(failed).collect();
    Ok((volumes, left_out))
}

fn listed(all: &[HostData], why: &str) -> Option<String> {
    let paths = Vec::from_iter(all.iter().map(|data| format!("{} on node {}", data.path, data.node)));
    (!all.is_empty()).then(|| format!("the host paths {} ({why})", join_first(&paths, PATHS_MAX)))
}

/// Drops the paths whose files are saved with a path above them, which comes earlier in `found`.
fn outermost(found: Vec<(HostData, HostPathFiles)>) -> Vec<HostData> {
    let mut kept: Vec<(HostData, HostPathFiles)> = Vec::new();
    for (data, files) in found {
        let outer = kept.iter_mut().find(|(outer, outer_files)| {
            outer.contains(&data)
                && files.real_path.starts_with(&outer_files.real_path)
                && !outer_files.mounts.iter().any(|mount| files.real_path.starts_with(mount))
        });
        match outer {
            Some((outer, _)) => outer.add_users_of(&data),
            None => kept.push((data, files)),
        }
    }
    kept.into_iter().map(|(data, _)| data).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_within_another_is_saved_separately_only_if_it_is_on_another_mount_or_node() {
        let found = [
            ("n1", "/srv", "/srv"),
            ("n1", "/srv/disk/films", "/srv/disk/films"),
            ("n1", "/srv/link", "/mnt/real"),
            ("n1", "/srv/photos", "/srv/photos"),
            ("n1", "/srv2", "/srv2"),
            ("n2", "/srv/photos", "/srv/photos"),
        ];
        let found = found.map(|(node, path, real_path)| {
            let data = HostData { node: node.to_owned(), path: path.to_owned(), ..HostData::default() };
            let mounts = if path == "/srv" { vec!["/srv/disk".into()] } else { Vec::new() };
            (data, HostPathFiles { real_path: real_path.into(), mounts, ..HostPathFiles::default() })
        });

        let kept = Vec::from_iter(outermost(found.into()).iter().map(|data| format!("{}:{}", data.node, data.path)));
        assert_eq!(kept, ["n1:/srv", "n1:/srv/disk/films", "n1:/srv/link", "n1:/srv2", "n2:/srv/photos"]);
    }
}
