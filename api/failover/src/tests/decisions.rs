//! Single decisions that the model does not check: settings, the reasons in a status, and rare orders of messages.

use std::time::Duration;

use crate::{
    BootInstant, FailoverArbiter, FailoverDecision, FailoverFacts, FailoverNode, FailoverObstacle, FailoverPhase,
    FailoverPolicy, FailoverRecord, FailoverReport, GateTicket, GateVerdict, GrantContact, GrantHistory, LeaseGrant,
    LeaseGranter, LeaseRequest, NodeLease, RunPermit, ShortFailoverDelay, loss::possible_loss,
};

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

fn instant(boot: u64, uptime: u64) -> BootInstant {
    BootInstant { boot, uptime: seconds(uptime) }
}

fn limited(sent: BootInstant) -> LeaseGrant {
    LeaseGrant { sent, is_unlimited: false }
}

fn record(phase: FailoverPhase) -> FailoverRecord {
    FailoverRecord { phase, standby: Some("n2".into()), ..FailoverRecord::new("n1".into()) }
}

#[test]
fn a_policy_has_a_shortest_delay_and_states_its_bound() {
    assert_eq!(FailoverPolicy::new(seconds(29), seconds(15)), Err(ShortFailoverDelay));
    assert_eq!(FailoverPolicy::new(seconds(30), seconds(15)).map(FailoverPolicy::loss_bound), Ok(seconds(60)));
}

#[test]
fn the_loss_is_known_only_if_the_group_has_one_capture() {
    let (captured, sent) = (Some(instant(1, 100)), instant(1, 111));
    assert_eq!(possible_loss(&[captured, captured], sent), Some(seconds(30)));
    assert_eq!(possible_loss(&[captured, Some(instant(1, 105))], sent), None);
    assert_eq!(possible_loss(&[captured, None], sent), None);
    assert_eq!(possible_loss(&[], sent), None);
}

#[test]
fn a_late_request_does_not_shorten_the_loss() {
    let armed = record(FailoverPhase::Armed);
    let mut granter = LeaseGranter::default();
    let mut grants = |record: &FailoverRecord, sent| {
        let request = LeaseRequest { n_promotions: 0, version: 1, sent };
        let grant = granter.grant(record, &record.holder, request, seconds(0), seconds(1));
        (grant.is_some(), granter.history(seconds(1)).unwrap().holder_sent)
    };
    assert_eq!(grants(&record(FailoverPhase::Disarmed), instant(1, 50)), (true, instant(1, 50)));
    assert_eq!(grants(&armed, instant(1, 40)), (true, instant(1, 50)));
    assert_eq!(grants(&armed, instant(2, 60)), (false, instant(1, 50)));
    assert_eq!(grants(&record(FailoverPhase::Disarmed), instant(2, 5)), (true, instant(2, 5)));
}

#[test]
fn only_a_grant_of_a_request_of_this_boot_gives_a_lease() {
    let mut lease = NodeLease::new("n1".into(), 2, record(FailoverPhase::Armed));
    lease.request(None, seconds(10)).unwrap();
    lease.accept(limited(instant(1, 10)), seconds(10));
    lease.accept(limited(instant(2, 11)), seconds(10));
    assert!(!lease.permit().allows(seconds(10)));

    lease.accept(limited(instant(2, 10)), seconds(10));
    assert_eq!(lease.permit(), RunPermit::Until(seconds(25)));
}

#[test]
fn an_unlimited_grant_is_valid_only_for_the_armed_record_that_both_nodes_have() {
    let armed = record(FailoverPhase::Armed);
    let mut lease = NodeLease::new("n1".into(), 1, armed.clone());
    let grant = |record: &FailoverRecord, request| {
        LeaseGranter::default().grant(record, &record.holder, request, seconds(60), seconds(60)).unwrap()
    };
    let (_, first) = lease.request(None, seconds(10)).unwrap();
    let (_, second) = lease.request(None, seconds(11)).unwrap();
    assert!(!grant(&record(FailoverPhase::Arming), first).is_unlimited);
    assert!(!grant(&armed.next(FailoverPhase::Armed), first).is_unlimited);
    lease.accept(grant(&armed, first), seconds(11));
    assert_eq!(lease.permit(), RunPermit::Unlimited);

    lease.learn(&armed.next(FailoverPhase::Armed), seconds(12));
    lease.accept(grant(&armed, second), seconds(12));
    assert_eq!(lease.permit(), RunPermit::Until(seconds(27)));
}

