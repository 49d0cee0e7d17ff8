//! Service account tokens for the volumes of this node's pods.
//!
//! Servers only issue them to the node that runs the pod. They are requested before a volume is prepared, and again
//! when most of their lifetime is over, and are only kept in memory. After a restart of the agent, the file in the
//! volume stays as it is until a server answers. After a reboot there is no file, and pods wait for a token, but not
//! for long: while no server answers, a token is useless, and most pods need none.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use copepod_api::{Timestamp, time};
use copepod_base::lock;
use copepod_host::pod_ref;
use copepod_proto::nodes::{TokenRequest, nodes_client::NodesClient};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::Notify;

use crate::api_client::ApiClient;

/// The part of its lifetime after which a token is renewed.
const RENEW_AFTER: f64 = 0.8;

/// The shortest lifetime that Kubernetes allows, in seconds.
const LIFE_MIN: i64 = 600;

/// A token is renewed after this time, however long it is valid.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The longest pause between two looks at the tokens: the clock may be set meanwhile.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The time limit of a request, and the pause before it is repeated.
const ANSWER_MAX: Duration = Duration::from_secs(5);
const ASK_AGAIN: Duration = Duration::from_secs(10);

/// How long pods wait for a server that could issue tokens. A server that is up answers within a second or two.
const ALONE_AFTER: Duration = Duration::from_secs(10);

/// The pod's uid, the audience and the requested lifetime in seconds.
type TokenKey = (String, String, i64);

pub struct ServiceAccountTokens {
    kept: Mutex<BTreeMap<TokenKey, CachedToken>>,
    changed: Notify,
    api: ApiClient,
}

struct CachedToken {
    /// With the time when it expires; `None` if no server has issued it yet.
    text: Option<(String, Timestamp)>,
    asked_at: Timestamp,
    renew_at: Timestamp,
    /// When its renewal was last asked for.
    told_at: Option<Timestamp>,
}

impl CachedToken {
    /// Makes it due if its times are from a clock that has gone back since.
    fn follow_clock(&mut self, now: Timestamp) {
        if time::is_future(self.asked_at, now) {
            self.renew_at = self.renew_at.min(now);
        }
        self.told_at.take_if(|told| time::is_future(*told, now));
    }
}

impl ServiceAccountTokens {
    pub fn new(api: ApiClient) -> ServiceAccountTokens {
        ServiceAccountTokens { kept: Mutex::default(), changed: Notify::new(), api }
    }

    /// Whether there has been no connection for a while.
    pub fn is_issuer_unreachable(&self) -> bool {
        self.api.disconnected_for().is_some_and(|time| time >= ALONE_AFTER)
    }

    pub fn get(&self, uid: &str, audience: &str, seconds: i64) -> Option<String> {
        lock(&self.kept).get(&(uid.to_owned(), audience.to_owned(), seconds))?.text.clone().map(|(text, _)| text)
    }

    /// Requests the tokens of the pod's volumes that are missing or old. Those that are not available are recorded as
    /// missing.
    pub async fn obtain(&self, pod: &Pod) {
        for (audience, seconds) in copepod_volumes::tokens(pod) {
            self.obtain_one(pod, &audience, seconds).await;
        }
    }

    /// The same for one token. Returns it with the time when it expires.
    pub async fn obtain_one(&self, pod: &Pod, audience: &str, seconds: i64) -> Option<(String, Timestamp)> {
        let reference = pod_ref(pod);
        let key = (reference.uid.clone(), audience.to_owned(), seconds);
        let now = Timestamp::now();
        if let Some(fresh) =
            lock(&self.kept).get(&key).filter(|kept| now < kept.renew_at).and_then(|kept| kept.text.clone())
        {
            return Some(fresh);
        }
        let request = TokenRequest {
            namespace: reference.namespace,
            pod: reference.name.clone(),
            uid: reference.uid,
            audience: audience.to_owned(),
            expiration_seconds: seconds,
        };
        let answer = self.ask(request).await;
        let mut all = lock(&self.kept);
        self.changed.notify_one();
        let kept = all.entry(key).or_insert(CachedToken { text: None, asked_at: now, renew_at: now, told_at: None });
        match answer {
            Ok((text, expires_at)) => {
                let text = Some((text, Timestamp::from_second(expires_at).unwrap_or(now)));
                *kept =
                    CachedToken { text, asked_at: now, renew_at: renew_at(now, expires_at, seconds), told_at: None };
            }
            Err(why) => {
                tracing::debug!(pod = reference.name, why, "no token to be had");
                kept.told_at = Some(now);
            }
        }
        kept.text.clone()
    }

