//! Compares the shortcut with the searches of glibc, musl and Go, for each kind of reply at each step.

use futures::FutureExt;
use hickory_proto::rr::{
    RData, Record,
    rdata::{A, AAAA, CNAME},
};

use super::*;
use crate::dns::fqdn;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Said {
    /// The address of the name at this step.
    Address(usize),
    Empty,
    Missing,
    BareAlias,
    ServerFailure,
    Refused,
}

/// The replies for A and AAAA at one step.
type Step = [Said; 2];

const KINDS: [RecordType; 2] = [RecordType::A, RecordType::AAAA];

/// Two search domains, and the name as it is.
const N_STEPS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resolver {
    Glibc,
    /// Up to 1.2.3: addresses count first, and then the code of the first reply.
    OldMusl,
    /// Since 1.2.4: the codes of all replies count first.
    Musl,
    Go,
}

enum Next {
    Stop,
    GoOn,
    /// Skips the other search domains.
    AsItIs,
}

impl Resolver {
    /// What it does after the replies of one step; `None` if it takes their addresses.
    fn next(self, replies: &[Said]) -> Option<Next> {
        let has = |said: Said| replies.contains(&said);
        let is_error = |said: &Said| matches!(said, Said::Missing | Said::ServerFailure | Said::Refused);
        let after_code = |said: Said| if said == Said::Missing { Next::GoOn } else { Next::Stop };
        if let Some(error) = replies.iter().copied().find(is_error).filter(|_| self == Resolver::Musl) {
            return Some(after_code(error));
        }
        if replies.iter().any(|said| matches!(said, Said::Address(_))) {
            return None;
        }
        Some(match self {
            Resolver::Glibc if has(Said::BareAlias) => Next::Stop,
            Resolver::Glibc if replies.iter().all(|said| *said == Said::Refused) => Next::AsItIs,
            Resolver::Glibc | Resolver::Go => Next::GoOn,
            Resolver::OldMusl | Resolver::Musl => after_code(replies[0]),
        })
    }

    /// The addresses that it finds for these families, each as its family and step.
    fn search(self, families: &[usize], steps: &[Step]) -> Vec<(usize, usize)> {
        let mut place = 0;
        while let Some(step) = steps.get(place) {
            let replies: Vec<Said> = families.iter().map(|family| step[*family]).collect();
            let address =
                |family: &usize| if let Said::Address(at) = step[*family] { Some((*family, at)) } else { None };
            place = match self.next(&replies) {
                None => return families.iter().filter_map(address).collect(),
                Some(Next::Stop) => break,
                Some(Next::GoOn) => place + 1,
                Some(Next::AsItIs) => (place + 1).max(steps.len() - 1),
            };
        }
        Vec::new()
    }
}

fn reply(name: Name, kind: RecordType, said: Said) -> Reply {
    let with =
        |data| Reply { answers: vec![Record::from_rdata(name.clone(), 5, data)], ..Reply::of(ResponseCode::NoError) };
    match said {
        Said::Address(_) if kind == RecordType::A => with(RData::A(A::new(192, 0, 2, 1))),
        Said::Address(_) => with(RData::AAAA(AAAA::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))),
        Said::BareAlias => with(RData::CNAME(CNAME(Name::root()))),
        Said::Empty => Reply::of(ResponseCode::NoError),
        Said::Missing => Reply::of(ResponseCode::NXDomain),
        Said::ServerFailure => Reply::of(ResponseCode::ServFail),
        Said::Refused => Reply::of(ResponseCode::Refused),
    }
}

/// What the server says to the first queries of a search whose other steps are these. The names have one label, two, and so on.
fn shortcut(names: &[Name], steps: &[Step]) -> Step {
    let place = |name: &Name| usize::from(name.num_labels()) - 1;
    KINDS.map(|kind| {
        let resolve = |name: Name, kind| {
            let said = steps[place(&name)][usize::from(kind == RecordType::AAAA)];
            std::future::ready(reply(name, kind, said))
        };
        match follow(names.to_vec(), kind, resolve).now_or_never().unwrap() {
            None => Said::Missing,
            Some(SearchResult::NoRecords) => Said::Empty,
            Some(SearchResult::Alias(name, reply)) if reply.answers[0].record_type() == kind => {
                Said::Address(place(&name))
            }
            Some(SearchResult::Alias(..)) => Said::BareAlias,
        }
    })
}

/// Every combination of replies.
fn all_worlds() -> impl Iterator<Item = Vec<Step>> {
    const N_REPLIES: usize = 6;
    (0..N_REPLIES.pow(2 * N_STEPS as u32)).map(|mut number| {
        let mut draw = |place| {
            let replies: [Said; N_REPLIES] =
                [Said::Address(place), Said::Empty, Said::Missing, Said::BareAlias, Said::ServerFailure, Said::Refused];
            let drawn = replies[number % N_REPLIES];
            number /= N_REPLIES;
            drawn
        };
        (0..N_STEPS).map(|place| [draw(place), draw(place)]).collect()
    })
}

fn names() -> Vec<Name> {
    (1..=N_STEPS).map(|n_labels| fqdn(&vec!["a"; n_labels].join(".")).unwrap()).collect()
}

#[test]
fn each_resolver_finds_what_its_own_search_would() {
    let names = names();
    for steps in all_worlds() {
        let with_shortcut = [&[shortcut(&names, &steps)], &steps[..]].concat();
        let has_no_records = |step: &Step| step.iter().all(|said| matches!(said, Said::Empty | Said::Missing));
        let passes_empty_name =
            steps.iter().take_while(|step| has_no_records(step)).any(|it| it.contains(&Said::Empty));
        for resolver in [Resolver::Glibc, Resolver::OldMusl, Resolver::Musl, Resolver::Go] {
            for families in [&[0][..], &[1], &[0, 1]] {
                let own = resolver.search(families, &steps);
                let found = resolver.search(families, &with_shortcut);
                let is_musl = matches!(resolver, Resolver::OldMusl | Resolver::Musl);
                let is_mended =
                    is_musl && passes_empty_name && own.is_empty() && found == Resolver::Glibc.search(families, &steps);
                assert!(
                    found == own || is_mended,
                    "{resolver:?} for {families:?} finds {found:?}, not {own:?}: {steps:?}"
                );
            }
        }
    }
}

#[test]
fn a_search_domain_without_records_hides_no_name_and_costs_no_query() {
    let steps = [[Said::Empty; 2], [Said::Missing; 2], [Said::Address(2), Said::Empty]];
    let first = shortcut(&names(), &steps);
    for resolver in [Resolver::Glibc, Resolver::OldMusl, Resolver::Musl, Resolver::Go] {
        assert_eq!(resolver.search(&[0, 1], &[first]), [(0, 2)], "{resolver:?}");
    }
}
