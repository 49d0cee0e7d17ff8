//! Decides whether the machine's name servers are down.
//!
//! A failed lookup proves little, because its domain may be broken. It only starts probes, which ask for the root and for
//! the last name that was resolved: some name servers know only the names of their own network. Without failed lookups,
//! nothing is sent and nothing is reported.

use hickory_proto::op::Query;

/// The name servers are down when this many probes in a row have failed. Their restart takes less time.
const FAILED_PROBES_MAX: u32 = 3;

#[derive(Default)]
pub struct ResolverHealth {
    /// How many probes have failed since a lookup did. `None` once anything is answered.
    n_failed_probes: Option<u32>,
    /// Whether a task is sending probes.
    is_probing: bool,
    last_answered: Option<Query>,
}

impl ResolverHealth {
    pub fn is_down(&self) -> bool {
        self.n_failed_probes.is_some_and(|n_failed| n_failed >= FAILED_PROBES_MAX)
    }

    pub fn note_answer(&mut self, query: Query) {
        self.n_failed_probes = None;
        self.last_answered = Some(query);
    }

    /// Records a failed lookup. Returns whether the caller must start the probes.
    pub fn note_failure(&mut self) -> bool {
        self.n_failed_probes.get_or_insert(0);
        !std::mem::replace(&mut self.is_probing, true)
    }

    /// Returns the queries of the next probe, or `None` if the probes must end.
    pub fn next_probes(&mut self, root: Query) -> Option<Vec<Query>> {
        self.is_probing = self.n_failed_probes.is_some();
        self.is_probing.then(|| [root].into_iter().chain(self.last_answered.clone()).collect())
    }

    pub fn note_probe(&mut self, is_answered: bool) {
        let n_failed = self.n_failed_probes.filter(|_| !is_answered);
        self.n_failed_probes = n_failed.map(|n_failed| n_failed.saturating_add(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failed_probes_make_the_servers_count_as_down() {
        let mut health = ResolverHealth::default();
        assert!(health.note_failure());
        assert!((0..100).all(|_| !health.note_failure()), "one task probes");
        assert!(!health.is_down());

        health.note_probe(true);
        assert_eq!(health.next_probes(Query::new()), None, "only one domain is broken");

        assert!(health.note_failure());
        for expected in [false, false, true] {
            assert!(health.next_probes(Query::new()).is_some());
            health.note_probe(false);
            assert_eq!(health.is_down(), expected);
        }
    }

    #[test]
    fn any_answer_ends_an_outage_and_its_name_joins_the_probes() {
        let mut health = ResolverHealth::default();
        health.note_failure();
        (0..FAILED_PROBES_MAX).for_each(|_| health.note_probe(false));

        health.note_answer(Query::new());
        health.note_probe(false);
        assert!(!health.is_down());

        health.note_failure();
        assert_eq!(health.next_probes(Query::new()).map(|queries| queries.len()), Some(2));
    }
}
