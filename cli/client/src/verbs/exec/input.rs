//! Decides what a command gets as its standard input.
//!
//! `docker compose exec` always passes its input, and `kubectl exec` only with `-i`. Scripts rely on the latter: in a
//! `while read` loop the command would consume the remaining lines, and with an idle pipe it would never see an end. So
//! the name of a service behaves as in Compose. For a pod or `TYPE/NAME`, only a file that nobody has begun to read
//! is passed, and its offset does not move.

use std::{
    fs::File,
    io::{IsTerminal, Seek},
};

use copepod_transport::STREAM_MESSAGE_BYTES;
use tokio::sync::mpsc;

use crate::{connection::streams::remote_command::StreamInput, os};

/// Returns standard input if it is an unread file. Warns a person about a pipe, which is not passed.
pub fn redirected_file() -> Option<File> {
    let file = os::redirected_input()?;
    if file.metadata().ok()?.is_file() {
        return is_unread(&file).then_some(file);
    }

    if std::io::stderr().is_terminal() {
        eprintln!("warning: the command does not get standard input; pass -i to send it");
    }
    None
}

/// Sends a file from a thread of its own.
pub fn pass_file(file: File, input: mpsc::Sender<StreamInput>) {
    std::thread::spawn(move || {
        let mut part = vec![0; STREAM_MESSAGE_BYTES];
        let mut offset = 0;
        loop {
            let length = os::read_at(&file, &mut part, offset).unwrap_or_else(|error| {
                // The command must not seem to have succeeded with a part of its input.
                eprintln!("error: failed to read standard input: {error}");
                std::process::exit(1)
            });
            if length == 0 || input.blocking_send(StreamInput::stdin(&part[..length])).is_err() {
                break;
            }
            offset += length as u64;
        }
        let _ = input.blocking_send(StreamInput::end_of_stdin());
    });
}

fn is_unread(mut file: &File) -> bool {
    file.stream_position().is_ok_and(|position| position == 0) && os::read_at(file, &mut [0], 0).is_ok_and(|n| n == 1)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    #[test]
    fn a_file_is_sent_without_being_consumed_unless_a_loop_reads_it() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"a\nb\n").unwrap();
        file.rewind().unwrap();

        let (sender, mut receiver) = mpsc::channel(1);
        pass_file(file.try_clone().unwrap(), sender);
        assert_eq!(receiver.blocking_recv(), Some(StreamInput::stdin(b"a\nb\n")));
        assert_eq!(receiver.blocking_recv(), Some(StreamInput::end_of_stdin()));
        assert!(is_unread(&file));

        file.read_exact(&mut [0; 2]).unwrap();
        assert!(!is_unread(&file));
    }
}
