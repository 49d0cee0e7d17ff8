//! Writes metrics in Prometheus' text format.

use std::fmt::{Display, Write};

/// Names and values of labels.
pub type SampleLabels<'a> = [(&'a str, &'a str)];

/// A page has no empty lines, and a metric without samples is left out.
#[derive(Default)]
pub struct MetricsPage {
    text: String,
    name: String,
    /// Written before the first sample of the metric.
    header: String,
}

impl MetricsPage {
    /// Begins a metric, whose samples follow. `kind` is `counter`, `gauge` or `histogram`.
    pub fn family(&mut self, name: &str, kind: &str, help: &str) {
        name.clone_into(&mut self.name);
        self.header = format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    /// Adds a metric with a single sample.
    pub fn single(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(&[], value);
    }

    pub fn sample(&mut self, labels: &SampleLabels<'_>, value: impl Display) {
        self.line("", labels, &value);
    }

    /// Adds a sample that was taken earlier, at so many milliseconds since the Unix epoch.
    pub fn sample_at(&mut self, labels: &SampleLabels<'_>, value: impl Display, milliseconds: i64) {
        self.line("", labels, &format_args!("{value} {milliseconds}"));
    }

    /// Adds one series of a histogram. `counts` are not cumulative, and have one more entry than `bounds`: the
    /// observations above the last bound.
    pub fn histogram(&mut self, labels: &SampleLabels<'_>, bounds: &[f64], counts: &[u64], sum: f64) {
        let mut total = 0;
        for (place, count) in counts.iter().enumerate() {
            total += count;
            let bound = bounds.get(place).map_or_else(|| "+Inf".to_owned(), ToString::to_string);
            self.line("_bucket", &[labels, &[("le", &bound)]].concat(), &total);
        }
        self.line("_sum", labels, &sum);
        self.line("_count", labels, &total);
    }

    pub fn finish(self) -> String {
        self.text
    }

    fn line(&mut self, suffix: &str, labels: &SampleLabels<'_>, value: &dyn Display) {
        let text = &mut self.text;
        text.extend([&std::mem::take(&mut self.header), &self.name, suffix]);
        for (place, (label, content)) in labels.iter().enumerate() {
            text.extend([if place == 0 { "{" } else { "," }, label, "=\""]);
            for letter in content.chars() {
                match letter {
                    '\\' | '"' => text.extend(['\\', letter]),
                    '\n' => text.push_str("\\n"),
                    other => text.push(other),
                }
            }
            text.push('"');
        }
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_buckets_add_up_and_empty_metrics_are_left_out() {
        let mut page = MetricsPage::default();
        page.family("a_total", "counter", "What is counted.");
        page.sample_at(&[("pod", "w"), ("why", "\"x\\\n")], 5, 3000);
        page.sample(&[], 0.5);
        page.family("b", "gauge", "Nothing.");
        page.single("c", "gauge", "One.", 1.5);
        page.family("d", "histogram", "Times.");
        page.histogram(&[("pod", "w")], &[0.5], &[2, 1], 4.25);
        let expected = r#"# HELP a_total What is counted.
# TYPE a_total counter
a_total{pod="w",why="\"x\\\n"} 5 3000
a_total 0.5
# HELP c One.
# TYPE c gauge
c 1.5
# HELP d Times.
# TYPE d histogram
d_bucket{pod="w",le="0.5"} 2
d_bucket{pod="w",le="+Inf"} 3
d_sum{pod="w"} 4.25
d_count{pod="w"} 3
"#;
        assert_eq!(page.finish(), expected);
    }
}
