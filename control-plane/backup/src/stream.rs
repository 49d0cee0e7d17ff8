//! A backup with its volumes as one stream, which is written and read in one pass.
//!
//! After `STREAM_BEGINNING` come records (`copepod_archive`):
//!
//! ```text
//! Document… End (the claims)  Piece… End (the state)  { Document (a claim)  tree… End | Failed }  End
//! [ { Document (an image)  Piece… [Failed] }  End ]
//! ```

use std::io::{self, BufRead, BufReader, Read, Write};

use copepod_archive::{ArchiveRecord, PackRange, RecordReader, RecordWriter, malformed};

use crate::{
    BackupReader, BackupReport, BackupScope, BackupSource, SavedImage, SavedVolume,
    images::{copy_blob, list_blobs},
    restore::Concatenation,
    save::{VolumeSaver, VolumeSink},
};

/// The last byte is the version of the format. Version 1 is the state alone.
pub const STREAM_BEGINNING: &[u8] = b"copepod-backup\n\x02";

const PIECE_BYTES: usize = 1 << 20;

pub fn save_to_stream(source: &dyn BackupSource, scope: &BackupScope, out: &mut dyn Write) -> io::Result<BackupReport> {
    let mut report = BackupReport::select(source, scope)?;
    out.write_all(STREAM_BEGINNING)?;
    let mut sink = StreamSink { records: RecordWriter::new(out), has_begun: false };
    for volume in &report.volumes {
        sink.records.write_document(volume)?;
    }
    sink.records.write(&ArchiveRecord::End)?;
    source.write_state(&mut sink)?;
    sink.records.write(&ArchiveRecord::End)?;
    let mut saver = VolumeSaver::new(source, scope, None);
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
    if !report.images.is_empty() {
        report.images.iter_mut().try_for_each(|image| save_image(source, image, &mut sink))?;
        sink.records.write(&ArchiveRecord::End)?;
    }
    sink.flush()?;
    Ok(report)
}

fn save_image(source: &dyn BackupSource, image: &mut SavedImage, sink: &mut StreamSink<'_>) -> io::Result<()> {
    let wanted = image.clone();
    let read = |digest: &str, offset| source.read_blob(&wanted, digest, offset);
    match list_blobs(&wanted.manifest, &read) {
        Ok(blobs) => image.blobs = blobs,
        Err(error) => image.failure = Some(error.to_string()),
    }
    sink.records.write_document(image)?;
    for blob in &image.blobs {
        if let Err(error) = copy_blob(blob, &read, sink)? {
            sink.records.write(&ArchiveRecord::Failed(format!("it was not saved: {error}")))?;
            image.failure = Some(error.to_string());
            break;
        }
    }
    Ok(())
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
    records: RecordReader<BufReader<R>>,
    claims: Vec<SavedVolume>,
    /// Whether the state or a volume has begun and not ended.
    is_in_part: bool,
    section: StreamSection,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamSection {
    Volumes,
    Images,
    End,
}

impl<R: Read + Send> BackupStreamReader<R> {
    /// `source` is behind `STREAM_BEGINNING`.
    pub fn new(source: R) -> io::Result<BackupStreamReader<R>> {
        let records = RecordReader::new(BufReader::new(source), STREAM_BEGINNING.len() as u64);
        let mut reader =
            BackupStreamReader { records, claims: Vec::new(), is_in_part: true, section: StreamSection::Volumes };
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
        if self.section != StreamSection::Volumes {
            return Ok(None);
        }
        while self.is_in_part {
            self.next_record()?;
        }
        let volume = self.next_claim()?;
        self.is_in_part = volume.is_some();
        if volume.is_none() {
            let has_images = !self.records.get_mut().fill_buf()?.is_empty();
            self.section = if has_images { StreamSection::Images } else { StreamSection::End };
        }
        Ok(volume)
    }

    fn next_record(&mut self) -> io::Result<ArchiveRecord> {
        let record = self.records.read()?;
        self.is_in_part = !matches!(record, ArchiveRecord::End | ArchiveRecord::Failed(_));
        Ok(record)
    }

    fn next_image(&mut self) -> io::Result<Option<SavedImage>> {
        while self.next_volume()?.is_some() {}
        while self.section == StreamSection::Images {
            match self.records.read()? {
                ArchiveRecord::Document(json) => return Ok(Some(serde_json::from_slice(&json)?)),
                ArchiveRecord::Piece(_) | ArchiveRecord::Failed(_) => (),
                ArchiveRecord::End => self.section = StreamSection::End,
                _ => return Err(malformed("a record is out of place")),
            }
        }
        Ok(None)
    }

    fn image_content(&mut self) -> Box<dyn Read + '_> {
        Box::new(Concatenation::of(|| match self.records.read()? {
            ArchiveRecord::Piece(piece) => Ok(Some(piece)),
            ArchiveRecord::Failed(why) => Err(io::Error::other(why)),
            _ => Err(malformed("a record is out of place")),
        }))
    }
}
