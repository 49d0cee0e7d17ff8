//! Carries out the leader's orders about the copies of volumes, and pulls images ahead of a move.

use std::io;

use copepod_api::volume_copies::{CopyOrder, CopyRole, ImagePrefetch, StoredCopy};
use copepod_archive::{ProgressCheck, VolumeLink};
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::{VolumeTransfers, check_connection, moves::until_unused, restore, sequence::OrderTicket, wait_for_claim};

pub fn answer(
    transfers: &VolumeTransfers,
    ticket: OrderTicket,
    link: &mut VolumeLink,
    gone: &CancellationToken,
) -> io::Result<()> {
    let order = link.reader.read_document::<CopyOrder>()?;
    let runtime = Handle::current();
    let answer =
        link.keep_alive_during(|| carry_out(transfers, &runtime, ticket, order, &|| check_connection(gone)))?;
    link.send_document(&answer)
}

fn carry_out(
    transfers: &VolumeTransfers,
    runtime: &Handle,
    ticket: OrderTicket,
    order: CopyOrder,
    check: ProgressCheck<'_>,
) -> io::Result<Value> {
    let (storage, node) = (&transfers.storage, transfers.node.name.as_str());
    let changed = order.changed().map(str::to_owned);
    let admit: ProgressCheck<'_> = &|| transfers.sequence.admit(ticket, changed.as_deref().as_slice());
    admit()?;

    Ok(match order {
        CopyOrder::List { sizes, after } => {
            let mut copies = storage.list(node, &after)?;
            if sizes && !copies.is_empty() {
                runtime.block_on(transfers.disks.measure_copies(&mut copies));
            }
            json!(copies)
        }
        CopyOrder::Stamp { handle, generation, claim } => json!(storage.stamp(&handle, generation, claim)?),
        CopyOrder::Supersede { handle, successor, retire: true } => {
            storage.retire(&handle, successor, admit).map(|()| Value::Null)?
        }
        CopyOrder::Supersede { handle, successor, retire: false } => {
            storage.supersede(&handle, successor).map(|()| Value::Null)?
        }
        CopyOrder::Adopt { id, handle, generation, claim } => {
            wait_for_claim(transfers, &claim.namespace, &claim.name, check)?;
            let _no_new_pods = storage.lock(&claim.namespace, &claim.name)?;
            until_unused(transfers, &claim.namespace, &[&claim.name], check)?;
            let generation = storage.adopt((node, &id), &handle, generation, claim, admit)?;
            tracing::info!(copy = id, volume = handle, generation, "a volume has adopted a copy");
            json!(generation)
        }
        CopyOrder::InstallStaged { handle, operation, generation, namespace, claim } => {
            wait_for_claim(transfers, &namespace, &claim, check)?;
            json!(restore::install_staged(transfers, (&namespace, &claim), &handle, &operation, generation, admit)?)
        }
        CopyOrder::DropStaged { handle, operation } => {
            storage.drop_staged(&handle, &operation).map(|()| Value::Null)?
        }
        CopyOrder::Standbys { handles } => {
            let handles = Vec::from_iter(handles.iter().map(String::as_str));
            transfers.sequence.report_standbys(ticket, &handles);
            json!(storage.standbys(node, &handles)?)
        }
        CopyOrder::Promote { handle, generation, taken } => {
            let generation = storage.promote(&handle, generation, taken, admit)?;
            tracing::info!(volume = handle, generation, "a standby has become the volume");
            json!(generation)
        }
        CopyOrder::DropStandby { handle, taken } => {
            let admit: ProgressCheck<'_> = &|| transfers.sequence.admit_standby_removal(ticket, &handle);
            storage.drop_standby(&handle, taken, admit).map(|()| Value::Null)?
        }
        CopyOrder::Delete { id } => {
            // A later order may have promoted or adopted the copy.
            let StoredCopy { handle, marker, .. } = storage.find(node, &id)?;
            let admit: ProgressCheck<'_> = &|| match marker.role {
                CopyRole::Standby => transfers.sequence.admit_standby_removal(ticket, &handle),
                _ => transfers.sequence.admit(ticket, &[&handle]),
            };
            admit()?;
            tracing::info!(copy = id, volume = handle, "deleting a copy of a volume");
            storage.delete_copy(node, &id, admit).map(|()| Value::Null)?
        }
    })
}

pub fn pull_images(transfers: &VolumeTransfers, link: &mut VolumeLink) -> io::Result<()> {
    let (ImagePrefetch { namespace, images }, runtime) = (link.reader.read_document()?, Handle::current());
    for image in &images {
        let pulled = link.keep_alive_during(|| runtime.block_on(transfers.images.prefetch(&namespace, image, &|_| ())));
        pulled.map_err(|error| io::Error::other(format!("failed to get image {}: {error}", image.reference)))?;
    }
    link.send_document(&Value::Null)
}
