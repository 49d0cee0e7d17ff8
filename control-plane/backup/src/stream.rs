//! A backup with its volumes as one stream, which is written and read in one pass.
//!
//! After `STREAM_BEGINNING` come records (`copepod_archive`):
//!
//! ```text
//! Document… End (the claims)  Piece… End (the state)  { Document (a claim)  tree… End | Failed }  End
//! ```

use std::io::{self, Read, Write};

use copepod_archive::{ArchiveRecord, PackRange, RecordReader, RecordWriter, malformed};

use crate::{
    BackupReader, BackupReport, BackupSource, ClaimSelector, SavedVolume,
    restore::Concatenation,
    save::{VolumeSaver, VolumeSink},
};

/// Version 1 is the state alone. So programs that know only that say that this is newer.
pub const STREAM_BEGINNING: &[u8] = b"copepod-backup\n\x02";

const PIECE_BYTES: usize = 1 << 20;

pub fn save_to_stream(
    source: &dyn BackupSource,
    selector: &ClaimSelector,
    out: &mut dyn Write,
) -> io::Result<BackupReport> {
    let mut report = BackupReport::select(source, Some(selector))?;
    out.write_all(STREAM_BEGINNING)?;
    let mut sink = StreamSink { records: RecordWriter::new(out), has_begun: false };
    for volume in &report.volumes {
        sink.records.write_document(volume)?;
    }
    sink.records.write(&ArchiveRecord::End)?;
    source.write_state(&mut sink)?;
    sink.records.write(&ArchiveRecord::End)?;
    let mut saver = VolumeSaver::new(source, None);
    for index in 0..report.volumes.len() {
        sink.has_begun = false;
        saver.save_first(&mut report.volumes[index..], &mut sink)?;
        let volume = &report.volumes[index];
        if let Some(why) = &volume.failure {
            if !sink.has_begun {
                sink.begin(volume)?;
            }
            sink.records.write(&ArchiveRecord::Failed(format!("it was not saved: {why}")))?;
        }
        source.has_finished(volume)?;
    }
    sink.records.write(&ArchiveRecord::End)?;
    sink.flush()?;
    Ok(report)
}

struct StreamSink<'a> {
    records: RecordWriter<&'a mut dyn Write>,
    has_begun: bool,
}

impl Write for StreamSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(PIECE_BYTES);
        self.records.write(&ArchiveRecord::Piece(bytes[..length].to_vec())).map(|_| length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.records.get_mut().flush()
    }
}

impl VolumeSink for StreamSink<'_> {
    fn begin(&mut self, volume: &SavedVolume) -> io::Result<()> {
        self.has_begun = true;
        self.records.write_document(volume).map(drop)
    }

    fn write(&mut self, record: ArchiveRecord) -> io::Result<Option<PackRange>> {
        self.records.write(&record).map(|_| None)
    }
}

pub struct BackupStreamReader<R> {
    records: RecordReader<R>,
    claims: Vec<SavedVolume>,
    /// Whether the state or a volume has begun and not ended.
    is_in_part: bool,
}

impl<R: Read + Send> BackupStreamReader<R> {
    /// `source` is behind `STREAM_BEGINNING`.
    pub fn new(source: R) -> io::Result<BackupStreamReader<R>> {
        let records = RecordReader::new(source, STREAM_BEGINNING.len() as u64);
        let mut reader = BackupStreamReader { records, claims: Vec::new(), is_in_part: true };
        while let Some(claim) = reader.next_claim()? {
            reader.claims.push(claim);
        }
        Ok(reader)
    }

    fn next_claim(&mut self) -> io::Result<Option<SavedVolume>> {
        match self.records.read()? {
            ArchiveRecord::Document(json) => Ok(Some(serde_json::from_slice(&json)?)),
            ArchiveRecord::End => Ok(None),
            _ => Err(malformed("a record is out of place")),
        }
    }
}

impl<R: Read + Send> BackupReader for BackupStreamReader<R> {
    fn claims(&self) -> Vec<SavedVolume> {
        self.claims.clone()
    }

    fn state(&mut self) -> Box<dyn Read + '_> {
        Box::new(Concatenation::of(|| match self.is_in_part.then(|| self.next_record()).transpose()? {
            Some(ArchiveRecord::Piece(piece)) => Ok(Some(piece)),
            Some(ArchiveRecord::End) | None => Ok(None),
            Some(_) => Err(malformed("a record is out of place")),
        }))
    }

    fn next_volume(&mut self) -> io::Result<Option<SavedVolume>> {
        while self.is_in_part {
            self.next_record()?;
        }
        let volume = self.next_claim()?;
        self.is_in_part = volume.is_some();
        Ok(volume)
    }

    fn next_record(&mut self) -> io::Result<ArchiveRecord> {
        let record = self.records.read()?;
        self.is_in_part = !matches!(record, ArchiveRecord::End | ArchiveRecord::Failed(_));
        Ok(record)
    }
}
