//! Checks, while a server runs, the keys and files that only its next start would need. Otherwise their loss would
//! show at the next power cut, when the copies in memory are gone too.

use std::{sync::Arc, time::Duration};

use copepod_api::encryption_status::StartProblem;
use copepod_apiserver::OidcIssuers;
use copepod_base::task;
use futures::future::BoxFuture;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::{MembershipError, key_directory::KeyDirectory};

/// Each check costs two calls to a KMS, which may be billed.
const INTERVAL: Duration = Duration::from_secs(30);
const INTERVAL_WHILE_FAILING: Duration = Duration::from_secs(10);

/// Commands that poll for a status cause one check in this time.
const RESULT_AGE_MAX: Duration = Duration::from_secs(1);

/// Half of the time in which a server must answer another one.
const WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Default)]
pub struct StartProblems {
    checked_from: Option<Instant>,
    pub key: Option<StartProblem>,
    pub file: Option<StartProblem>,
}

pub struct StartCheck {
    keys: KeyDirectory,
    oidc: Arc<OidcIssuers>,
    last: watch::Sender<StartProblems>,
    is_wanted: Notify,
}

impl StartCheck {
    pub fn new(keys: KeyDirectory, oidc: Arc<OidcIssuers>) -> Arc<StartCheck> {
        let last = watch::Sender::new(StartProblems::default());
        Arc::new(StartCheck { keys, oidc, last, is_wanted: Notify::new() })
    }

    /// Runs until it is dropped.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let this = self.clone();
                if let Ok(found) = task::blocking("check of keys and files", move || this.look()).await {
                    self.last.send_replace(found);
                }
                let StartProblems { key, file, .. } = self.problems();
                let pause = if key.is_some() || file.is_some() { INTERVAL_WHILE_FAILING } else { INTERVAL };
                let _ = tokio::time::timeout(pause, self.is_wanted.notified()).await;
            }
        })
    }

    /// Those of the last check.
    pub fn problems(&self) -> StartProblems {
        self.last.borrow().clone()
    }

    /// Checks again if the last result is old: an operator who sees no problem may disable the former key.
    pub async fn key_problem(&self, has_changed: bool) -> Option<StartProblem> {
        let asked = Instant::now();
        let age_max = if has_changed { Duration::ZERO } else { RESULT_AGE_MAX };
        let is_recent = |found: &StartProblems| found.checked_from.is_some_and(|from| from + age_max >= asked);
        if !is_recent(&self.last.borrow()) {
            self.is_wanted.notify_one();
        }
        let mut results = self.last.subscribe();
        if tokio::time::timeout(WAIT_MAX, results.wait_for(is_recent)).await.is_ok() {
            return self.problems().key;
        }
        self.problems().key.or_else(|| {
            Some(StartProblem {
                message: format!("the check of its encryption key takes more than {} s", WAIT_MAX.as_secs()),
                cure: "check the KMS plugin and the server's disk".to_owned(),
            })
        })
    }

    /// Blocks.
    fn look(&self) -> StartProblems {
        let checked_from = Some(Instant::now());
        let found = StartProblems { checked_from, key: self.keys.check_encryption_key().err(), file: self.bad_file() };
        let before = self.problems();
        for (problem, before) in [(&found.key, before.key), (&found.file, before.file)] {
            if let Some(problem) = problem.as_ref().filter(|problem| before.as_ref() != Some(*problem)) {
                tracing::error!(why = problem.message, cure = problem.cure, "the server's next start is at risk");
            }
        }
        found
    }

    fn bad_file(&self) -> Option<StartProblem> {
        let problem = |why: String, cure: &str| StartProblem {
            message: format!("it would not start again: {why}"),
            cure: cure.to_owned(),
        };
        if let Err(error) = self.check_shared_files() {
            return Some(problem(error.to_string(), "do not restart it before that file is back"));
        }
        let why = self.oidc.check_files().err()?;
        Some(problem(why, "correct that file; until then, the server keeps the previous settings"))
    }

    fn check_shared_files(&self) -> Result<(), MembershipError> {
        self.keys.check_authority(&self.keys.authority_state()?)?;
        self.keys.network().map(drop)
    }
}
