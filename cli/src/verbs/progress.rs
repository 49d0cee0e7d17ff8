//! Says on standard error what a command is busy with, once that takes long.

use std::{pin::pin, time::Duration};

use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(2);

pub async fn with_progress<T>(doing: impl Fn() -> String, work: impl Future<Output = T>) -> T {
    let (mut work, began) = (pin!(work), Instant::now());
    loop {
        match tokio::time::timeout(INTERVAL, &mut work).await {
            Ok(done) => return done,
            Err(_) => eprintln!("{} ({} s)", doing(), began.elapsed().as_secs()),
        }
    }
}
