//! The rules of all services and pods together, changed one owner at a time.
//!
//! Owners share chains and sets, which are counted, and may ask for the same element: two services with one external
//! address and port, say. All claims are kept and the last owner in their order wins, so the result does not depend on
//! the order of changes. What differs from the kernel is noted as it changes, so nothing is ever compared as a whole.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use copepod_primitives::cidr::Ipv4Net;

use crate::{
    netfilter::{
        elements::{ChainRules, DynamicRuleset, ElementKey, ElementValue, KeyPart},
        intervals::IntervalSet,
        maps::{ALL_PORTS_ENDPOINTS, MAPS, MapData},
    },
    services::Protocol,
};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RuleOwner {
    Service(Arc<str>),
    /// By the uid of the pod.
    HostPorts(Arc<str>),
    Isolation(IpAddr),
    /// Has chains and sets, and no elements.
    Policy,
    /// Another node, by its pod range.
    Node(Ipv4Net),
    TunnelledHosts,
    NodeAddresses,
}

/// Ordered by owner, and never empty.
type Claims = Vec<(RuleOwner, ElementValue)>;

#[derive(Debug, Default)]
pub struct ComposedRuleset {
    elements: BTreeMap<(&'static str, ElementKey), Claims>,
    chains: Shared<ChainRules>,
    intervals: Shared<IntervalSet>,
    sets: BTreeMap<String, usize>,
    /// The members of sets. The kernel has only those sets that a chain uses.
    members: BTreeSet<(String, IpAddr)>,
    before: Before,
}

/// What was there at the last `take_changes`, of everything that has been touched since.
#[derive(Debug, Default)]
struct Before {
    elements: BTreeMap<(&'static str, ElementKey), Option<ElementValue>>,
    sets: BTreeMap<String, bool>,
    members: BTreeMap<(String, IpAddr), bool>,
}

/// Chains or sets whose content follows from their name.
#[derive(Debug)]
struct Shared<T> {
    /// With the number of their owners.
    all: BTreeMap<String, (usize, T)>,
    /// Since the last `take_changes`.
    added: BTreeMap<String, T>,
    removed: BTreeMap<String, T>,
}

impl<T> Default for Shared<T> {
    fn default() -> Shared<T> {
        Shared { all: BTreeMap::new(), added: BTreeMap::new(), removed: BTreeMap::new() }
    }
}

impl<T: Clone> Shared<T> {
    fn replace(&mut self, old: BTreeMap<String, T>, new: BTreeMap<String, T>) {
        for (name, content) in new {
            if !self.all.contains_key(&name) && self.removed.remove(&name).is_none() {
                self.added.insert(name.clone(), content.clone());
            }
            self.all.entry(name).or_insert((0, content)).0 += 1;
        }
        for (name, content) in old {
            release(self.all.entry(name.clone()), |own| &mut own.0);
            if !self.all.contains_key(&name) && self.added.remove(&name).is_none() {
                self.removed.insert(name, content);
            }
        }
    }

    /// Those that were removed, and those that were added.
    fn take_changes(&mut self) -> (BTreeMap<String, T>, BTreeMap<String, T>) {
        (std::mem::take(&mut self.removed), std::mem::take(&mut self.added))
    }

