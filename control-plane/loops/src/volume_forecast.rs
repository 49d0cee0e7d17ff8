//! Tells any user which volumes their requests would delete. The API server has authorized the requests.

use std::time::{Duration, Instant};

use copepod_api::{Key, Request, StatusResult, Timestamp, persistent_volumes};
use copepod_forecast::{DeletedVolume, VolumeFate, deleted_volumes};
use copepod_store::View;
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

/// How long a command waits for the simulation. The answer says if it was cut short.
const PLAY_MAX: Duration = Duration::from_secs(10);

/// Volumes are named to a user who may read them or their claims. The others are counted.
pub fn answer(
    view: &View,
    requests: &[Request],
    may_read: &dyn Fn(&Key) -> bool,
    is_awaited: &dyn Fn() -> bool,
) -> StatusResult<Value> {
    let (began, mut dice) = (Instant::now(), StdRng::from_rng(&mut rand::rng()));
    let goes_on = || is_awaited() && began.elapsed() < PLAY_MAX;
    let forecast = deleted_volumes(view, requests, Timestamp::now(), &mut || dice.next_u64(), &goes_on);
    let describe = |DeletedVolume { volume, fate }: &DeletedVolume| {
        let (claim, spec) = (persistent_volumes::claim_of_volume(volume), volume.spec.as_ref()?);
        let waits_for = match fate {
            VolumeFate::DeletedWithClaim => Some("claim"),
            VolumeFate::DeletedWhenUnused => Some("pods"),
            VolumeFate::Kept | VolumeFate::Deleted => None,
        };
        claim.iter().chain([volume.key()]).any(may_read).then(|| {
            json!({
                "name": volume.key().name(), "namespace": claim.as_ref().map(Key::namespace),
                "claim": claim.as_ref().map(Key::name), "size": persistent_volumes::size(spec).to_string(),
                "node": persistent_volumes::local(spec).map(|(node, _)| node), "waitsFor": waits_for,
                "isKept": persistent_volumes::local(spec).is_some(),
            })
        })
    };
    let volumes: Vec<Value> = forecast.volumes.iter().filter_map(describe).collect();
    Ok(json!({"settled": forecast.is_settled, "hidden": forecast.volumes.len() - volumes.len(), "volumes": volumes}))
}
