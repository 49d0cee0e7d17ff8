//! Writes metrics in Prometheus' text format.

use std::fmt::{Display, Write};

use copepod_api::Timestamp;

#[derive(Default)]
pub struct MetricsPage {
    text: String,
    family: String,
}

/// Names and values of labels.
pub type SampleLabels<'a> = [(&'a str, &'a str)];

impl MetricsPage {
    /// Begins a metric, whose samples must follow. Without any samples, nothing is written.
    pub fn family(&mut self, name: &str, kind: &str, help: &str) {
        self.family = format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    /// Adds a sample. `at` is its timestamp, if it has its own.
    pub fn sample(&mut self, name: &str, labels: &SampleLabels<'_>, value: impl Display, at: Option<Timestamp>) {
        self.text.push_str(&std::mem::take(&mut self.family));
        self.text.push_str(name);
        for (place, (label, is)) in labels.iter().enumerate() {
            self.text.push(if place == 0 { '{' } else { ',' });
            self.text.push_str(label);
            self.text.push_str("=\"");
            for letter in is.chars() {
                match letter {
                    '\\' => self.text.push_str("\\\\"),
                    '"' => self.text.push_str("\\\""),
                    '\n' => self.text.push_str("\\n"),
                    other => self.text.push(other),
                }
            }
            self.text.push('"');
        }
        if !labels.is_empty() {
            self.text.push('}');
        }
        let written = match at {
            Some(at) => writeln!(self.text, " {value} {}", at.as_millisecond()),
            None => writeln!(self.text, " {value}"),
        };
        // Writing to a String cannot fail.
        debug_assert!(written.is_ok());
    }

    /// Adds a metric with a single sample.
    pub fn single(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, &[], value, None);
    }

    pub fn finish(self) -> String {
        self.text
    }
}

/// Converts nanoseconds to seconds.
pub fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_stand_below_what_they_are_and_names_without_any_are_left_out() {
        let mut page = MetricsPage::default();
        page.family("a_total", "counter", "What is counted.");
        page.sample("a_total", &[("pod", "w"), ("why", "\"x\\\n")], 5, Some(Timestamp::from_second(3).unwrap()));
        page.sample("a_total", &[], 0.5, None);
        page.family("b", "gauge", "Nothing.");
        page.single("c", "gauge", "One.", seconds(1_500_000_000));
        let expected = "# HELP a_total What is counted.\n# TYPE a_total counter\n\
                        a_total{pod=\"w\",why=\"\\\"x\\\\\\n\"} 5 3000\na_total 0.5\n\
                        # HELP c One.\n# TYPE c gauge\nc 1.5\n";
        assert_eq!(page.finish(), expected);
    }
}
