//! The cache of answers from other name servers.
//!
//! An expired answer is kept, and is served if it cannot be refreshed (RFC 8767). Only NOERROR and NXDOMAIN replace it. A
//! refusal of another name is cached for a moment (RFC 9520). A timeout is not, or the client's own retry would fail too.

use std::{
    collections::{BTreeSet, HashMap},
    time::{Duration, Instant},
};

use hickory_proto::{
    op::ResponseCode,
    rr::{RData, Record, RecordType},
    serialize::binary::BinEncodable,
};

use super::Reply;

/// The longest time until an answer is refreshed, whatever the TTL: changes outside the cluster are seen within that time.
const CACHE_TTL_MAX: Duration = Duration::from_secs(30);
/// How long NXDOMAIN is cached if the response does not say it, and how long a refusal is.
const NEGATIVE_TTL: Duration = Duration::from_secs(5);
const FAILURE_TTL: Duration = Duration::from_secs(2);

/// The TTL of the records of a stale answer (RFC 8767 §4).
const STALE_TTL_SECONDS: u32 = 30;

/// The maximum stale timer and the failure recheck timer (RFC 8767 §5).
const STALE_MAX: Duration = Duration::from_hours(24);
const FAILURE_RECHECK: Duration = Duration::from_secs(30);

/// The size of the cache. Most answers take a few hundred bytes, and the second limit is for the others.
const ANSWERS_MAX: usize = 4096;
const RECORD_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The `lookup_key` of a name, and a type.
pub type Question = (String, RecordType);

/// What the cache has for a question.
#[derive(Debug, PartialEq)]
pub enum CacheLookup {
    /// The client gets this, and no name server is asked.
    Usable(Reply),
    /// The client gets this only if the name servers fail or are slow.
    Stale(Reply),
    Missing,
}

#[derive(Default)]
pub struct AnswerCache {
    answers: HashMap<Question, CachedAnswer>,
    /// The same questions. The first makes room for a new one.
    by_expiry: BTreeSet<(Instant, Question)>,
    record_bytes: usize,
}

struct CachedAnswer {
    reply: Reply,
    since: Instant,
    until: Instant,
    /// When the next refresh may be tried. This is later than `until` after one has failed.
    refresh_at: Instant,
    record_bytes: usize,
}

impl CachedAnswer {
    fn may_be_served_stale(&self, now: Instant) -> bool {
        self.reply.is_conclusive() && now < self.until + STALE_MAX
    }

    fn with_ttls(&self, ttl: impl Fn(u32) -> u32) -> Reply {
        let mut reply = self.reply.clone();
        for record in reply.answers.iter_mut().chain(&mut reply.authorities) {
            record.ttl = ttl(record.ttl);
        }
        reply
    }
}

impl AnswerCache {
    pub fn get(&self, key: &Question, now: Instant) -> CacheLookup {
        let Some(cached) = self.answers.get(key) else { return CacheLookup::Missing };
        if now < cached.until {
            let age = u32::try_from(now.saturating_duration_since(cached.since).as_secs()).unwrap_or(u32::MAX);
            return CacheLookup::Usable(cached.with_ttls(|ttl| ttl.saturating_sub(age)));
        }
        if !cached.may_be_served_stale(now) {
            return CacheLookup::Missing;
        }

        let stale = cached.with_ttls(|_| STALE_TTL_SECONDS);
        if now < cached.refresh_at { CacheLookup::Usable(stale) } else { CacheLookup::Stale(stale) }
    }

    /// Records the outcome of a resolution. `None` stands for a timeout.
    pub fn put(&mut self, key: Question, reply: Option<&Reply>, now: Instant) {
        if !reply.is_some_and(Reply::is_conclusive)
            && let Some(cached) = self.answers.get_mut(&key).filter(|cached| cached.may_be_served_stale(now))
        {
            cached.refresh_at = now + FAILURE_RECHECK;
            return;
        }

        self.remove(&key);
        let Some(reply) = reply else { return };
        let until = now + cache_ttl(reply).min(CACHE_TTL_MAX);
        if until == now {
            return;
        }

        let record_bytes = reply.answers.iter().chain(&reply.authorities).map(memory_of).sum();
        while (self.answers.len() >= ANSWERS_MAX || self.record_bytes + record_bytes > RECORD_BYTES_MAX)
            && let Some((_, soonest)) = self.by_expiry.first().cloned()
        {
            self.remove(&soonest);
        }

        self.record_bytes += record_bytes;
        self.by_expiry.insert((until, key.clone()));
        self.answers
            .insert(key, CachedAnswer { reply: reply.clone(), since: now, until, refresh_at: until, record_bytes });
    }

    fn remove(&mut self, key: &Question) {
        if let Some((key, removed)) = self.answers.remove_entry(key) {
            self.by_expiry.remove(&(removed.until, key));
            self.record_bytes -= removed.record_bytes;
        }
    }
}

/// Estimates the memory of a record.
fn memory_of(record: &Record) -> usize {
    size_of::<Record>() + record.to_bytes().map_or(0, |bytes| bytes.len())
}

