//! When a clock is ahead by a month.

use std::ops::Range;

use super::{MS, SimFault};
use crate::random::SimRng;

/// In half of the runs, for up to half a minute. The end of all faults corrects it at the latest.
pub fn faults(dice: &mut SimRng, during: Range<u64>) -> Vec<(u64, SimFault)> {
    if dice.chance(500) {
        return Vec::new();
    }
    let node = dice.chance(300).then(|| dice.below(60));
    let from = dice.between(during.start, during.end - 1);
    let until = from + dice.between(200, 30_000) * MS;
    let faults = [(from, SimFault::MonthAhead { node }), (until, SimFault::MonthBack)];
    faults.into_iter().filter(|(at, _)| during.contains(at)).collect()
}
