//! Places many pods of one shape, each on the node that is best when its turn comes.
//!
//! A placed pod changes two things: its own node (room, ports, other pods on the host), and the domains of that node
//! (other pods in the zone). So nodes of the same domains share a heap, ordered by the part of the score that is their
//! own, and the part that they share is computed once for the heap. A pod goes to the best of the heaps' top nodes: the
//! same node that scoring all of them would find.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
};

use crate::{
    filters::CountScope,
    nodes::table::NodeTable,
    pods::shape::PodShape,
    scores::SchedulingContext,
    selection::{PreFilterState, domain_score, node_score},
};

/// A node in its heap: its own part of the score, its row (the first rows come first), and the part that no pod
/// changes.
type HeapEntry = (i64, Reverse<usize>, i64);

struct Heap {
    /// Any of its nodes: they are all in the same domains.
    row: usize,
    entries: BinaryHeap<HeapEntry>,
}

pub struct NodeHeaps {
    heaps: Vec<Heap>,
    /// Nodes that are refused for now because they have more pods than others, until the others have as many. Each is a
    /// row, the part of its score that no pod changes, and its heap.
    aside: Vec<(usize, i64, usize)>,
    /// The counts that decide which nodes are set aside.
    levels: Vec<i64>,
}

impl NodeHeaps {
    pub fn new(context: &SchedulingContext<'_>, candidates: &[(usize, i64)]) -> NodeHeaps {
        let mut contest = NodeHeaps { heaps: Vec::new(), aside: Vec::new(), levels: context.spread.levels() };
        let mut of_place: BTreeMap<Vec<(u32, bool)>, usize> = BTreeMap::new();
        let mut entries: Vec<Vec<HeapEntry>> = Vec::new();
        let own = context.at(CountScope::Node);
        let shared = context.shared_domains();
        let mut place = Vec::with_capacity(shared.len());

        for (row, fixed) in candidates {
            place.clear();
            place.extend(shared.iter().map(|domains| domains.place(*row)));

            let heap = of_place.get(&place).copied().unwrap_or(entries.len());
            if heap == entries.len() {
                of_place.insert(place.clone(), heap);
                contest.heaps.push(Heap { row: *row, entries: BinaryHeap::new() });
                entries.push(Vec::new());
            }

            match node_score(&own, *row) {
                Some(score) => entries[heap].push((score + fixed, Reverse(*row), *fixed)),
                None => contest.set_aside(*row, *fixed, heap),
            }
        }
        for (heap, entries) in contest.heaps.iter_mut().zip(entries) {
            heap.entries = entries.into();
        }
        contest
    }

    /// Keeps a refused node only where it can come back: room that is taken stays taken.
    fn set_aside(&mut self, row: usize, fixed: i64, heap: usize) {
        if !self.levels.is_empty() {
            self.aside.push((row, fixed, heap));
        }
    }

    /// Chooses the node for the next pod and takes the room there; `None` if no node is left.
    pub fn place(&mut self, table: &mut NodeTable, shape: &PodShape, counts: &mut PreFilterState) -> Option<usize> {
        let (heap, row, fixed) = loop {
            let context = counts.context(table, shape);
            let heap = self.best(&context.at(CountScope::Domain))?;
            let (score, Reverse(row), fixed) = self.heaps[heap].entries.pop()?;
            // Scores in the heap may be out of date: the first of several pods with an affinity to each other decides
            // where the rest may go.
            match node_score(&context.at(CountScope::Node), row) {
                Some(now) if now + fixed == score => break (heap, row, fixed),
                Some(now) => self.heaps[heap].entries.push((now + fixed, Reverse(row), fixed)),
                None => self.set_aside(row, fixed, heap),
            }
        };
        table.take(row, shape, counts.weight);
        counts.placed(row);
        let context = counts.context(table, shape).at(CountScope::Node);
        self.put(&context, row, fixed, heap);
        let levels = context.spread.levels();
        if levels != self.levels {
            self.levels = levels;
            for (row, fixed, heap) in std::mem::take(&mut self.aside) {
                self.put(&context, row, fixed, heap);
            }
        }
        Some(row)
    }

    /// The heap whose top is the best of all nodes.
    fn best(&self, context: &SchedulingContext<'_>) -> Option<usize> {
        let tops = self.heaps.iter().enumerate().filter_map(|(number, heap)| {
            let (score, row, _) = heap.entries.peek()?;
            Some((score + domain_score(context, heap.row)?, *row, number))
        });
        Some(tops.max()?.2)
    }

    fn put(&mut self, context: &SchedulingContext<'_>, row: usize, fixed: i64, heap: usize) {
        match node_score(context, row) {
            Some(score) => self.heaps[heap].entries.push((score + fixed, Reverse(row), fixed)),
            None => self.set_aside(row, fixed, heap),
        }
    }
}
