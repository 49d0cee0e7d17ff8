//! Deletes the objects of one command in one transaction, so that one undo restores them.
//!
//! The outcome is that of separate requests: if an object cannot be deleted, those before it are deleted, and those
//! after it are not. A refused transaction is therefore sent again without the rest. A missing object does not stop
//! the others, as with kubectl.

use copepod_api::{
    Status,
    hazards::Hazard,
    json::set_field,
    request::{
        TxnPurpose,
        refusals::{TXN_TOO_LARGE, split_refusals},
    },
};
use kube_core::params::DeleteParams;
use serde_json::json;

use super::{Delete, Target, deletion};
use crate::{
    cluster::targets::label,
    connection::Client,
    deploy::send::{MANAGER, print_warnings},
    error::{CliResult, refused},
    output::with_progress,
};

/// Deletes the targets, and prints the outcome of each.
pub(super) async fn send(client: &Client, delete: &Delete, targets: &[Target]) -> CliResult {
    let refusals = send_together(client, delete, targets).await?;
    let options = DeleteParams {
        dry_run: delete.dry_run,
        grace_period_seconds: delete.grace_period,
        ..DeleteParams::background()
    };

    let mut has_warned = false;
    let mut missing = Vec::new();
    for (index, target) in targets.iter().enumerate() {
        let refusal = match &refusals {
            Some(refusals) => refusals[index].clone(),
            None => target.api(client).delete(&target.name, &options).await?.err(),
        };

        let label = label(target.kind, &target.name);
        match refusal {
            Some(status) if !is_skipped(target, &status) => return Err(status.into()),
            Some(status) if status.code() == 403 && !has_warned => {
                has_warned = true;
                eprintln!("warning: the releases of the project stay: {}", status.message());
            }
            _ if target.is_record => (),
            Some(_) if delete.ignore_not_found => (),
            Some(status) if delete.sources.is_empty() => missing.push(status),
            Some(_) => println!("{label} was not there"),
            None if delete.dry_run => println!("{label} would be deleted"),
            None => println!("{label} deleted"),
        }
    }

    let Some(last) = missing.pop() else { return Ok(()) };
    missing.iter().for_each(|status| eprintln!("{}", refused(status)));
    Err(last.into())
}

/// Returns the hazards of deleting each target separately. The deletion itself reports any refusal.
pub(super) async fn hazards(client: &Client, targets: impl IntoIterator<Item = &Target>) -> CliResult<Vec<Hazard>> {
    let preview = client.without_warnings().previewing();
    for target in targets {
        let txn =
            json!({"manager": MANAGER, "purpose": TxnPurpose::Delete, "objects": [deletion(target)], "dryRun": true});
        drop(preview.transact_encoded(txn.to_string()).await?);
    }
    Ok(preview.consent().unaccepted())
}

fn is_skipped(target: &Target, status: &Status) -> bool {
    status.code() == 404 || status.code() == 403 && target.is_record
}

/// Returns the refusal of each target, if any. Returns `None`, with nothing changed, if they need separate requests.
async fn send_together(client: &Client, delete: &Delete, targets: &[Target]) -> CliResult<Option<Vec<Option<Status>>>> {
    // A server takes a plain deletion of a volume for the consent that only an operand gives.
    if matches!(targets, [only] if only.is_operand || !only.is_volume()) {
        return Ok(None);
    }
    let Some(limits) = client.limits().await? else {
        return Ok(None);
    };
    if targets.len() > limits.objects_max {
        let reason = format!("a transaction takes at most {} objects", limits.objects_max);
        prepare_separate_requests(client, targets, &reason).await?;
        return Ok(None);
    }

    // After `--no-wait`, a script may apply the files again at once, so no object may be left terminating.
    let is_ordered = !delete.sources.is_empty() && !delete.no_wait && delete.grace_period != Some(0);
    let purpose = if is_ordered { TxnPurpose::DeleteInOrder } else { TxnPurpose::Delete };

    let mut refusals: Vec<Option<Status>> = vec![None; targets.len()];
    let mut end = targets.len();
    loop {
        let sent: Vec<usize> = (0..end).filter(|index| refusals[*index].is_none()).collect();
        let mut objects: Vec<_> = sent.iter().map(|index| deletion(&targets[*index])).collect();
        for object in &mut objects {
            set_field(object, ["delete", "gracePeriodSeconds"], json!(delete.grace_period));
        }

        let txn = json!({"manager": MANAGER, "purpose": purpose, "objects": objects, "dryRun": delete.dry_run});
        let status = match client.transact_encoded(txn.to_string()).await? {
            Ok(answer) => {
                print_warnings(&answer.results, &[]);
                return Ok(Some(refusals));
            }
            Err(status) => status,
        };
        if [TXN_TOO_LARGE, "NotTransactional"].contains(&status.reason()) {
            prepare_separate_requests(client, targets, status.message()).await?;
            return Ok(None);
        }

        let mut refused = split_refusals(&status);
        refused.retain(|(position, _)| *position < sent.len());
        if refused.is_empty() {
            return Err(status.into());
        }
        for (position, refusal) in refused {
            let index = sent[position];
            if !is_skipped(&targets[index], &refusal) {
                end = end.min(index);
            }
            refusals[index] = Some(refusal);
        }
    }
}

/// Has all deletions reviewed before the first is made.
async fn prepare_separate_requests(client: &Client, targets: &[Target], reason: &str) -> CliResult {
    let found = with_progress(|| "checking the deletions".to_owned(), hazards(client, targets)).await?;
    client.obtain_consent(found).await?;

    eprintln!("warning: the objects are deleted one by one, and each needs its own undo: {reason}");
    Ok(())
}
