//! A Prometheus histogram that threads add to without a lock.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::{MetricsPage, SampleLabels};

/// `N` is the number of buckets with an upper bound.
pub struct AtomicHistogram<const N: usize> {
    bounds: [f64; N],
    counts: [AtomicU64; N],
    n_above: AtomicU64,
    /// The bits of an `f64`.
    sum: AtomicU64,
}

impl<const N: usize> AtomicHistogram<N> {
    pub const fn new(bounds: [f64; N]) -> Self {
        let counts = [const { AtomicU64::new(0) }; N];
        AtomicHistogram { bounds, counts, n_above: AtomicU64::new(0), sum: AtomicU64::new(0) }
    }

    /// Records the same value `times` times.
    pub fn observe(&self, value: f64, times: u64) {
        let bucket = self.counts.get(self.bounds.partition_point(|bound| *bound < value));
        bucket.unwrap_or(&self.n_above).fetch_add(times, Relaxed);
        let add = |bits| Some((f64::from_bits(bits) + value * times as f64).to_bits());
        let _ = self.sum.fetch_update(Relaxed, Relaxed, add);
    }

    /// Adds this series to the page's current metric.
    pub fn write(&self, page: &mut MetricsPage, labels: &SampleLabels<'_>) {
        let counts: Vec<u64> = self.counts.iter().chain([&self.n_above]).map(|count| count.load(Relaxed)).collect();
        page.histogram(labels, &self.bounds, &counts, f64::from_bits(self.sum.load(Relaxed)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_on_a_bound_is_in_its_bucket() {
        let (histogram, mut page) = (AtomicHistogram::new([1.0]), MetricsPage::default());
        histogram.observe(1.0, 2);
        histogram.observe(1.5, 1);
        page.family("h", "histogram", "");
        histogram.write(&mut page, &[]);
        assert!(page.finish().ends_with("h_bucket{le=\"1\"} 2\nh_bucket{le=\"+Inf\"} 3\nh_sum 3.5\nh_count 3\n"));
    }
}
