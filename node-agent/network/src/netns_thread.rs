//! Threads for work in another network namespace.

use std::io;

use copepod_base::task;

/// Runs `work` in a thread that ends afterwards, because a thread does not return from another network namespace.
pub async fn run<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (done, outcome) = tokio::sync::oneshot::channel();
    task::isolated_thread(name, move || drop(done.send(work())))?;
    outcome.await.unwrap_or_else(|_| Err(io::Error::other("its thread exited early")))
}
