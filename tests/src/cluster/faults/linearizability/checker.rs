//! Checks that a history is linearizable in the order of its revisions.
//!
//! Every answer reveals changes. The checker collects them, and then holds each answer against all of them. No rule
//! assumes that every change was seen, so it makes no difference if all watches had to start again after a fault.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::history::{
    ClientHistory, N_REGISTERS, RecordedList, RecordedWatch, RecordedWrite, Register, RegisterChange, RegisterValue,
    RequestSpan, WriteOutcome,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// Everybody sees the same change at a revision, and a write has one revision.
    Agreement,
    /// What is seen was written before, by a write that was not refused.
    Provenance,
    /// A write takes effect only on the revision that it names.
    CompareAndSwap,
    /// A request reflects all that any client knew when it began. This includes that no acknowledged write is lost.
    Freshness,
    /// The pages of a list show the state at one revision.
    Snapshot,
    /// A watch has every change in its range once, in order.
    CompleteWatch,
}

/// The guarantees that the history breaks, each with the evidence.
pub fn check(history: &ClientHistory) -> Vec<(Guarantee, String)> {
    let mut checker = Checker::of(history);
    checker.check_writes();
    for read in &history.reads {
        let known = checker.known_before(read.span.began);
        if !checker.may_show(read.register, read.value, known, u64::MAX, read.span) {
            checker.report(Guarantee::Freshness, format!("{read:?}, when revision {known} was known"));
        }
    }
    history.lists.iter().for_each(|list| checker.check_list(list));
    history.watches.iter().for_each(|watch| checker.check_watch(watch));
    checker.violations
}

#[derive(Default)]
struct Checker<'a> {
    writes: &'a [RecordedWrite],
    by_token: BTreeMap<u64, &'a RecordedWrite>,
    /// The deletions that were not refused, by the revision that they delete.
    deletions: BTreeMap<u64, Vec<&'a RecordedWrite>>,
    /// The changes that anybody saw, by revision.
    changes: BTreeMap<u64, RegisterChange>,
    revision_of_token: BTreeMap<u64, u64>,
    /// In the order of time, the highest revision that any client knew to be committed.
    knowledge: Vec<(Duration, u64)>,
    violations: Vec<(Guarantee, String)>,
}

