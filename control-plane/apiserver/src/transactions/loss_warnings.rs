//! Warns when a transaction leaves the cluster less able to lose a node.
//!
//! The rehearsal runs after the transaction, on the view from before it, so it never delays the change or makes it fail.
//! If it cannot finish, the response says so.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{Request, User};
use copepod_base::task;
use tokio::{sync::Semaphore, time::timeout_at};

use super::{
    diagnostics::{DiagnosticsSource, readable_by},
    request::{ClientTxnRequests, authorize_all},
};
use crate::auth::authorization::Authorizer;

/// How long a response waits for its turn and its rehearsal. Size limits bound the work, so this is only a last resort.
const TIMEOUT: Duration = Duration::from_secs(10);

/// One rehearsal runs at a time, so a burst of applies costs one core at most.
static TURN: Semaphore = Semaphore::const_new(1);

/// A transaction that is worth rehearsing.
pub struct LossWarnings {
    source: Arc<dyn DiagnosticsSource>,
    authorizer: Authorizer,
    user: User,
    pub requests: Vec<Request>,
}

impl LossWarnings {
    /// Prepares the rehearsal of a transaction, unless it cannot make a difference.
    pub fn prepare(
        source: Option<&Arc<dyn DiagnosticsSource>>,
        authorizer: &Authorizer,
        user: &User,
        txn: &ClientTxnRequests,
    ) -> Option<LossWarnings> {
        let source = source?;

        // The workloads of a release may be in a later step.
        let steps = txn.release.as_ref().map(|draft| draft.all_steps(authorizer.view()));
        if !source.may_worsen_losses(authorizer.view(), steps.as_ref().unwrap_or(&txn.requests)) {
            return None;
        }

        let mut requests = steps.unwrap_or_else(|| txn.requests.clone());
        authorize_all(&mut requests, authorizer).ok()?;
        for request in &mut requests {
            // A dry run would leave the fork as it is.
            request.options.dry_run = false;
        }
        Some(LossWarnings { source: source.clone(), authorizer: authorizer.clone(), user: user.clone(), requests })
    }

    /// Rehearses the transaction, and returns the warnings.
    pub async fn collect(self) -> Vec<String> {
        let deadline = Instant::now() + TIMEOUT;
        let outcome = timeout_at(deadline.into(), self.rehearse(deadline)).await;

        match outcome.unwrap_or(Err("the server is busy")) {
            Ok(warnings) => warnings,
            Err(why) => vec![format!(
                "the check whether a node may still fail was skipped, because {why}; run `copepod plan --lose NODE` \
                 after the change"
            )],
        }
    }

    async fn rehearse(self, deadline: Instant) -> Result<Vec<String>, &'static str> {
        let LossWarnings { source, authorizer, user, requests } = self;
        let turn = TURN.acquire().await;

        let work = task::blocking("node loss warnings", move || {
            let _turn = turn;
            let may_read = readable_by(authorizer.clone(), user);
            source.loss_warnings(authorizer.view(), &requests, &may_read, deadline)
        });
        work.await.unwrap_or(Err("the server had an internal error"))
    }
}
