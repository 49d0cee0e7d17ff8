//! Caches the nodes that a pod may run on whatever else runs there.
//!
//! Pods differ in their requests more often than in their node rules: most may run anywhere. So the filters and scores
//! that depend on nodes alone run once for all pods with the same node rules, until a node changes. Nodes get new
//! images all the time, which changes only the score of that node.

use std::{collections::BTreeSet, sync::Arc};

use crate::pods::shape::PodShape;

/// How many results are cached. A cluster has few kinds of nodes, and few ways to select them.
const ANSWERS_MAX: usize = 16;

/// Rows, and the part of their score that no pod changes.
pub type Candidates = Arc<[(usize, i64)]>;

#[derive(Clone)]
struct CachedCandidates {
    shape: PodShape,
    candidates: Candidates,
    /// Rows whose scores are out of date.
    touched: BTreeSet<usize>,
}

#[derive(Clone, Default)]
pub struct CandidateCache {
    answers: Vec<CachedCandidates>,
}

impl CandidateCache {
    /// The cached candidates, and the rows that have to be scored again.
    pub fn get(&mut self, shape: &PodShape) -> Option<(Candidates, BTreeSet<usize>)> {
        let answer = self.answers.iter_mut().find(|answer| answer.shape.has_same_node_rules(shape))?;
        Some((answer.candidates.clone(), std::mem::take(&mut answer.touched)))
    }

    pub fn put(&mut self, shape: &PodShape, candidates: &Candidates) {
        self.answers.retain(|answer| !answer.shape.has_same_node_rules(shape));
        if self.answers.len() >= ANSWERS_MAX {
            self.answers.remove(0);
        }
        let (shape, candidates) = (shape.clone(), candidates.clone());
        self.answers.push(CachedCandidates { shape, candidates, touched: BTreeSet::new() });
    }

    /// The score of a row has changed, but not whether it is a candidate.
    pub fn touch(&mut self, row: usize) {
        for answer in &mut self.answers {
            answer.touched.insert(row);
        }
    }

    pub fn clear(&mut self) {
        self.answers.clear();
    }
}
