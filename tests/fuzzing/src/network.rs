//! Targets for the parsers that face the network. None of them opens a socket.

pub mod dns;
pub mod http1;
mod hyper_peer;
pub mod proxy_header;
pub mod spdy;

use tokio::runtime::{Builder, Runtime};

thread_local! {
    static RUNTIME: Runtime = Builder::new_current_thread().enable_time().build().expect("a runtime without I/O starts");
}

fn block_on<F: Future>(future: F) -> F::Output {
    RUNTIME.with(|runtime| runtime.block_on(future))
}
