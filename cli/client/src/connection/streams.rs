//! Streams of a container's command, and the operator's terminal.

pub mod remote_command;
pub mod tar_upload;
pub mod terminal;

use std::io::{self, Read};

use bytes::Bytes;

/// Reads a stream that arrives in chunks. `next` blocks until it has one, and returns `None` at the end.
pub struct ChunkReader<F> {
    next: F,
    rest: Bytes,
}

impl<F: FnMut() -> io::Result<Option<Bytes>>> ChunkReader<F> {
    pub fn new(next: F) -> ChunkReader<F> {
        ChunkReader { next, rest: Bytes::new() }
    }
}

impl<F: FnMut() -> io::Result<Option<Bytes>>> Read for ChunkReader<F> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            let Some(chunk) = (self.next)()? else { return Ok(0) };
            self.rest = chunk;
        }

        let n_bytes = self.rest.len().min(out.len());
        out[..n_bytes].copy_from_slice(&self.rest.split_to(n_bytes));
        Ok(n_bytes)
    }
}
