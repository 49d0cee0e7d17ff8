//! Decides for which addresses this node answers, and when it announces them. `now` is the time since the agent started.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use copepod_primitives::Backoff;

/// A new address is announced at once, and again after this time, twice this time and so on. An announcement may be
/// lost, and Linux ignores one that comes within a second of another answer.
const REPEAT_MIN: Duration = Duration::from_secs(1);

/// The longest pause. A node that was cut off learns within this time that another has its addresses.
const REPEAT_MAX: Duration = Duration::from_secs(10);

/// Where there are many addresses, so many announcements are sent each second: all machines on the link hear them.
const ANNOUNCEMENTS_PER_SECOND: u32 = 20;

/// How long a node without a session leaves an address to one that announces it: longer than the other may pause.
const SILENCE_PAUSES: u32 = 3;

/// How long the leader may take to tell a node whose session has begun again what it has lost.
const SETTLING: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct AddressClaims {
    held: BTreeMap<IpAddr, AddressClaim>,
    is_led: bool,
}

struct AddressClaim {
    n_announced: u32,
    announces_at: Duration,
    silent_until: Duration,
}

impl AddressClaims {
    /// Takes over what the leader has said, and whether there is a session with it.
    pub fn follow(&mut self, addresses: &BTreeSet<IpAddr>, is_led: bool, now: Duration) {
        self.held.retain(|address, _| addresses.contains(address));
        if is_led && !self.is_led {
            for claim in self.held.values_mut() {
                claim.n_announced = 0;
                claim.announces_at = now + SETTLING;
                claim.silent_until = claim.silent_until.min(now + SETTLING);
            }
        }
        self.is_led = is_led;
        for address in addresses {
            let new = AddressClaim { n_announced: 0, announces_at: now, silent_until: Duration::ZERO };
            self.held.entry(*address).or_insert(new);
        }
    }

    pub fn answers(&self, address: IpAddr, now: Duration) -> bool {
        self.held.get(&address).is_some_and(|claim| claim.silent_until <= now)
    }

    /// Another machine has used the address as its own.
    pub fn hear_other(&mut self, address: IpAddr, now: Duration) {
        let silence = self.pause_max() * SILENCE_PAUSES;
        let Some(claim) = self.held.get_mut(&address) else { return };
        if self.is_led {
            // If the leader has chosen the other one, it says so before this is due.
            claim.announces_at = claim.announces_at.min(now + SETTLING);
        } else {
            claim.silent_until = now + silence;
        }
    }

    /// The addresses to announce now.
    pub fn due(&mut self, now: Duration) -> Vec<IpAddr> {
        let pause_max = self.pause_max();
        let due = self.held.iter_mut().filter(|(_, claim)| self.is_led && claim.announces_at <= now);
        due.map(|(address, claim)| {
            claim.n_announced += 1;
            claim.announces_at = now + Backoff::new(REPEAT_MIN, pause_max).delay(claim.n_announced);
            *address
        })
        .collect()
    }

    /// When the next address is to be announced.
    pub fn next(&self) -> Option<Duration> {
        self.held.values().filter(|_| self.is_led).map(|claim| claim.announces_at).min()
    }

    fn pause_max(&self) -> Duration {
        let n_addresses = u32::try_from(self.held.len()).unwrap_or(u32::MAX);
        REPEAT_MAX.max(Duration::from_secs(1) * n_addresses / ANNOUNCEMENTS_PER_SECOND)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 240));

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// A node that has the address since the beginning.
    fn claims(is_led: bool) -> AddressClaims {
        let mut claims = AddressClaims::default();
        claims.follow(&[ADDRESS].into(), is_led, Duration::ZERO);
        claims
    }

    /// The seconds at which a node announces.
    fn announced(claims: &mut AddressClaims, until: u64) -> Vec<u64> {
        (0..until).filter(|second| !claims.due(seconds(*second)).is_empty()).collect()
    }

    #[test]
    fn an_address_is_announced_often_at_first_and_then_now_and_then() {
        assert_eq!(announced(&mut claims(true), 40), [0, 1, 3, 7, 15, 25, 35]);
        let mut claims = claims(true);
        assert!(claims.answers(ADDRESS, seconds(0)) && !claims.answers(Ipv4Addr::LOCALHOST.into(), seconds(0)));
        claims.follow(&BTreeSet::new(), true, seconds(1));
        assert!(!claims.answers(ADDRESS, seconds(1)) && claims.next().is_none());
    }

    #[test]
    fn a_node_that_was_cut_off_gives_way_until_it_is_told_again() {
        let mut claims = claims(true);
        claims.follow(&[ADDRESS].into(), false, seconds(4));
        assert!(claims.answers(ADDRESS, seconds(5)), "there may be no server at all");
        assert!(announced(&mut claims, 60).is_empty());
        claims.hear_other(ADDRESS, seconds(5));
        assert!(!claims.answers(ADDRESS, seconds(30)));
        assert!(claims.answers(ADDRESS, seconds(36)), "the other one has gone as well");
        claims.hear_other(ADDRESS, seconds(40));
        claims.follow(&[ADDRESS].into(), true, seconds(41));
        assert!(!claims.answers(ADDRESS, seconds(41)), "it has not heard yet what it has lost");
        assert!(claims.answers(ADDRESS, seconds(42)) && claims.due(seconds(42)) == [ADDRESS]);
    }

    #[test]
    fn a_node_that_is_led_stands_by_its_address() {
        let mut claims = claims(true);
        announced(&mut claims, 20);
        claims.hear_other(ADDRESS, seconds(20));
        assert!(claims.answers(ADDRESS, seconds(20)));
        assert_eq!(claims.next(), Some(seconds(21)));
    }

    #[test]
    fn many_addresses_are_announced_no_more_often_than_a_link_can_bear() {
        let addresses: BTreeSet<IpAddr> =
            (0..1000_u32).map(|number| Ipv4Addr::from(0x0a00_0000 + number).into()).collect();
        let mut claims = AddressClaims::default();
        claims.follow(&addresses, true, Duration::ZERO);
        let n_announced: usize = (0..1000).map(|second| claims.due(seconds(second)).len()).sum();
        assert!((18_000..30_000).contains(&n_announced), "{n_announced}");
    }
}
