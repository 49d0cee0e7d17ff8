//! Turns a user's request for a restore into the spec of an operation.

use std::collections::BTreeMap;

use copepod_api::{
    Status, StatusResult,
    backups::VolumeBackupQuery,
    persistent_volumes::NOMINAL_SIZE_LABEL,
    validation::names,
    volume_operations::{OperationConsent, OperationSource, OperationSpec, RestoredClaim},
};
use copepod_backup::SavedVolume;
use copepod_store::View;

use super::repository::ScheduleRepository;
use crate::backups::ClusterBackups;

/// Operations trust their spec, so this is where a tenant is kept from the data of a deleted namespace.
pub(crate) fn of_request(
    backups: &ClusterBackups,
    view: &View,
    query: &VolumeBackupQuery,
    is_cluster_wide: bool,
) -> StatusResult<OperationSpec> {
    check_parameters(query)?;
    let wanted = &query.restore;
    let opened = ScheduleRepository::open(backups, view, &query.schedule);
    let opened = opened.map_err(|error| error.status(is_cluster_wide))?;

    let mut restored = BTreeMap::new();
    for claim in query.claim.split(',') {
        let copy = opened.find(&query.id, &query.namespace, claim, is_cluster_wide);
        let copy = copy.map_err(|error| error.status(is_cluster_wide))?;
        if let Some(data) = copy.volume().host_data() {
            return Err(Status::bad_request(format!(
                "{claim} is {data}; download it with --to-directory, or restore it with `copepod restore REPOSITORY -n {} \
                 --volumes metadata.name={claim}`",
                query.namespace
            )));
        }
        if wanted.discard_old_files && !copy.is_good() {
            let message = format!("nothing was discarded: in backup {}, {claim} is {}", query.id, copy.mark());
            return Err(Status::new(409, "Conflict", message));
        }

        let target = wanted.to_claim.as_deref().unwrap_or(claim);
        restored.insert(target.to_owned(), restored_claim(copy.volume(), target));
    }

    Ok(OperationSpec {
        claims: restored.keys().cloned().collect(),
        source: OperationSource::Backup { schedule: query.schedule.clone(), id: query.id.clone() },
        node: wanted.node.clone(),
        consent: OperationConsent {
            overwrite: wanted.overwrite,
            in_use: wanted.in_use,
            discard_old_files: wanted.discard_old_files,
            ..OperationConsent::default()
        },
        restored,
        ..OperationSpec::default()
    })
}

fn check_parameters(query: &VolumeBackupQuery) -> StatusResult<()> {
    let wanted = &query.restore;
    if !query.path.is_empty() {
        return Err(Status::bad_request("a restore replaces the complete volume; a single path can be downloaded"));
    }
    if wanted.discard_old_files && !wanted.overwrite {
        return Err(Status::bad_request("--discard-old-files requires --overwrite"));
    }
    if wanted.to_claim.is_some() && query.claim.contains(',') {
        return Err(Status::bad_request("--to-claim requires exactly one PVC"));
    }

    if let Some(name) = &wanted.to_claim {
        names::dns_subdomain(name).map_err(|why| Status::bad_request(format!("invalid --to-claim: {why}")))?;
    }
    if let Some(name) = &wanted.to_namespace {
        names::dns_label(name).map_err(|why| Status::bad_request(format!("invalid --to-namespace: {why}")))?;
    }
    Ok(())
}

fn restored_claim(saved: &SavedVolume, target: &str) -> RestoredClaim {
    // With the original's other labels, its owners would take a copy for their own, and prune it.
    let mut labels = saved.labels.clone();
    labels.retain(|key, _| target == saved.name || key == NOMINAL_SIZE_LABEL);

    RestoredClaim {
        namespace: saved.namespace.clone(),
        name: saved.name.clone(),
        size: saved.totals.estimated_space(),
        node: saved.node.clone(),
        labels,
        spec: saved.spec.clone(),
    }
}
