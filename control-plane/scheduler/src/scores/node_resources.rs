//! Prefers nodes with a low load (see `weights`), and avoids those that would run out of memory.

use crate::scores::{POINT, SchedulingContext};

/// The price of a node that is exactly full, in points.
const FULL: f64 = 100.0;

/// The price of a node whose memory is exactly used up according to measurements, in points. It falls with the fourth
/// power of the share: half of the memory costs 25 points, and above 93 % a node costs more than another replica.
const OUT_OF_MEMORY: f64 = 400.0;

/// The share of the memory at which that price stops growing, so that it stays below any preference of a manifest.
const MEMORY_SHARE_MAX: f64 = 1.5;

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    let load = context.table.load[row].plus(context.weight);
    let capacity = &context.table.capacity[row];
    let memory_capacity = capacity.memory.max(1) as f64;

    // The scarcer resource counts twice, so that CPU and memory tend to run out together.
    let cpu = load.cpu as f64 / capacity.cpu.max(1) as f64;
    let memory = load.memory as f64 / memory_capacity;
    let fullness = (cpu + memory + cpu.max(memory)) * (1.0 / 3.0);

    // Defaults can add up to many times a small node. Such nodes must still differ, but by less than a replica costs.
    let mut price = FULL * if fullness > 1.0 { 2.0 - 1.0 / fullness } else { fullness };

    if load.measured_memory > 0 {
        let share = (load.measured_memory as f64 / memory_capacity).min(MEMORY_SHARE_MAX);
        let square = share * share;
        price += OUT_OF_MEMORY * square * square;
    }

    ((FULL - price) * POINT as f64) as i64
}
