//! Values by host pattern, and which of them are for a host.

use imbl::HashMap;

#[derive(Clone, Debug)]
pub struct HostPatterns<T: Clone> {
    names: HashMap<String, T>,
    /// `+.example.org`: names with one more label.
    children: HashMap<String, T>,
    /// `*.example.org`: all names below.
    below: HashMap<String, T>,
    /// Every host, and requests that name none.
    all: Option<T>,
}

impl<T: Clone> Default for HostPatterns<T> {
    fn default() -> HostPatterns<T> {
        HostPatterns { names: HashMap::new(), children: HashMap::new(), below: HashMap::new(), all: None }
    }
}

impl<T: Clone> HostPatterns<T> {
    /// `None` takes away what the pattern stood for.
    pub fn set(&mut self, pattern: &str, value: Option<T>) {
        let (map, name) = match (pattern.strip_prefix("*."), pattern.strip_prefix("+.")) {
            _ if pattern.is_empty() => {
                self.all = value;
                return;
            }
            (Some(rest), _) => (&mut self.below, rest),
            (_, Some(rest)) => (&mut self.children, rest),
            _ => (&mut self.names, pattern),
        };
        match value {
            Some(value) => drop(map.insert(name.to_owned(), value)),
            None => drop(map.remove(name)),
        }
    }

    /// What is for this very name.
    pub fn named(&self, host: &str) -> Option<&T> {
        self.names.get(host)
    }

    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.children.is_empty() && self.below.is_empty() && self.all.is_none()
    }

    /// What is for a host in lower case, the most specific first.
    pub fn matching<'a, 'h>(&'a self, host: &'h str) -> impl Iterator<Item = &'a T> + use<'a, 'h, T> {
        self.ranked(host).map(|(_, value)| value)
    }

    /// The same, with numbers by which those of several patterns can be compared: the more specific, the larger.
    pub fn ranked<'a, 'h>(&'a self, host: &'h str) -> impl Iterator<Item = (usize, &'a T)> + use<'a, 'h, T> {
        let parents = move || {
            std::iter::successors(host.split_once('.').map(|(_, rest)| rest), |name| {
                name.split_once('.').map(|(_, rest)| rest)
            })
        };
        let named = self.names.get(host).map(|value| (usize::MAX, value));
        let child = if self.children.is_empty() { None } else { parents().next() };
        let child = child.and_then(|parent| self.children.get(parent)).map(|value| (usize::MAX - 1, value));
        let below = if self.below.is_empty() { None } else { Some(parents()) };
        let below = below.into_iter().flatten().filter_map(|parent| Some((parent.len() + 1, self.below.get(parent)?)));
        named.into_iter().chain(child).chain(below).chain(self.all.iter().map(|value| (0, value)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_pattern_comes_first() {
        let mut patterns = HostPatterns::default();
        for pattern in ["", "*.org", "*.example.org", "+.example.org", "a.example.org"] {
            patterns.set(pattern, Some(pattern));
        }
        let found = |host: &str| patterns.matching(host).copied().collect::<Vec<_>>();
        assert_eq!(found("a.example.org"), ["a.example.org", "+.example.org", "*.example.org", "*.org", ""]);
        assert_eq!(found("a.b.example.org"), ["*.example.org", "*.org", ""], "a plus stands for one label");
        assert_eq!(found("example.org"), ["*.org", ""], "a wildcard is for names below");
        assert_eq!(found("localhost"), [""]);
        patterns.set("*.org", None);
        assert_eq!(patterns.matching("example.org").copied().collect::<Vec<_>>(), [""]);
    }
}
