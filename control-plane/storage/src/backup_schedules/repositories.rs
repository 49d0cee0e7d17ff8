//! What the check of a schedule and its runs must agree on about the repository.

use std::{io, time::Duration};

use copepod_api::{
    Key,
    backups::{BackupScheduleSpec, RESTORES_NAMESPACE, RepositoryAccess},
    resource::NAMESPACES,
    shell_word,
};
use copepod_backup::{BackupRetention, ClusterLineage};
use copepod_store::View;

use crate::{backup_sites, backups::objects::ViewObjects};

/// Returns the spec's tiers, with the newest `last` backups.
pub(super) fn retention(spec: &BackupScheduleSpec, last: usize) -> BackupRetention {
    let options = &spec.options;
    BackupRetention {
        last,
        period: Duration::from_secs(options.keep_seconds.into()),
        hourly: options.keep_hourly as usize,
        daily: options.keep_daily as usize,
        weekly: options.keep_weekly as usize,
    }
}

pub(crate) fn lineage(view: &View) -> ClusterLineage {
    let namespace = view.object(&Key::new(NAMESPACES, "", RESTORES_NAMESPACE));
    namespace.map(|namespace| ClusterLineage::of(namespace.value())).unwrap_or_default()
}

/// Returns a warning if the repository would be lost with a machine of the cluster. It blocks.
pub(super) fn site_warning(view: &View, spec: &BackupScheduleSpec, access: &RepositoryAccess) -> Option<String> {
    let endpoint = access.s3.as_ref().map(|s3| s3.endpoint.as_str());
    backup_sites::warning_on_server(&ViewObjects(view.clone()), &spec.destination, endpoint)
}

/// Returns the error for a missing repository that the schedule has written to before.
pub(super) fn vanished(spec: &BackupScheduleSpec) -> io::Error {
    io::Error::other(format!(
        "the repository has vanished from {}; if that is a share, mount it on every server. To begin a new repository, run \
         `copepod backup {} --volumes none` once on a server, with the schedule's S3 settings, and its password or --no-password",
        spec.destination,
        shell_word(&format!("{}/", spec.destination.trim_end_matches('/')))
    ))
}
