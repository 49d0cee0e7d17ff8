//! The operator's terminal, while a remote command uses it.

use std::pin::pin;

use copepod_transport::STREAM_MESSAGE_BYTES;
use futures::StreamExt;
use tokio::sync::mpsc;

pub use crate::os::RawMode;
use crate::{
    connection::streams::remote_command::StreamInput,
    error::{CliError, CliResult, ErrorContext},
    os,
};

/// Sends standard input, from a thread of its own, as a blocking read cannot be cancelled.
pub fn pass_stdin(said: mpsc::Sender<StreamInput>) {
    std::thread::spawn(move || {
        let mut part = vec![0; STREAM_MESSAGE_BYTES];
        while let Ok(n_bytes @ 1..) = os::read_input(&mut part) {
            if said.blocking_send(StreamInput::stdin(&part[..n_bytes])).is_err() {
                return;
            }
        }
        let _ = said.blocking_send(StreamInput::end_of_stdin());
    });
}

/// Sends the size of the terminal, now and whenever it changes.
pub fn pass_size(said: mpsc::Sender<StreamInput>) {
    tokio::spawn(async move {
        let mut changes = pin!(os::window_changes());
        let mut sent = None;
        loop {
            let size = os::terminal_size();
            if let Some((columns, rows)) = size.filter(|_| size != sent)
                && said.send(StreamInput::resize(columns, rows)).await.is_err()
            {
                return;
            }
            sent = size;
            if changes.next().await.is_none() {
                return;
            }
        }
    });
}

/// Asks on standard error, and does not show what is typed. `None` if standard input is no terminal.
pub fn ask_password(question: &str) -> CliResult<Option<String>> {
    let Some(raw) = RawMode::begin() else { return Ok(None) };
    eprint!("{question}");
    let mut typed = Vec::new();
    let mut key = [0];
    let is_entered = loop {
        match (os::read_input(&mut key), key[0]) {
            (Ok(1), b'\r' | b'\n') => break true,
            // Backspace removes all bytes of a character.
            (Ok(1), 0x08 | 0x7f) => while typed.pop().is_some_and(|byte: u8| byte & 0xc0 == 0x80) {},
            // Ctrl-U.
            (Ok(1), 0x15) => typed.clear(),
            (Ok(1), byte @ (b'\t' | b' '..)) => typed.push(byte),
            _ => break false,
        }
    };
    drop(raw);
    eprintln!();
    match is_entered {
        true => String::from_utf8(typed).map(Some).context("the password"),
        false => Err(CliError::new("interrupted")),
    }
}