fn cache_ttl(reply: &Reply) -> Duration {
    if reply.truncated {
        return Duration::ZERO;
    }
    let seconds = |seconds: u32| Duration::from_secs(seconds.into());
    let negative = reply.authorities.iter().find_map(|record| match &record.data {
        RData::SOA(zone) => Some(seconds(record.ttl.min(zone.minimum))),
        _ => None,
    });
    let shortest = reply.answers.iter().map(|record| seconds(record.ttl)).min();
    match reply.code {
        // An alias to a name without such records has both TTLs.
        ResponseCode::NoError | ResponseCode::NXDomain => match (shortest, negative) {
            (Some(shortest), Some(negative)) => shortest.min(negative),
            (Some(time), None) | (None, Some(time)) => time,
            (None, None) => NEGATIVE_TTL,
        },
        _ => FAILURE_TTL,
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::rdata::A;

    use super::*;
    use crate::dns::{fqdn, soa_record};

    fn key(name: &str) -> Question {
        (name.to_owned(), RecordType::A)
    }

    fn found(ttl: u32) -> Reply {
        let record = Record::from_rdata(fqdn("example.com").unwrap(), ttl, RData::A(A::new(192, 0, 2, 1)));
        Reply { answers: vec![record], ..Reply::of(ResponseCode::NoError) }
    }

    /// Describes what the cache has for `example.com` after some seconds.
    fn after(kept: &AnswerCache, start: Instant, seconds: u64) -> String {
        let describe =
            |reply: Reply| reply.answers.first().map_or(format!("{:?}", reply.code), |it| it.ttl.to_string());
        match kept.get(&key("example.com"), start + Duration::from_secs(seconds)) {
            CacheLookup::Usable(reply) => describe(reply),
            CacheLookup::Stale(reply) => format!("stale {}", describe(reply)),
            CacheLookup::Missing => "missing".to_owned(),
        }
    }

    #[test]
    fn an_answer_is_fresh_for_its_ttl_and_then_stale_for_a_day() {
        let (mut kept, start) = (AnswerCache::default(), Instant::now());
        let cases = [
            (20, 0, "20"),
            (20, 7, "13"),
            (20, 20, "stale 30"),
            (20, 86_419, "stale 30"),
            (20, 86_420, "missing"),
            (3600, 29, "3571"),
            (3600, 30, "stale 30"),
            (0, 0, "missing"),
        ];
        for (ttl, seconds, expected) in cases {
            kept.put(key("example.com"), Some(&found(ttl)), start);
            assert_eq!(after(&kept, start, seconds), expected, "a TTL of {ttl} after {seconds} s");
        }
    }

    #[test]
    fn only_noerror_and_nxdomain_replace_a_stale_answer() {
        let cases = [
            (None, ["30", "30", "stale 30"]),
            (Some(ResponseCode::ServFail), ["30", "30", "stale 30"]),
            (Some(ResponseCode::Refused), ["30", "30", "stale 30"]),
            (Some(ResponseCode::NXDomain), ["NXDomain", "stale NXDomain", "stale NXDomain"]),
        ];
        for (code, expected) in cases {
            let (mut kept, start) = (AnswerCache::default(), Instant::now());
            kept.put(key("example.com"), Some(&found(20)), start);
            kept.put(key("example.com"), code.map(Reply::of).as_ref(), start + Duration::from_secs(100));
            assert_eq!([100, 129, 130].map(|seconds| after(&kept, start, seconds)), expected, "{code:?}");
        }
    }

    #[test]
    fn a_timeout_is_not_cached_and_a_refusal_is_never_stale() {
        let (mut kept, start) = (AnswerCache::default(), Instant::now());
        kept.put(key("example.com"), None, start);
        assert_eq!(after(&kept, start, 0), "missing");

        kept.put(key("example.com"), Some(&Reply::of(ResponseCode::ServFail)), start);
        assert_eq!([1, 2].map(|seconds| after(&kept, start, seconds)), ["ServFail", "missing"]);
    }

    #[test]
    fn large_answers_take_a_bounded_amount_of_memory() {
        let (mut kept, start) = (AnswerCache::default(), Instant::now());
        let large = Reply { answers: vec![found(9).answers.remove(0); 1000], ..found(9) };
        for number in 0..100 {
            kept.put(key(&format!("n{number}")), Some(&large), start);
        }
        assert!((1..=RECORD_BYTES_MAX / 1000 / size_of::<Record>()).contains(&kept.answers.len()));
    }

    #[test]
    fn what_does_not_exist_is_kept_as_its_zone_says_and_failures_for_a_moment() {
        let zone = soa_record("cluster.local").into_iter().collect();
        let absent = Reply { authorities: zone, ..Reply::of(ResponseCode::NXDomain) };
        assert_eq!(cache_ttl(&absent), Duration::from_secs(5));
        assert_eq!(cache_ttl(&Reply::of(ResponseCode::ServFail)), FAILURE_TTL);
        assert_eq!(cache_ttl(&Reply { truncated: true, ..found(9) }), Duration::ZERO);
    }

    #[test]
    fn the_number_of_answers_is_bounded() {
        let (mut kept, start) = (AnswerCache::default(), Instant::now());
        for number in 0..ANSWERS_MAX + 5 {
            kept.put(key(&format!("n{number}.example.com")), Some(&found(9)), start);
        }
        assert_eq!(kept.answers.len(), ANSWERS_MAX);
    }

    #[test]
    fn the_answer_that_expires_first_makes_room() {
        let (mut kept, start) = (AnswerCache::default(), Instant::now());
        kept.put(key("renewed"), Some(&found(1)), start);
        kept.put(key("renewed"), Some(&found(20)), start);
        kept.put(key("short"), Some(&found(2)), start);
        for number in 1..ANSWERS_MAX {
            kept.put(key(&format!("n{number}")), Some(&found(9)), start);
        }
        assert_ne!(kept.get(&key("renewed"), start), CacheLookup::Missing);
        assert_eq!(kept.get(&key("short"), start), CacheLookup::Missing);
        assert_eq!(kept.by_expiry.len(), ANSWERS_MAX);
    }
}