impl<'a> Checker<'a> {
    fn of(history: &'a ClientHistory) -> Checker<'a> {
        let mut checker = Checker { writes: &history.writes, ..Checker::default() };
        for write in &history.writes {
            match (write.token, write.base) {
                (Some(token), _) => drop(checker.by_token.insert(token, write)),
                (None, Some(base)) if write.outcome != WriteOutcome::Refused => {
                    checker.deletions.entry(base).or_default().push(write);
                }
                _ => (),
            }
        }
        for write in &history.writes {
            if let (WriteOutcome::Done(Some(revision)), Some(token)) = (write.outcome, write.token) {
                checker.learn_value(write.register, RegisterValue { revision, token }, write.span.ended);
            }
        }
        for read in &history.reads {
            read.value.into_iter().for_each(|value| checker.learn_value(read.register, value, read.span.ended));
        }
        for list in &history.lists {
            list.items.iter().for_each(|(register, value)| checker.learn_value(*register, *value, list.span.ended));
            checker.knowledge.extend(list.revisions.iter().map(|revision| (list.span.ended, *revision)));
        }
        history.watches.iter().flat_map(|watch| &watch.events).for_each(|(change, at)| checker.learn(*change, *at));
        checker.knowledge.sort();
        let mut highest = 0;
        for (_, revision) in &mut checker.knowledge {
            highest = highest.max(*revision);
            *revision = highest;
        }
        checker
    }

    fn report(&mut self, guarantee: Guarantee, evidence: String) {
        self.violations.push((guarantee, evidence));
    }

    fn learn_value(&mut self, register: Register, RegisterValue { revision, token }: RegisterValue, at: Duration) {
        self.learn(RegisterChange { register, revision, token, is_deletion: false }, at);
    }

    fn learn(&mut self, change: RegisterChange, at: Duration) {
        self.knowledge.push((at, change.revision));
        let first = *self.changes.entry(change.revision).or_insert(change);
        if first != change {
            self.report(Guarantee::Agreement, format!("{first:?} and {change:?}"));
        }
        if !change.is_deletion {
            let revision = *self.revision_of_token.entry(change.token).or_insert(change.revision);
            if revision != change.revision {
                self.report(Guarantee::Agreement, format!("{change:?} was also seen at revision {revision}"));
            }
        }
        let write = self.by_token.get(&change.token).copied();
        let is_its_cause = |write: &RecordedWrite| {
            write.register == change.register && write.outcome != WriteOutcome::Refused && write.span.began <= at
        };
        if !write.is_some_and(is_its_cause) {
            self.report(Guarantee::Provenance, format!("{change:?} was seen at {at:?}; its write is {write:?}"));
        }
    }

    fn known_before(&self, time: Duration) -> u64 {
        let n_earlier = self.knowledge.partition_point(|(at, _)| *at < time);
        self.knowledge[..n_earlier].last().map_or(0, |(_, revision)| *revision)
    }

    /// The last known change of a register at or before a revision.
    fn last_change(&self, register: Register, revision: u64) -> Option<RegisterChange> {
        self.changes.range(..=revision).rev().map(|(_, change)| *change).find(|change| change.register == register)
    }

    /// Whether a request may have found this value at some revision from `low` to `high`.
    fn may_show(
        &self,
        register: Register,
        value: Option<RegisterValue>,
        low: u64,
        high: u64,
        span: RequestSpan,
    ) -> bool {
        let last = self.last_change(register, low);
        match value {
            Some(value) => {
                let mut deletions = self.deletions.get(&value.revision).into_iter().flatten();
                let was_deleted =
                    deletions.any(|it| it.outcome == WriteOutcome::Done(None) && it.span.ended < span.began);
                value.revision <= high && !was_deleted && last.is_none_or(|last| last.revision <= value.revision)
            }
            None => last.is_none_or(|last| last.is_deletion || self.may_be_deleted(last, high, span.ended)),
        }
    }

    /// Whether this value of its register, or a later one, may have been deleted by a revision and a time.
    fn may_be_deleted(&self, value: RegisterChange, revision: u64, time: Duration) -> bool {
        let is_known_to_be_later = |base: u64| {
            let mut later = self.changes.range(revision.saturating_add(1)..).map(|(_, change)| change);
            let next = later.find(|change| change.register == value.register);
            next.is_some_and(|next| next.is_deletion && self.revision_of_token.get(&next.token) == Some(&base))
        };
        self.deletions.range(value.revision..revision.max(value.revision)).any(|(base, deletions)| {
            deletions.iter().any(|it| it.register == value.register && it.span.began <= time)
                && !is_known_to_be_later(*base)
        })
    }

    fn check_writes(&mut self) {
        let mut replaced = BTreeSet::new();
        for write in self.writes {
            let revision = write.token.and_then(|token| self.revision_of_token.get(&token).copied());
            let took_effect = revision.is_some() || write.outcome == WriteOutcome::Done(None);
            if took_effect && write.base.is_some_and(|base| !replaced.insert(base)) {
                self.report(Guarantee::CompareAndSwap, format!("another write has replaced the base of {write:?}"));
            }
            let Some(revision) = revision else { continue };
            let known = self.known_before(write.span.began);
            if revision <= known {
                self.report(Guarantee::Freshness, format!("{write:?}, when revision {known} was known"));
            }
            let previous = self.last_change(write.register, revision - 1);
            let follows = match write.base {
                Some(base) => previous.is_some_and(|previous| previous.revision == base),
                None => previous.is_none_or(|it| it.is_deletion || self.may_be_deleted(it, revision, Duration::MAX)),
            };
            if !follows {
                self.report(Guarantee::CompareAndSwap, format!("{write:?} took effect after {previous:?}"));
            }
        }
        let deleted: Vec<RegisterChange> = self.changes.values().filter(|it| it.is_deletion).copied().collect();
        for deletion in deleted {
            let previous = self.last_change(deletion.register, deletion.revision - 1);
            if !previous.is_some_and(|it| it.token == deletion.token && self.deletions.contains_key(&it.revision)) {
                self.report(Guarantee::CompareAndSwap, format!("nobody asked for {deletion:?} after {previous:?}"));
            }
        }
    }

    fn check_list(&mut self, list: &RecordedList) {
        let revision = list.revisions[0];
        let known = self.known_before(list.span.began);
        if revision < known {
            self.report(Guarantee::Freshness, format!("{list:?}, when revision {known} was known"));
        }
        let values: BTreeMap<Register, RegisterValue> = list.items.iter().copied().collect();
        let is_right =
            |register| self.may_show(register, values.get(&register).copied(), revision, revision, list.span);
        let is_one_state = list.revisions.iter().all(|page| *page == revision) && values.len() == list.items.len();
        if !is_one_state || !(0..N_REGISTERS).all(is_right) {
            self.report(Guarantee::Snapshot, format!("{list:?}"));
        }
    }

    fn check_watch(&mut self, watch: &RecordedWatch) {
        let expected = self.changes.range(watch.from + 1..).map(|(revision, _)| *revision);
        let expected: Vec<u64> = expected.take_while(|revision| *revision <= watch.to).collect();
        let got: Vec<u64> = watch.events.iter().map(|(change, _)| change.revision).collect();
        if let Some(at) = (0..expected.len().max(got.len())).find(|at| expected.get(*at) != got.get(*at)) {
            let evidence = format!("the watch from {} got {:?} for {:?}", watch.from, got.get(at), expected.get(at));
            self.report(Guarantee::CompleteWatch, evidence);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Guarantee::*, *};
    use crate::cluster::faults::linearizability::history::RecordedRead;

    fn second(n: u64) -> RequestSpan {
        RequestSpan { began: Duration::from_secs(n), ended: Duration::from_millis(n * 1000 + 500) }
    }

    /// In these histories the token of a value is its revision.
    fn value(revision: u64) -> RegisterValue {
        RegisterValue { revision, token: revision }
    }

    fn write(at: u64, register: Register, base: Option<u64>, token: Option<u64>) -> RecordedWrite {
        RecordedWrite { register, base, token, span: second(at), outcome: WriteOutcome::Done(token) }
    }

    fn read(at: u64, register: Register, revision: Option<u64>) -> RecordedRead {
        RecordedRead { register, value: revision.map(value), span: second(at) }
    }

    /// Each write happens in the second of its revision. Register 0 is created at 10, replaced at 20, deleted at 40 and
    /// created again at 50. Register 1 is created at 30, by a write whose answer is lost.
    fn correct() -> ClientHistory {
        let writes = vec![
            write(10, 0, None, Some(10)),
            write(20, 0, Some(10), Some(20)),
            RecordedWrite { outcome: WriteOutcome::Refused, ..write(21, 0, Some(10), Some(21)) },
            RecordedWrite { outcome: WriteOutcome::Unknown, ..write(25, 1, None, Some(30)) },
            write(40, 0, Some(20), None),
            write(50, 0, None, Some(50)),
        ];
        let event = |register, revision, token| {
            (RegisterChange { register, revision, token, is_deletion: token != revision }, second(revision).ended)
        };
        let events = vec![event(0, 10, 10), event(0, 20, 20), event(1, 30, 30), event(0, 40, 20), event(0, 50, 50)];
        let list =
            RecordedList { revisions: vec![30, 30], items: vec![(0, value(20)), (1, value(30))], span: second(35) };
        ClientHistory {
            writes,
            reads: vec![
                read(5, 0, None),
                read(15, 0, Some(10)),
                read(27, 1, None),
                read(45, 0, None),
                read(55, 0, Some(50)),
            ],
            lists: vec![list],
            watches: vec![RecordedWatch { from: 1, to: 60, events }],
        }
    }

    /// The guarantees that are broken after a change to the correct history.
    fn broken_by(change: impl FnOnce(&mut ClientHistory)) -> Vec<Guarantee> {
        let mut history = correct();
        change(&mut history);
        let broken: BTreeSet<Guarantee> = check(&history).into_iter().map(|(guarantee, _)| guarantee).collect();
        broken.into_iter().collect()
    }

    #[test]
    fn a_correct_history_passes_with_and_without_its_watch() {
        assert_eq!(broken_by(|_| ()), []);
        assert_eq!(broken_by(|history| history.watches.clear()), []);
    }

    #[test]
    fn a_read_during_a_write_may_show_either_value() {
        let reads = [read(20, 0, Some(10)), read(20, 0, Some(20)), read(40, 0, Some(20)), read(40, 0, None)];
        assert_eq!(broken_by(|history| history.reads.extend(reads)), []);
    }

    #[test]
    fn stale_reads_and_lost_writes_are_found_with_and_without_a_watch() {
        for stale in
            [read(22, 0, Some(10)), read(22, 0, None), read(45, 0, Some(20)), read(60, 0, None), read(60, 1, None)]
        {
            let mut history = correct();
            history.reads.push(stale.clone());
            assert!(matches!(check(&history)[..], [(Freshness, _)]), "{stale:?}");
            history.watches.clear();
            assert!(matches!(check(&history)[..], [(Freshness, _)]), "{stale:?}");
        }
    }

    #[test]
    fn a_write_with_an_old_revision_is_found() {
        let late = |history: &mut ClientHistory| {
            history.watches.clear();
            history.writes.push(write(60, 2, None, Some(45)));
        };
        assert_eq!(broken_by(late), [Freshness]);
    }

    #[test]
    fn two_changes_at_one_revision_and_a_write_that_is_applied_twice_are_found() {
        let split = RecordedWrite { outcome: WriteOutcome::Done(Some(50)), ..write(50, 2, None, Some(51)) };
        assert_eq!(broken_by(|history| history.writes.push(split)), [Agreement]);
        let again = RecordedRead { value: Some(RegisterValue { revision: 70, token: 50 }), ..read(70, 0, None) };
        assert_eq!(broken_by(|history| history.reads.push(again)), [Agreement]);
    }

    #[test]
    fn a_value_that_was_refused_or_not_yet_written_is_found() {
        assert_eq!(broken_by(|history| history.writes[3].outcome = WriteOutcome::Refused), [Provenance]);
        assert_eq!(broken_by(|history| history.reads.push(read(70, 2, Some(70)))), [Provenance]);
        assert!(broken_by(|history| history.reads.push(read(45, 0, Some(50)))).contains(&Provenance));
    }

    #[test]
    fn a_write_that_ignores_its_precondition_is_found() {
        for wrong in [write(70, 0, Some(10), Some(70)), write(70, 0, None, Some(70)), write(70, 0, Some(10), None)] {
            assert_eq!(broken_by(|history| history.writes.push(wrong.clone())), [CompareAndSwap], "{wrong:?}");
        }
        assert!(broken_by(|history| history.writes[4].outcome = WriteOutcome::Refused).contains(&CompareAndSwap));
    }

    #[test]
    fn a_torn_or_old_list_is_found() {
        assert_eq!(broken_by(|history| history.lists[0].revisions[1] = 31), [Snapshot]);
        assert_eq!(broken_by(|history| history.lists[0].items[0].1 = value(10)), [Snapshot]);
        assert_eq!(broken_by(|history| history.lists[0].items.push((1, value(30)))), [Snapshot]);
        assert_eq!(broken_by(|history| history.lists[0].items.truncate(1)), [Snapshot]);
        let shows_a_later_deletion = |history: &mut ClientHistory| {
            history.lists[0].items.remove(0);
            history.lists[0].span.ended = second(45).ended;
        };
        assert_eq!(broken_by(shows_a_later_deletion), [Snapshot]);
        assert!(broken_by(|history| history.lists[0].span = second(55)).contains(&Freshness));
    }

    #[test]
    fn a_watch_that_skips_repeats_or_reorders_is_found() {
        let changes: [fn(&mut RecordedWatch); 4] = [
            |watch| watch.events.retain(|(change, _)| change.revision != 20),
            |watch| watch.events.insert(1, watch.events[1]),
            |watch| watch.events.swap(1, 2),
            // The bookmark has passed an event that never came.
            |watch| watch.events.truncate(4),
        ];
        for change in changes {
            assert_eq!(broken_by(|history| change(&mut history.watches[0])), [CompleteWatch]);
        }
    }
}