    fn whole(&self) -> BTreeMap<String, T> {
        self.all.iter().map(|(name, (_, content))| (name.clone(), content.clone())).collect()
    }
}

/// The parts of a ruleset that were touched. Chains and sets that both have stay.
#[derive(Debug, Default)]
pub struct RulesetChange {
    pub held: DynamicRuleset,
    pub wanted: DynamicRuleset,
}

impl ComposedRuleset {
    /// Replaces the rules of an owner. `old` must be what it was given last.
    pub fn replace(&mut self, owner: &RuleOwner, old: DynamicRuleset, new: DynamicRuleset) {
        let has = |ruleset: &DynamicRuleset, map, key: &ElementKey| ruleset.elements.get(map)?.get(key).cloned();
        for (map, elements) in &old.elements {
            for key in elements.keys().filter(|key| has(&new, map, key).is_none()) {
                self.claim((map, key.clone()), owner, None);
            }
        }
        for (map, elements) in &new.elements {
            for (key, value) in elements.iter().filter(|(key, value)| has(&old, map, key).as_ref() != Some(value)) {
                self.claim((map, key.clone()), owner, Some(value.clone()));
            }
        }
        self.chains.replace(old.chains, new.chains);
        self.intervals.replace(old.intervals, new.intervals);
        for name in new.sets.into_keys() {
            self.before.sets.entry(name.clone()).or_insert(self.sets.contains_key(&name));
            *self.sets.entry(name).or_default() += 1;
        }
        for name in old.sets.into_keys() {
            self.before.sets.entry(name.clone()).or_insert(true);
            release(self.sets.entry(name), |count| count);
        }
    }

