//! Ready pods that have yet to reach their minimum uptime.
//!
//! The minimum uptime catches a release that exits on startup. One pod that has lasted shows that this release does not,
//! so the rollout then replaces an old pod for each new one that is warm (`warm_up.rs`). Such pods are still not
//! *available*, and so the rollout is complete only when the youngest has lasted too.

use copepod_api::{TypedObject, k8s_openapi::api::apps::v1::ReplicaSet, resource::PODS, rollouts};
use copepod_store::View;

use crate::{pods, warm_up::WarmUp};

#[derive(Clone, Copy, Default)]
pub struct YoungPods {
    /// How many pods of the set are ready and warm, and have never restarted. This is 0 unless some are young.
    pub n_steady: i32,
    /// Whether a rollout may rely on them.
    pub is_proven: bool,
}

impl YoungPods {
    pub fn of(view: &View, set: &TypedObject<ReplicaSet>) -> YoungPods {
        let Some((spec, status)) = set.spec.as_ref().zip(set.status.as_ref()) else { return YoungPods::default() };
        let n_ready = status.ready_replicas.unwrap_or(0);
        let n_available = status.available_replicas.unwrap_or(0);
        if n_ready <= n_available || spec.min_ready_seconds.unwrap_or(0) > 0 {
            return YoungPods::default();
        }
        let Some(template) = &spec.template else { return YoungPods::default() };
        let warm_up = WarmUp::of(view, set.object(), template);

        // A pod without probes is ready in each round of a crash loop, so one restart makes every pod wait again.
        let mut n_steady = 0;
        let mut has_restart = false;
        for pod in view.dependents(set.uid()).filter(|it| it.key.resource == PODS && !it.meta.is_terminating()) {
            has_restart |= pod.facts().restarts > 0 || pods::has_ended(pod);
            n_steady +=
                i32::from(pods::is_ready(pod) && pod.facts().restarts == 0 && warm_up.is_warm(pod) == Some(true));
        }

        let is_proven = rollouts::is_proven_by_one_pod(template) && n_available > 0 && !has_restart;
        YoungPods { n_steady: n_steady.min(n_ready), is_proven }
    }
}
