//! Stands in for the `etcd` and `kube-apiserver` that controller-runtime's envtest starts, so that the test suites of
//! operators run against Copepod's API. It is a test fixture, and is not released.

mod flags;
mod server;

use std::{error::Error, process::ExitCode};

use axum::{Router, routing::get};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};
use tokio_util::sync::CancellationToken;

use crate::flags::EnvtestFlags;

type FixtureResult<T = ()> = Result<T, Box<dyn Error>>;

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // envtest asks for help to learn of optional flags. This names none of them.
    if arguments.is_empty() || arguments.iter().any(|argument| argument == "--help") {
        println!(
            "Set TEST_ASSET_ETCD and TEST_ASSET_KUBE_APISERVER to this program, and run a suite that uses envtest."
        );
        return ExitCode::SUCCESS;
    }
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    match run(&arguments).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: &[String]) -> FixtureResult {
    let flags = EnvtestFlags::parse(arguments)?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = CancellationToken::new();
    let mut work = std::pin::pin!(async {
        match flags.etcd_address()? {
            Some(address) => {
                let health = Router::new().route("/health", get(async || r#"{"health":"true"}"#));
                let serving = axum::serve(TcpListener::bind(address).await?, health);
                Ok(serving.with_graceful_shutdown(stop.clone().cancelled_owned()).await?)
            }
            None => server::run(flags.server_settings()?, stop.clone()).await,
        }
    });
    tokio::select! {
        ended = &mut work => return ended,
        _ = terminate.recv() => stop.cancel(),
    }
    work.await
}