    async fn ask(&self, request: TokenRequest) -> Result<(String, i64), String> {
        let channel = self.api.channel().ok_or("the node is not connected to a server")?;
        let mut client = NodesClient::new(channel);
        let answer = tokio::time::timeout(ANSWER_MAX, client.token(request)).await;
        let reply = answer.map_err(|_| "no response")?.map_err(|status| status.message().to_owned())?.into_inner();
        Ok((reply.token, reply.expires_at))
    }

    /// Calls `renew` with the uid of each pod whose token is due, and again after a while if it was not renewed. `renew`
    /// returns whether the pod exists. Runs for as long as the agent does.
    pub async fn keep_renewed(&self, renew: impl Fn(&str) -> bool) {
        let mut reconnected = Box::pin(self.api.connection_changed());
        let mut authority = None;
        loop {
            let now = Timestamp::now();
            // When a CA has leaked, the keys that sign tokens are replaced with it.
            let former = std::mem::replace(&mut authority, self.api.authority());
            if former.is_some() && former != authority {
                lock(&self.kept).values_mut().for_each(|kept| (kept.renew_at, kept.told_at) = (now, None));
            }
            let mut due = BTreeSet::new();
            let mut next = now + PAUSE_MAX;
            for ((uid, ..), kept) in lock(&self.kept).iter_mut() {
                kept.follow_clock(now);
                let at = kept.told_at.map_or(kept.renew_at, |told| kept.renew_at.max(told + ASK_AGAIN));
                if at <= now {
                    due.insert(uid.clone());
                    kept.told_at = Some(now);
                    next = next.min(now + ASK_AGAIN);
                } else {
                    next = next.min(at);
                }
            }
            due.iter().filter(|uid| !renew(uid)).for_each(|uid| self.forget(uid));
            let pause = Duration::try_from(next.duration_since(now)).unwrap_or(ASK_AGAIN);
            tokio::select! {
                () = tokio::time::sleep(pause) => (),
                () = self.changed.notified() => (),
                () = &mut reconnected => {
                    reconnected.set(self.api.connection_changed());
                    // Tokens that could not be requested are due at once.
                    let mut kept = lock(&self.kept);
                    let missing = kept.values_mut().filter(|kept| kept.text.is_none() && self.api.channel().is_some());
                    missing.for_each(|kept| kept.told_at = None);
                }
            }
        }
    }

    /// Removes the tokens of a deleted pod.
    pub fn forget(&self, uid: &str) {
        lock(&self.kept).retain(|(own, ..), _| own != uid);
    }
}

/// `expires_at` is by the server's clock. If this one differs, the lifetime is still that of a valid request.
fn renew_at(now: Timestamp, expires_at: i64, requested: i64) -> Timestamp {
    let life = (expires_at - now.as_second()).min(requested).max(LIFE_MIN);
    now + Duration::from_secs(life.unsigned_abs()).mul_f64(RENEW_AFTER).min(AGE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_clock_makes_renewals_neither_late_nor_endless() {
        let after = |ahead: i64| {
            let now = Timestamp::from_second(1_000_000_000 + ahead).unwrap();
            renew_at(now, 1_000_003_600, 3600).as_second() - now.as_second()
        };
        assert_eq!([0, -900_000_000, 900_000_000].map(after), [2880, 2880, 480]);
    }

    #[test]
    fn a_token_is_due_when_the_clock_has_gone_back() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let mut token = CachedToken { text: None, asked_at: at(9000), renew_at: at(9480), told_at: Some(at(9000)) };
        token.follow_clock(at(9100));
        assert_eq!((token.renew_at, token.told_at), (at(9480), Some(at(9000))));
        token.follow_clock(at(100));
        assert_eq!((token.renew_at, token.told_at), (at(100), None));
    }
}