#[test]
fn responses_that_arrive_during_a_request_share_the_next_one() {
    let armed = record(FailoverPhase::Armed);
    let at = |milliseconds| seconds(10) + Duration::from_millis(milliseconds);
    let verdict = |lease: &NodeLease, arrived| lease.gate().verdict(GateTicket::of(&armed), at(arrived), at(9));
    let mut lease = NodeLease::new("n3".into(), 1, armed.clone());

    let (_, first) = lease.request(Some(at(0)), at(1)).unwrap();
    assert_eq!(lease.request(Some(at(3)), at(4)), None);
    lease.accept(limited(first.sent), at(4));
    assert_eq!([0, 2, 3].map(|time| verdict(&lease, time)), [GateVerdict::Pass, GateVerdict::Hold, GateVerdict::Hold]);

    let (_, second) = lease.request(Some(at(3)), at(5)).unwrap();
    lease.accept(limited(second.sent), at(6));
    assert_eq!([2, 3].map(|time| verdict(&lease, time)), [GateVerdict::Pass; 2]);
    assert_eq!(lease.request(None, at(6)), None);
}

#[test]
fn a_move_waits_until_failover_is_disarmed() {
    assert_eq!(record(FailoverPhase::Arming).moved_to("n3".into()), None);
    let moved = record(FailoverPhase::Disarmed).moved_to("n3".into()).unwrap();
    assert_eq!((&*moved.holder, moved.n_promotions), ("n3", 0));
}

#[test]
fn the_leader_says_why_it_does_not_arm_and_disarms_for_the_same_reasons() {
    let nodes = ["n1", "n2", "n3", "n4"].map(FailoverNode::from);
    let mut arbiter = FailoverArbiter::default();
    let grants = Some(GrantHistory { holder_sent: instant(1, 100), holder_silence: seconds(0), silence: seconds(0) });
    for node in nodes[..3].iter().cloned() {
        arbiter.hear(FailoverReport { node, version: 1, contact: GrantContact::Granted, grants }, seconds(0));
    }
    let servers = [0, 1, 2].map(|index| (nodes[index].clone(), seconds(0)));
    let one_down = [0, 1, 2].map(|index| (nodes[index].clone(), seconds(10 * (index as u64 / 2))));
    let without_holder = [1, 2, 3].map(|index| (nodes[index].clone(), seconds(0)));
    let good = FailoverFacts {
        policy: FailoverPolicy::new(seconds(30), seconds(15)).ok(),
        standby: Some(&nodes[1]),
        captures: Some(&[Some(instant(1, 90))]),
        nodes: &nodes[..3],
        connected: &[],
        servers: &servers,
        election_timeout: seconds(1),
        has_planned_work: false,
    };
    let decide = |record: &FailoverRecord, facts| arbiter.decide(record, &facts, seconds(1));
    let enters = |record: &FailoverRecord, phase| FailoverDecision::Write(record.next(phase));
    let (disarmed, armed) = (record(FailoverPhase::Disarmed), record(FailoverPhase::Armed));
    assert_eq!(decide(&disarmed, good), enters(&disarmed, FailoverPhase::Arming));

    let (old, without_standby) = ([Some(instant(1, 53))], FailoverRecord::new(nodes[0].clone()));
    let cases = [
        (&without_standby, FailoverFacts { policy: None, ..good }, FailoverObstacle::TurnedOff),
        (&without_standby, FailoverFacts { standby: None, ..good }, FailoverObstacle::NoStandby),
        (&disarmed, FailoverFacts { servers: &servers[..2], ..good }, FailoverObstacle::TooFewServers),
        (&disarmed, FailoverFacts { servers: &one_down, ..good }, FailoverObstacle::NoSpareServer),
        (&disarmed, FailoverFacts { servers: &without_holder, ..good }, FailoverObstacle::StandbyOnServer),
        (&disarmed, FailoverFacts { election_timeout: seconds(6), ..good }, FailoverObstacle::SlowElections),
        (&disarmed, FailoverFacts { has_planned_work: true, ..good }, FailoverObstacle::PlannedWork),
        (&disarmed, FailoverFacts { captures: Some(&old), ..good }, FailoverObstacle::StandbyBehind(Some(seconds(70)))),
    ];
    for (record, facts, obstacle) in cases {
        assert_eq!(decide(&armed, facts), enters(&armed, FailoverPhase::Disarmed), "{obstacle:?}");
        assert_eq!(decide(record, facts), FailoverDecision::Keep(Some(obstacle)));
    }

    // A leader that hears no quorum does not disarm, because it might not hear of the commit either.
    let unheard = [0, 1, 2].map(|index| (nodes[index].clone(), seconds(2 * index as u64)));
    let deaf = FailoverFacts { servers: &unheard, has_planned_work: true, ..good };
    assert_eq!(decide(&armed, deaf), FailoverDecision::Keep(None));

    // An absent node prevents arming, but a new leader gives it time to report before it disarms.
    let with_absent = FailoverFacts { nodes: &nodes, ..good };
    let absent = FailoverObstacle::NodeAbsent(nodes[3].clone());
    assert_eq!(decide(&disarmed, with_absent), FailoverDecision::Keep(Some(absent)));
    assert_eq!(decide(&armed, with_absent), FailoverDecision::Keep(None));
}
