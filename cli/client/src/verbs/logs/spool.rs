//! The lines of one container that wait for their turn.
//!
//! Merging by time reads the logs at different speeds, but no stream may be left unread: a node may send all of its
//! streams, and its heartbeats, over one HTTP/2 connection with one window. So what does not fit a small buffer goes to
//! a temporary file.

use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom, Write},
};

use bytes::{Bytes, BytesMut};

const MEMORY_BYTES: usize = 32 << 10;

#[derive(Default)]
pub struct LineSpool {
    /// The oldest lines. The file continues them.
    memory: BytesMut,
    file: Option<File>,
    read: u64,
    written: u64,
}

impl LineSpool {
    /// Each line ends with a line feed.
    pub fn push(&mut self, lines: &[u8]) -> io::Result<()> {
        if self.written == 0 && self.memory.len() + lines.len() <= MEMORY_BYTES {
            self.memory.extend_from_slice(lines);
            return Ok(());
        }
        let file = match &mut self.file {
            Some(file) => file,
            None => self.file.insert(tempfile::tempfile()?),
        };
        file.seek(SeekFrom::Start(self.written))?;
        file.write_all(lines)?;
        self.written += lines.len() as u64;
        Ok(())
    }

    /// The oldest line, with its line feed.
    pub fn pop(&mut self) -> io::Result<Option<Bytes>> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.memory[searched..].iter().position(|byte| *byte == b'\n') {
                return Ok(Some(self.memory.split_to(searched + end + 1).freeze()));
            }
            let Some(file) = self.file.as_mut().filter(|_| self.written > 0) else { return Ok(None) };
            searched = self.memory.len();
            let n_bytes = (self.written - self.read).min(MEMORY_BYTES as u64);
            self.memory.resize(searched + n_bytes as usize, 0);
            file.seek(SeekFrom::Start(self.read))?;
            file.read_exact(&mut self.memory[searched..])?;
            self.read += n_bytes;
            if self.read == self.written {
                file.set_len(0)?;
                (self.read, self.written) = (0, 0);
            }
        }
    }

    pub fn file_bytes(&self) -> u64 {
        self.written
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_keep_their_order_through_the_file_and_memory_stays_small() {
        let line = |number: usize| format!("{number} {}\n", "x".repeat(number % 700));
        let (mut spool, mut n_pushed, mut n_popped) = (LineSpool::default(), 0, 0);
        for (pushes, pops) in [(3000, 1000), (10, 2010), (5, 2), (2000, 2003)] {
            (n_pushed..n_pushed + pushes).for_each(|number| spool.push(line(number).as_bytes()).unwrap());
            assert!(spool.memory.len() < 2 * MEMORY_BYTES);
            (n_popped..n_popped + pops).for_each(|number| assert_eq!(spool.pop().unwrap().unwrap(), line(number)));
            (n_pushed, n_popped) = (n_pushed + pushes, n_popped + pops);
        }
        assert_eq!((spool.pop().unwrap(), spool.file_bytes()), (None, 0));
    }
}
