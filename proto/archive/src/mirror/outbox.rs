//! Sends the records of a pass in order, while several cores compress its data.

use std::io::{self, Cursor};

use zstd::{bulk::Compressor, zstd_safe::compress_bound};

use super::{FileStep, MirrorProgress};
use crate::{ArchiveRecord, VolumeLink, ordered_work::OrderedWork, sender::new_compressor};

/// What it was given may not reach the link before `report`.
pub(super) struct PassOutbox<'a> {
    link: &'a mut VolumeLink,
    work: OrderedWork<Outgoing, io::Result<ArchiveRecord>>,
}

enum Outgoing {
    Record(ArchiveRecord),
    Data { offset: u64, bytes: Vec<u8> },
}

impl<'a> PassOutbox<'a> {
    pub fn new(link: &'a mut VolumeLink) -> io::Result<PassOutbox<'a>> {
        let work = OrderedWork::new(|| {
            let mut compressor = new_compressor()?;
            Ok(Box::new(move |outgoing| match outgoing {
                Outgoing::Record(record) => Ok(record),
                Outgoing::Data { offset, bytes } => compress(&mut compressor, offset, &bytes),
            }))
        })?;
        Ok(PassOutbox { link, work })
    }

    pub fn push_record(&mut self, record: ArchiveRecord) -> io::Result<()> {
        let n_bytes = record.n_bytes_in_memory();
        self.push(Outgoing::Record(record), n_bytes)
    }

    pub fn push_data(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.push(Outgoing::Data { offset, bytes: bytes.to_vec() }, size_of::<Outgoing>() + bytes.len())
    }

    /// Sends all records so far, and then the progress.
    pub fn report(&mut self, progress: &MirrorProgress) -> io::Result<()> {
        while let Some(record) = self.work.next_of_all()? {
            self.link.queue(&record?)?;
        }
        self.link.send_document(progress)
    }

    fn push(&mut self, outgoing: Outgoing, n_bytes: usize) -> io::Result<()> {
        self.work.push(outgoing, n_bytes);
        while let Some(record) = self.work.next_ready()? {
            self.link.queue(&record?)?;
        }
        Ok(())
    }
}

fn compress(compressor: &mut Compressor<'_>, offset: u64, bytes: &[u8]) -> io::Result<ArchiveRecord> {
    let head = FileStep::Data.head(offset..offset + bytes.len() as u64, compress_bound(bytes.len()));
    let n_head_bytes = head.len() as u64;

    let mut piece = Cursor::new(head);
    piece.set_position(n_head_bytes);
    compressor.compress_to_buffer(bytes, &mut piece)?;
    Ok(ArchiveRecord::Piece(piece.into_inner()))
}
