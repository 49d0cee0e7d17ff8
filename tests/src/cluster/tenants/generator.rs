//! Generates objects in which a few lists, texts or numbers are large.
//!
//! A template asks for each of them by a label. It runs twice: first to learn the labels, then with up to four of them
//! inflated. Costs that are the product of two lengths need several at once, and all at once would leave each too little.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// SplitMix64.
pub struct Dice(u64);

impl Dice {
    pub fn new(seed: u64) -> Dice {
        Dice(seed)
    }

    pub fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub fn below(&mut self, limit: usize) -> usize {
        (self.number() % limit as u64) as usize
    }

    pub fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }
}

/// Managed fields and defaults bring the largest of these to the limit of an object, or beyond.
const OBJECT_BYTES: [usize; 4] = [40_000, 200_000, 600_000, 1_400_000];

/// Around common limits, and as many as fit.
const LIST_LENGTHS: [usize; 6] = [50, 100, 128, 1000, usize::MAX, usize::MAX];

pub struct Generator {
    pub dice: Dice,
    /// The name of the object.
    pub name: String,
    has_long_names: bool,
    labels: BTreeSet<&'static str>,
    /// For each inflated label, its length and the bytes that it may still take.
    inflated: BTreeMap<&'static str, (usize, usize)>,
}

/// The object, and the labels that are inflated in it.
pub fn generate(template: fn(&mut Generator) -> Value, name: &str, seed: u64) -> (Value, Vec<&'static str>) {
    let mut dice = Dice::new(seed);
    let (shape, has_long_names) = (dice.number(), dice.below(2) == 0);
    let generator = |inflated| Generator {
        dice: Dice::new(shape),
        name: name.to_owned(),
        has_long_names,
        labels: BTreeSet::new(),
        inflated,
    };
    let mut survey = generator(BTreeMap::new());
    template(&mut survey);
    let labels = Vec::from_iter(survey.labels);
    let chosen: BTreeSet<&str> = (0..2 + dice.below(3)).map(|_| dice.pick(&labels)).collect();
    let share = dice.pick(&OBJECT_BYTES) / chosen.len();
    let inflated = chosen.iter().map(|label| (*label, (dice.pick(&LIST_LENGTHS), share))).collect();
    (template(&mut generator(inflated)), Vec::from_iter(chosen))
}

impl Generator {
    pub fn is_inflated(&mut self, label: &'static str) -> bool {
        self.labels.insert(label);
        self.inflated.contains_key(label)
    }

    /// One item, or many.
    pub fn list(&mut self, label: &'static str, mut item: impl FnMut(&mut Generator, usize) -> Value) -> Vec<Value> {
        self.labels.insert(label);
        let mut items = vec![item(self, 0)];
        while self.inflated.get(label).is_some_and(|(length, room)| items.len() < *length && *room > 0) {
            let next = item(self, items.len());
            self.inflated.entry(label).and_modify(|(_, room)| *room = room.saturating_sub(next.to_string().len() + 1));
            items.push(next);
        }
        items
    }

    /// Like `list`, with keys.
    pub fn map(&mut self, label: &'static str, mut value: impl FnMut(&mut Generator) -> String) -> Value {
        let pairs = self.list(label, |g, n| vec![g.word("k", n, 63), value(g)].into());
        pairs.iter().map(|pair| (pair[0].as_str().unwrap_or_default(), pair[1].clone())).collect()
    }

    /// One letter, or up to `most`.
    pub fn text(&mut self, label: &'static str, most: usize) -> String {
        self.labels.insert(label);
        let length = self.inflated.get_mut(label).map_or(0, |(_, room)| {
            let length = most.min(*room);
            *room -= length;
            length
        });
        "x".repeat(length.max(1))
    }

    /// The `n`th DNS label or subdomain with this prefix; in half of the objects it has `longest` letters.
    pub fn word(&self, prefix: &str, n: usize, longest: usize) -> String {
        long_name(&format!("{prefix}{n}"), if self.has_long_names { longest } else { 0 })
    }

    /// A small number of replicas, or a huge one.
    pub fn count(&mut self, label: &'static str) -> i32 {
        let huge = self.dice.pick(&[1000, 100_000, i32::MAX]);
        if self.is_inflated(label) { huge } else { 2 }
    }
}

/// Pads a name to a length, with a dot after every 63 letters.
pub fn long_name(start: &str, length: usize) -> String {
    start.chars().chain((start.len()..length).map(|at| if at % 64 == 63 { '.' } else { 'z' })).collect()
}