    fn claim(&mut self, element: (&'static str, ElementKey), owner: &RuleOwner, value: Option<ElementValue>) {
        let claims = self.elements.entry(element.clone()).or_insert_with(|| Vec::with_capacity(1));
        self.before.elements.entry(element.clone()).or_insert_with(|| winner(claims).cloned());
        let place = claims.binary_search_by(|(other, _)| other.cmp(owner));
        match (place, value) {
            (Ok(place), Some(value)) => claims[place].1 = value,
            (Err(place), Some(value)) => claims.insert(place, (owner.clone(), value)),
            (Ok(place), None) => drop(claims.remove(place)),
            (Err(_), None) => (),
        }
        if claims.is_empty() {
            self.elements.remove(&element);
        }
    }

    pub fn set_member(&mut self, set: String, address: IpAddr, is_member: bool) {
        let member = (set, address);
        let was_member = if is_member { !self.members.insert(member.clone()) } else { self.members.remove(&member) };
        self.before.members.entry(member).or_insert(was_member);
    }

    fn members_of(&self, set: &str) -> BTreeSet<IpAddr> {
        let all = (set.to_owned(), IpAddr::from([0_u8; 4]))..=(set.to_owned(), IpAddr::from([u8::MAX; 16]));
        self.members.range(all).map(|(_, address)| *address).collect()
    }

    /// Empty rules with the same members of sets.
    pub fn with_members_only(&self) -> ComposedRuleset {
        ComposedRuleset { members: self.members.clone(), ..ComposedRuleset::default() }
    }

    /// What has changed since the last call.
    pub fn take_changes(&mut self) -> RulesetChange {
        let Before { elements, sets, members } = std::mem::take(&mut self.before);
        let RulesetChange { mut held, mut wanted } = RulesetChange::default();
        for (element, before) in elements {
            let now = self.elements.get(&element).and_then(winner);
            if before.as_ref() != now {
                for (ruleset, value) in [(&mut wanted, now.cloned()), (&mut held, before)] {
                    let Some(value) = value else { continue };
                    ruleset.elements.entry(element.0).or_default().insert(element.1.clone(), value);
                }
            }
        }
        (held.chains, wanted.chains) = self.chains.take_changes();
        (held.intervals, wanted.intervals) = self.intervals.take_changes();
        for (member, was_member) in members {
            let stays = self.sets.contains_key(&member.0) && sets.get(&member.0) != Some(&false);
            if stays && was_member != self.members.contains(&member) {
                let (with, without) = if was_member { (&mut held, &mut wanted) } else { (&mut wanted, &mut held) };
                without.sets.entry(member.0.clone()).or_default();
                with.sets.entry(member.0).or_default().insert(member.1);
            }
        }
        for (name, was_there) in sets {
            match (was_there, self.sets.contains_key(&name)) {
                (false, true) => drop(wanted.sets.insert(name.clone(), self.members_of(&name))),
                (true, false) => drop(held.sets.insert(name, BTreeSet::new())),
                _ => (),
            }
        }
        RulesetChange { held, wanted }
    }

    /// Everything, for a kernel whose content is not known.
    pub fn whole(&self) -> DynamicRuleset {
        let mut whole = DynamicRuleset {
            chains: self.chains.whole(),
            intervals: self.intervals.whole(),
            sets: self.sets.keys().map(|name| (name.clone(), self.members_of(name))).collect(),
            ..DynamicRuleset::default()
        };
        for ((map, key), claims) in &self.elements {
            whole.elements.entry(map).or_default().extend(winner(claims).map(|value| (key.clone(), value.clone())));
        }
        whole
    }

    pub fn chain_names(&self) -> impl Iterator<Item = &String> {
        self.chains.all.keys()
    }

    pub fn has_element(&self, map: &'static str, key: &[KeyPart]) -> bool {
        self.elements.contains_key(&(map, key.to_vec()))
    }

    /// Whether `endpoint` is behind a service's address and port; `None` if nobody is.
    pub fn leads(&self, to: SocketAddr, protocol: Protocol, endpoint: SocketAddr) -> Option<bool> {
        self.front_leads(&[KeyPart::Address(to.ip()), KeyPart::Protocol(protocol), KeyPart::Port(to.port())], endpoint)
    }

    /// Whether a cluster IP leads to `endpoint` on all ports.
    pub fn leads_on_all_ports(&self, to: IpAddr, endpoint: IpAddr) -> bool {
        let key = |place| (ALL_PORTS_ENDPOINTS, vec![KeyPart::Address(to), KeyPart::Index(place)]);
        let mut backends = self.elements.range(key(0)..=key(u32::MAX)).filter_map(|(_, claims)| winner(claims));
        backends.any(|backend| matches!(backend, ElementValue::DnatTo(backend) if backend.ip() == endpoint))
    }

    /// As `leads`, for a port at any address of the node.
    pub fn node_port_leads(&self, port: u16, protocol: Protocol, endpoint: SocketAddr) -> Option<bool> {
        self.front_leads(&[KeyPart::Protocol(protocol), KeyPart::Port(port)], endpoint)
    }

    fn front_leads(&self, front: &[KeyPart], endpoint: SocketAddr) -> Option<bool> {
        let maps = MAPS.iter().filter(|map| map.data == MapData::AddressAndPort);
        let elements = maps.flat_map(|map| {
            let from = self.elements.range((map.name, front.to_vec())..);
            from.take_while(|((name, key), _)| *name == map.name && key.starts_with(front))
        });
        let mut backends = elements.filter_map(|(_, claims)| winner(claims)).peekable();
        backends.peek()?;
        Some(backends.any(|backend| *backend == ElementValue::DnatTo(endpoint)))
    }
}

impl PartialEq for ComposedRuleset {
    fn eq(&self, other: &ComposedRuleset) -> bool {
        (&self.elements, &self.chains.all, &self.intervals.all, &self.sets, &self.members)
            == (&other.elements, &other.chains.all, &other.intervals.all, &other.sets, &other.members)
    }
}

impl RulesetChange {
    /// The maps and keys of the elements that differ.
    pub fn elements(&self) -> impl Iterator<Item = (&'static str, &ElementKey, &ElementValue)> {
        let maps = self.held.elements.iter().chain(&self.wanted.elements);
        maps.flat_map(|(map, elements)| elements.iter().map(|(key, value)| (*map, key, value)))
    }
}

fn winner(claims: &Claims) -> Option<&ElementValue> {
    claims.last().map(|(_, value)| value).filter(|value| **value != ElementValue::Vacant)
}

/// Counts one owner less, and removes what has none left.
fn release<V>(entry: Entry<'_, String, V>, count: impl Fn(&mut V) -> &mut usize) {
    let Entry::Occupied(mut entry) = entry else { return };
    *count(entry.get_mut()) -= 1;
    if *count(entry.get_mut()) == 0 {
        entry.remove();
    }
}
