//! Sets of address or port intervals. A rule looks one up in logarithmic time, however many CIDRs or ports it stands for.

use copepod_primitives::cidr::{IpFamily, IpNet, to_bits};

use crate::netfilter::{
    elements::{DynamicRuleset, name_by_content},
    expressions::{NftRule, PacketField},
};

/// The first and the last value.
pub type Interval = (u128, u128);

/// Never changed in the kernel: its name follows from its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IntervalSet {
    /// `Port`, or `Source` for any address.
    pub field: PacketField,
    pub key_len: usize,
    /// In order, with gaps between them.
    pub intervals: Vec<Interval>,
}

impl IntervalSet {
    /// A value as the packet has it; `None` if it is beyond the last one.
    pub fn key(&self, value: u128) -> Option<Vec<u8>> {
        let bytes = value.to_be_bytes();
        let (beyond, key) = bytes.split_at(bytes.len() - self.key_len);
        beyond.iter().all(|byte| *byte == 0).then(|| key.to_vec())
    }
}

pub fn interval(range: IpNet) -> Interval {
    (to_bits(range.network()), to_bits(range.broadcast()))
}

/// Sorts intervals, and joins those that overlap or touch.
fn merged(mut intervals: Vec<Interval>) -> Vec<Interval> {
    intervals.sort_unstable();
    intervals.dedup_by(|next, kept| {
        let touches = next.0 <= kept.1.saturating_add(1);
        if touches {
            kept.1 = kept.1.max(next.1);
        }
        touches
    });
    intervals
}

/// The addresses of `range` that are in none of `except`.
pub fn without(range: IpNet, except: &[IpNet]) -> Vec<Interval> {
    let (first, last) = interval(range);
    let (mut rest, mut from) = (Vec::new(), Some(first));
    for (start, end) in merged(except.iter().copied().map(interval).collect()) {
        rest.extend(from.filter(|from| *from < start && *from <= last).map(|from| (from, last.min(start - 1))));
        from = end.checked_add(1).map(|next| next.max(first));
    }
    rest.extend(from.filter(|from| *from <= last).map(|from| (from, last)));
    rest
}

impl DynamicRuleset {
    /// A rule that matches if the field is in one of the intervals; `None` if there are none.
    pub fn match_intervals(
        &mut self,
        family: IpFamily,
        field: PacketField,
        intervals: Vec<Interval>,
    ) -> Option<NftRule> {
        let is_port = field == PacketField::Port;
        let (kind, key_len) =
            if is_port { (field, 2) } else { (PacketField::Source, 4 * field.n_words(family) as usize) };
        let set = IntervalSet { field: kind, key_len, intervals: merged(intervals) };
        match set.intervals[..] {
            [] => None,
            [(first, last)] => Some(NftRule::new(family).between(field, &set.key(first)?, &set.key(last)?)),
            _ => {
                let bounds = set.intervals.iter().flat_map(|(first, last)| [first, last]);
                let content: Vec<u8> = bounds.filter_map(|bound| set.key(*bound)).flatten().collect();
                let name = name_by_content(if is_port { "ports" } else { "cidrs" }, [&*content].into_iter());
                let rule = NftRule::new(family).in_set(&[field], &name);
                self.intervals.insert(name, set);
                Some(rule)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use copepod_primitives::cidr;
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn an_address_is_left_if_the_block_has_it_and_no_exception_does() {
        let mut dice = StdRng::seed_from_u64(1);
        for prefix in ["0.0.0", "10.0.0", "255.255.255"].into_iter().cycle().take(600) {
            let mut block = |bits_min: u8| {
                cidr::parse_range(&format!("{prefix}.{}/{}", dice.random::<u8>(), dice.random_range(bits_min..=32)))
                    .unwrap()
            };
            let (range, except) = (block(24), [(); 6].map(|()| block(26)));
            let left = merged(without(range, &except));
            for address in (0..=255).map(|last| format!("{prefix}.{last}").parse::<std::net::IpAddr>().unwrap()) {
                let is_left = left.iter().any(|(first, last)| (*first..=*last).contains(&to_bits(address)));
                let is_excepted = except.iter().any(|except| except.contains(&address));
                assert_eq!(is_left, range.contains(&address) && !is_excepted, "{address} of {range} but {except:?}");
            }
        }
    }
}
