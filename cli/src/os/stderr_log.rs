//! The log on standard error. That is a file or the socket of journald, and blocks when their disk does. So a
//! `DiskFreeThread` hands its lines to another thread.

use std::{
    io::{self, Write},
    sync::{
        LazyLock,
        mpsc::{SyncSender, sync_channel},
    },
    time::Duration,
};

use copepod_base::{DiskFreeThread, task};

/// How long a thread waits for its line to be written, which keeps the last lines before an exit.
const WAIT_MAX: Duration = Duration::from_millis(50);

/// Further lines are dropped while the log is blocked.
const WAITING_LINES_MAX: usize = 256;

/// A line, and where to say that it is written.
type QueuedLine = (Vec<u8>, SyncSender<()>);

static QUEUE: LazyLock<SyncSender<QueuedLine>> = LazyLock::new(|| {
    let (queue, lines) = sync_channel::<QueuedLine>(WAITING_LINES_MAX);
    // Without the thread these lines are lost, and there is nowhere to say so.
    let _ = task::essential_thread("log", move || {
        for (line, written) in lines {
            let _ = io::stderr().write_all(&line);
            let _ = written.send(());
        }
    });
    queue
});

pub struct StderrLog;

impl Write for StderrLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if !DiskFreeThread::is_current() {
            return io::stderr().write_all(line).map(|()| line.len());
        }
        let (written, is_written) = sync_channel(1);
        if QUEUE.try_send((line.to_vec(), written)).is_ok() {
            let _ = is_written.recv_timeout(WAIT_MAX);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_free_thread_does_not_wait_for_a_blocked_log() {
        let thread = DiskFreeThread::start("test").unwrap();
        let _blocked = io::stderr().lock();
        let _entered = thread.runtime().enter();
        let (logged, has_logged) = sync_channel(1);
        task::isolated("test", async move { logged.send(StderrLog.write_all(b"\n")) });
        has_logged.recv_timeout(Duration::from_secs(60)).unwrap().unwrap();
    }
}
